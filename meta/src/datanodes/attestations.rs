//! Verifies the attestations of data nodes before the leader proposes them. Keeps *Nothing unsigned*.

use crate::groups::Groups;
use quarry_meta_state::{
    Directory,
    shard::{self, Attested, Covers, Publish},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{attestation::AttestationBatch, grant::Grant, keyring::TrustError, merkle::Hash, signed::Signed};
use std::time::Duration;
use tokio::time::Instant;

/// How long to wait for an unknown certificate: the local directory replica may lag behind its leader.
const CERTIFICATE_LAG: Duration = Duration::from_secs(1);

/// Checks the contents and the signature of an attestation, and converts it for the state machine.
pub(crate) async fn validate(
    groups: &Groups,
    grant: &Grant,
    publish: &Publish,
    covers: Covers,
    statement: Signed<AttestationBatch>,
    deadline: Instant,
) -> Result<Attested, Refusal> {
    check_contents(grant, publish, &covers, &statement.statement)?;
    verify(groups, &statement, deadline).await?;
    Ok(attested(covers, &statement))
}

/// Checks that the batch comes from a holder of the grant and attests exactly the covered entries.
pub(crate) fn check_contents(
    grant: &Grant,
    publish: &Publish,
    covers: &Covers,
    batch: &AttestationBatch,
) -> Result<(), Refusal> {
    let untrusted = |why: String| Refusal::Untrusted(v1::Untrusted { why });
    let node = batch.node;
    let Some(holder) = grant.holder(node) else {
        return Err(untrusted(format!("{node} is not a holder of {}", grant.id)));
    };
    let leaves = shard::leaves(grant, holder, &publish.entries, covers).unwrap_or_default();
    let leaves: Vec<Hash> = leaves.into_iter().map(|(_, leaf)| leaf).collect();
    if leaves.is_empty() || AttestationBatch::of(node, &leaves) != *batch {
        return Err(untrusted(format!("the attestation of {node} does not match the entries of {}", grant.id)));
    }
    Ok(())
}

pub(crate) fn attested(covers: Covers, statement: &Signed<AttestationBatch>) -> Attested {
    let Signed { generation, serial, signature, .. } = *statement;
    Attested { node: statement.statement.node, covers, generation, serial, signature }
}

/// Verifies the signature of a batch, waiting briefly if its certificate or generation is not known yet.
pub(crate) async fn verify(
    groups: &Groups,
    statement: &Signed<AttestationBatch>,
    deadline: Instant,
) -> Result<(), Refusal> {
    let untrusted = |error: TrustError| Refusal::Untrusted(v1::Untrusted { why: error.to_string() });
    let lag_deadline = deadline.min(Instant::now() + CERTIFICATE_LAG);
    let mut seen = groups.directory.read(Directory::feed_position);
    loop {
        match groups.keyring()?.verify(statement.clone()) {
            Ok(_) => return Ok(()),
            Err(error @ (TrustError::UnknownCertificate { .. } | TrustError::Generation { .. })) => {
                if !groups.directory.wait_for(lag_deadline, |directory| directory.feed_position() > seen).await {
                    return Err(untrusted(error));
                }
                seen = groups.directory.read(Directory::feed_position);
            }
            Err(error) => return Err(untrusted(error)),
        }
    }
}

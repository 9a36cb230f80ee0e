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

/// How long a certificate that is not known yet may take to arrive: the directory replica of this node may be a moment behind its leader.
const CERTIFICATE_LAG: Duration = Duration::from_secs(1);

/// The machine's form of a statement about those entries that it covers, if it is to be believed.
pub(crate) async fn believe(
    groups: &Groups,
    grant: &Grant,
    publish: &Publish,
    covers: Covers,
    statement: Signed<AttestationBatch>,
    deadline: Instant,
) -> Result<Attested, Refusal> {
    fits(grant, publish, &covers, &statement.statement)?;
    verify(groups, &statement, deadline).await?;
    Ok(attested(covers, &statement))
}

/// Refuses a batch that is not a holder's and over exactly those entries that it covers.
pub(crate) fn fits(grant: &Grant, publish: &Publish, covers: &Covers, said: &AttestationBatch) -> Result<(), Refusal> {
    let untrusted = |why: String| Refusal::Untrusted(v1::Untrusted { why });
    let node = said.node;
    let Some(holder) = grant.holder(node) else {
        return Err(untrusted(format!("{node} is not a holder of {}", grant.id)));
    };
    let leaves = shard::leaves(grant, holder, &publish.entries, covers).unwrap_or_default();
    let leaves: Vec<Hash> = leaves.into_iter().map(|(_, leaf)| leaf).collect();
    if leaves.is_empty() || AttestationBatch::of(node, &leaves) != *said {
        return Err(untrusted(format!("{node} attests other copies than these entries under {}", grant.id)));
    }
    Ok(())
}

pub(crate) fn attested(covers: Covers, statement: &Signed<AttestationBatch>) -> Attested {
    let Signed { generation, serial, signature, .. } = *statement;
    Attested { node: statement.statement.node, covers, generation, serial, signature }
}

/// Refuses a batch whose signature is not to be believed.
pub(crate) async fn verify(
    groups: &Groups,
    statement: &Signed<AttestationBatch>,
    deadline: Instant,
) -> Result<(), Refusal> {
    let untrusted = |error: TrustError| Refusal::Untrusted(v1::Untrusted { why: error.to_string() });
    let patience = deadline.min(Instant::now() + CERTIFICATE_LAG);
    let mut seen = groups.directory.read(Directory::feed_position);
    loop {
        match groups.keyring()?.verify(statement.clone()) {
            Ok(_) => return Ok(()),
            Err(error @ (TrustError::UnknownCertificate { .. } | TrustError::Generation { .. })) => {
                if !groups.directory.wait_for(patience, |directory| directory.feed_position() > seen).await {
                    return Err(untrusted(error));
                }
                seen = groups.directory.read(Directory::feed_position);
            }
            Err(error) => return Err(untrusted(error)),
        }
    }
}

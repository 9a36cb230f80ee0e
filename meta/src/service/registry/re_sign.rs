//! Key rotation of data nodes: admits the new certificate and replaces the signatures of stored batches.
//!
//! The leader verifies the caller's identity and the signatures, which the state machine cannot. Keeps *Nothing
//! unsigned*.
//!
//! A *batch* is a set of attestations under one signature. The data node calls `AdmitCertificate`, lists the batches
//! that its other keys have signed (`Batches`), and sends new signatures for them (`Resign`).

use crate::{
    calls::{refusals, refusals::unexpected_outcome},
    datanodes::attestations,
    groups::Groups,
    service::validate::node_refused,
};
use quarry_meta_state::{
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{BatchRef, ReSignedBatch, ShardCommand, ShardOutcome},
};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_trust::Caller;
use quarry_wire::{
    attestation::AttestationBatch,
    certificate::{Certificate, Role},
    ids::{CertificateSerial, NodeId, Ordinal, ShardId},
    limits::RESIGNED_PER_CALL_MAX,
    signed::Signed,
};
use tokio::time::Instant;

pub(crate) async fn admit(
    groups: &Groups,
    request: v1::AdmitCertificateRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::AdmitCertificateReply, Refusal> {
    let certificate: Signed<Certificate> = convert::signed(&request.certificate)?;
    let statement = certificate.statement;
    caller.is_node(Role::DataNode, statement.node, "AdmitCertificate")?;
    groups.directory.leads()?;
    groups.ensure_bootstrapped()?;
    let untrusted = |why: String| Refusal::Untrusted(v1::Untrusted { why });
    if statement.role != Role::DataNode {
        return Err(untrusted(format!(
            "the certificate is for {} as {}, not for a data node",
            statement.node, statement.role
        )));
    }
    if groups.directory.read(|directory| directory.is_revoked(statement.serial)) {
        return Err(untrusted(format!("certificate {} was revoked", statement.serial)));
    }
    // The state machine also verifies the signature, but a refusal here saves a log entry.
    let admitted = groups.keyring()?.as_ref().clone().admit(&certificate);
    admitted.map_err(|error| untrusted(format!("certificate {}: {error}", statement.serial)))?;
    match groups.directory.propose(DirectoryCommand::AdmitCertificate(certificate), deadline).await?.outcome {
        DirectoryOutcome::Node(Ok(feed)) => Ok(v1::AdmitCertificateReply { feed: Some(feed.into()) }),
        DirectoryOutcome::Node(Err(refusal)) => Err(node_refused(refusal)),
        other => Err(unexpected_outcome(&other)),
    }
}

pub(crate) async fn batches(
    groups: &Groups,
    request: v1::BatchesRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::BatchesReply, Refusal> {
    let node = NodeId(request.node);
    let serial = CertificateSerial(request.serial);
    caller.is_node(Role::DataNode, node, "Batches")?;
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    shard
        .hosted
        .read_linearized(deadline, |state, _| {
            let last = request.last.map_or_else(|| state.last_grant(), Ordinal::from);
            let named = |batch: BatchRef| {
                let signed = state.batch(batch)?.signed().encode().into();
                Some(v1::NamedBatch { batch: batch.0, signed })
            };
            v1::BatchesReply {
                batches: state
                    .signed_otherwise(node, serial, BatchRef(request.after))
                    .take(RESIGNED_PER_CALL_MAX)
                    .filter_map(named)
                    .collect(),
                last: Some(last.into()),
                awaiting: state.awaiting(node, last) as u64,
            }
        })
        .await
}

pub(crate) async fn resign(
    groups: &Groups,
    request: v1::ResignRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::ResignReply, Refusal> {
    let node = NodeId(request.node);
    caller.is_node(Role::DataNode, node, "Resign")?;
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    if request.batches.len() > RESIGNED_PER_CALL_MAX {
        return Err(refusals::too_large("batches", RESIGNED_PER_CALL_MAX, request.batches.len()));
    }
    let mut batches = Vec::with_capacity(request.batches.len());
    for named in &request.batches {
        let signed: Signed<AttestationBatch> = convert::signed(&named.signed)?;
        let statement = signed.statement;
        if statement.node != node {
            let why = format!("only {} may re-sign its batches, but the caller is {node}", statement.node);
            return Err(Refusal::Untrusted(v1::Untrusted { why }));
        }
        attestations::verify(groups, &signed, deadline).await?;
        let Signed { generation, serial, signature, .. } = signed;
        batches.push(ReSignedBatch {
            batch: BatchRef(named.batch),
            root: statement.root,
            generation,
            serial,
            signature,
        });
    }
    match shard.hosted.propose(ShardCommand::Resign { node, batches }, deadline).await?.outcome {
        ShardOutcome::Resign { taken } => Ok(v1::ResignReply { taken }),
        other => Err(unexpected_outcome(&other)),
    }
}

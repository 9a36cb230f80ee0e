//! The `Control` service. This file handles describe, seals and deletes; the other calls have their own modules.

pub(crate) mod grant;
mod lookup;
pub(crate) mod namespaces;
mod parts;
mod paths;
pub(crate) mod pins;
pub(crate) mod probe;
pub(crate) mod publish;
pub(crate) mod resolve;

use super::validate::{check_values, key_of_shard, request_id};
use crate::{
    calls::{gate::Gate, refusals, refusals::unexpected_outcome},
    config::{MetaConfig, ReadsConfig},
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    members::upgrade::Upgrader,
    replica::grants::request_refused,
    service::messages,
    shard::suspend::SuspendWatch,
};
use futures::future::join_all;
use grant::{Allocator, Contents};
use quarry_meta_state::{
    Feature,
    shard::{ColdCommand, DeleteKey, DeleteRefusal, SealRefusal, ShardCommand, ShardOutcome, durable::Terms},
};
use quarry_proto::{
    confirmation::{Confirmation, is_majority_demanded},
    convert,
    refusal::Refusal,
    services::Control,
    v1,
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::{NamespaceId, ShardId, SlotIndex},
    limits::{COMMAND_BYTES_MAX, KEYS_PER_CALL_MAX, SLOTS_PER_SLAB_MAX},
    units::SlotCount,
    version::Version,
};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Maximum bytes of keys in one delete command. The rest of the entry is headroom for the encoding.
const DELETE_PART_BYTES: usize = COMMAND_BYTES_MAX / 2;
/// Maximum encoding overhead per key in a delete command.
const DELETE_KEY_OVERHEAD: usize = 48;

/// The gRPC service for namespaces and values.
pub(crate) struct ControlService {
    gate: Arc<Gate>,
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
    allocator: Arc<Allocator>,
    upgrader: Arc<Upgrader>,
    suspend: SuspendWatch,
}

impl ControlService {
    pub(crate) fn new(
        gate: Arc<Gate>,
        config: Arc<MetaConfig>,
        reads: ReadsConfig,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
        allocator: Arc<Allocator>,
        upgrader: Arc<Upgrader>,
    ) -> Self {
        let leader_lease = if reads.leader_lease { Some(config.timing.leader_lease()) } else { None };
        let suspend = SuspendWatch::new(leader_lease);
        Self { gate, config, groups, liveness, allocator, upgrader, suspend }
    }
}

impl Control for ControlService {
    async fn describe(&self, request: Request<v1::DescribeRequest>) -> Result<Response<v1::DescribeReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate
            .call(async {
                if is_majority_demanded(request.metadata()) {
                    self.groups.ensure_bootstrapped()?;
                    self.groups.directory.read_linearized(deadline, |_, _| ()).await?;
                }
                describe(&self.config, &self.groups, request.into_inner())
            })
            .await
    }

    async fn create_namespace(
        &self,
        request: Request<v1::CreateNamespaceRequest>,
    ) -> Result<Response<v1::CreateNamespaceReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(namespaces::create(&self.groups, &self.upgrader, request.into_inner(), deadline)).await
    }

    async fn grant(&self, request: Request<v1::GrantRequest>) -> Result<Response<v1::GrantReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().writer)?, "Grant")?;
                self.allocator.grant(request.into_inner(), Terms::default(), Contents::Values, deadline).await
            })
            .await
    }

    async fn publish(&self, request: Request<v1::PublishRequest>) -> Result<Response<v1::PublishReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(publish::publish(&self.config, &self.groups, request.into_inner(), deadline)).await
    }

    async fn seal(&self, request: Request<v1::SealRequest>) -> Result<Response<v1::SealReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().writer)?, "Seal")?;
                seal(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(delete(&self.groups, request.into_inner(), deadline)).await
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Result<Response<v1::ResolveReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let confirmation = self.suspend.confirmation(Confirmation::of(request.metadata()));
        self.gate.call(resolve::resolve(&self.groups, request.into_inner(), confirmation, deadline)).await
    }

    async fn pin(&self, request: Request<v1::PinRequest>) -> Result<Response<v1::PinReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().owner)?, "Pin")?;
                pins::pin(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn renew_pin(&self, request: Request<v1::RenewPinRequest>) -> Result<Response<v1::RenewPinReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().owner)?, "RenewPin")?;
                pins::renew(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn release_pin(
        &self,
        request: Request<v1::ReleasePinRequest>,
    ) -> Result<Response<v1::ReleasePinReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().owner)?, "ReleasePin")?;
                pins::release(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn lookup(&self, request: Request<v1::LookupRequest>) -> Result<Response<v1::LookupReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        let confirmation = self.suspend.confirmation(Confirmation::of(request.metadata()));
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().owner)?, "Lookup")?;
                lookup::lookup(&self.groups, request.into_inner(), confirmation, deadline).await
            })
            .await
    }

    async fn lookup_shards(
        &self,
        request: Request<v1::LookupShardsRequest>,
    ) -> Result<Response<v1::LookupShardsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        let confirmation = self.suspend.confirmation(Confirmation::of(request.metadata()));
        self.gate
            .call(async {
                for item in &request.get_ref().items {
                    caller.is_writer(convert::writer_id(&item.owner)?, "LookupShards")?;
                }
                lookup::lookup_shards(&self.groups, request.into_inner().items, confirmation, deadline).await
            })
            .await
    }

    async fn keep_pins(&self, request: Request<v1::KeepPinsRequest>) -> Result<Response<v1::KeepPinsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().owner)?, "KeepPins")?;
                lookup::keep_pins(&self.groups, request.into_inner(), deadline).await
            })
            .await
    }

    async fn exists(&self, request: Request<v1::ExistsRequest>) -> Result<Response<v1::ExistsReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(probe::exists(&self.groups, request.into_inner(), deadline)).await
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(probe::list(&self.groups, request.into_inner(), deadline)).await
    }

    async fn report_paths(
        &self,
        request: Request<v1::ReportPathsRequest>,
    ) -> Result<Response<v1::ReportPathsReply>, Status> {
        let caller = Caller::of(request.extensions());
        let host = request.remote_addr().map(|address| address.ip().to_canonical());
        self.gate
            .call(async {
                caller.is_writer(convert::writer_id(&request.get_ref().writer)?, "ReportPaths")?;
                paths::report(&self.groups, &self.liveness.paths, request.get_ref(), host)
            })
            .await
    }
}

fn describe(config: &MetaConfig, groups: &Groups, request: v1::DescribeRequest) -> Result<v1::DescribeReply, Refusal> {
    groups.ensure_bootstrapped()?;
    let (generation, shards) = groups.directory.read(|directory| (directory.generation(), directory.shards()));
    Ok(v1::DescribeReply {
        cluster: config.cluster.0.to_vec().into(),
        generation: generation.0,
        shards,
        groups: messages::group_infos(groups),
        changes: messages::changes_since(groups, request.seen),
        metas: messages::metas(groups),
    })
}

async fn seal(groups: &Groups, request: v1::SealRequest, deadline: Instant) -> Result<v1::SealReply, Refusal> {
    let grant = convert::grant_id(request.grant)?;
    let shard = groups.shard(grant.shard)?;
    shard.hosted.leads()?;
    let writer = convert::writer_id(&request.writer)?;
    if shard.hosted.read(|state| state.grant(grant).is_some_and(|held| held.grant.writer != writer)) {
        return Err(Refusal::Untrusted(v1::Untrusted { why: format!("{grant} belongs to another writer") }));
    }
    if request.abandoned.len() > SLOTS_PER_SLAB_MAX as usize {
        return Err(refusals::too_large("abandoned", SLOTS_PER_SLAB_MAX as usize, request.abandoned.len()));
    }
    let fill = SlotCount(request.fill);
    // Before state version 9, abandoned slots wait for the grant's expiry.
    let command = if request.abandoned.is_empty() || !shard.supports(Feature::AbandonedSlots) {
        ShardCommand::Seal { grant, fill }
    } else {
        let abandoned = request.abandoned.into_iter().map(SlotIndex).collect();
        ShardCommand::Cold(ColdCommand::Seal { grant, fill, abandoned })
    };
    let done = shard.hosted.propose(command, deadline).await?;
    match done.outcome {
        ShardOutcome::Seal(Ok(_)) => Ok(v1::SealReply { applied_ms: done.at.0 }),
        ShardOutcome::Seal(Err(SealRefusal::UnknownGrant { grant })) => {
            Err(Refusal::UnknownGrant(v1::UnknownGrant { grant: Some(grant.into()) }))
        }
        ShardOutcome::Seal(Err(SealRefusal::BeyondSlab { slots, found })) => {
            Err(Refusal::malformed("fill", format_args!("at most {}", slots.0), found.0))
        }
        other => Err(unexpected_outcome(&other)),
    }
}

async fn delete(groups: &Groups, request: v1::DeleteRequest, deadline: Instant) -> Result<v1::DeleteReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    let namespace = NamespaceId(request.namespace);
    shard.check_history(namespace)?;
    if request.items.len() > KEYS_PER_CALL_MAX {
        return Err(refusals::too_large("items", KEYS_PER_CALL_MAX, request.items.len()));
    }
    groups.directory.read(|directory| check_values(directory, namespace))?;
    let mut parts: Vec<Vec<DeleteKey>> = Vec::new();
    let mut bytes = 0;
    for item in request.items {
        let key = key_of_shard(groups, shard.id, namespace, &item.key)?;
        let expected = item.expected.map(Version::try_from).transpose()?;
        let size = key.as_bytes().len() + DELETE_KEY_OVERHEAD;
        if parts.is_empty() || bytes + size > DELETE_PART_BYTES {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        parts.last_mut().expect("the first item makes the first part").push(DeleteKey { key, expected });
    }
    let mut commands = Vec::with_capacity(parts.len());
    for (part, keys) in (0..).zip(parts) {
        commands.push(ShardCommand::Delete { request: request_id(request.request, part)?, namespace, keys });
    }
    let mut reply = v1::DeleteReply::default();
    let mut refused = None;
    for result in join_all(commands.into_iter().map(|command| shard.hosted.propose(command, deadline))).await {
        let (outcomes, at) = match result {
            Ok(done) => match done.outcome {
                ShardOutcome::Delete(Ok(outcomes)) => (outcomes, done.at),
                ShardOutcome::Delete(Err(refusal)) => {
                    refused.get_or_insert_with(|| request_refused(refusal, done.at));
                    continue;
                }
                other => return Err(unexpected_outcome(&other)),
            },
            Err(refusal) => {
                refused.get_or_insert(refusal);
                continue;
            }
        };
        reply.applied_ms = reply.applied_ms.max(at.0);
        for outcome in outcomes {
            reply.outcomes.push(delete_outcome(outcome)?);
        }
    }
    match refused {
        None => Ok(reply),
        // Some parts took effect, so the refusal is not definite for the whole request. The request is safe to retry.
        Some(refusal) if !reply.outcomes.is_empty() => {
            Err(refusals::indeterminate(format!("only a part of the keys was deleted: {refusal}")))
        }
        Some(refusal) => Err(refusal),
    }
}

fn delete_outcome(
    outcome: Result<quarry_meta_state::shard::Deleted, DeleteRefusal>,
) -> Result<v1::DeleteOutcome, Refusal> {
    use v1::delete_outcome::Code;
    let (code, version) = match outcome {
        Ok(deleted) => (Code::Deleted, Some(deleted.version)),
        Err(DeleteRefusal::NotFound) => (Code::NotFound, None),
        Err(DeleteRefusal::CompareFailed { current, .. }) => (Code::CompareFailed, Some(current)),
        Err(DeleteRefusal::WrongShard { expected, found }) => {
            return Err(Refusal::WrongShard(v1::WrongShard { expected: expected.0, found: found.0 }));
        }
    };
    Ok(v1::DeleteOutcome { code: code.into(), version: version.map(Into::into) })
}

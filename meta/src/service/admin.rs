//! Admin: making the cluster, and what an operator asks a node, with or without a leader.

use super::{Service, backup, bootstrap::bootstrap, members};
use crate::{
    core::{Core, data_node, namespace},
    door,
    hosted::Hosted,
    leaders::Move,
    machine::Replicated,
    marks,
    members::{message, steps},
    offices,
};
use quarry_meta_state::{Directory, Shard, directory::RegionState};
use quarry_proto::{
    convert::required,
    protocol::Announce,
    refusal::Refusal,
    v1::{self, admin_client::AdminClient, admin_server::Admin},
};
use quarry_raft::{RaftNodeId, Role as RaftRole};
use quarry_trust::Expect;
use quarry_wire::{ids::NodeId, limits::MESSAGE_BYTES_MAX, units::millis};
use std::sync::{Arc, atomic::Ordering};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, transport::Endpoint};

#[tonic::async_trait]
impl Admin for Service {
    async fn bootstrap(&self, request: Request<v1::BootstrapRequest>) -> Result<Response<v1::BootstrapReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(bootstrap(self.core(), request.into_inner(), deadline)).await
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        let core = Arc::clone(&self.0);
        // It walks over all slots: not on a thread that others wait for.
        let asked = tokio::task::spawn_blocking(move || status(&core));
        self.call(async { Ok(asked.await.expect("it has no reason to panic")) }).await
    }

    async fn state_hash(&self, request: Request<v1::StateHashRequest>) -> Result<Response<v1::StateHashReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(backup::hashes(self.core(), request.into_inner(), deadline)).await
    }

    async fn stamp(&self, request: Request<v1::StampRequest>) -> Result<Response<v1::StampReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(backup::stamp(self.core(), request.into_inner(), deadline)).await
    }

    type SaveGroupStream = ReceiverStream<Result<v1::SavedPart, Status>>;

    async fn save_group(
        &self,
        request: Request<v1::SaveGroupRequest>,
    ) -> Result<Response<Self::SaveGroupStream>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(backup::save(Arc::clone(&self.0), request.into_inner(), deadline)).await
    }

    async fn apply_revocations(
        &self,
        request: Request<v1::ApplyRevocationsRequest>,
    ) -> Result<Response<v1::ApplyRevocationsReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(super::revoke::apply(self.core(), request.into_inner(), deadline)).await
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> Result<Response<v1::ChangeMembersReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(members::change(self.core(), request.into_inner(), deadline)).await
    }

    async fn set_standing(
        &self,
        request: Request<v1::SetStandingRequest>,
    ) -> Result<Response<v1::SetStandingReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(members::set_standing(self.core(), request.into_inner(), deadline)).await
    }

    async fn forget_node(
        &self,
        request: Request<v1::ForgetNodeRequest>,
    ) -> Result<Response<v1::ForgetNodeReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(members::forget(self.core(), request.into_inner(), deadline)).await
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(transfer(self.core(), request.into_inner(), deadline)).await
    }

    async fn balance_leaders(
        &self,
        request: Request<v1::BalanceLeadersRequest>,
    ) -> Result<Response<v1::BalanceLeadersReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(async { Ok(balance(self.core(), deadline).await) }).await
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Response<v1::DrainReply>, Status> {
        let deadline = door::deadline(&request, self.core().config.call_deadline);
        self.call(async { Ok(drain(self.core(), request.into_inner(), deadline).await) }).await
    }
}

/// Makes sure that a node hosts as many groups as this one.
pub(super) fn hosts_as_many(core: &Core, status: &v1::StatusReply) -> Result<(), Refusal> {
    let groups = 1 + core.shards.len();
    if status.groups.len() != groups {
        let found = format!("{} at {}", status.groups.len(), NodeId(status.node));
        return Err(Refusal::malformed("groups", format_args!("{groups} as here"), found));
    }
    Ok(())
}

/// What another meta node knows, which must be the one that is meant.
pub(crate) async fn ask_status(
    core: &Core,
    node: NodeId,
    address: &str,
    deadline: Instant,
) -> Result<v1::StatusReply, Refusal> {
    let unreachable = |why: String| door::not_ready(format!("{node} at {address} does not answer: {why}"), door::RETRY);
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| Refusal::malformed("metas.address", "host:port", error))?;
    let asking = async {
        let connector = core.config.trust.connector(Expect::meta(node));
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| {
            let mut deepest: &dyn std::error::Error = &error;
            while let Some(source) = deepest.source() {
                deepest = source;
            }
            unreachable(deepest.to_string())
        })?;
        let mut admin = AdminClient::with_interceptor(channel, Announce).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let answer = admin.status(v1::StatusRequest {}).await.map_err(|status| unreachable(status.to_string()))?;
        Ok(answer.into_inner())
    };
    let status = timeout_at(deadline, asking).await.map_err(|_| unreachable("no answer in time".to_owned()))??;
    if status.node != node.0 {
        return Err(Refusal::malformed("metas.node", format_args!("{} at {address}", status.node), node));
    }
    Ok(status)
}

/// What this node knows.
pub(crate) fn status(core: &Core) -> v1::StatusReply {
    let now = Instant::now();
    let (under_way, done, metas, retired) = core.directory.read(|directory| {
        let metas: Vec<_> =
            directory.metas().map(|it| v1::MetaInfo { node: it.id.0, address: it.address.clone() }).collect();
        let retired: Vec<u64> = directory.retired().map(|node| node.0).collect();
        (directory.change_under_way().cloned(), directory.change_done().cloned(), metas, retired)
    });
    let (made, generation, data_nodes, neediest) = core.directory.read(|directory| {
        let labels = |node| directory.node(NodeId(node)).map(|it| it.labels.clone()).unwrap_or_default();
        let data_nodes = directory.nodes().filter_map(|node| data_node(directory, node.id)).map(|info| {
            let regions = directory.regions_of(NodeId(info.node)).map(|region| v1::RegionLife {
                region: Some(region.state.region.into()),
                incarnation: Some(region.state.incarnation.into()),
            });
            v1::DataNodeStatus {
                node: info.node,
                silent_ms: millis(core.membership.silent_for(NodeId(info.node), now)),
                address: info.address,
                alive: info.alive,
                revoked: info.revoked,
                regions: regions.collect(),
                standing: members::standing(directory.node(NodeId(info.node)).map(|it| it.standing)).into(),
                host: labels(info.node).host,
                zone: labels(info.node).zone,
            }
        });
        let neediest = directory.namespaces().max_by_key(|it| (it.policy.least, it.policy.copies)).map(namespace);
        (directory.cluster().is_some(), directory.generation().0, data_nodes.collect(), neediest)
    });
    let cluster = if made { core.config.cluster.0.to_vec() } else { Vec::new() };
    let shards = core.shards.iter().map(|shard| group_status(&shard.hosted));
    v1::StatusReply {
        node: core.config.node.0,
        cluster: cluster.into(),
        generation,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        groups: std::iter::once(group_status(&core.directory)).chain(shards).collect(),
        data_nodes,
        counters: core.counters.read(),
        space: (core.directory.read(unlent).into_iter())
            .chain(core.shards.iter().flat_map(|shard| space(&shard.hosted.frozen())))
            .collect(),
        admin_address: core.config.admin_address.clone().unwrap_or_default(),
        credentials: core.config.trust.status(),
        certificate: core.config.certificate.encode().into(),
        unmarked_folder: marks::own_unmarked(core.host.mark_status())
            .map(|id| id.0.to_vec().into())
            .unwrap_or_default(),
        removed: core.removed.load(Ordering::SeqCst),
        metas,
        change_under_way: under_way.map(|held| message(&held, &steps(core, &held.change))),
        change_done: done.map(|held| message(&held, &[])),
        retired,
        neediest,
        node_silence_ms: millis(core.config.node_silence),
        draining: core.host.is_draining(),
    }
}

fn group_status<S: Replicated>(hosted: &Hosted<S>) -> v1::GroupStatus {
    let status = hosted.group.status();
    let role = match status.role {
        RaftRole::Leader => "leader",
        RaftRole::Follower => "follower",
        RaftRole::Candidate => "candidate",
        RaftRole::Learner => "learner",
        RaftRole::Stopped => "stopped",
    };
    let index = |index: Option<quarry_raft::LogIndex>| index.map_or(0, |index| index.0);
    v1::GroupStatus {
        group: status.group.0,
        role: role.to_owned(),
        term: status.term.0,
        leader: status.leader.map_or(0, |(node, _)| node.0),
        last_log: index(status.last_log),
        committed: index(status.committed),
        applied: index(status.applied),
        snapshot: index(status.snapshot),
        purged: index(status.purged),
        log_time_ms: hosted.read(Replicated::log_time).0,
        members: status.members.keys().map(|node| node.0).collect(),
        learners: status.members.iter().filter(|(_, it)| !it.voter).map(|(node, _)| node.0).collect(),
        // Hashing the whole state stops its applies: only StateHash does it.
        hash: Vec::new().into(),
    }
}

/// What is lent to no shard: one row for each region, as of shard 0.
fn unlent(directory: &Directory) -> Vec<v1::SpaceStatus> {
    let row = |state: RegionState| v1::SpaceStatus {
        region: Some(state.region.into()),
        free_bytes: directory.unlent_bytes(state.region),
        total_bytes: state.bytes,
        ..Default::default()
    };
    directory.regions().map(|region| row(region.state)).collect()
}

/// The space of a shard: one row for each region, with the numbers of the shard's live grants, keys and pins in its first row.
fn space(state: &Shard) -> Vec<v1::SpaceStatus> {
    let mut rows: Vec<_> = (state.space().regions.into_iter())
        .map(|(region, space)| v1::SpaceStatus {
            shard: state.id().0,
            region: Some(region.into()),
            free_bytes: space.free_bytes,
            granted_bytes: space.granted_bytes,
            committed_bytes: space.committed_bytes,
            resting_bytes: space.resting_bytes,
            pinned_bytes: space.pinned_bytes,
            ..Default::default()
        })
        .collect();
    if rows.is_empty() {
        rows.push(v1::SpaceStatus { shard: state.id().0, ..Default::default() });
    }
    rows[0].grants = state.live_grants() as u64;
    rows[0].keys = state.values() as u64;
    rows[0].pins = state.pins() as u64;
    rows
}

async fn transfer(
    core: &Core,
    asked: v1::TransferLeaderRequest,
    deadline: Instant,
) -> Result<v1::TransferLeaderReply, Refusal> {
    let to = RaftNodeId(required("to", (asked.to != 0).then_some(asked.to))?);
    if asked.group == 0 {
        offices::transfer(core, &core.directory, to, deadline).await?;
    } else {
        offices::transfer(core, &core.shard(quarry_wire::ids::ShardId(asked.group))?.hosted, to, deadline).await?;
    }
    Ok(v1::TransferLeaderReply {})
}

async fn balance(core: &Core, deadline: Instant) -> v1::BalanceLeadersReply {
    let told = |(it, result): (Move, Result<(), String>)| v1::LeaderMove {
        group: it.group.0,
        to: it.to.0,
        failed: result.err().unwrap_or_default(),
    };
    v1::BalanceLeadersReply { moves: offices::spread(core, deadline).await.into_iter().map(told).collect() }
}

async fn drain(core: &Core, asked: v1::DrainRequest, deadline: Instant) -> v1::DrainReply {
    if asked.undo {
        offices::undo_drain(core);
        return v1::DrainReply { led: Vec::new() };
    }
    let led = offices::drain(core, deadline).await;
    v1::DrainReply { led: led.into_iter().map(|it| v1::LedGroup { group: it.group.0, why: it.why }).collect() }
}

//! The entry points of the gRPC service `Durability`, which clients, data nodes and the operators' tools call.
//!
//! Each call passes the [`Gate`], and then runs its handler. Two handlers are in this file: `Locate` says where the
//! copies of durable values are, and `Evacuate` starts copying a drained node's pages and reports the progress.

use super::{drains, orphans, reports};
use crate::{
    calls::gate::Gate,
    config::RepairConfig,
    copies::repair,
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    service::{
        control::{
            grant::{Allocator, Contents, Waiter},
            probe::at_one_index,
        },
        messages,
        validate::{check_readable, keys_of_shard, terms},
    },
};
use quarry_meta_state::{
    Directory, Shard,
    shard::{
        ShardCommand,
        durable::{Availability, DurableCommand, JournaledCopy, Located},
    },
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    services::Durability,
    v1::{self, located::State},
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::{NamespaceId, NodeId, ShardId},
    key::Key,
    units::{LogTime, millis},
};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The gRPC service for durable values.
pub(crate) struct DurabilityService {
    gate: Arc<Gate>,
    repair: RepairConfig,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
    allocator: Arc<Allocator>,
}

impl DurabilityService {
    pub(crate) const fn new(
        gate: Arc<Gate>,
        repair: RepairConfig,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
        allocator: Arc<Allocator>,
    ) -> Self {
        Self { gate, repair, groups, liveness, allocator }
    }

    async fn locate_keys(&self, request: v1::LocateRequest, deadline: Instant) -> Result<v1::LocateReply, Refusal> {
        let groups = &self.groups;
        let shard = groups.shard(ShardId(request.shard))?;
        let namespace = NamespaceId(request.namespace);
        let keys = keys_of_shard(groups, shard, namespace, &request.keys)?;
        let silent = self.liveness.unusable_nodes(&groups.directory, &[]);
        let read = |state: &Shard| {
            let found: Vec<_> = keys.iter().map(|key| state.locate(namespace, key, &silent)).collect();
            (found, state.log_time().0)
        };
        let (found, applied_ms) = at_one_index(groups, shard, request.seen, deadline, read).await?;
        if found.iter().all(Option::is_none) {
            // Any hit proves that the namespace exists, so only a complete miss needs this check.
            groups.directory.read(|directory| check_readable(directory, namespace, &keys))?;
        }
        let now = shard.hosted.log_now()?;
        let item = |(key, found): (&Key, Option<Located>)| match found {
            Some(value) => located(now, &value, shard.loads.is_loading(namespace, key)),
            None => v1::Located { state: State::NotFound.into(), ..Default::default() },
        };
        let items = keys.iter().zip(found).map(item).collect();
        Ok(v1::LocateReply { items, changes: messages::changes_since(groups, request.seen), applied_ms })
    }

    async fn evacuate_node(
        &self,
        request: v1::EvacuateRequest,
        deadline: Instant,
    ) -> Result<v1::EvacuateReply, Refusal> {
        let shard = self.groups.shard(ShardId(request.shard))?;
        let node = NodeId(request.node);
        // The caller has just drained the node, which the shard learns from the feed.
        let seen = Some(self.groups.directory.read(Directory::feed_position).into());
        // An empty journal is evacuated too, or a move that is under way could still end there.
        let must_start = |state: &Shard| state.is_drained(node) && state.may_rely_on(node);
        if at_one_index(&self.groups, shard, seen, deadline, must_start).await? {
            shard.hosted.propose(ShardCommand::Durable(DurableCommand::Evacuate { node }), deadline).await?;
        }
        let state = shard.hosted.frozen();
        // An open grant can still commit pages to the node, so it counts as one that is needed.
        let held = state.pages_on(node);
        let open = state.open_writes_on(node);
        let is_away = !state.is_recovered(node);
        let blocked = if held.needed == 0 {
            String::new()
        } else if !state.is_drained(node) {
            format!("{node} is not drained")
        } else if self.repair.bytes_per_second == 0 {
            "repair is off: set repair.rate above 0".to_owned()
        } else if open > 0 || repair::is_possible(&self.groups, &self.liveness, state).await {
            String::new()
        } else if is_away && held.last > 0 {
            format!("{node} is down or recovering, and {} values have no other copy", held.last)
        } else {
            "no other data node can take the copies: add a node or free journal space".to_owned()
        };
        Ok(v1::EvacuateReply { pages: held.pages + open, needed: held.needed + open, last: held.last, blocked })
    }
}

impl Durability for DurabilityService {
    async fn grant_with(&self, request: Request<v1::GrantWithRequest>) -> Result<Response<v1::GrantReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        let waiter = Waiter::of(request.get_ref(), quarry_trust::remote_host(&request));
        self.gate
            .call(async {
                let terms = terms(request.get_ref())?;
                let grant = required("grant", request.into_inner().grant)?;
                caller.is_writer(convert::writer_id(&grant.writer)?, "GrantWith")?;
                self.allocator.grant(grant, terms, Contents::Values, waiter, deadline).await
            })
            .await
    }

    async fn locate(&self, request: Request<v1::LocateRequest>) -> Result<Response<v1::LocateReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.locate_keys(request.into_inner(), deadline)).await
    }

    async fn report_pages(
        &self,
        request: Request<v1::ReportPagesRequest>,
    ) -> Result<Response<v1::ReportPagesReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate.call_unheld(reports::report_pages(&self.groups, request.into_inner(), &caller, deadline)).await
    }

    async fn evacuate(&self, request: Request<v1::EvacuateRequest>) -> Result<Response<v1::EvacuateReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.evacuate_node(request.into_inner(), deadline)).await
    }

    async fn drain_progress(
        &self,
        request: Request<v1::DrainProgressRequest>,
    ) -> Result<Response<v1::DrainProgressReply>, Status> {
        let deadline = self.gate.deadline(&request);
        let caller = Caller::of(request.extensions());
        self.gate
            .call_unheld(drains::progress(&self.groups, &self.liveness, request.into_inner(), &caller, deadline))
            .await
    }

    async fn forget_disk(
        &self,
        request: Request<v1::ForgetDiskRequest>,
    ) -> Result<Response<v1::ForgetDiskReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(self.liveness.missing_disks.forget(&self.groups, request.into_inner(), deadline)).await
    }

    async fn list_orphans(
        &self,
        request: Request<v1::ListOrphansRequest>,
    ) -> Result<Response<v1::ListOrphansReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(orphans::list(&self.groups, request.into_inner(), deadline)).await
    }

    async fn decide_orphans(
        &self,
        request: Request<v1::DecideOrphansRequest>,
    ) -> Result<Response<v1::DecideOrphansReply>, Status> {
        let deadline = self.gate.deadline(&request);
        self.gate.call(orphans::decide(&self.groups, request.into_inner(), deadline)).await
    }
}

pub(crate) fn located(now: LogTime, value: &Located, is_loading: bool) -> v1::Located {
    let state = match value.availability {
        Availability::Present if is_loading && value.resident.is_empty() => State::Loading,
        Availability::Present => State::Present,
        Availability::Waiting => State::Waiting,
        Availability::Lost => State::Lost,
    };
    let copy = |it: &JournaledCopy| v1::JournaledCopy {
        node: it.node.0,
        grant: Some(it.name.grant.into()),
        slot: it.name.slot.0,
        available: it.available,
    };
    v1::Located {
        state: state.into(),
        version: Some(value.version.into()),
        kind: v1::FrameKind::from(value.content.kind).into(),
        payload_bytes: value.content.payload_bytes,
        payload_crc: value.content.payload_crc,
        copies_wanted: value.wanted.into(),
        journaled: value.journaled.iter().map(copy).collect(),
        resident: value.resident.iter().map(|node| node.0).collect(),
        hold_left_ms: value.hold_end.map(|end| millis(end.since(now))),
    }
}

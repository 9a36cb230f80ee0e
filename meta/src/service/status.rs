//! Builds the reply to `Status` from this node's local state. Needs no leader.

use crate::{
    budget,
    config::{MetaConfig, RepairConfig},
    copies::repair,
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    members::{
        change::{message, steps},
        health::Health,
        impairments::disk_warning,
        marks,
    },
    replica::{hosted::Hosted, machine::Replicated},
    service::{
        Survey,
        messages::{data_node, namespace},
        usage,
    },
    space::journals::is_unuploaded_share_full,
};
use quarry_meta_state::{
    Directory, Shard, StateVersion,
    directory::{RegionState, Standing},
};
use quarry_proto::{counters::Counters, v1};
use quarry_raft::{Host, Role as RaftRole, Timing};
use quarry_wire::{ids::NodeId, units::millis};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::Instant;

/// Reads the components that a status reply describes.
pub(crate) struct StatusReporter {
    pub(crate) config: Arc<MetaConfig>,
    pub(crate) repair: RepairConfig,
    /// The share of a journal that may await an upload.
    pub(crate) unuploaded_percent: u8,
    pub(crate) host: Host,
    pub(crate) groups: Arc<Groups>,
    pub(crate) liveness: Arc<NodeLiveness>,
    pub(crate) health: Arc<Health>,
    pub(crate) weights: Arc<Survey>,
    pub(crate) counters: Counters,
}

impl StatusReporter {
    /// Builds the reply.
    pub(crate) fn status(&self) -> v1::StatusReply {
        let now = Instant::now();
        let (under_way, done, metas, retired) = self.groups.directory.read(|directory| {
            let metas: Vec<_> =
                directory.metas().map(|it| v1::MetaInfo { node: it.id.0, address: it.address.clone() }).collect();
            let retired: Vec<u64> = directory.retired().map(|node| node.0).collect();
            (directory.change_under_way().cloned(), directory.change_done().cloned(), metas, retired)
        });
        let full_shares = self.full_unuploaded_shares();
        let (bootstrapped, generation, data_nodes, neediest) = self.groups.directory.read(|directory| {
            let labels = |node| directory.node(NodeId(node)).map(|it| it.labels.clone()).unwrap_or_default();
            let data_nodes = directory.nodes().filter_map(|node| data_node(directory, node.id)).map(|info| {
                let regions = directory.regions_of(NodeId(info.node)).map(|region| v1::RegionLife {
                    region: Some(region.state.region.into()),
                    incarnation: Some(region.state.incarnation.into()),
                });
                v1::DataNodeStatus {
                    node: info.node,
                    silent_ms: millis(self.liveness.silent_for(NodeId(info.node), now)),
                    stopped: self.liveness.has_stopped(NodeId(info.node)),
                    stopping: directory.has_standing(NodeId(info.node), Standing::Stopping),
                    address: info.address,
                    alive: info.alive,
                    revoked: info.revoked,
                    regions: regions.collect(),
                    standing: standing(directory.node(NodeId(info.node)).map(|it| it.standing)).into(),
                    host: labels(info.node).host,
                    zone: labels(info.node).zone,
                    journal: self.liveness.journal(NodeId(info.node)),
                    disk: self.liveness.cache_disks.of(NodeId(info.node)),
                    unuploaded_share_full: full_shares.contains(&NodeId(info.node)),
                    missing_disk: self.liveness.missing_disks.of(NodeId(info.node), now),
                    duplicates: self.liveness.duplicates.of(NodeId(info.node), now),
                }
            });
            // This namespace needs the most data nodes for a put.
            let neediest = directory.namespaces().max_by_key(|it| (it.policy.least, it.policy.copies)).map(namespace);
            (directory.cluster().is_some(), directory.generation().0, data_nodes.collect(), neediest)
        });
        let cluster = if bootstrapped { self.config.cluster.0.to_vec() } else { Vec::new() };
        let timing = self.config.timing;
        let shards = self.groups.shards.iter().map(|shard| group_status(&shard.hosted, timing));
        let findings = self.liveness.findings();
        let slow_writers = self.groups.shards.iter().flat_map(|shard| shard.write_queue.slow_hosts());
        v1::StatusReply {
            node: self.config.node.0,
            cluster: cluster.into(),
            generation,
            folder_generation: self.host.generation(),
            build: env!("CARGO_PKG_VERSION").to_owned(),
            groups: std::iter::once(group_status(&self.groups.directory, timing)).chain(shards).collect(),
            data_nodes,
            refused_starts: self.liveness.refused_starts.status(now),
            failed_paths: self.failed_paths(),
            client_reports: Some(self.liveness.client_reports.status(now, slow_writers)),
            counters: self.counters.read(),
            space: (self.groups.directory.read(unlent).into_iter())
                .chain(self.groups.shards.iter().flat_map(|shard| space(&shard.hosted.frozen())))
                .collect(),
            admin_address: self.config.admin_address.clone().unwrap_or_default(),
            credentials: self.config.trust.status(),
            certificate: self.config.certificate.encode().into(),
            unmarked_folder: marks::own_unmarked(self.host.mark_status())
                .map(|id| id.0.to_vec().into())
                .unwrap_or_default(),
            removed: self.health.is_removed(),
            metas,
            change_under_way: under_way.map(|held| message(&held, &steps(&self.groups, &held.change))),
            change_done: done.map(|held| message(&held, &[])),
            retired,
            neediest,
            node_silence_ms: millis(self.config.node_silence),
            outage_timeout_ms: findings.outage_timeout.map_or(0, millis),
            unheard: findings.unheard.iter().map(|node| node.0).collect(),
            draining: self.host.is_draining(),
            metadata: self.groups.shards.iter().filter_map(budget::status).collect(),
            impairments: self.health.impairments(),
            is_volatile: self.config.is_volatile,
            disk_warning: disk_warning(self.config.node, self.host.disk_space()),
            durable: self
                .groups
                .shards
                .iter()
                .filter_map(|shard| self.durable_status(&shard.hosted.frozen()))
                .collect(),
            state_version_read: StateVersion::NEWEST.number().into(),
            state_version: crate::members::upgrade::in_use(&self.groups).number().into(),
            namespace_uses: usage::counts(&self.groups),
            footprints: usage::footprints(&self.groups),
            models: self.weights.models(),
            eviction_off: self.config.eviction.low == 0,
            upgrade_unfinished: bootstrapped && !crate::members::upgrade::is_finished(&self.groups),
        }
    }

    pub(crate) fn failed_paths(&self) -> Vec<v1::FailedPathStatus> {
        self.liveness.paths.status(Instant::now())
    }

    pub(crate) fn failed_meta_paths(&self) -> Vec<v1::FailedPathStatus> {
        self.liveness.client_reports.meta_paths.status(Instant::now())
    }

    /// The data nodes whose journals take few more pages that await an upload.
    fn full_unuploaded_shares(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.groups.data_nodes();
        nodes.retain(|node| {
            let Some(journal) = self.liveness.journal(*node) else { return false };
            let shards = self.groups.shards.iter();
            let used = shards.map(|shard| shard.hosted.read(|state| state.unuploaded_bytes(*node))).sum();
            is_unuploaded_share_full(&journal, self.unuploaded_percent, used)
        });
        nodes
    }

    /// The census of a shard that keeps a catalog.
    fn durable_status(&self, state: &Shard) -> Option<v1::DurableStatus> {
        if !state.is_durable_enabled() {
            return None;
        }
        let census = state.census();
        let repair = if census.under_replicated > 0 {
            Some(repair::outlook(self.repair, &self.groups, &self.liveness, state))
        } else {
            None
        };
        let crowded = state.crowded_values();
        let separation = if crowded > 0 {
            Some(repair::separation_outlook(self.repair, &self.groups, &self.liveness, state))
        } else {
            None
        };
        Some(v1::DurableStatus {
            shard: state.id().0,
            values: census.values,
            under_replicated: census.under_replicated,
            crowded,
            separation: separation.unwrap_or_default().into(),
            waiting: census.waiting,
            lost: census.lost,
            orphans: census.orphans,
            orders: census.orders,
            expired: census.expired,
            recovering: census.recovering.iter().map(|node| node.0).collect(),
            witnesses: census.witnesses.iter().map(|node| node.0).collect(),
            halted: state.is_halted(),
            repair: repair.unwrap_or_default().into(),
        })
    }
}

fn group_status<S: Replicated>(hosted: &Hosted<S>, timing: Timing) -> v1::GroupStatus {
    let status = hosted.group.status();
    let is_leader = status.role == RaftRole::Leader;
    let mut unreached = Vec::new();
    if is_leader {
        let answering = hosted.group.answering(2 * timing.election_max);
        let others = status.members.iter().filter(|(node, member)| member.voter && **node != status.node);
        unreached.extend(others.filter(|(node, _)| !answering.contains(node)).map(|(node, _)| node.0));
    }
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
        lacks_majority: is_leader && !hosted.group.is_followed(timing.election_max),
        unreached,
        // Hashing the whole state is expensive, so only `StateHash` does it.
        hash: Vec::new().into(),
    }
}

/// The unlent memory: one row per region, reported as shard 0.
fn unlent(directory: &Directory) -> Vec<v1::SpaceStatus> {
    let row = |state: RegionState| v1::SpaceStatus {
        region: Some(state.region.into()),
        free_bytes: directory.unlent_bytes(state.region),
        total_bytes: state.bytes,
        ..Default::default()
    };
    directory.regions().map(|region| row(region.state)).collect()
}

/// The space of a shard: one row per region. The first row also carries the shard's grant, key and pin counts.
fn space(state: &Shard) -> Vec<v1::SpaceStatus> {
    let mut rows: Vec<_> = (state.space().regions.into_iter())
        .map(|(region, space)| v1::SpaceStatus {
            shard: state.id().0,
            region: Some(region.into()),
            free_bytes: space.free_bytes,
            granted_bytes: space.granted_bytes,
            committed_bytes: space.committed_bytes,
            resting_bytes: space.quarantined_bytes,
            pinned_bytes: space.pinned_bytes,
            ..Default::default()
        })
        .collect();
    if rows.is_empty() {
        rows.push(v1::SpaceStatus { shard: state.id().0, ..Default::default() });
    }
    rows[0].grants = state.live_grants() as u64;
    rows[0].keys = state.values() as u64;
    rows[0].short_values = state.short_values() as u64;
    rows[0].pins = state.pins() as u64;
    rows[0].held_by_pins_bytes = state.held_by_pins().map(|(_, bytes)| bytes).sum();
    rows
}

fn standing(it: Option<Standing>) -> v1::Standing {
    match it.unwrap_or_default() {
        Standing::Serving => v1::Standing::Serving,
        Standing::Draining | Standing::Stopping => v1::Standing::Draining,
        Standing::Decommissioned => v1::Standing::Decommissioned,
    }
}

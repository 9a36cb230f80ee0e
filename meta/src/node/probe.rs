//! Readiness, status and metrics for the process that runs a meta node.

use crate::{
    config::MetaConfig,
    folder::encryption::Encryption,
    groups::Groups,
    members::{health::Health, leadership},
    metrics,
    service::{status::StatusReporter, usage},
};
use parking_lot::Mutex;
use quarry_meta_state::{
    Shard,
    map::{Maps, RegionMap},
};
use quarry_proto::v1;
use quarry_raft::Host;
use quarry_trust::EncryptedFolder as _;
use quarry_wire::ids::{NodeId, RegionId};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Minimum interval between two scans for the space gauges.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// A cheaply cloneable handle for querying a running [`MetaNode`](crate::MetaNode). Drop it before reopening the node's
/// data folder in the same process.
#[derive(Clone)]
pub struct MetaProbe {
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    health: Arc<Health>,
    status: Arc<StatusReporter>,
    encryption: Arc<Encryption>,
    last_scan: Arc<Mutex<Option<Instant>>>,
}

impl std::fmt::Debug for MetaProbe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetaProbe").field("node", &self.config.node).finish_non_exhaustive()
    }
}

impl MetaProbe {
    pub(crate) fn new(
        config: Arc<MetaConfig>,
        host: Host,
        groups: Arc<Groups>,
        health: Arc<Health>,
        status: Arc<StatusReporter>,
        encryption: Arc<Encryption>,
    ) -> Self {
        Self { config, host, groups, health, status, encryption, last_scan: Arc::default() }
    }

    /// Checks that the TLS certificate is valid and that every group is initialized, recovered and has a confirmed
    /// leader.
    ///
    /// # Errors
    /// The reason why the node is not ready.
    pub fn ready(&self) -> Result<(), String> {
        if let Some(why) = self.failed() {
            return Err(why);
        }
        self.config.trust.check_validity()?;
        self.health.served()
    }

    /// The fatal failure of this node, if any.
    #[must_use]
    pub fn failed(&self) -> Option<String> {
        let shards = self.groups.shards.iter().map(|shard| shard.hosted.group.status().fault);
        let groups = std::iter::once(self.groups.directory.group.status().fault).chain(shards);
        self.host.fault().or_else(|| groups.flatten().next())
    }

    /// Whether the state recovered so far belongs to a bootstrapped cluster.
    #[must_use]
    pub fn is_bootstrapped(&self) -> bool {
        self.groups.directory.read(|directory| directory.cluster().is_some())
    }

    /// The members of the directory's group and their addresses. Empty before the bootstrap.
    #[must_use]
    pub fn metas(&self) -> BTreeMap<NodeId, String> {
        let members = self.groups.directory.group.status().members;
        members.into_iter().map(|(node, member)| (NodeId(node.0), member.addr)).collect()
    }

    /// The node's `Status` reply. It has a row per region and shard, so call it on a blocking thread.
    #[must_use]
    pub fn status(&self) -> v1::StatusReply {
        self.status.status()
    }

    /// A usage map of each region with at most `cells` cells, from the local replicas. Scans all slots.
    #[must_use]
    pub fn maps(&self, cells: u32) -> BTreeMap<RegionId, RegionMap> {
        let mut maps = self.groups.directory.read(|directory| Maps::new(directory, cells));
        for shard in self.groups.shards.iter() {
            maps.add(&shard.hosted.frozen());
        }
        maps.finish()
    }

    /// The metrics of the namespaces and their models in Prometheus' text format. The recorder does not have them.
    #[must_use]
    pub fn namespace_metrics(&self) -> String {
        format!("{}{}", usage::series(&self.groups), metrics::weights::WeightsSeries(self.status.weights.models()))
    }

    /// Updates the node's gauges; call it before each scrape. Those of the shards change at most once per second.
    pub fn record_metrics(&self) {
        self.config.trust.record_metrics();
        let timeout = self.config.timing.election_max;
        self.groups.directory.group.record_metrics(timeout);
        for shard in self.groups.shards.iter() {
            shard.hosted.group.record_metrics(timeout);
        }
        metrics::groups_led(leadership::count_led(&self.groups));
        let status = self.groups.directory.group.status();
        metrics::voters(status.node, &status.members);
        let mut last_scan = self.last_scan.lock();
        if last_scan.is_some_and(|at| at.elapsed() < SCAN_INTERVAL) {
            return;
        }
        for shard in self.groups.shards.iter() {
            let gauges = shard.hosted.log_now().map(|now| metrics::ShardGauges::measure(&shard.hosted.frozen(), now));
            metrics::budget::record(shard.id, shard.hosted.read(Shard::metadata), shard.admission.budget());
            metrics::set_shard_gauges(shard.id, &gauges.unwrap_or_default());
            let totals = shard.hosted.log_now().map(|now| (shard.hosted.read(Shard::object_totals), now));
            let (totals, now) = totals.unwrap_or_default();
            metrics::objects::set_gauges(shard.id, &totals, now, shard.objects.staged_bytes_total());
        }
        let mut failed_paths = self.status.failed_paths();
        self.groups.directory.read(|directory| {
            // Peers go on reporting a dead node, which has its own metric.
            failed_paths.retain(|path| directory.regions_of(NodeId(path.node)).any(|region| region.state.up));
        });
        metrics::failed_paths(&failed_paths, &self.status.failed_meta_paths());
        let (alive, all) = self.groups.directory.read(|directory| {
            let up = |node: NodeId| directory.regions_of(node).any(|region| region.state.up);
            let nodes = || directory.nodes().filter(|node| directory.regions_of(node.id).next().is_some());
            (nodes().filter(|node| up(node.id)).count(), nodes().count())
        });
        metrics::data_nodes(alive, all - alive);
        self.encryption.usage().record(self.encryption.keys());
        *last_scan = Some(Instant::now());
    }
}

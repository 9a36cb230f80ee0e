//! Asks the voters what they have room for and whether their folders last, and passes the result to each shard's admission.
//!
//! Every node asks, so a new leader knows the limits at once. A silent voter keeps its budget, because it must hold the
//! state when it returns. Its full disk no longer counts, or a dead node would stop all writes.

use crate::{
    config::MetaConfig,
    groups::Groups,
    members::silences::Peers,
    shard::{
        admission::{Limits, Share},
        volatility::Volatility,
    },
};
use futures::future::join_all;
use quarry_meta_state::shard::metadata::Budget;
use quarry_proto::v1;
use quarry_raft::{DiskLevel, Host, RaftNodeId};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::sleep;

const PERIOD: Duration = Duration::from_secs(1);

/// What this node reports to its peers.
pub(crate) fn own_capacity(config: &MetaConfig, host: &Host) -> v1::MetaCapacity {
    v1::MetaCapacity {
        budget_bytes: config.metadata_budget,
        is_disk_full: host.disk_space().level == DiskLevel::Full,
        is_volatile: config.is_volatile,
    }
}

/// The task that follows the voters' capacities.
pub(crate) struct Voters {
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    /// The last report of each other voter that has replied.
    reports: BTreeMap<NodeId, v1::MetaCapacity>,
}

impl Voters {
    /// Applies this node's own limits at once.
    pub(crate) fn new(config: Arc<MetaConfig>, host: Host, groups: Arc<Groups>) -> Self {
        let voters = Self { config, host, groups, reports: BTreeMap::new() };
        voters.publish();
        voters
    }

    /// Runs until dropped.
    pub(crate) async fn run(mut self) {
        let peers = Peers::new(self.config.trust.clone());
        loop {
            self.ask(&peers).await;
            self.publish();
            sleep(PERIOD).await;
        }
    }

    async fn ask(&mut self, peers: &Peers) {
        let mut others = self.groups.directory.group.status().members;
        others.retain(|node, member| member.voter && node.0 != self.config.node.0);
        self.reports.retain(|node, _| others.contains_key(&RaftNodeId(node.0)));
        let calls = others.into_iter().map(|(node, member)| async move {
            let node = NodeId(node.0);
            (node, peers.silences(node, member.addr).await)
        });
        for (node, reply) in join_all(calls).await {
            if let Some(reply) = reply {
                self.reports.insert(node, reply.capacity.unwrap_or_default());
            } else if let Some(report) = self.reports.get_mut(&node) {
                report.is_disk_full = false;
            }
        }
    }

    fn publish(&self) {
        let mut reports = self.reports.clone();
        reports.insert(self.config.node, own_capacity(&self.config, &self.host));
        let smallest = reports.iter().filter_map(|(node, report)| Some((report.budget_bytes?, *node))).min();
        let shards = u64::from(self.groups.shard_count());
        let members = self.groups.directory.group.status().members;
        let voters = members.values().filter(|member| member.voter).count();
        let limits = Limits {
            volatility: Volatility::of(voters, reports.iter().map(|(node, report)| (*node, report.is_volatile))),
            share: smallest.map(|(bytes, voter)| Share { budget: Budget(bytes / shards), voter }),
            full_disk: reports.iter().find(|(_, report)| report.is_disk_full).map(|(node, _)| *node),
            may_evict: self.config.eviction.low > 0,
        };
        for shard in self.groups.shards.iter() {
            shard.admission.set_limits(limits);
        }
    }
}

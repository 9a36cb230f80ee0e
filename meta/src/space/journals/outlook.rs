//! Measures the room for one put, from the journals' reports and the local replicas of all shards.
//!
//! The handler of `ReserveRoom` calls it. The result has one `Budget` of bytes for each limit on the put: the journals'
//! share for pages that await an upload, their whole size, and the quota. A put's *rivals* are the other open puts. One
//! *gives way* by failing, so that another can finish.

use super::{
    Journals, Outlook,
    budget::{Budget, Constraint, Place},
    unuploaded_share,
};
use crate::{datanodes::liveness::JournalReport, replica::hosted::Hosted, shard::objects::ObjectWork};
use quarry_meta_state::{Shard, directory::Policy, shard::objects::ObjectRecord};
use quarry_proto::v1;
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::UploadState,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The running uploads of a namespace are among its first due objects.
const DUE_SCANNED_MAX: usize = 256;
/// A put counts as a rival for this long after it gave way, because a late heartbeat may still report its pages.
const RIVALS_TTL: Duration = Duration::from_secs(5);

impl Journals {
    /// The data nodes that may receive pages of `shard`.
    pub(crate) fn serving(&self, shard: &Hosted<Shard>) -> BTreeSet<NodeId> {
        let up: BTreeSet<NodeId> = self.groups.directory.read(|directory| directory.live_data_nodes().collect());
        let mut nodes = &up - &self.liveness.unusable_nodes(&self.groups.directory, &[]);
        shard.read(|state| nodes.retain(|node| !state.is_drained(*node)));
        nodes
    }

    /// The room for a put with this policy. `unuploaded_percent` is set if its pages await an upload.
    pub(crate) fn outlook(
        &self,
        shard: &Hosted<Shard>,
        namespace: NamespaceId,
        policy: Policy,
        unuploaded_percent: Option<u8>,
    ) -> Outlook {
        let nodes = self.serving(shard);
        let mut budgets = self.journal_budgets(&nodes, policy.least.max(1), unuploaded_percent);
        budgets.extend(shard.read(|state| quota_budget(state, namespace, policy.copies.max(1))));
        Outlook {
            budgets,
            is_fresh: false,
            is_uploading: self.groups.shards.iter().any(|it| is_uploading(&it.hosted, &it.objects)),
            uploads: self.uploads(),
            is_forgetting: !self.with_orders(&nodes).is_empty(),
        }
    }

    /// Whether a serving node has not reported its journal to this process yet.
    pub(crate) fn lacks_reports(&self, shard: &Hosted<Shard>) -> bool {
        self.serving(shard).into_iter().any(|node| self.liveness.journal_report(node) == JournalReport::Pending)
    }

    /// Empty if the journals are too few, which the put's grants then report.
    fn journal_budgets(&self, nodes: &BTreeSet<NodeId>, least: u8, unuploaded_percent: Option<u8>) -> Vec<Budget> {
        let reports: BTreeMap<_, _> = nodes.iter().map(|node| (*node, self.liveness.journal_report(*node))).collect();
        let journals = || reports.iter().filter_map(|(node, report)| Some((*node, report.writable()?)));
        // A journal without a report may have any size, but no put can count on its room.
        let pending = reports.values().filter(|report| **report == JournalReport::Pending);
        let unknown = pending.map(|_| Place { size_bytes: u64::MAX, free_bytes: 0 });
        if journals().count() + unknown.clone().count() < usize::from(least) {
            return Vec::new();
        }
        let whole = |(_, status): (NodeId, &v1::JournalStatus)| {
            let free_bytes = status.free_bytes.saturating_add(status.reserved_bytes);
            Place { size_bytes: free_bytes.saturating_add(status.live_bytes), free_bytes }
        };
        let reclaimable_bytes =
            self.total(|state| state.object_namespaces().map(|it| state.reclaimable_object_bytes(it)).sum());
        let share = unuploaded_percent.map(|percent| {
            let place = |(node, status): (NodeId, &v1::JournalStatus)| {
                let size_bytes = unuploaded_share(status, percent);
                let used = self.total(|state| state.unuploaded_bytes(node));
                Place { size_bytes, free_bytes: size_bytes.saturating_sub(used) }
            };
            let places = journals().map(place).chain(unknown.clone()).collect();
            Budget { limit: Constraint::Unuploaded, places, least, reclaimable_bytes: 0 }
        });
        let places = journals().map(whole).chain(unknown).collect();
        share.into_iter().chain([Budget { limit: Constraint::Journals, places, least, reclaimable_bytes }]).collect()
    }

    /// Whether a put may hold room that it frees by giving way. One session is the caller's own.
    pub(super) fn has_rival_puts(&self) -> bool {
        let has_rivals = self.total(|state| state.object_totals().sessions) > 1
            && self.groups.shards.iter().any(|shard| shard.hosted.read(Shard::has_session_with_pages));
        let mut seen_at = self.rivals_seen_at.lock();
        if has_rivals {
            *seen_at = Some(Instant::now());
        }
        seen_at.is_some_and(|at| at.elapsed() < RIVALS_TTL)
    }

    fn total(&self, count: impl Fn(&Shard) -> u64) -> u64 {
        self.groups.shards.iter().map(|shard| shard.hosted.read(&count)).sum()
    }
}

fn quota_budget(state: &Shard, namespace: NamespaceId, copies: u8) -> Option<Budget> {
    let (used, limit) = state.quota_usage(namespace)?;
    let per_copy = |bytes: u64| bytes / u64::from(copies);
    let place = Place { size_bytes: per_copy(limit), free_bytes: per_copy(limit.saturating_sub(used)) };
    let reclaimable_bytes = state.reclaimable_object_bytes(namespace);
    Some(Budget { limit: Constraint::Quota, places: vec![place; copies.into()], least: copies, reclaimable_bytes })
}

/// Whether an upload is making progress. A retry counts only once it has staged a part, which only its leader knows.
fn is_uploading(shard: &Hosted<Shard>, objects: &ObjectWork) -> bool {
    let advances = |record: &ObjectRecord| {
        record.state() == Some(UploadState::Uploading) && (record.failures == 0 || objects.staged_bytes(&record.id) > 0)
    };
    shard.read(|state| {
        state.object_namespaces().any(|it| state.due_uploads(it).take(DUE_SCANNED_MAX).any(|record| advances(record)))
    })
}

//! Tells health which uploads and deletes wait for an origin, and why.

use crate::groups::Groups;
use quarry_meta_state::{Shard, shard::objects::ObjectRecord};
use quarry_wire::ids::NamespaceId;
use std::{collections::BTreeMap, sync::Arc};

/// The records that one status call reads of each queue.
const SCANNED_MAX: usize = 1024;
/// The keys with an unanswered request that it names for each namespace.
const NAMED_MAX: usize = 5;

/// The examples of one namespace.
#[derive(Default)]
struct Stalls {
    unanswered: Vec<Arc<ObjectRecord>>,
    /// One is enough, because failures mostly share their cause.
    failing: Option<Arc<ObjectRecord>>,
}

impl Stalls {
    fn scan(&mut self, state: &Shard, namespace: NamespaceId) {
        let uploads = state.due_uploads(namespace).take(SCANNED_MAX);
        // A marker that only waits for the objects that it names is no finding.
        let markers = state.due_markers(namespace).take(SCANNED_MAX);
        let markers = markers.filter(|record| record.may_be_in_origin() || record.awaits_late_request());
        let deletes = state.due_checks(namespace).take(SCANNED_MAX).filter(|record| record.manifest.is_none());
        for record in uploads.chain(markers).chain(deletes).filter(|record| !record.detail.as_str().is_empty()) {
            if record.awaits_late_request() && self.unanswered.len() < NAMED_MAX {
                self.unanswered.push(Arc::clone(record));
            } else if record.failures > 0 && record.wants_upload() && self.failing.is_none() {
                self.failing = Some(Arc::clone(record));
            }
        }
    }
}

/// One sentence for each example from the shards that this node leads.
pub(crate) fn stalled_keys(groups: &Groups) -> Vec<String> {
    let mut found = BTreeMap::<NamespaceId, Stalls>::new();
    for shard in groups.shards.iter().filter(|shard| shard.hosted.leads().is_ok()) {
        shard.hosted.read(|state| {
            for namespace in state.object_namespaces() {
                found.entry(namespace).or_default().scan(state, namespace);
            }
        });
    }

    let describe = |record: Arc<ObjectRecord>| {
        let name = groups.directory.read(|directory| Some(directory.namespace(record.id.namespace)?.name.clone()))?;
        let change = if record.manifest.is_some() { "upload" } else { "delete" };
        Some(format!("the {change} of {name}/{} waits: {}", record.id.key, record.detail.as_str()))
    };
    found.into_values().flat_map(|it| it.unanswered.into_iter().chain(it.failing)).filter_map(describe).collect()
}

//! Remembers the namespaces whose origin has accepted an upload.
//!
//! If such an origin denies access, a token has expired or a policy has changed, and puts go on as in an outage. Any
//! other denial is a mistake in the set-up, which a put reports at once.

use crate::groups::Groups;
use parking_lot::Mutex;
use quarry_meta_state::Shard;
use quarry_wire::ids::NamespaceId;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::sleep;

const POLL: Duration = Duration::from_secs(5);

/// Not replicated: a node learns from its own uploads, and from the uploaded objects in its replicas.
pub(crate) struct ProvenOrigins {
    groups: Arc<Groups>,
    known: Mutex<BTreeSet<NamespaceId>>,
}

impl ProvenOrigins {
    pub(super) fn new(groups: Arc<Groups>) -> Self {
        Self { groups, known: Mutex::default() }
    }

    pub(super) fn insert(&self, namespace: NamespaceId) {
        self.known.lock().insert(namespace);
    }

    pub(crate) fn contains(&self, namespace: NamespaceId) -> bool {
        self.learn(namespace);
        self.known.lock().contains(&namespace)
    }

    /// Runs until dropped. The uploaded objects may be overwritten or evicted by the time that this node leads.
    pub(super) async fn follow_replicas(&self) {
        loop {
            let all: BTreeSet<NamespaceId> = self.groups.directory.read(|directory| {
                directory.object_policies().filter(|(_, policy)| policy.origin.is_some()).map(|(id, _)| id).collect()
            });
            self.known.lock().retain(|namespace| all.contains(namespace));
            for namespace in all {
                self.learn(namespace);
            }
            sleep(POLL).await;
        }
    }

    fn learn(&self, namespace: NamespaceId) {
        let is_known = self.known.lock().contains(&namespace);
        let has_uploaded = |state: &Shard| state.evictable_objects(namespace).next().is_some();
        if !is_known && self.groups.shards.iter().any(|shard| shard.hosted.read(has_uploaded)) {
            self.insert(namespace);
        }
    }
}

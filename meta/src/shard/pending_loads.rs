//! The keys that are queued or loading, so that all callers of a key share one load.
//!
//! The queue of durable values (`loads`) and that of the disk tier (`disk_loads`) each keep one table under their lock,
//! and decide the order of the loads themselves. A caller waits on a token, which is cancelled when the load ends,
//! successfully or not.

use quarry_wire::{ids::NamespaceId, key::Key};
use std::collections::BTreeMap;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// Maximum keys that are queued or loading. Further keys are not loaded.
pub(super) const PENDING_MAX: usize = 16_384;

/// The pending loads of one queue, each with the queue's own `details` of type `T`.
pub(super) struct PendingLoads<T>(BTreeMap<(NamespaceId, Key), Load<T>>);

struct Load<T> {
    finished: CancellationToken,
    details: T,
}

impl<T> Default for PendingLoads<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> PendingLoads<T> {
    pub(super) fn has_room_for(&self, keys: usize) -> bool {
        self.0.len() + keys <= PENDING_MAX
    }

    /// Adds a caller to the load of `key`, and returns the token on which it waits. Calls `update` if the load is
    /// already pending, and otherwise `create`. Returns `None` if the table has no room for a new load.
    pub(super) fn join(
        &mut self,
        namespace: NamespaceId,
        key: Key,
        update: impl FnOnce(&mut T),
        create: impl FnOnce(&Key) -> T,
    ) -> Option<CancellationToken> {
        let name = (namespace, key);
        if let Some(load) = self.0.get_mut(&name) {
            update(&mut load.details);
            return Some(load.finished.clone());
        }
        if !self.has_room_for(1) {
            return None;
        }
        let finished = CancellationToken::new();
        let details = create(&name.1);
        self.0.insert(name, Load { finished: finished.clone(), details });
        Some(finished)
    }

    pub(super) fn get(&self, namespace: NamespaceId, key: &Key) -> Option<&T> {
        self.0.get(&(namespace, key.clone())).map(|load| &load.details)
    }

    pub(super) fn get_mut(&mut self, namespace: NamespaceId, key: &Key) -> Option<&mut T> {
        self.0.get_mut(&(namespace, key.clone())).map(|load| &mut load.details)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&(NamespaceId, Key), &T)> {
        self.0.iter().map(|(name, load)| (name, &load.details))
    }

    /// Removes the loads of `keys`, and wakes their callers.
    pub(super) fn finish(&mut self, namespace: NamespaceId, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            if let Some(load) = self.0.remove(&(namespace, key)) {
                load.finished.cancel();
            }
        }
    }

    /// Removes the loads that match, and wakes their callers.
    pub(super) fn finish_if(&mut self, matches: impl Fn(&T) -> bool) {
        for (_, load) in self.0.extract_if(.., |_, load| matches(&load.details)) {
            load.finished.cancel();
        }
    }

    /// Keeps only the loads that match. The others must have no callers left, because it wakes none.
    pub(super) fn retain(&mut self, matches: impl Fn(&T) -> bool) {
        self.0.retain(|_, load| matches(&load.details));
    }
}

/// Waits until `loads` have finished, but not beyond `deadline`.
pub(super) async fn wait(loads: Vec<CancellationToken>, deadline: Instant) {
    for finished in loads {
        if timeout_at(deadline, finished.cancelled()).await.is_err() {
            return;
        }
    }
}

//! The state that the `Objects` service shares with a shard's uploader.

use parking_lot::Mutex;
use quarry_meta_state::shard::objects::ObjectId;
use quarry_proto::v1::OriginFailure;
use quarry_wire::ids::NamespaceId;
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// Maximum requests that wait for the uploader. Further objects wait in the shard's own queue.
pub(crate) const REQUESTED_MAX: usize = 4096;
/// How long a caller counts as waiting for an upload after its last poll. Clients pause for at most 5 s.
const AWAITED_TTL: Duration = Duration::from_secs(6);

/// The requests to the uploader of one shard, and its progress.
#[derive(Default)]
pub(crate) struct ObjectWork {
    requested: Mutex<Vec<ObjectId>>,
    pub(crate) wake: Notify,
    /// The staged bytes of each running upload.
    staged: Mutex<BTreeMap<ObjectId, u64>>,
    pub(crate) refused_deletes: RefusedDeletes,
    /// When a caller last polled for an upload that it waits for.
    awaited_at: Mutex<Option<Instant>>,
    /// When the leader of an awaited marker last asked for an object of this shard. This shard's own markers do not
    /// pass that urgency on, or two shards could keep each other urgent forever.
    awaited_by_marker_at: Mutex<Option<Instant>>,
    /// Held while an eviction is proposed.
    pub(crate) evicting: tokio::sync::Mutex<()>,
    /// The namespaces whose folder origin is not verified. Their pages are not evicted.
    pub(crate) unverified: Mutex<BTreeSet<NamespaceId>>,
}

/// The tombstones whose last attempt the origin refused. Only the leader has any, and a new leader finds them again by
/// repeating the failed attempts.
#[derive(Default)]
pub(crate) struct RefusedDeletes(Mutex<BTreeMap<ObjectId, OriginFailure>>);

/// Reports the progress of one upload until it is dropped.
pub(crate) struct Progress<'a> {
    work: &'a ObjectWork,
    id: &'a ObjectId,
}

impl ObjectWork {
    /// Requests one attempt for each object that a caller has just published, persisted or deleted.
    pub(crate) fn request(&self, objects: impl IntoIterator<Item = ObjectId>) {
        let mut requested = self.requested.lock();
        let room = REQUESTED_MAX - requested.len();
        requested.extend(objects.into_iter().take(room));
        self.wake.notify_one();
    }

    pub(crate) fn record_awaited(&self) {
        *self.awaited_at.lock() = Some(Instant::now());
    }

    /// Whether a caller waits for an upload. All uploads are then urgent, because that one may queue behind them.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited_by_caller() || self.awaited_by_marker_at.lock().is_some_and(|at| at.elapsed() < AWAITED_TTL)
    }

    pub(crate) fn record_awaited_by_marker(&self) {
        *self.awaited_by_marker_at.lock() = Some(Instant::now());
    }

    pub(crate) fn is_awaited_by_caller(&self) -> bool {
        self.awaited_at.lock().is_some_and(|at| at.elapsed() < AWAITED_TTL)
    }

    pub(crate) fn take_requested(&self) -> Vec<ObjectId> {
        mem::take(&mut self.requested.lock())
    }

    pub(crate) const fn progress<'a>(&'a self, id: &'a ObjectId) -> Progress<'a> {
        Progress { work: self, id }
    }

    pub(crate) fn staged_bytes(&self, id: &ObjectId) -> u64 {
        self.staged.lock().get(id).copied().unwrap_or(0)
    }

    pub(crate) fn staged_bytes_total(&self) -> u64 {
        self.staged.lock().values().sum()
    }
}

impl RefusedDeletes {
    pub(crate) fn set(&self, id: &ObjectId, refusal: Option<OriginFailure>) {
        match refusal {
            Some(refusal) => self.0.lock().insert(id.clone(), refusal),
            None => self.0.lock().remove(id),
        };
    }

    pub(crate) fn get(&self, id: &ObjectId) -> Option<OriginFailure> {
        self.0.lock().get(id).cloned()
    }

    /// Their number, and the cause of the first.
    pub(crate) fn summary(&self) -> (u64, String) {
        let refused = self.0.lock();
        (refused.len() as u64, refused.values().next().map(|refusal| refusal.why.clone()).unwrap_or_default())
    }

    /// Forgets the tombstones that the delete of their namespace has abandoned.
    pub(crate) fn retain(&self, exists: impl Fn(&ObjectId) -> bool) {
        self.0.lock().retain(|id, _| exists(id));
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Progress<'_> {
    pub(crate) fn set(&self, staged_bytes: u64) {
        self.work.staged.lock().insert(self.id.clone(), staged_bytes);
    }

    pub(crate) fn clear(&self) {
        self.work.staged.lock().remove(self.id);
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

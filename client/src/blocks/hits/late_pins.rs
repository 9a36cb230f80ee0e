//! Pins the leased hits that a lock or a load still holds after half a second (`tests/models/src/late_pin.rs`).
//!
//! Most hits are loaded before that, and so cost no log entry. The pin names the parts that the lookup found, and never
//! follows a newer manifest, so a block does not mix two writers.
//!
//! `read/lookup.rs` queues the hits for a background task. `read/load.rs` pins at once if a lease ends during its read.

use super::hit::Hit;
use crate::{
    Key,
    blocks::{
        BlockError,
        budget::pieces::piece_length,
        index::find::{Access, HIT_LEASE, Index},
    },
    with_deadline,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use std::{
    collections::VecDeque,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

const PIN_AFTER: Duration = Duration::from_millis(500);
/// The hits that are due within this time share a pin.
const BATCH_WINDOW: Duration = Duration::from_millis(50);
// A reported hit has at least half of its lease left, in which its pin must arrive.
const _: () = assert!(PIN_AFTER.as_millis() * 4 <= HIT_LEASE.as_millis());

pub(crate) struct LatePins {
    queue: mpsc::UnboundedSender<Waiting>,
    running: TaskTracker,
    _task: AbortOnDropHandle<()>,
}

/// The hits of one lookup.
struct Waiting {
    due: Instant,
    hits: Vec<Weak<Hit>>,
}

impl Waiting {
    /// Takes those of `hits` that are not queued yet.
    fn of(hits: &[Arc<Hit>]) -> Option<Self> {
        let mut new = Vec::new();
        for hit in hits {
            if !hit.is_queued.swap(true, Ordering::Relaxed) {
                new.push(Arc::downgrade(hit));
            }
        }
        if new.is_empty() { None } else { Some(Self { due: Instant::now() + PIN_AFTER, hits: new }) }
    }
}

impl LatePins {
    pub(crate) fn start(index: Arc<Index>) -> Self {
        let (queue, arrivals) = mpsc::unbounded_channel();
        let running = TaskTracker::new();
        let task = tokio::spawn(run(index, arrivals, running.clone()));
        Self { queue, running, _task: AbortOnDropHandle::new(task) }
    }

    /// Waits for the running calls. A client that closed before their replies could not release their pins.
    pub(crate) async fn finish(&self) {
        self.running.close();
        self.running.wait().await;
    }

    /// Pins `hits` later, unless they are dropped first.
    pub(crate) fn schedule(&self, hits: &[Arc<Hit>]) {
        if let Some(waiting) = Waiting::of(hits) {
            // The task ends only with the runtime.
            drop(self.queue.send(waiting));
        }
    }
}

async fn run(index: Arc<Index>, mut arrivals: mpsc::UnboundedReceiver<Waiting>, running: TaskTracker) {
    let mut queue: VecDeque<Waiting> = VecDeque::new();
    let mut calls = FuturesUnordered::new();
    loop {
        let due = queue.front().map(|waiting| waiting.due);
        let mut unpinned = Vec::new();
        tokio::select! {
            // An arrival is due after all queued hits, so it needs to wake this task only if there are none.
            Some(waiting) = arrivals.recv(), if due.is_none() => queue.push_back(waiting),
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            Some(hits) = calls.next() => unpinned = hits,
            else => return,
        }
        while let Ok(waiting) = arrivals.try_recv() {
            queue.push_back(waiting);
        }
        queue.extend(Waiting::of(&unpinned));
        let mut hits = take_due(&mut queue, Instant::now() + BATCH_WINDOW);
        while !hits.is_empty() {
            let length = piece_length(hits.iter().map(|hit| hit.parts.len()));
            calls.push(running.track_future(try_pin(&index, hits.drain(..length).collect())));
        }
    }
}

fn take_due(queue: &mut VecDeque<Waiting>, until: Instant) -> Vec<Arc<Hit>> {
    let mut hits = Vec::new();
    while let Some(waiting) = queue.pop_front_if(|waiting| waiting.due <= until) {
        hits.extend(waiting.hits.iter().filter_map(Weak::upgrade));
    }
    for hit in &hits {
        hit.is_queued.store(false, Ordering::Relaxed);
    }
    hits
}

/// Returns the hits to try again: those that met an outage or the limits of pins.
async fn try_pin(index: &Index, mut hits: Vec<Arc<Hit>>) -> Vec<Arc<Hit>> {
    let Err(error) = with_deadline(Instant::now() + HIT_LEASE, pin(index, &hits)).await else { return Vec::new() };
    tracing::debug!(%error, "leased hits not pinned");
    hits.retain(|hit| hit.is_leased());
    hits
}

/// Pins `hits` now. One that has vanished keeps its lease.
pub(crate) async fn pin(index: &Index, hits: &[Arc<Hit>]) -> Result<(), BlockError> {
    let keys: Vec<Key> = hits.iter().flat_map(|hit| &hit.parts).cloned().collect();
    let found = Box::pin(index.find(&keys, 0, Access::PinParts)).await?;
    for hit in hits {
        hit.adopt(&found.kept);
    }
    if found.refused_from.is_some() { Err(BlockError::Limited) } else { Ok(()) }
}

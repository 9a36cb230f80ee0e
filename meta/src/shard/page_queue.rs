//! Makes the writers of pages wait for their turn at the shard's leader (decision 0086). `allowance` decides when.
//!
//! A call waits only briefly, and its writer then repeats it. The queue is ordered by the time that each writer says it
//! has waited. A writer thus keeps its place across calls and leaders, and one that leaves takes nothing with it.

use super::allowance::{Allotment, Allowance, PageRequest};
use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::{
    ids::{GrantId, NodeId, SlotIndex},
    units::millis,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// When a writer began to wait, and a number that breaks ties.
type Position = (Instant, u64);

/// The writers that wait for a slab of pages in one shard.
#[derive(Default)]
pub(crate) struct PageQueue(Mutex<State>);

#[derive(Default)]
struct State {
    allowance: Allowance,
    waiting: BTreeMap<Position, Arc<Notify>>,
    arrivals: u64,
}

impl State {
    fn wake_first(&self) {
        if let Some(first) = self.waiting.values().next() {
            first.notify_one();
        }
    }
}

/// A call's place in the queue, until it is dropped.
struct Place<'a>(&'a PageQueue, Position);

/// The right to plan one slab. Its bytes count until it is dropped.
pub(crate) struct Turn<'a> {
    queue: &'a PageQueue,
    bytes: u64,
    pub(crate) allotment: Allotment,
}

impl PageQueue {
    /// Waits for the turn of a request that has already `waited`.
    ///
    /// # Errors
    /// The state of the queue, if the turn has not come by `until`.
    pub(crate) async fn wait(
        &self,
        request: &PageRequest,
        waited: Duration,
        until: Instant,
    ) -> Result<Turn<'_>, v1::Queued> {
        let woken = Arc::new(Notify::new());
        let place = self.join(waited, &woken);
        loop {
            let recheck_at = match self.try_turn(place.1, request, until) {
                Ok(turn) => return Ok(turn),
                Err(at) => at.min(until),
            };
            if Instant::now() >= until {
                return Err(self.describe());
            }
            let _ = timeout_at(recheck_at, woken.notified()).await;
        }
    }

    /// Records the slots of a commit, each with whether its page was stored.
    pub(crate) fn settle(&self, slab: GrantId, slots: impl Iterator<Item = (SlotIndex, bool)>) {
        let mut state = self.0.lock();
        if state.allowance.settle(Instant::now(), slab, slots) {
            state.wake_first();
        }
    }

    /// Records that a writer has finished with a slab.
    pub(crate) fn seal(&self, slab: GrantId) {
        let mut state = self.0.lock();
        state.allowance.remove(slab);
        state.wake_first();
    }

    fn join(&self, waited: Duration, woken: &Arc<Notify>) -> Place<'_> {
        let now = Instant::now();
        let mut state = self.0.lock();
        state.arrivals += 1;
        let position = (now.checked_sub(waited).unwrap_or(now), state.arrivals);
        state.waiting.insert(position, Arc::clone(woken));
        Place(self, position)
    }

    /// Takes the turn, or returns when to try again.
    fn try_turn(&self, position: Position, request: &PageRequest, until: Instant) -> Result<Turn<'_>, Instant> {
        let mut state = self.0.lock();
        if state.waiting.keys().next() != Some(&position) && !request.is_small() {
            return Err(until);
        }
        let others = state.waiting.len() - 1;
        let allotment = state.allowance.allot(Instant::now(), request, others)?;
        Ok(Turn { queue: self, bytes: request.bytes(allotment.slots), allotment })
    }

    fn describe(&self) -> v1::Queued {
        let state = self.0.lock();
        v1::Queued {
            stored_ms_ago: state.allowance.stored_at().map(|at| millis(at.elapsed())),
            awaited: state.allowance.awaited_nodes().iter().map(|node| node.0).collect(),
        }
    }
}

impl Turn<'_> {
    /// Ends the turn with a slab.
    pub(crate) fn record_grant(self, slab: GrantId, holders: Vec<NodeId>, slot_bytes: u64, slots: u32) {
        self.queue.0.lock().allowance.record_grant(Instant::now(), slab, holders, slot_bytes, slots);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.0.lock();
        state.allowance.release(self.bytes);
        state.wake_first();
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.waiting.remove(&self.1);
        state.wake_first();
    }
}

//! Polls an endpoint for completions, decides when the poller watches it, and closes it.
//!
//! libfabric reports completions only when it is polled. The *poller* is the thread that polls when an endpoint's file
//! descriptor is ready, and in periodic *sweeps*. It always watches an endpoint that only serves peers, and other
//! endpoints on request. `gate` holds the endpoint, and is `None` once that is closed.

use super::Core;
use crate::{
    backend::RawEndpoint,
    endpoint::poller::{WakeReason, Watch},
};
use std::sync::{Arc, atomic::Ordering};
use tokio::time::Instant;

/// Maximum consecutive polls of one endpoint before the poller serves the others.
const ROUNDS: usize = 64;
/// Consecutive empty polls after which an endpoint with operations in flight counts as idle.
///
/// One is not enough: `net` in libfabric 1.17 reads a message's header in one poll and its payload in the next, and
/// permits sleeping in between. If the socket buffer is full, no new data arrives to trigger another wake-up.
const EMPTY_POLLS_MAX: usize = 3;

impl Core {
    pub(super) fn watch(&self) -> Watch {
        if self.initiates.load(Ordering::SeqCst) { Watch::OnRequest } else { Watch::Always }
    }

    /// Makes the poller watch this endpoint. A task must call this before it sleeps.
    pub(super) fn ensure_watched(self: &Arc<Self>) {
        self.watch_unless(|| None::<()>);
    }

    /// Like [`Self::ensure_watched`], but leaves the poller asleep if this thread's own poll produces the `result`.
    pub(super) fn watch_unless<T>(self: &Arc<Self>, result: impl FnOnce() -> Option<T>) -> Option<T> {
        if self.watch() == Watch::Always || *self.watched.lock() {
            return None;
        }
        // The descriptor signals events only after a call to `may_sleep`. If work is still pending after `drive`, the
        // descriptor is readable anyway.
        self.drive();
        if let Some(result) = result() {
            return Some(result);
        }
        let gate = self.gate.read();
        // A closed endpoint needs no watching.
        let raw_endpoint = gate.as_ref()?;
        let mut watched = self.watched.lock();
        if !*watched {
            self.poller.arm(self, self.number, raw_endpoint.descriptor());
            *watched = true;
        }
        None
    }

    /// Serves the endpoint on the poller thread. Returns false if work remains for another round.
    pub(crate) fn serve(&self, reason: WakeReason) -> bool {
        self.polls.fetch_add(1, Ordering::Relaxed);
        if reason == WakeReason::Sweep {
            let found = self.progress();
            self.found_by_sweep.fetch_add(u64::try_from(found).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
        let idle = self.drive();
        if self.watch() == Watch::Always || !idle {
            return idle;
        }
        let gate = self.gate.read();
        let Some(raw_endpoint) = gate.as_ref() else { return true };
        let mut watched = self.watched.lock();
        // A task that posts after this check finds `watched` cleared and sets it again before it sleeps.
        if *watched && !self.serves.load(Ordering::SeqCst) && self.pending.len() == 0 {
            self.poller.disarm(self.number, raw_endpoint.descriptor());
            *watched = false;
        }
        true
    }

    /// Polls the provider once and returns the number of operations that finished.
    pub(super) fn progress(&self) -> usize {
        let completions = self.gate.read().as_ref().map(RawEndpoint::progress);
        self.pending.complete(completions.into_iter().flatten())
    }

    /// Polls until it is safe to block on the descriptor. Returns false if work remains after [`ROUNDS`] polls.
    pub(crate) fn drive(&self) -> bool {
        let mut idle = false;
        let mut empty_polls = 0;
        for _ in 0..ROUNDS {
            empty_polls = if self.progress() > 0 { 0 } else { empty_polls + 1 };
            // `may_sleep` also reports remaining completions, which saves the system calls of an extra poll.
            idle = self.gate.read().as_ref().is_none_or(RawEndpoint::may_sleep)
                && empty_polls >= self.empty_polls_needed();
            if idle {
                break;
            }
        }
        self.progressed.notify_waiters();
        idle
    }

    /// Empty polls needed before sleeping. [`Watch::Always`] needs none, because it is level-triggered.
    fn empty_polls_needed(&self) -> usize {
        if self.watch() == Watch::OnRequest && self.pending.len() > 0 { EMPTY_POLLS_MAX } else { 0 }
    }

    /// Whether an operation is still in flight after its deadline.
    pub(crate) fn overdue(&self, now: Instant) -> bool {
        self.pending.overdue(now)
    }

    /// Closes the endpoint because an operation is past its deadline.
    pub(crate) fn close_overdue(&self) {
        if !self.closed.load(Ordering::Acquire) {
            self.meters.closed_by_deadline.increment(1);
        }
        self.close();
    }

    /// Closes the endpoint, fails its operations, and only then releases the memory that peers could access.
    pub(crate) fn close(&self) {
        {
            let mut gate = self.gate.write();
            let Some(raw_endpoint) = gate.take() else { return };
            self.closed.store(true, Ordering::Release);
            self.windows.close();
            self.meters.closed.increment(1);
            self.poller.remove(self.number, raw_endpoint.descriptor());
            if let Err(error) = raw_endpoint.close() {
                tracing::error!(%error, address = %self.address, "failed to close an endpoint, aborting to preserve its fence");
                std::process::abort();
            }
        }
        self.depth.close();
        self.pending.abandon(Instant::now());
        self.progressed.notify_waiters();
        let exposed = std::mem::take(&mut *self.exposed.lock());
        drop(exposed);
    }
}

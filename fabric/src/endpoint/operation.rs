//! The state and resources of an operation in flight, and the future for its result.
//!
//! Invariant: while an operation is in [`Pending`], libfabric may access its context and buffer, and `Pending` keeps
//! both alive. It is removed on completion, on a refused post or after its endpoint closes, and finishes exactly once.

use crate::{
    Activity, LocalSpan, OperationError, Pieces, Wait,
    backend::raw::{Completion, CompletionError},
    endpoint::PeerEntry,
    metrics::InFlight,
};
use libfabric_sys::fi_context2;
use parking_lot::Mutex;
use std::{
    cell::UnsafeCell,
    collections::HashMap,
    ffi::c_void,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

/// The endpoint's and the peer's queue permits, and the guard of the in-flight gauge.
pub(crate) type Permits = (OwnedSemaphorePermit, OwnedSemaphorePermit, InFlight);

/// An operation. libfabric identifies it by the address of `context`.
pub(crate) struct Op {
    /// Owned by libfabric while the operation is in flight.
    context: UnsafeCell<fi_context2>,
    pub(crate) peer: Arc<PeerEntry>,
    wait: Wait,
    /// Whether the provider accepted the post. Until then, the entry in `Pending` is provisional.
    posted: AtomicBool,
    state: Mutex<State>,
}

enum State {
    Waiting {
        waker: Option<Waker>,
        permits: Option<Permits>,
        /// Keeps the buffer alive. Dropped before the result is set, so that the waiter can reuse the buffer.
        local: Option<Pieces<LocalSpan>>,
    },
    Done(Result<(), OperationError>),
    Taken,
}

// SAFETY: only libfabric accesses `context`, with its own synchronisation. All other fields are `Send` and `Sync`.
unsafe impl Send for Op {}
// SAFETY: as above.
unsafe impl Sync for Op {}

impl Op {
    pub(crate) fn new(local: Pieces<LocalSpan>, peer: Arc<PeerEntry>, wait: Wait) -> Arc<Self> {
        Arc::new(Self {
            context: UnsafeCell::new(fi_context2::default()),
            peer,
            wait,
            posted: AtomicBool::new(false),
            state: Mutex::new(State::Waiting { waker: None, permits: None, local: Some(local) }),
        })
    }

    /// The context pointer for libfabric.
    pub(crate) fn context(&self) -> *mut c_void {
        self.context.get().cast()
    }

    /// Holds the permits until the operation finishes.
    pub(crate) fn hold(&self, held: Permits) {
        if let State::Waiting { permits, .. } = &mut *self.state.lock() {
            *permits = Some(held);
        }
    }

    pub(crate) fn set_posted(&self) {
        self.posted.store(true, Ordering::Release);
    }

    /// Releases the permits after a refused post.
    pub(crate) fn release(&self) {
        let held = match &mut *self.state.lock() {
            State::Waiting { permits, .. } => permits.take(),
            State::Done(_) | State::Taken => None,
        };
        drop(held);
    }

    /// Releases the permits and buffer, stores the result and wakes the waiter, in that order. Destructors and the
    /// waker run outside the lock. Called once, by the thread that removed the operation from [`Pending`].
    fn finish(&self, outcome: Result<(), OperationError>) {
        let held = match &mut *self.state.lock() {
            State::Waiting { permits, local, .. } => (permits.take(), local.take()),
            State::Done(_) | State::Taken => return,
        };
        drop(held);
        let before = std::mem::replace(&mut *self.state.lock(), State::Done(outcome));
        if let State::Waiting { waker: Some(waker), .. } = before {
            waker.wake();
        }
    }

    /// Takes the result, if it is ready and was not taken before.
    pub(crate) fn take(&self) -> Option<Result<(), OperationError>> {
        let mut state = self.state.lock();
        if !matches!(*state, State::Done(_)) {
            return None;
        }
        match std::mem::replace(&mut *state, State::Taken) {
            State::Done(outcome) => Some(outcome),
            State::Waiting { .. } | State::Taken => None,
        }
    }
}

/// Waits for an operation's result. Dropping it does not cancel the operation.
pub(crate) struct Outcome<'a>(pub(crate) &'a Op);

impl Future for Outcome<'_> {
    type Output = Result<(), OperationError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.0.state.lock();
        if let State::Waiting { waker, .. } = &mut *state {
            match waker {
                Some(waker) => waker.clone_from(context.waker()),
                None => *waker = Some(context.waker().clone()),
            }
            return Poll::Pending;
        }
        match std::mem::replace(&mut *state, State::Taken) {
            State::Done(outcome) => Poll::Ready(outcome),
            State::Waiting { .. } | State::Taken => unreachable!("an outcome is awaited once"),
        }
    }
}

/// All operations that libfabric may still touch, by context.
pub(crate) struct Pending {
    operations: Mutex<HashMap<usize, Arc<Op>>>,
    pub(crate) activity: Arc<Activity>,
}

impl Pending {
    pub(crate) fn new(activity: Arc<Activity>) -> Self {
        Self { operations: Mutex::default(), activity }
    }

    pub(crate) fn insert(&self, op: &Arc<Op>) {
        self.operations.lock().insert(op.context().addr(), Arc::clone(op));
    }

    /// Removes an operation whose post was refused. libfabric has not retained its context.
    pub(crate) fn forget(&self, op: &Arc<Op>) {
        self.operations.lock().remove(&op.context().addr());
    }

    pub(crate) fn len(&self) -> usize {
        self.operations.lock().len()
    }

    /// Whether an operation is past its deadline, because its future was dropped or its runtime is stuck.
    pub(crate) fn overdue(&self, now: Instant) -> bool {
        self.operations.lock().values().any(|op| op.wait.end(&self.activity) < now && op.posted.load(Ordering::Acquire))
    }

    /// Finishes the completed operations and returns their number. Ignores the provider's internal completions.
    pub(crate) fn complete(&self, completions: impl Iterator<Item = Completion>) -> usize {
        let mut finished = 0;
        for Completion { context, outcome } in completions {
            let op = self.operations.lock().remove(&context);
            if let Some(op) = op {
                if outcome.is_ok() {
                    self.activity.record();
                }
                op.finish(outcome.map_err(CompletionError::into_error));
                finished += 1;
            }
        }
        finished
    }

    /// Fails all operations after the endpoint has closed.
    pub(crate) fn abandon(&self, now: Instant) {
        let operations = std::mem::take(&mut *self.operations.lock());
        for op in operations.into_values() {
            let error =
                if op.wait.end(&self.activity) <= now { OperationError::Deadline } else { OperationError::Closed };
            op.finish(Err(error));
        }
    }
}

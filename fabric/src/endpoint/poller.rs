//! The progress threads. Each stripe has its own, and endpoints belong to the first unless they name another.
//!
//! A poller polls an endpoint when its descriptor is ready, and all its endpoints every [`SWEEP`], which bounds the
//! delay of a missed wake-up. A descriptor is watched permanently ([`Watch::Always`]) or only while a task sleeps
//! ([`Watch::OnRequest`]). The latter keeps the poller from contending with a spinning task for the same completion.
//!
//! An endpoint is removed from the poller before it is closed. The thread may still hold it briefly and finds it
//! closed.
//!
//! libfabric reports completions only when it is polled. A *spinning* task polls for its own, and a sleeping one relies
//! on these threads. A *descriptor* here is a file descriptor, and to *arm* it is to enable its events in epoll.

use crate::{FabricError, endpoint::Core};
use parking_lot::Mutex;
use rustix::{
    event::{Timespec, epoll},
    fd::{BorrowedFd, OwnedFd},
};
use std::{
    collections::HashMap,
    mem::MaybeUninit,
    os::fd::RawFd,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// How often all endpoints are polled, regardless of readiness.
const SWEEP: Duration = Duration::from_millis(100);
/// How often armed [`Watch::OnRequest`] endpoints are polled right after an event.
const SWEEP_WATCHED: Duration = Duration::from_millis(1);
/// Work is left behind only around events, so the interval grows to this while a slow path is quiet. It is shorter
/// than any delay after which a client hedges a read.
const SWEEP_QUIET: Duration = Duration::from_millis(8);
/// The number of stripes, and thus of pollers, at most.
pub(crate) const STRIPES_MAX: usize = 4;
/// Maximum events per `epoll_wait`.
const EVENTS: usize = 64;

/// When an endpoint's descriptor is watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Watch {
    /// Level-triggered, for an endpoint that only serves peers.
    Always,
    /// From [`Poller::arm`] to [`Poller::disarm`], edge-triggered: `net` in libfabric 1.17 leaves the descriptor
    /// readable forever after a local operation completes. Another thread may leave work behind without a new edge, so
    /// the endpoint is also polled every [`SWEEP_WATCHED`] to [`SWEEP_QUIET`].
    OnRequest,
}

/// Why the poller serves an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WakeReason {
    /// Its descriptor is ready, or work remained after its last round.
    Ready,
    /// Only the sweep timer fired.
    Sweep,
}

pub(crate) struct Poller {
    epoll: OwnedFd,
    endpoints: Mutex<HashMap<u64, Arc<Core>>>,
    next: AtomicU64,
    /// The armed [`Watch::OnRequest`] endpoints.
    watched: Mutex<HashMap<u64, Arc<Core>>>,
}

impl Poller {
    /// The poller of `stripe`, started at the first call. A forked child inherits no threads, so it starts its own.
    pub(crate) fn shared(stripe: usize) -> Result<&'static Self, FabricError> {
        static SHARED: Mutex<[Option<(u32, &Poller)>; STRIPES_MAX]> = Mutex::new([None; STRIPES_MAX]);
        let process = std::process::id();
        let shared = &mut SHARED.lock()[stripe % STRIPES_MAX];
        match *shared {
            Some((owner, poller)) if owner == process => Ok(poller),
            _ => Ok(shared.insert((process, Self::start()?)).1),
        }
    }

    fn start() -> Result<&'static Self, FabricError> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|error| system("epoll_create1", &error))?;
        let poller = Self { epoll, endpoints: Mutex::default(), next: AtomicU64::new(0), watched: Mutex::default() };
        let poller: &'static Self = Box::leak(Box::new(poller));
        let thread = std::thread::Builder::new().name("fabric-poller".to_owned());
        thread.spawn(|| poller.run()).map_err(|error| system("starting the poller thread", &error))?;
        Ok(poller)
    }

    /// Allocates an endpoint number. Numbers are never reused, so a late event cannot reach the wrong endpoint.
    pub(crate) fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Begins to serve an endpoint.
    pub(crate) fn add(
        &self,
        core: &Arc<Core>,
        number: u64,
        descriptor: RawFd,
        watch: Watch,
    ) -> Result<(), FabricError> {
        let flags = match watch {
            Watch::Always => epoll::EventFlags::IN,
            Watch::OnRequest => epoll::EventFlags::ET,
        };
        self.endpoints.lock().insert(number, Arc::clone(core));
        // SAFETY: the queue that owns the descriptor is open: the caller holds its endpoint open.
        let descriptor = unsafe { BorrowedFd::borrow_raw(descriptor) };
        epoll::add(&self.epoll, descriptor, epoll::EventData::new_u64(number), flags).map_err(|error| {
            self.endpoints.lock().remove(&number);
            system("epoll_ctl(ADD)", &error)
        })
    }

    /// Starts watching a [`Watch::OnRequest`] endpoint. Its descriptor may already be readable.
    pub(crate) fn arm(&self, core: &Arc<Core>, number: u64, descriptor: RawFd) {
        self.watched.lock().insert(number, Arc::clone(core));
        self.change(number, descriptor, epoll::EventFlags::IN | epoll::EventFlags::ET);
    }

    /// Undoes [`arm`](Self::arm).
    pub(crate) fn disarm(&self, number: u64, descriptor: RawFd) {
        self.watched.lock().remove(&number);
        self.change(number, descriptor, epoll::EventFlags::ET);
    }

    fn change(&self, number: u64, descriptor: RawFd, flags: epoll::EventFlags) {
        // SAFETY: the queue that owns the descriptor is open: the caller holds its endpoint open.
        let descriptor = unsafe { BorrowedFd::borrow_raw(descriptor) };
        if let Err(error) = epoll::modify(&self.epoll, descriptor, epoll::EventData::new_u64(number), flags) {
            tracing::error!(%error, "epoll update failed, endpoint falls back to periodic polling");
        }
    }

    /// Stops serving an endpoint, before it is closed.
    pub(crate) fn remove(&self, number: u64, descriptor: RawFd) {
        // SAFETY: the queue that owns the descriptor is open: the caller is about to close it.
        let descriptor = unsafe { BorrowedFd::borrow_raw(descriptor) };
        if let Err(error) = epoll::delete(&self.epoll, descriptor) {
            tracing::error!(%error, "an endpoint's descriptor was not in the poller");
        }
        self.endpoints.lock().remove(&number);
        self.watched.lock().remove(&number);
    }

    fn run(&self) {
        let mut events = [MaybeUninit::uninit(); EVENTS];
        // Endpoints that had more to do than one round allows.
        let mut busy: Vec<Arc<Core>> = Vec::new();
        let mut round: Vec<(WakeReason, Arc<Core>)> = Vec::new();
        let mut next_sweep = Instant::now() + SWEEP;
        let mut next_watched_sweep = Instant::now();
        let mut last_event = Instant::now();
        loop {
            let mut wait =
                if busy.is_empty() { next_sweep.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
            if !self.watched.lock().is_empty() {
                wait = wait.min(last_event.elapsed().clamp(SWEEP_WATCHED, SWEEP_QUIET));
            }
            let timeout = Timespec { tv_sec: 0, tv_nsec: wait.subsec_nanos().into() };
            let ready = match epoll::wait(&self.epoll, &mut events, Some(&timeout)) {
                Ok((ready, _)) => &*ready,
                Err(rustix::io::Errno::INTR) => &[],
                Err(error) => {
                    // Impossible with a valid epoll descriptor. Without progress all peers would hang, whereas an abort
                    // closes their connections.
                    tracing::error!(%error, "epoll_wait failed, aborting");
                    std::process::abort();
                }
            };
            round.extend(busy.drain(..).map(|core| (WakeReason::Ready, core)));
            {
                let endpoints = self.endpoints.lock();
                let ready = ready.iter().filter_map(|event| endpoints.get(&event.data.u64()).cloned());
                round.extend(ready.map(|core| (WakeReason::Ready, core)));
            }
            let now = Instant::now();
            if !round.is_empty() {
                last_event = now;
            }
            // Sweep even if other endpoints are constantly ready.
            if now >= next_watched_sweep {
                next_watched_sweep = now + SWEEP_WATCHED;
                let reason = if round.is_empty() { WakeReason::Sweep } else { WakeReason::Ready };
                round.extend(self.watched.lock().values().cloned().map(|core| (reason, core)));
            }
            if now >= next_sweep {
                next_sweep = now + SWEEP;
                round.clear();
                round.extend(self.endpoints.lock().values().cloned().map(|core| (WakeReason::Ready, core)));
                for (_, core) in round.iter().filter(|(_, core)| core.overdue(now)) {
                    core.close_overdue();
                }
            }
            for (reason, core) in round.drain(..) {
                let is_done = core.serve(reason);
                if !is_done {
                    busy.push(core);
                }
            }
        }
    }
}

fn system(call: &'static str, error: &dyn std::error::Error) -> FabricError {
    FabricError::System { call, text: error.to_string(), hint: "; check the limits of threads and open files" }
}

//! Runs one operation: waits for capacity, posts it, and waits for its completion or deadline.
//!
//! To *post* is to hand the operation to libfabric. The task may then *spin*, which is to poll for the completion
//! itself. Otherwise it sleeps, and the poller thread *watches* the endpoint and wakes it. `Core` is the endpoint's
//! shared state, and its `gate` keeps the endpoint open during a call.

use super::{Core, Peer, PeerEntry};
use crate::{
    FabricError, LocalSpan, OperationError, Pieces, RemoteSpan, Wait,
    backend::raw::{self, Direction, PostRequest},
    endpoint::operation::{Op, Outcome, Permits},
    memory::locked,
};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

/// Bounds of the backoff after a post fails because the provider's queue is full or it is not yet connected.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(10);

/// Extra spin time per KiB: the transfer time at 2 GiB/s.
const SPIN_PER_KIB: Duration = Duration::from_nanos(480);
/// Upper bound of the extra spin time.
const SPIN_FOR_BYTES_MAX: Duration = Duration::from_millis(1);

/// After this many consecutive unsuccessful spins, only one operation in [`SPIN_PROBE_INTERVAL`] spins.
const SPIN_MISSES_MAX: u32 = 4;
const SPIN_PROBE_INTERVAL: u32 = 32;

/// The result of a post.
#[derive(PartialEq, Eq)]
enum Posted {
    Started,
    /// The provider's queue is full, or it is not yet connected.
    Again,
}

impl Core {
    /// Runs one read or write of `Endpoint`. An operation that starts and then misses its deadline closes the endpoint.
    pub(super) async fn run(
        self: &Arc<Self>,
        direction: Direction,
        peer: &Peer,
        local: Pieces<LocalSpan>,
        remote: RemoteSpan,
        wait: Wait,
    ) -> Result<(), OperationError> {
        self.check(peer, &local, &remote)?;
        let request = |op: &Op| PostRequest {
            direction,
            peer: op.peer.number,
            remote_address: remote.address,
            remote_key: remote.key,
            context: op.context(),
        };
        let activity = &*self.pending.activity;
        let op = Op::new(local.clone(), Arc::clone(&peer.entry), wait);
        let mut pause = BACKOFF_MIN;
        loop {
            let permits = self.acquire_permits(&peer.entry, &wait).await?;
            // An operation posted after its deadline would needlessly close the endpoint.
            if Instant::now() >= wait.end(activity) {
                return Err(OperationError::NotStarted);
            }
            if self.post(&op, &request(&op), &local, permits)? == Posted::Started {
                break;
            }
            // Check the locked-memory limit now, but report a shortage only if the next post is refused too. Another
            // task may be locking the buffers: that looks like a shortage, but lets the next post succeed.
            let shortage = self.lock_shortage();
            let permits = self.acquire_permits(&peer.entry, &wait).await?;
            let progressed = self.progressed.notified();
            tokio::pin!(progressed);
            // Subscribe before the retry, so that progress right after it is not missed.
            progressed.as_mut().enable();
            if self.post(&op, &request(&op), &local, permits)? == Posted::Started {
                break;
            }
            if let Some(shortage) = shortage
                && self.bytes_to_lock.load(Ordering::Relaxed) > 0
            {
                return Err(shortage.into());
            }
            let connecting = peer.entry.connecting_since.lock().get_or_insert_with(Instant::now).elapsed();
            // The caller closes the endpoint after a stalled handshake, so give up only while no operation is in
            // flight.
            if wait.handshake.is_some_and(|limit| connecting >= limit) && self.pending.len() == 0 {
                return Err(OperationError::NotStarted);
            }
            self.ensure_watched();
            // Use a timer as well: without a connection, no completion would wake this task.
            let retry = wait.end(activity).min(Instant::now() + pause);
            let _ = timeout_at(retry, progressed).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
        *peer.entry.connecting_since.lock() = None;
        // From here on, only the operation holds the buffer.
        drop(local);
        if wait.spins
            && let Some(outcome) = self.spin(&op, remote.len)
        {
            return outcome;
        }
        if let Some(outcome) = self.watch_unless(|| op.take()) {
            return outcome;
        }
        if let Some(outcome) = wait.run(activity, Outcome(&op)).await {
            return outcome;
        }
        // Only closing the endpoint releases the buffer.
        if let Some(outcome) = op.take() {
            return outcome;
        }
        tracing::debug!(peer = %peer.entry.address, "an operation did not complete by its deadline, closing its endpoint");
        self.close_overdue();
        op.take().unwrap_or(Err(OperationError::Deadline))
    }

    /// The error if the locked-memory limit leaves no room for the first operation's buffers. rxm reports that case
    /// only as a full queue, on every post.
    fn lock_shortage(&self) -> Option<FabricError> {
        let bytes = self.bytes_to_lock.load(Ordering::Relaxed);
        if bytes == 0 { None } else { locked::shortage(bytes) }
    }

    /// Polls briefly for the completion of `op`. Skipped if recent spins failed, or if other operations are in flight:
    /// the poller is then awake, and the two threads would contend.
    fn spin(&self, op: &Op, bytes: u64) -> Option<Result<(), OperationError>> {
        if self.spin.is_zero() || self.pending.len() > 1 {
            return None;
        }
        let spin_misses = self.spin_misses.fetch_add(1, Ordering::Relaxed);
        if spin_misses >= SPIN_MISSES_MAX && !spin_misses.is_multiple_of(SPIN_PROBE_INTERVAL) {
            return None;
        }
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX);
        let until = Instant::now() + self.spin + SPIN_PER_KIB.saturating_mul(kib).min(SPIN_FOR_BYTES_MAX);
        loop {
            self.progress();
            if let Some(outcome) = op.take() {
                self.spin_misses.store(0, Ordering::Relaxed);
                return Some(outcome);
            }
            if Instant::now() >= until {
                return None;
            }
            std::hint::spin_loop();
        }
    }

    fn check(
        self: &Arc<Self>,
        peer: &Peer,
        local: &Pieces<LocalSpan>,
        remote: &RemoteSpan,
    ) -> Result<(), OperationError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(OperationError::Closed);
        }
        if !Arc::ptr_eq(self, &peer.entry.core) {
            return Err(FabricError::WrongEndpoint { what: "peer" }.into());
        }
        if local.iter().any(|piece| !piece.registration.belongs_to(&self.domain)) {
            return Err(FabricError::WrongEndpoint { what: "registration" }.into());
        }
        let found = local.count();
        let limit = self.domain.pieces_max();
        if found > limit {
            return Err(FabricError::TooManyPieces { limit, found }.into());
        }
        let length = local.bytes();
        if length != remote.len || length == 0 {
            return Err(FabricError::LengthMismatch { local: length, remote: remote.len }.into());
        }
        if local.iter().any(|piece| piece.range.is_empty()) {
            return Err(FabricError::Empty { what: "a piece of an operation" }.into());
        }
        Ok(())
    }

    /// Waits for capacity in the peer's queue, then in the endpoint's.
    async fn acquire_permits(&self, peer: &PeerEntry, wait: &Wait) -> Result<Permits, OperationError> {
        let now = |depth: &Arc<Semaphore>| Arc::clone(depth).try_acquire_owned().ok();
        if let Some(peer) = now(&peer.depth)
            && let Some(own) = now(&self.depth)
        {
            return Ok((own, peer, self.meters.begin()));
        }
        let both = async {
            let peer = Arc::clone(&peer.depth).acquire_owned().await;
            let own = Arc::clone(&self.depth).acquire_owned().await;
            own.and_then(|own| Ok((own, peer?, self.meters.begin()))).map_err(|_| OperationError::Closed)
        };
        Box::pin(wait.run(&self.pending.activity, both)).await.unwrap_or(Err(OperationError::NotStarted))
    }

    fn post(
        &self,
        op: &Arc<Op>,
        request: &PostRequest,
        local: &Pieces<LocalSpan>,
        permits: Permits,
    ) -> Result<Posted, OperationError> {
        let gate = self.gate.read();
        let raw_endpoint = gate.as_ref().ok_or(OperationError::Closed)?;
        op.hold(permits);
        // Insert first, because the completion may arrive before the post returns.
        self.pending.insert(op);
        let rc = raw_endpoint.post(request, local.iter().map(LocalSpan::piece));
        // A post that opens a connection is refused until the handshake ends.
        if let Some(options) = &self.socket_options
            && rc == -libc::EAGAIN
        {
            options.set(raw_endpoint.descriptor());
        }
        drop(gate);
        if rc == 0 {
            op.set_posted();
            self.bytes_to_lock.store(0, Ordering::Relaxed);
            return Ok(Posted::Started);
        }
        self.pending.forget(op);
        op.release();
        if rc == -libc::EAGAIN {
            // The provider may need a poll to make progress.
            self.progress();
            return Ok(Posted::Again);
        }
        if matches!(-rc, libc::ENOMEM | libc::EMFILE | libc::ENFILE) {
            return Err(raw::library_error("starting an operation", -rc).into());
        }
        Err(OperationError::Failed { errno: -rc, provider_errno: 0, text: raw::strerror(-rc) })
    }
}

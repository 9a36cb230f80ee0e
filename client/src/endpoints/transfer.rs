//! Runs one write, and supervises every transfer so that it ends early on a skipped path or a failed rail.
//!
//! `write/post.rs` calls [`Endpoints::write`], and `source.rs` has its reads supervised here. A transfer that stalls
//! or is slow makes its rail a suspect, which `rails/monitor.rs` then probes.
//!
//! See `docs/internals/slow-nodes.md` for all rules about slow and failed nodes.

use super::{Direction, EndpointId, Endpoints, rails};
use crate::session::paths::Traffic;
use bytes::Bytes;
use futures::future::Either;
use quarry_fabric::{Activity, ClientEndpoint, FabricAddress, LocalBuffer, OperationError, Pieces, RemoteSpan, Wait};
use quarry_wire::{ids::NodeId, limits::RAILS_MAX};
use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How soon a transfer on a skipped path is aborted again if it has reopened its endpoint.
const ABORT_PAUSE: Duration = Duration::from_millis(10);

/// The remote side of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target<'a> {
    pub(crate) node: NodeId,
    pub(crate) address: &'a FabricAddress,
    pub(crate) provider: &'a str,
    /// Remote address of the first byte.
    pub(crate) at: u64,
    pub(crate) key: u64,
    pub(crate) rail: u32,
    /// The local endpoint that connects to `address`.
    pub(crate) stripe: usize,
    /// The length of the write that this operation is a part of. It decides on the local path.
    pub(crate) whole_bytes: usize,
}

impl Endpoints {
    /// Writes `pieces` of registered memory and then `lent`, a payload in the application's own memory, to `target`.
    /// They have `bytes` in total. On success the data is visible there.
    ///
    /// A failure does not mark the node as failed: the caller must first rule out a closed lane.
    pub(crate) async fn write(
        &self,
        target: &Target<'_>,
        pieces: Option<&Pieces<LocalBuffer>>,
        lent: Option<&Bytes>,
        bytes: usize,
        wait: Wait,
    ) -> Result<(), OperationError> {
        let bytes = bytes as u64;
        let remote = RemoteSpan { address: target.at, key: target.key, len: bytes };
        let id =
            EndpointId { node: target.node, direction: Direction::Write, rail: target.rail, stripe: target.stripe };
        let mut outcome = None;
        if let Some(candidate) = self.local_path(target.node, target.address, target.whole_bytes as u64) {
            outcome =
                Box::pin(self.write_locally(&candidate, (id, target.address), (pieces, lent), remote, wait)).await;
        }
        let outcome = match outcome {
            Some(outcome) => outcome,
            None => self.write_on_fabric(id, target, (pieces, lent), remote, wait).await,
        };
        if outcome.is_ok() {
            self.paths().record_success(target.node, Direction::Write);
            self.counters.writes.add(1);
            self.counters.written_bytes.add(bytes);
        }
        outcome
    }

    async fn write_on_fabric(
        &self,
        id: EndpointId,
        target: &Target<'_>,
        (pieces, lent): (Option<&Pieces<LocalBuffer>>, Option<&Bytes>),
        remote: RemoteSpan,
        wait: Wait,
    ) -> Result<(), OperationError> {
        let endpoint = self.endpoint(id, target.address, target.provider)?;
        let write = pin!(match (pieces.cloned(), lent) {
            (head, Some(lent)) => Either::Left(endpoint.write_lent(target.address, head, lent, remote, wait)),
            (Some(local), None) => Either::Right(endpoint.write(target.address, local, remote, wait)),
            (None, None) => unreachable!("a write has bytes"),
        });
        let outcome = self.supervise(id, &endpoint, write).await;
        // The TCP provider `net` waits forever on a lane that closed during the handshake, even once a new lane has its
        // port. The next write therefore gets a new endpoint.
        let is_stuck = outcome == Err(OperationError::NotStarted) && endpoint.in_flight() == 0;
        if is_stuck && !endpoint.provider().is_card() {
            // Writes that still wait keep the old endpoint until they end.
            self.open.lock().retain(|_, open| !Arc::ptr_eq(open, &endpoint));
        }
        outcome
    }

    /// Awaits a `transfer` of `endpoint`, and ends it early if its path is skipped, its rail has failed, or the node would
    /// never accept the connection. To the caller, a skip is an early timeout.
    pub(super) async fn supervise(
        &self,
        id: EndpointId,
        endpoint: &ClientEndpoint,
        transfer: Pin<&mut impl Future<Output = Result<(), OperationError>>>,
    ) -> Result<(), OperationError> {
        let node = id.node;
        let traffic = Traffic::Transfer(id.direction);
        // This is `None` for a node with one rail, which is judged only as a whole.
        let has_rail_failed = self.rails.has_failed(node, id.rail);
        if self.paths().skips(node, traffic) || has_rail_failed == Some(true) {
            return Err(OperationError::NotStarted);
        }
        let abort = async { Box::pin(self.abort_when_skipped(node, traffic, endpoint)).await };
        let stalled = async {
            sleep(rails::monitor::stall(&self.session)).await;
            Box::pin(self.abort_when_rail_fails(id, endpoint)).await
        };
        let began = Instant::now();
        let outcome = tokio::select! {
            biased;
            outcome = self.settings.guard(node, endpoint, transfer) => outcome,
            never = abort, if self.paths().limits().is_some() => never,
            never = stalled, if has_rail_failed.is_some() => never,
        };
        if has_rail_failed.is_some() && began.elapsed() >= rails::LAG_MIN {
            self.check_pace(id, None);
        }
        match outcome {
            Err(OperationError::Closed) if self.paths().skips(node, traffic) => Err(OperationError::Deadline),
            outcome => outcome,
        }
    }

    /// Has the rail probed while nothing completes on it, and aborts `endpoint` once the rail has failed.
    async fn abort_when_rail_fails(&self, id: EndpointId, endpoint: &ClientEndpoint) -> ! {
        let EndpointId { node, direction, rail, .. } = id;
        let stall = rails::monitor::stall(&self.session);
        loop {
            let is_quiet = self.last_completion(node, rail, direction).is_none_or(|at| at.elapsed() >= stall);
            if is_quiet {
                self.check_pace(id, Some(stall));
                self.rails.judge(node, rail).await;
            }
            if self.rails.has_failed(node, rail) == Some(true) {
                endpoint.abort();
            }
            sleep(if self.rails.has_failed(node, rail) == Some(true) { ABORT_PAUSE } else { stall }).await;
        }
    }

    /// Has the speed of an endpoint's rail probed if the rail [seems slow](seems_slow).
    fn check_pace(&self, EndpointId { node, direction, rail, .. }: EndpointId, stalled_for: Option<Duration>) {
        let (own, best) = {
            let flows = self.flows.lock();
            let pace = |rail| flows.get(&(node, rail, direction))?.pace().map(|pace| pace.per_mib);
            (pace(rail), (0..).take(RAILS_MAX).filter(|other| *other != rail).filter_map(pace).min())
        };
        if seems_slow(own, best, stalled_for) {
            self.rails.suspect_of_lagging(node, rail);
        }
    }

    /// Whether the rail is to blame for a transfer that ended with `error`. May probe it, within `wait`.
    pub(crate) async fn is_rail_at_fault(&self, node: NodeId, rail: u32, error: &OperationError, wait: Wait) -> bool {
        match self.rails.has_failed(node, rail) {
            // A transfer that timed out had its rail probed while it stalled. Any other error needs a probe now.
            Some(false) if !matches!(error, OperationError::Deadline | OperationError::NotStarted) => {
                Box::pin(wait.restarted().run(&Activity::default(), self.rails.judge(node, rail))).await == Some(true)
            }
            Some(has_failed) => has_failed,
            // The node has only this rail, so the failure counts against its path.
            None => false,
        }
    }

    /// Aborts `endpoint` once its path is skipped. Dropping the transfer would not release its buffer.
    async fn abort_when_skipped(&self, node: NodeId, traffic: Traffic, endpoint: &ClientEndpoint) -> ! {
        loop {
            self.paths().until_skipped(node, traffic).await;
            endpoint.abort();
            sleep(ABORT_PAUSE).await;
        }
    }
}

/// Whether a rail's `own` time per MiB, or its stall, is far above the `best` time of the node's other rails.
/// If the others have not been measured, any stall counts.
fn seems_slow(own: Option<Duration>, best: Option<Duration>, stalled_for: Option<Duration>) -> bool {
    match best {
        Some(best) => own.max(stalled_for).is_some_and(|time| time > best * rails::SLOWER_MAX),
        None => stalled_for.is_some(),
    }
}

/// The minimum throughput that operation timeouts allow for.
const SLOWEST_BYTES_PER_SECOND: u64 = 32 << 20;

/// How long `bytes` may take on the slowest fabric.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / SLOWEST_BYTES_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rail_seems_slow_beyond_eight_times_the_best_or_if_it_stalls_without_a_reference() {
        let ms = |ms| Some(Duration::from_millis(ms));
        assert_eq!([80, 81].map(|own| seems_slow(ms(own), ms(10), None)), [false, true]);
        assert_eq!([80, 81].map(|stall| seems_slow(ms(1), ms(10), ms(stall))), [false, true]);
        assert_eq!([None, ms(250)].map(|stall| seems_slow(ms(900), None, stall)), [false, true]);
        assert!(!seems_slow(None, ms(10), None));
    }
}

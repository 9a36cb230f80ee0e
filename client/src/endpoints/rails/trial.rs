//! Tests one rail with endpoints of its own: whether it carries reads and writes, and how fast beside another rail.
//!
//! A wrong MTU or a bad cable often harms only one direction. Reads come from the first region, and are discarded. Writes
//! go to memory that the node keeps for them.
//!
//! `monitor.rs` and `survey.rs` run these probes. See `docs/internals/slow-nodes.md` for all rules about slow and
//! failed nodes.

use super::{RailKey, selector::NodeRails};
use crate::{
    endpoints::{Direction, Endpoints, probe::PROBE_BYTES},
    session::Session,
};
use quarry_fabric::{ClientEndpoint, FabricAddress, FabricError, LocalBuffer, Memory, OperationError, RemoteSpan};
use quarry_proto::v1;
use quarry_wire::{ids::NodeId, limits::REGION_BYTES_MIN};
use std::{pin::pin, time::Duration};
use tokio::time::{Instant, timeout_at};

/// A rail that takes this many times as long as another is better left unused.
pub(crate) const SLOWER_MAX: u32 = 8;
/// A transfer or a lenient comparison that ends within this time shows no slow rail, but at most a busy host. A strict
/// comparison halves this minimum too.
pub(crate) const LAG_MIN: Duration = Duration::from_millis(100);
/// How much a comparison reads and writes on each rail.
const COMPARED_BYTES: u64 = REGION_BYTES_MIN;
const COMPARISON_LIMIT: Duration = Duration::from_secs(4);

/// How a rail's speed is judged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Comparison {
    /// The speed is not judged.
    None,
    /// The rail may take [`SLOWER_MAX`] times as long as another.
    Lenient,
    /// The rail gets half of that time, so that a rail near the limit does not come and go.
    Strict,
}

/// Probes the rails of one data node.
pub(super) struct RailProber<'a> {
    pub(super) session: &'a Session,
    pub(super) endpoints: &'a Endpoints,
    pub(super) node: NodeId,
    /// The timeout for a call, and for a small transfer on a new connection.
    pub(super) limit: Duration,
}

/// Where a rail is read and written.
#[derive(Clone, PartialEq)]
struct Targets {
    read: RailKey,
    write: Option<v1::ProbeTarget>,
}

impl RailProber<'_> {
    /// Probes `rail`, and returns whether it works or why not. A rail that is only congested works.
    ///
    /// Returns `None` if the probe is inconclusive, because the node is silent or its keys are unknown or have changed.
    pub(super) async fn run(&self, rail: u32, comparison: Comparison) -> Option<Result<(), String>> {
        let began = Instant::now();
        if !self.describe().await {
            return None;
        }
        // The probe is inconclusive if the node does not list this rail.
        let is_down =
            self.endpoints.rails.with(self.node, |table| table.rails.get(rail as usize).map(|it| it.is_down))?;
        if is_down {
            return Some(Err("the node sees no link".to_owned()));
        }
        let targets = self.targets(rail)?;
        let connection = match self.connect(targets) {
            Ok(connection) => connection,
            Err(error) => return Some(Err(error.to_string())),
        };
        let [read, write] = connection.reach(Instant::now() + self.limit).await;
        let has_moved = |it| self.endpoints.last_completion(self.node, rail, it).is_some_and(|at| at > began);
        // Unlike in this function's result, `None` in `failure` means that the rail has passed.
        let failure = proven_failure(read, write, has_moved);
        let failure = match failure {
            None if comparison != Comparison::None => self.compare(&connection, comparison).await,
            failure => failure,
        };
        let Some(why) = failure else { return Some(Ok(())) };
        if !self.describe().await {
            return None;
        }
        // A key that has changed meanwhile would also explain the failure.
        let has_same_keys = self.targets(rail).is_some_and(|now| now == connection.targets);
        if has_same_keys { Some(Err(why)) } else { None }
    }

    /// Fetches the node's rails and keys again. Returns whether the node has answered.
    async fn describe(&self) -> bool {
        self.endpoints.rails.describe(self.node, Instant::now() + self.limit).await
    }

    /// `None` unless the node has listed a current read key for its first region on `rail`. A client that gets no such
    /// keys reads the memory that it writes.
    fn targets(&self, rail: u32) -> Option<Targets> {
        if self.session.is_served() {
            let described = self.endpoints.rails.with(self.node, |table| table.rails.get(rail as usize).cloned())?;
            let read = RailKey::of_probe_target(rail, &described.provider, described.probe_target.as_ref()?);
            return Some(Targets { read, write: described.probe_target });
        }
        let record = self.session.control.view().read().first_record(self.node).cloned()?;
        self.endpoints.rails.with(self.node, |table| {
            // This only checks that the node has listed a current read key on this rail. The key is fetched below.
            table.reader(rail, &record)?;
            let write = table.rails[rail as usize].probe_target.clone();
            Some(Targets { read: NodeRails::key(table, rail, &record)?, write })
        })
    }

    fn connect(&self, targets: Targets) -> Result<Connection, FabricError> {
        if !self.endpoints.is_ready() {
            return Err(FabricError::Closed { what: "fabric" });
        }
        let address = FabricAddress::from_bytes(&targets.read.address)?;
        let open = || self.endpoints.separate_endpoint(self.node, &targets.read, &address);
        Ok(Connection { reader: open()?, writer: open()?, targets })
    }

    /// Times `own` and a working rail of the same rank side by side. Returns why `own` has failed, if it has.
    ///
    /// `None` lets `own` pass. Either its transfers succeeded within the allowed time, or no comparison was possible,
    /// because there is no other such rail or that one failed its own transfers.
    async fn compare(&self, own: &Connection, comparison: Comparison) -> Option<String> {
        let rail = own.targets.read.rail;
        let other = self.endpoints.rails.with(self.node, |table| {
            let rank = |rail| table.route(rail).map(|route| route.rank);
            let mut working = table.working().rails.into_iter();
            // The rails in `probed` are suspects that the monitor is still probing, so they are no reference.
            working.find(|other| *other != rail && rank(*other) == rank(rail) && !table.probed.contains(other))
        })?;
        let reference = self.connect(self.targets(other)?).ok()?;
        if reference.reach(Instant::now() + self.limit).await.iter().any(Result::is_err) {
            return None;
        }
        let deadline = Instant::now() + COMPARISON_LIMIT;
        race(own.exchange(deadline), reference.exchange(deadline), other, comparison).await
    }
}

/// Runs the transfers of the probed rail, `own`, beside the `reference` on rail `other`. Returns why the probed rail has
/// failed, if it has. It passes if the reference fails, because the node or this host is then the likelier cause.
async fn race(
    own: impl Future<Output = Result<(), OperationError>>,
    reference: impl Future<Output = Result<(), OperationError>>,
    other: u32,
    comparison: Comparison,
) -> Option<String> {
    let began = Instant::now();
    let mut own = pin!(own);
    let mut reference = pin!(reference);
    let reference_result = tokio::select! {
        biased;
        result = &mut own => {
            let why = transfer_failure(result)?;
            reference.await.ok()?;
            return Some(why);
        }
        result = &mut reference => result,
    };
    reference_result.ok()?;
    let took = began.elapsed();
    let allowed = allowed_time(took, comparison);
    match timeout_at(began + allowed, own).await {
        Ok(result) => transfer_failure(result),
        Err(_) => Some(format!(
            "it is far slower than rail {other}, which took {took:.0?} for what it has not moved in {allowed:.0?}"
        )),
    }
}

/// Judges transfers that ended within their allowed time.
fn transfer_failure(result: Result<(), OperationError>) -> Option<String> {
    match result {
        Err(error @ OperationError::Failed { .. }) => Some(format!("a large transfer failed: {error}")),
        // `COMPARISON_LIMIT` ends before the allowed time only if the reference is slow too. The remaining errors arise
        // on this host. Neither says anything about the rail.
        _ => None,
    }
}

/// Returns why a rail has failed, given the `read` and the `write` of its probe. An error proves only congestion if
/// other data `has_moved` in its direction during the probe.
fn proven_failure(
    read: Result<(), OperationError>,
    write: Result<(), OperationError>,
    has_moved: impl Fn(Direction) -> bool,
) -> Option<String> {
    // Heavy traffic in one direction can congest both. It then fails the read and the write alike, so it excuses a
    // failure of both, but not a failure of the other direction alone.
    match (read, write) {
        (Ok(()), Ok(())) => None,
        (Err(_), Err(_)) if has_moved(Direction::Read) || has_moved(Direction::Write) => None,
        (Err(error), _) if !has_moved(Direction::Read) => Some(format!("a read failed: {error}")),
        (_, Err(error)) if !has_moved(Direction::Write) => Some(format!("a write failed: {error}")),
        _ => None,
    }
}

/// How long a rail may take for the bytes that another rail has moved in `reference`.
fn allowed_time(reference: Duration, comparison: Comparison) -> Duration {
    let allowed = LAG_MIN.max(reference * SLOWER_MAX);
    if comparison == Comparison::Strict { allowed / 2 } else { allowed }
}

/// An endpoint for each direction, because a transfer that fails closes its endpoint.
struct Connection {
    reader: ClientEndpoint,
    writer: ClientEndpoint,
    targets: Targets,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.reader.close();
        self.writer.close();
    }
}

impl Connection {
    /// Reads and writes more than the largest Ethernet packet, so that a wrong MTU shows.
    async fn reach(&self, deadline: Instant) -> [Result<(), OperationError>; 2] {
        let bytes = PROBE_BYTES.into();
        tokio::join!(self.read(bytes, deadline), self.write(bytes, deadline)).into()
    }

    async fn exchange(&self, deadline: Instant) -> Result<(), OperationError> {
        self.read(COMPARED_BYTES, deadline).await?;
        self.write(COMPARED_BYTES, deadline).await
    }

    async fn read(&self, bytes: u64, deadline: Instant) -> Result<(), OperationError> {
        let RailKey { address, base, key, .. } = &self.targets.read;
        let remote = RemoteSpan { address: *base, key: *key, len: bytes };
        self.reader.read(&FabricAddress::from_bytes(address)?, zeros(bytes)?, remote, deadline).await
    }

    async fn write(&self, bytes: u64, deadline: Instant) -> Result<(), OperationError> {
        let Some(target) = self.targets.write.as_ref().filter(|target| target.bytes >= bytes) else { return Ok(()) };
        let remote = RemoteSpan { address: target.base, key: target.write_key, len: bytes };
        self.writer.write(&FabricAddress::from_bytes(&target.address)?, zeros(bytes)?, remote, deadline).await
    }
}

fn zeros(bytes: u64) -> Result<LocalBuffer, FabricError> {
    let bytes = usize::try_from(bytes).expect("a probe is small");
    Ok(LocalBuffer::new(&Memory::allocate(bytes)?, 0..bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rail_may_take_eight_times_as_long_as_another_and_four_times_to_recover() {
        let allowed = |comparison| [1, 50].map(|ms| allowed_time(Duration::from_millis(ms), comparison).as_millis());
        assert_eq!(allowed(Comparison::Lenient), [100, 400]);
        assert_eq!(allowed(Comparison::Strict), [50, 200]);
    }

    async fn transfer(millis: u64, result: Result<(), OperationError>) -> Result<(), OperationError> {
        tokio::time::sleep(Duration::from_millis(millis)).await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn a_rail_fails_a_comparison_by_lag_or_by_an_error_but_only_beside_a_working_rail() {
        let fails = async |own, reference| race(own, reference, 1, Comparison::Lenient).await.is_some();
        let broken = || Err(OperationError::Failed { errno: 104, provider_errno: 0, text: "reset".to_owned() });
        assert!(!fails(transfer(390, Ok(())), transfer(50, Ok(()))).await);
        assert!(fails(transfer(410, Ok(())), transfer(50, Ok(()))).await);
        for millis in [10, 100] {
            assert!(fails(transfer(millis, broken()), transfer(50, Ok(()))).await);
            assert!(!fails(transfer(millis, broken()), transfer(50, broken())).await);
        }
        assert!(!fails(transfer(4000, Err(OperationError::Deadline)), transfer(1000, Ok(()))).await);
    }

    #[test]
    fn moving_data_excuses_a_failure_in_its_direction_or_in_both() {
        let fails = |read: Result<(), OperationError>, write: Result<(), OperationError>| {
            let moving = [None, Some(Direction::Read), Some(Direction::Write)];
            moving.map(|moved| proven_failure(read.clone(), write.clone(), |it| Some(it) == moved).is_some())
        };
        let late = || Err(OperationError::Deadline);
        assert_eq!(fails(Ok(()), Ok(())), [false; 3]);
        assert_eq!(fails(late(), Ok(())), [true, false, true]);
        assert_eq!(fails(Ok(()), late()), [true, true, false]);
        assert_eq!(fails(late(), late()), [true, false, false]);
    }
}

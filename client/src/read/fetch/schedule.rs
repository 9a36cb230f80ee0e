//! Decides which run of a plan starts next, so that all its nodes send at once. No I/O and no clock.
//!
//! The path with the fewest reads in flight goes first, and ties rotate from a random start. Each path has its own
//! limit, so a slow or silent node delays only its own runs.
//!
//! A *run* is a range of adjacent frames that one read fetches. `execution.rs` takes a permit here for each.

use quarry_wire::ids::NodeId;
use std::{ops::Range, time::Duration};

/// A path may start a read while it has fewer bytes in flight. More would only queue at the reader's link.
const PATH_BYTES: u64 = 1 << 20;
/// Two reads for each of a region's stripes.
const PATH_READS_MAX: u32 = 8;
/// While a plan has fewer reads in flight, a path may exceed [`PATH_BYTES`]. One node can then use all its stripes.
const READS_MIN: u32 = PATH_READS_MAX;
/// Bounds how many nodes send to one reader at once, and a plan's share of the read window.
const READS_MAX: u32 = 32;
/// A path whose last read took this long has a queue, and keeps to [`PATH_BYTES`].
const QUEUED: Duration = Duration::from_millis(250);

/// The runs of one plan that wait or are in flight.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// The runs, ordered by node.
    runs: Vec<ScheduledRun>,
    paths: Vec<Path>,
    /// The path that wins the next tie.
    cursor: usize,
    reads: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ScheduledRun {
    node: NodeId,
    /// Index into the plan's runs.
    run: usize,
    bytes: u64,
}

/// The reads from one node.
#[derive(Debug)]
struct Path {
    /// The number of its rails.
    width: u32,
    /// Indices into [`Schedule::runs`].
    waiting: Range<usize>,
    /// One bit for each read in flight.
    slots: u32,
    bytes: u64,
    /// How long the last read took.
    latency: Duration,
}

/// Permission to read one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadPermit {
    /// Index into the plan's runs.
    pub(crate) run: usize,
    /// The lowest number that no other read on this path has. It selects the stripe.
    pub(crate) slot: usize,
    path: usize,
    bytes: u64,
}

impl Schedule {
    /// Takes the node and the bytes of each run.
    pub(crate) fn new(runs: impl Iterator<Item = (NodeId, u64)>, random: u64) -> Self {
        let mut runs: Vec<_> = runs.enumerate().map(|(run, (node, bytes))| ScheduledRun { node, run, bytes }).collect();
        runs.sort_unstable();
        let mut paths: Vec<Path> = Vec::new();
        for of_node in runs.chunk_by(|one, two| one.node == two.node) {
            let start = paths.last().map_or(0, |path| path.waiting.end);
            paths.push(Path {
                width: 1,
                waiting: start..start + of_node.len(),
                slots: 0,
                bytes: 0,
                latency: Duration::ZERO,
            });
        }
        let cursor = usize::try_from(random % paths.len().max(1) as u64).expect("the remainder fits in a usize");
        Self { runs, paths, cursor, reads: 0 }
    }

    /// Notes that `node` is read over `rails` links, or by as many threads on its host.
    pub(crate) fn widen(&mut self, node: NodeId, rails: usize) {
        for path in self.paths.iter_mut().filter(|path| rails > 1 && self.runs[path.waiting.start].node == node) {
            path.width = path.width.max(u32::try_from(rails).unwrap_or(READS_MAX));
        }
    }

    /// Starts the next run. Returns `None` if none waits, or if a read must end first.
    pub(crate) fn start(&mut self) -> Option<ReadPermit> {
        if self.reads == READS_MAX {
            return None;
        }
        let count = self.paths.len();
        let ready = (0..count).map(|step| (self.cursor + step) % count).filter(|it| self.is_ready(&self.paths[*it]));
        let index = ready.min_by_key(|it| self.paths[*it].slots.count_ones())?;
        let path = &mut self.paths[index];
        let ScheduledRun { run, bytes, .. } = self.runs[path.waiting.next()?];
        let slot = path.slots.trailing_ones() as usize;
        path.slots |= 1 << slot;
        path.bytes += bytes;
        self.reads += 1;
        self.cursor = (index + 1) % count;
        Some(ReadPermit { run, slot, path: index, bytes })
    }

    /// Takes a permit back. `latency` is `None` if its run read nothing.
    pub(crate) fn finish(&mut self, permit: ReadPermit, latency: Option<Duration>) {
        let path = &mut self.paths[permit.path];
        path.slots &= !(1 << permit.slot);
        path.bytes -= permit.bytes;
        path.latency = latency.unwrap_or(path.latency);
        self.reads -= 1;
    }

    fn is_ready(&self, path: &Path) -> bool {
        // With two reads per rail, none is idle while a frame is verified.
        let has_room = path.bytes < PATH_BYTES * u64::from(path.width)
            || (self.reads < READS_MIN.max(2 * path.width) && path.latency < QUEUED);
        has_room && !path.waiting.is_empty() && path.slots.count_ones() < PATH_READS_MAX.max(2 * path.width)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::iter::{from_fn, repeat_n};

    const BLOCK: u64 = PATH_BYTES / 4;

    /// `each` runs of `bytes` on each node, one node after the other.
    fn schedule(nodes: u64, each: usize, bytes: u64, random: u64) -> Schedule {
        Schedule::new((0..nodes).flat_map(|node| repeat_n((NodeId(node), bytes), each)), random)
    }

    fn start_all(schedule: &mut Schedule) -> Vec<ReadPermit> {
        from_fn(|| schedule.start()).collect()
    }

    #[test]
    fn runs_are_interleaved_from_a_random_node_up_to_the_limit_of_each_path() {
        let runs: Vec<_> = start_all(&mut schedule(3, 10, BLOCK, 4)).iter().map(|permit| permit.run).collect();
        assert_eq!(runs, [10, 20, 0, 11, 21, 1, 12, 22, 2, 13, 23, 3]);
    }

    #[test]
    fn one_node_gets_eight_reads_of_any_size_until_its_link_has_a_queue() {
        let mut schedule = schedule(1, 20, 4 << 20, 0);
        let permits = start_all(&mut schedule);
        assert!(permits.iter().map(|permit| permit.slot).eq(0..8));
        schedule.finish(permits[5], Some(QUEUED / 2));
        let next = schedule.start().unwrap();
        assert_eq!(next.slot, 5);
        schedule.finish(next, Some(QUEUED));
        assert!(schedule.start().is_none());
    }

    #[test]
    fn silent_nodes_do_not_delay_the_runs_of_another() {
        let mut schedule = schedule(8, 100, 4096, 0);
        let mut healthy = start_all(&mut schedule);
        healthy.retain(|permit| permit.path == 7);
        let mut read = 0;
        while let Some(permit) = healthy.pop() {
            schedule.finish(permit, Some(Duration::ZERO));
            read += 1;
            healthy.extend(start_all(&mut schedule).into_iter().filter(|permit| permit.path == 7));
        }
        assert_eq!(read, 100);
    }

    #[test]
    fn a_large_cluster_sends_from_a_bounded_number_of_nodes_at_once() {
        let permits = start_all(&mut schedule(128, 2, BLOCK, 100));
        assert!(permits.iter().map(|permit| permit.path).eq((100..128).chain(0..4)));
    }

    proptest! {
        #[test]
        fn every_run_starts_once_in_any_order_of_completions(
            runs in prop::collection::vec((0u64..50, 1u64..3 << 20), 0..200),
            random: usize,
        ) {
            let mut schedule = Schedule::new(runs.iter().map(|(node, bytes)| (NodeId(*node), *bytes)), random as u64);
            let (mut running, mut done) = (start_all(&mut schedule), Vec::new());
            // As in an execution, each read that ends starts at most one other.
            while !running.is_empty() {
                let permit = running.swap_remove(random % running.len());
                schedule.finish(permit, Some(QUEUED * u32::from(permit.run.is_multiple_of(2))));
                done.push(permit.run);
                running.extend(schedule.start());
            }
            done.sort_unstable();
            prop_assert!(done.into_iter().eq(0..runs.len()));
        }
    }
}

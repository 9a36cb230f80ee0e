//! Chooses a copy of each value and coalesces adjacent frames into single reads.
//!
//! The planner does no I/O and reads no clock. `execution.rs` executes the plan.

use crate::{
    config::locality::Locality,
    read::{
        check::CopyError,
        fetch::backlog::{Backlog, Loads},
        pending::{PendingGet, State, check_fit},
        resolve::cache::{CopyLocation, ValueLocation},
        scatter::Scatter,
    },
    session::view::View,
};
use quarry_wire::{
    frame::header_bytes,
    ids::{Incarnation, NamespaceId, NodeId, RegionId},
};
use std::{collections::BTreeMap, ops::Range, time::Duration};

/// Maximum size of one read, unless a single frame is larger.
pub(crate) const RUN_BYTES: u64 = 1 << 20;
/// Payloads of at least this size are read directly into their destination. For smaller ones a copy is cheaper than a
/// separate operation, so they are read directly only if they have a caller's buffer and no neighbour.
pub(crate) const DIRECT_BYTES: u64 = 256 << 10;
/// Two frames are coalesced if the gap between them is at most `frame length / GAP_DIVISOR + GAP_BYTES`.
const GAP_DIVISOR: u64 = 8;
const GAP_BYTES: u64 = 512;

/// Why a node's copies are read last. A failed node comes after a slow one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Trouble {
    Slow,
    Failed,
}

/// Which of several healthy copies a client reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Preference<'a> {
    pub(crate) locality: &'a Locality,
    /// Makes different clients prefer different holders.
    pub(crate) salt: u64,
    pub(crate) backlog: &'a Backlog,
}

/// The reads of one round.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) regions: Vec<(RegionId, Incarnation)>,
    /// Sorted by region and offset.
    pub(crate) frames: Vec<Frame>,
    pub(crate) runs: Vec<Run>,
    /// The bytes of large values that each node is to send, if they have several copies.
    pub(crate) loads: Loads,
}

/// The chosen copy of one value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Frame {
    /// Index into the gets.
    pub(crate) get: usize,
    /// Index into the value's copies.
    pub(crate) copy: usize,
    /// Index into [`Plan::regions`].
    region: usize,
    /// Offset within the region.
    pub(crate) offset: u64,
    pub(crate) header: u64,
    pub(crate) payload: u64,
    /// Whether another copy remains to be tried, in memory or in a journal.
    has_fallback: bool,
    /// See [`may_read_directly`].
    direct: bool,
}

impl Frame {
    fn end(&self) -> u64 {
        self.offset + self.header + self.payload
    }
}

/// One fabric read that covers adjacent frames.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Run {
    /// Indices into [`Plan::frames`].
    pub(crate) frames: Range<usize>,
    /// Index into [`Plan::regions`].
    pub(crate) region: usize,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    /// Whether every value in the run has another copy to try.
    pub(crate) has_fallback: bool,
    /// Whether the run is a single frame that is read directly into its destination.
    pub(crate) direct: bool,
}

/// Plans one read for each located value. A get with no copy left to try becomes unresolved again.
pub(crate) fn plan(
    namespace: NamespaceId,
    gets: &mut [PendingGet],
    view: &View,
    avoided: &BTreeMap<NodeId, Trouble>,
    preference: Preference<'_>,
    now: Duration,
    past_deadline: bool,
) -> Plan {
    let mut plan = Plan { frames: Vec::with_capacity(gets.len()), ..Plan::default() };
    let is_journaled = view.is_durable(namespace);
    for (index, get) in gets.iter_mut().enumerate() {
        let State::Found { found, tried } = &mut get.state else { continue };
        if let Err(error) = check_fit(get.into.as_ref(), found.payload_bytes) {
            get.fail(error);
            continue;
        }
        let chosen = if past_deadline || now >= found.lease_end {
            Err(CopyError::LeaseExpired)
        } else {
            plan.choose(found, *tried, view, avoided, preference)
        };
        let (copy, location, length, has_fallback) = match chosen {
            Ok((copy, length, has_fallback)) => {
                *tried |= 1 << copy;
                (copy, found.copies[copy].clone(), length, has_fallback || is_journaled)
            }
            Err(error) => {
                get.exhaust_copies(error);
                continue;
            }
        };
        let header = header_bytes(get.key.as_bytes().len()) as u64;
        let payload = found.payload_bytes;
        if location.offset.checked_add(header + payload).is_none_or(|end| end > length) {
            let what = format!("its frame would end beyond the region's {length} bytes");
            let node = location.region.node;
            // A corrupt block is deleted, which a forged location must not cause.
            get.record_failure(if location.is_attested() {
                CopyError::Corrupt { node, what }
            } else {
                CopyError::Unreachable { node, last: what }
            });
            continue;
        }
        let direct = may_read_directly(get.into.as_ref(), payload);
        if has_fallback && direct && payload >= DIRECT_BYTES {
            *plan.loads.entry(location.region.node).or_default() += payload;
        }
        let region = plan.region(&location);
        plan.frames.push(Frame {
            get: index,
            copy,
            region,
            offset: location.offset,
            header,
            payload,
            has_fallback,
            direct,
        });
    }
    plan.join();
    plan
}

/// Whether a payload has a destination that is worth an operation for each of its buffers.
fn may_read_directly(into: Option<&Scatter>, payload: u64) -> bool {
    match into.map(|it| it.buffers().count() as u64) {
        Some(1) => true,
        Some(buffers) => payload >= buffers * DIRECT_BYTES,
        None => payload >= DIRECT_BYTES,
    }
}

/// Plans second reads for the unfinished gets among `frames`, if each has an untried copy on a node that has not failed.
///
/// These copies do not count as tried. They go through the window, because the first read holds the destination.
pub(crate) fn plan_hedge(
    frames: &[Frame],
    gets: &[PendingGet],
    view: &View,
    avoided: &BTreeMap<NodeId, Trouble>,
    preference: Preference<'_>,
) -> Option<Plan> {
    let mut plan = Plan::default();
    for frame in frames {
        let State::Found { found, tried } = &gets[frame.get].state else { continue };
        let (copy, length, _) = plan.choose(found, *tried, view, avoided, preference).ok()?;
        let location = &found.copies[copy];
        let is_inside = location.offset.checked_add(frame.header + frame.payload).is_some_and(|end| end <= length);
        if !is_inside || avoided.get(&location.region.node) == Some(&Trouble::Failed) {
            return None;
        }
        let region = plan.region(location);
        plan.frames.push(Frame { copy, region, offset: location.offset, has_fallback: true, direct: false, ..*frame });
    }
    plan.join();
    Some(plan)
}

impl Plan {
    /// The copy to read next, the length of its region, and whether there is another copy to try after it.
    ///
    /// It takes the nearest copy among the least troubled nodes. Of several, a large value takes the one whose node has
    /// the fewest bytes to send to this client. Small values keep to their neighbours' node, so that they share a read.
    fn choose(
        &self,
        found: &ValueLocation,
        tried: u32,
        view: &View,
        avoided: &BTreeMap<NodeId, Trouble>,
        preference: Preference<'_>,
    ) -> Result<(usize, u64, bool), CopyError> {
        let first = found.copies.first().ok_or(CopyError::NotResident)?;
        let has_record =
            |copy: &usize| view.record(found.copies[*copy].region, found.copies[*copy].incarnation).is_some();
        let untried = (0..found.copies.len()).filter(|copy| tried >> copy & 1 == 0).filter(has_record);
        let rank = |copy: usize| {
            let node = found.copies[copy].region.node;
            let load =
                if found.payload_bytes >= DIRECT_BYTES { self.load(node) + preference.backlog.of(node) } else { 0 };
            (avoided.get(&node), view.distance(node, preference.locality), load)
        };
        let Some((copy, has_other)) = pick(untried, rank, first.spread ^ preference.salt) else {
            return Err(CopyError::Unreachable {
                node: first.region.node,
                last: "the region incarnation that held the copy is gone".to_owned(),
            });
        };
        let CopyLocation { region, incarnation, .. } = found.copies[copy];
        let length = view.record(region, incarnation).map_or(0, |record| record.length);
        Ok((copy, length, has_other))
    }

    fn load(&self, node: NodeId) -> u64 {
        self.loads.get(&node).copied().unwrap_or(0)
    }

    fn region(&mut self, location: &CopyLocation) -> usize {
        let name = (location.region, location.incarnation);
        // A plan has few regions, and the last one usually matches.
        self.regions.iter().rposition(|known| *known == name).unwrap_or_else(|| {
            self.regions.push(name);
            self.regions.len() - 1
        })
    }

    /// Sorts the frames, and joins neighbours into runs. A large frame that goes directly to its destination stays
    /// alone.
    fn join(&mut self) {
        self.frames.sort_unstable_by_key(|frame| (frame.region, frame.offset));
        for (index, frame) in self.frames.iter().enumerate() {
            let alone = frame.direct && frame.payload >= DIRECT_BYTES;
            if let Some(run) = self.runs.last_mut()
                && !alone
                && !run.direct
                && run.region == frame.region
                && let end = run.offset + run.bytes
                && frame.offset >= end
                && frame.offset - end <= (frame.header + frame.payload) / GAP_DIVISOR + GAP_BYTES
                && frame.end() - run.offset <= RUN_BYTES
            {
                run.frames.end = index + 1;
                run.bytes = frame.end() - run.offset;
                run.has_fallback &= frame.has_fallback;
                continue;
            }
            self.runs.push(Run {
                frames: index..index + 1,
                region: frame.region,
                offset: frame.offset,
                bytes: frame.end() - frame.offset,
                has_fallback: frame.has_fallback,
                direct: alone,
            });
        }
        for run in &mut self.runs {
            run.direct |= run.frames.len() == 1 && self.frames[run.frames.start].direct;
        }
    }
}

/// The copy of the lowest rank, and whether there is any other. `spread` divides ties evenly.
fn pick<R: Ord>(copies: impl Iterator<Item = usize>, rank: impl Fn(usize) -> R, spread: u64) -> Option<(usize, bool)> {
    let mut best = None;
    // One bit for each copy of the best rank.
    let mut ties = 0u32;
    let mut count = 0;
    for copy in copies {
        let rank = Some(rank(copy));
        if best.is_none() || rank < best {
            best = rank;
            ties = 1 << copy;
        } else if rank == best {
            ties |= 1 << copy;
        }
        count += 1;
    }
    if count == 0 {
        return None;
    }
    // Each step clears the lowest bit, and so passes over one of the tied copies.
    for _ in 0..spread % u64::from(ties.count_ones()) {
        ties &= ties - 1;
    }
    Some((ties.trailing_zeros() as usize, count > 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn frame(get: usize, region: usize, offset: u64, payload: u64, direct: bool) -> Frame {
        Frame { get, copy: 0, region, offset, header: 128, payload, has_fallback: get.is_multiple_of(2), direct }
    }
    fn joined(frames: Vec<Frame>) -> Plan {
        let mut plan = Plan { frames, ..Plan::default() };
        plan.join();
        plan
    }

    #[test]
    fn readers_spread_evenly_over_the_copies_of_the_best_rank() {
        let picks = |ranks: [u8; 3]| [0, 1, 2, 3].map(|spread| pick(0..3, |copy| ranks[copy], spread).unwrap().0);
        assert_eq!([picks([1, 1, 1]), picks([1, 2, 1]), picks([2, 2, 1])], [[0, 1, 2, 0], [0, 2, 0, 2], [2; 4]]);
        assert_eq!(
            [0..0, 1..2, 1..3].map(|copies| pick(copies, |it| it, 7)),
            [None, Some((1, false)), Some((1, true))]
        );
    }

    #[test]
    fn adjacent_frames_are_coalesced_in_any_input_order() {
        let plan = joined((0..8).rev().map(|n| frame(n, 0, n as u64 * 4224, 4096, false)).collect());
        assert_eq!(plan.runs.len(), 1);
        assert_eq!((plan.runs[0].offset, plan.runs[0].bytes, plan.runs[0].frames.clone()), (0, 8 * 4224, 0..8));
        assert!(!plan.runs[0].has_fallback, "some of its values have one copy only");
        let apart =
            joined(vec![frame(0, 0, 0, 4096, false), frame(1, 1, 4224, 4096, false), frame(2, 0, 1 << 20, 10, false)]);
        assert_eq!(apart.runs.len(), 3);
    }

    #[test]
    fn only_small_adjacent_values_are_read_through_the_window() {
        let direct = |frames| joined(frames).runs.iter().map(|run| (run.frames.len(), run.direct)).collect::<Vec<_>>();
        assert_eq!(direct(vec![frame(0, 0, 0, 4096, true)]), [(1, true)]);
        assert_eq!(direct(vec![frame(0, 0, 0, 4096, true), frame(1, 0, 4224, 4096, true)]), [(2, false)]);
        let large = DIRECT_BYTES;
        assert_eq!(direct(vec![frame(0, 0, 0, large, true), frame(1, 0, large + 128, large, true)]), [(1, true); 2]);
        let mixed =
            vec![frame(0, 0, 0, large, true), frame(1, 0, large + 128, 100, true), frame(2, 0, large + 356, 100, true)];
        assert_eq!(direct(mixed), [(1, true), (2, false)]);
    }

    proptest! {
        #[test]
        fn every_frame_is_in_one_run_that_covers_it_and_no_run_is_too_long(
            frames in prop::collection::vec((0usize..3, 0u64..60, 1u64..300_000, any::<bool>()), 0..60),
        ) {
            let frames = frames.into_iter().enumerate().map(|(get, (region, at, payload, direct))| frame(get, region, at * 64_000, payload, direct));
            let plan = joined(frames.collect());
            let mut next = 0;
            for run in &plan.runs {
                prop_assert_eq!(run.frames.start, next);
                next = run.frames.end;
                for frame in &plan.frames[run.frames.clone()] {
                    prop_assert_eq!(frame.region, run.region);
                    prop_assert!(frame.offset >= run.offset && frame.end() <= run.offset + run.bytes);
                }
                prop_assert!(run.bytes <= RUN_BYTES || run.frames.len() == 1);
                prop_assert!(!run.direct || run.frames.len() == 1);
            }
            prop_assert_eq!(next, plan.frames.len());
        }
    }
}

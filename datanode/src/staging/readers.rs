//! Decides which read of a page gets the next turn (decision 0086). No I/O and no clock; `turns` does the waiting.
//!
//! Reads wait in the lines of their hosts in a [`FairQueue`], so no namespace waits behind another. Three limits
//! apply:
//!
//! - A *group*, which is a namespace or one of its hosts, keeps in flight what it moves in a second. A host on a
//!   slow link thus takes little, and a further host passes it.
//! - The queue holds a namespace with many ranks to the connections of its rivals.
//! - [`Headroom`] limits all namespaces together, for the sake of reads that have a deadline.
//!
//! A namespace always gets one reader.

use super::headroom::{Headroom, TimedRead};
use quarry_sharing::{FairQueue, Host, LineId, Rate, SlowHosts, Transfer};
use quarry_wire::ids::{NamespaceId, NodeId};
use std::{collections::BTreeMap, net::IpAddr, num::NonZeroU64, time::Duration};
use tokio::time::Instant;

/// A group may always have so many clients reading, and so many full pages in flight.
const READERS_MIN: usize = 8;
const PAGE_BYTES: u64 = 4 << 20;
/// Each multiple of this rate admits one more client. TCP begins to stall at about a fifth of it.
const READER_BYTES_PER_SECOND: u64 = 1 << 20;
const RATE_WINDOW_MS: u64 = 2000;
/// A namespace's queue stands still no longer, so that a few readers that trickle cannot close it.
const STANDSTILL_MAX: Duration = Duration::from_secs(5);

/// A read that needs a turn.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) namespace: NamespaceId,
    pub(super) host: Host,
    pub(super) reader: NonZeroU64,
    pub(super) wanted_bytes: u64,
    /// How many of them the reader has already.
    pub(super) known_bytes: u64,
}

impl Claim {
    const fn lines(self) -> [LineId; 2] {
        [LineId::Host(self.namespace, self.host), LineId::Namespace(self.namespace)]
    }
}

/// Reads that have begun come first, because their page may soon leave the staging area.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Begun,
    New,
}

pub(super) type Place = quarry_sharing::Place<Rank>;
type Lines<W> = quarry_sharing::Lines<Group, Rank, (Claim, W)>;

/// The reads that have a turn, and those that wait with a `W`.
pub(super) struct Readers<W> {
    queue: FairQueue<Group, Rank, (Claim, W)>,
    headroom: Headroom,
    slow_hosts: SlowHosts,
}

/// The load of a line.
#[derive(Default)]
struct Group {
    /// The number of turns of each client that has any. The pages of one client share its connection.
    turns: BTreeMap<NonZeroU64, usize>,
    bytes: u64,
    rate: Rate<RATE_WINDOW_MS>,
    /// For a namespace: when a read last got a turn, or began to wait while no other did.
    advanced_at: Option<Instant>,
}

impl<W> Default for Readers<W> {
    fn default() -> Self {
        Self { queue: FairQueue::default(), headroom: Headroom::default(), slow_hosts: SlowHosts::default() }
    }
}

impl<W> Readers<W> {
    pub(super) fn join(&mut self, now: Instant, claim: Claim, waiter: W) -> Place {
        let [host, namespace] = claim.lines();
        if !self.queue.namespaces().get(&claim.namespace).is_some_and(Lines::has_waiting) {
            self.queue.line(namespace).load.advanced_at = Some(now);
        }
        let place = self.queue.arrive(if claim.known_bytes == 0 { Rank::New } else { Rank::Begun });
        self.queue.line(host).waiting.insert(place, (claim, waiter));
        place
    }

    /// Removes a read, if it still waits.
    pub(super) fn leave(&mut self, claim: Claim, place: Place) {
        let [host, _] = claim.lines();
        self.queue.line(host).waiting.remove(&place);
    }

    /// Begins the turns of all reads that may have one now. The caller must [end](Self::end) each.
    pub(super) fn admit(&mut self, now: Instant) -> Vec<(Claim, W)> {
        self.queue.sweep(|group| group.is_idle(now));

        // The namespaces with the fewest readers choose first, because the headroom may not suffice for all.
        let waiting = self.queue.namespaces().iter().filter(|(_, lines)| lines.has_waiting());
        let mut waiting: Vec<_> = waiting.map(|(id, lines)| (lines.namespace.load.turns.len(), *id)).collect();
        waiting.sort_unstable();
        let mut admitted = Vec::new();
        for (readers, namespace) in waiting {
            let headroom = self.headroom.readers_max(now).saturating_sub(self.readers() - readers);
            let share = self.queue.request_share(now.into(), namespace, |group| group.turns.len());
            let readers_max = share.min(headroom).max(1);
            while let Some((place, claim)) = next(now, &self.queue.namespaces()[&namespace], readers_max) {
                admitted.push(self.begin(now, claim, place));
            }
        }
        admitted
    }

    fn begin(&mut self, now: Instant, claim: Claim, place: Place) -> (Claim, W) {
        let [host, namespace] = claim.lines();
        self.queue.line(host).load.begin(claim);
        let group = &mut self.queue.line(namespace).load;
        group.begin(claim);
        if place.rank == Rank::New || group.stands_still(now) {
            group.advanced_at = Some(now);
        }
        self.queue.line(host).waiting.remove(&place).expect("the read waits")
    }

    /// Ends a turn in which `sent_bytes` have left the node, which `took` this long.
    pub(super) fn end(&mut self, now: Instant, claim: Claim, sent_bytes: u64, took: Duration) {
        if sent_bytes > 0 {
            let [host, _] = claim.lines();
            let turns = &self.queue.line(host).load.turns;
            let (of_client, of_host) = (turns[&claim.reader], turns.values().sum());
            // All transfers here are with one node, so its number does not matter.
            let transfer =
                Transfer { host: claim.host, nodes: &[NodeId(0)], took, bytes: sent_bytes, of_client, of_host };
            self.slow_hosts.record(now.into(), transfer);
            self.queue.shares.record(now.into(), claim.namespace, sent_bytes, took);
        }
        for line in claim.lines() {
            let group = &mut self.queue.line(line).load;
            group.end(claim);
            group.rate.add_transfer(sent_bytes, took, now);
        }
    }

    pub(super) fn record_timed_read(&mut self, now: Instant, read: TimedRead) {
        let rate = self.queue.namespaces().values().map(|lines| lines.namespace.load.rate.per_second(now)).sum();
        self.headroom.record(now, read, self.readers(), rate);
    }

    /// Whether reads with a deadline leave room for only a few readers of pages.
    pub(super) fn is_yielding(&self, now: Instant) -> bool {
        self.headroom.readers_max(now) < READERS_MIN
    }

    /// Whether a further connection would take bandwidth from another client.
    pub(super) fn is_contended(&self, now: Instant) -> bool {
        self.readers() > 1 || self.has_waiting() || self.is_yielding(now)
    }

    pub(super) fn slow_hosts(&self, now: Instant) -> impl Iterator<Item = IpAddr> {
        self.slow_hosts.list(now.into())
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.queue.namespaces().values().any(Lines::has_waiting)
    }

    /// The clients that have a turn.
    pub(super) fn readers(&self) -> usize {
        self.queue.namespaces().values().map(|lines| lines.namespace.load.turns.len()).sum()
    }
}

/// The read of a namespace that may begin now, if at most `readers_max` of its clients may read.
fn next<W>(now: Instant, lines: &Lines<W>, readers_max: usize) -> Option<(Place, Claim)> {
    // The earliest read that `passes`, among the first of each host.
    let first = |passes: &dyn Fn(Rank, Claim, &Group) -> bool| {
        let heads = lines.hosts.values().filter_map(|host| {
            let (place, (claim, _)) = host.waiting.first_key_value()?;
            passes(place.rank, *claim, &host.load).then_some((*place, *claim))
        });
        heads.min_by_key(|(place, _)| *place)
    };
    let namespace = &lines.namespace.load;
    if namespace.stands_still(now) {
        return first(&|_, _, _| true);
    }

    let (place, claim) = first(&|rank, claim, host| rank == Rank::Begun || host.has_room(now, claim.reader))?;
    if namespace.readers_with(claim.reader) > readers_max {
        return None;
    }
    if place.rank == Rank::Begun || namespace.has_room(now, claim.reader) {
        return Some((place, claim));
    }

    // Hosts may have filled the namespace's pages because their own links are slow. An idle host passes them while there
    // is room for its connection. A newcomer passes even without that, with one client and half of the pages.
    let is_newcomer = lines.newcomers(|host| !host.turns.is_empty());
    first(&|_, claim, host| {
        let passes_as_idle = host.turns.is_empty() && namespace.turns.len() < namespace.readers_max(now);
        let passes_as_newcomer = is_newcomer(claim.host)
            && host.readers_with(claim.reader) == 1
            && 2 * host.pages() < namespace.pages_max(now);
        (passes_as_idle || passes_as_newcomer) && namespace.readers_with(claim.reader) <= readers_max
    })
}

impl Group {
    fn readers_max(&self, now: Instant) -> usize {
        READERS_MIN
            + usize::try_from(self.rate.per_second(now) / READER_BYTES_PER_SECOND).expect("a rate in MiB/s fits")
    }

    /// The bytes in flight, in full pages.
    const fn pages(&self) -> u64 {
        self.bytes.div_ceil(PAGE_BYTES)
    }

    fn pages_max(&self, now: Instant) -> u64 {
        READERS_MIN as u64 + self.rate.per_second(now) / PAGE_BYTES
    }

    fn readers_with(&self, reader: NonZeroU64) -> usize {
        self.turns.len() + usize::from(!self.turns.contains_key(&reader))
    }

    fn has_room(&self, now: Instant, reader: NonZeroU64) -> bool {
        let has_place = self.turns.contains_key(&reader) || self.turns.len() < self.readers_max(now);
        has_place && self.pages() < self.pages_max(now)
    }

    /// Whether a new group would behave the same.
    fn is_idle(&self, now: Instant) -> bool {
        self.turns.is_empty() && self.rate.per_second(now) < READER_BYTES_PER_SECOND / 8
    }

    fn stands_still(&self, now: Instant) -> bool {
        self.advanced_at.is_some_and(|at| now - at >= STANDSTILL_MAX)
    }

    fn begin(&mut self, claim: Claim) {
        self.bytes += claim.wanted_bytes;
        *self.turns.entry(claim.reader).or_default() += 1;
    }

    fn end(&mut self, claim: Claim) {
        self.bytes -= claim.wanted_bytes;
        let turns = self.turns.get_mut(&claim.reader).expect("a turn is counted until it ends");
        *turns -= 1;
        if *turns == 0 {
            self.turns.remove(&claim.reader);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn page(namespace: u32, host: u8, reader: u64) -> Claim {
        Claim {
            namespace: NamespaceId(namespace),
            host: Some([10, 0, 0, host].into()),
            reader: NonZeroU64::new(reader).unwrap(),
            wanted_bytes: PAGE_BYTES,
            known_bytes: 0,
        }
    }

    /// Queues reads, and returns the clients of all that then begin.
    fn ask(readers: &mut Readers<()>, now: Instant, claims: impl IntoIterator<Item = Claim>) -> Vec<u64> {
        for claim in claims {
            readers.join(now, claim, ());
        }
        readers.admit(now).into_iter().map(|(claim, ())| claim.reader.get()).collect()
    }

    /// 24 ranks of one host, of which the first eight read.
    fn crowded(now: Instant) -> Readers<()> {
        let mut readers = Readers::default();
        assert_eq!(ask(&mut readers, now, (1..=24).map(|reader| page(1, 1, reader))), Vec::from_iter(1..=8));
        readers
    }

    #[test]
    fn another_namespace_and_another_host_pass_the_queue_of_a_slow_host() {
        let now = Instant::now();
        let mut readers = crowded(now);
        assert_eq!(ask(&mut readers, now, [page(2, 1, 30); 8]), [30; 8]);
        assert_eq!(ask(&mut readers, now, [page(1, 2, 40); 8]), [40; 4]);

        // The rate of the fast host admits its own pages, and none of the slow host's.
        (0..4).for_each(|_| readers.end(now, page(1, 2, 40), PAGE_BYTES, SECOND / 10));
        assert_eq!(ask(&mut readers, now, []), [40; 4]);
    }

    #[test]
    fn the_hosts_of_one_job_that_starts_add_only_one_connection() {
        let now = Instant::now();
        let mut readers = crowded(now);
        let others = (2..=8).flat_map(|host| (0..8).map(move |rank| page(1, host, 100 * u64::from(host) + rank)));
        assert_eq!(ask(&mut readers, now, others), [200]);
    }

    #[test]
    fn a_read_that_has_begun_goes_on_unless_a_read_with_a_deadline_needs_the_link() {
        let now = Instant::now();
        let mut readers = crowded(now);
        let resumed = |reader| [Claim { known_bytes: 1, ..page(1, 1, reader) }];
        assert_eq!(ask(&mut readers, now, resumed(1)), [1]);

        readers.record_timed_read(now, TimedRead { bytes: PAGE_BYTES, took: SECOND, budget: SECOND });
        assert!(readers.is_yielding(now));
        assert_eq!(ask(&mut readers, now, resumed(2)), [0; 0]);
        (2..=7).for_each(|reader| readers.end(now, page(1, 1, reader), 0, SECOND));
        assert_eq!(ask(&mut readers, now, []), [2]);
        assert_eq!(ask(&mut readers, now, [page(2, 2, 30), page(2, 2, 31)]), [30], "no namespace starves");
    }

    #[test]
    fn a_queue_never_stands_still_for_long_and_leaves_no_trace() {
        let now = Instant::now();
        let mut readers = crowded(now);
        assert_eq!(ask(&mut readers, now + STANDSTILL_MAX, []), [9]);
        for reader in 1..=24 {
            readers.end(now + STANDSTILL_MAX, page(1, 1, reader), PAGE_BYTES, SECOND);
            readers.admit(now + STANDSTILL_MAX);
        }
        readers.admit(now + 60 * SECOND);
        assert!(readers.queue.namespaces().is_empty());
    }
}

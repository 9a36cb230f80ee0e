//! Decides which read of a page gets the next turn (decision 0086). No I/O and no clock; `turns` does the waiting.
//!
//! Each namespace has its own queue, so none waits behind another. Three limits apply:
//!
//! - A *group*, which is a namespace or one of its hosts, keeps in flight what it moves in a second. A host on a
//!   slow link thus takes little, and a further host passes it.
//! - [`Shares`] holds a namespace with many ranks to the connections of its rivals.
//! - [`Headroom`] limits all namespaces together, for the sake of reads that have a deadline.
//!
//! A namespace always gets one reader.

use super::headroom::{Headroom, TimedRead};
use quarry_sharing::{Host, Rate, Shares, SlowHosts, Transfer};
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

/// A read's place in its queue. Those that have begun come first, because their page may soon leave the staging area.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    is_new: bool,
    arrival: u64,
}

/// The reads that have a turn, and those that wait with a `W`.
pub(super) struct Readers<W> {
    namespaces: BTreeMap<NamespaceId, NamespaceQueue<W>>,
    arrivals: u64,
    shares: Shares,
    headroom: Headroom,
    slow_hosts: SlowHosts,
}

struct NamespaceQueue<W> {
    group: Group,
    hosts: BTreeMap<Host, HostQueue<W>>,
    /// When a read last got a turn, or began to wait in an empty queue.
    advanced_at: Instant,
}

struct HostQueue<W> {
    group: Group,
    waiting: BTreeMap<Place, (Claim, W)>,
}

#[derive(Default)]
struct Group {
    /// The number of turns of each client that has any. The pages of one client share its connection.
    turns: BTreeMap<NonZeroU64, usize>,
    bytes: u64,
    rate: Rate<RATE_WINDOW_MS>,
}

impl<W> Default for Readers<W> {
    fn default() -> Self {
        Self {
            namespaces: BTreeMap::new(),
            arrivals: 0,
            shares: Shares::default(),
            headroom: Headroom::default(),
            slow_hosts: SlowHosts::default(),
        }
    }
}

impl<W> Readers<W> {
    pub(super) fn join(&mut self, now: Instant, claim: Claim, waiter: W) -> Place {
        self.arrivals += 1;
        let place = Place { is_new: claim.known_bytes == 0, arrival: self.arrivals };
        let new = || NamespaceQueue { group: Group::default(), hosts: BTreeMap::new(), advanced_at: now };
        let queue = self.namespaces.entry(claim.namespace).or_insert_with(new);
        if !queue.has_waiting() {
            queue.advanced_at = now;
        }
        let new = || HostQueue { group: Group::default(), waiting: BTreeMap::new() };
        queue.hosts.entry(claim.host).or_insert_with(new).waiting.insert(place, (claim, waiter));
        place
    }

    /// Removes a read, if it still waits.
    pub(super) fn leave(&mut self, claim: Claim, place: Place) {
        if let Some(host) = self.namespaces.get_mut(&claim.namespace).and_then(|it| it.hosts.get_mut(&claim.host)) {
            host.waiting.remove(&place);
        }
    }

    /// Begins the turns of all reads that may have one now. The caller must [end](Self::end) each.
    pub(super) fn admit(&mut self, now: Instant) -> Vec<(Claim, W)> {
        self.namespaces.retain(|_, queue| {
            queue.hosts.retain(|_, host| !host.waiting.is_empty() || !host.group.is_idle(now));
            !queue.hosts.is_empty() || !queue.group.is_idle(now)
        });

        // The namespaces with the fewest readers choose first, because the headroom may not suffice for all.
        let waiting = self.namespaces.iter().filter(|(_, queue)| queue.has_waiting());
        let mut waiting: Vec<_> = waiting.map(|(namespace, queue)| (queue.group.turns.len(), *namespace)).collect();
        waiting.sort_unstable();
        let mut admitted = Vec::new();
        for (_, namespace) in waiting {
            let readers_max = self.readers_max(now, namespace);
            let queue = self.namespaces.get_mut(&namespace).expect("it was just listed");
            while let Some((host, place)) = queue.next(now, readers_max) {
                admitted.push(queue.begin(now, host, place));
            }
        }
        admitted
    }

    /// Ends a turn in which `sent_bytes` have left the node, which `took` this long.
    pub(super) fn end(&mut self, now: Instant, claim: Claim, sent_bytes: u64, took: Duration) {
        let queue = self.namespaces.get_mut(&claim.namespace).expect("a turn keeps its namespace");
        let host = &mut queue.hosts.get_mut(&claim.host).expect("a turn keeps its host").group;
        if sent_bytes > 0 {
            let (of_client, of_host) = (host.turns[&claim.reader], host.turns.values().sum());
            // All transfers here are with one node, so its number does not matter.
            let transfer =
                Transfer { host: claim.host, nodes: &[NodeId(0)], took, bytes: sent_bytes, of_client, of_host };
            self.slow_hosts.record(now.into(), transfer);
            self.shares.record(now.into(), claim.namespace, sent_bytes, took);
        }
        for group in [host, &mut queue.group] {
            group.end(claim);
            group.rate.add_transfer(sent_bytes, took, now);
        }
    }

    pub(super) fn record_timed_read(&mut self, now: Instant, read: TimedRead) {
        let rate = self.namespaces.values().map(|queue| queue.group.rate.per_second(now)).sum();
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
        self.namespaces.values().any(NamespaceQueue::has_waiting)
    }

    /// The clients that have a turn.
    pub(super) fn readers(&self) -> usize {
        self.namespaces.values().map(|queue| queue.group.turns.len()).sum()
    }

    /// The most clients of `namespace` that the other namespaces and the reads with a deadline leave room for.
    fn readers_max(&mut self, now: Instant, namespace: NamespaceId) -> usize {
        let readers_of = |it| self.namespaces.get(&it).map_or(0, |queue| queue.group.turns.len());
        let headroom = self.headroom.readers_max(now).saturating_sub(self.readers() - readers_of(namespace));
        self.shares.connections_max(now.into(), namespace, readers_of).min(headroom).max(1)
    }
}

impl<W> NamespaceQueue<W> {
    fn has_waiting(&self) -> bool {
        self.hosts.values().any(|host| !host.waiting.is_empty())
    }

    /// The read that may begin now, if at most `readers_max` clients may read.
    fn next(&self, now: Instant, readers_max: usize) -> Option<(Host, Place)> {
        let heads = || {
            self.hosts.values().filter_map(|host| {
                let (place, (claim, _)) = host.waiting.first_key_value()?;
                Some((*place, *claim, &host.group))
            })
        };
        if now - self.advanced_at >= STANDSTILL_MAX {
            return heads().map(|(place, claim, _)| (claim.host, place)).min_by_key(|(_, place)| *place);
        }

        let with_room = heads().filter(|(place, claim, host)| !place.is_new || host.has_room(now, claim.reader));
        let (place, claim, _) = with_room.min_by_key(|(place, ..)| *place)?;
        if self.group.readers_with(claim.reader) > readers_max {
            return None;
        }
        if !place.is_new || self.group.has_room(now, claim.reader) {
            return Some((claim.host, place));
        }

        // Hosts may have filled the namespace's pages because their own links are slow. A further host passes them while
        // there is room for its connection. A single host must not shut out the others, so one client always passes it.
        let reading_hosts = self.hosts.values().filter(|host| !host.group.turns.is_empty()).count();
        let passes = |(_, claim, host): &(Place, Claim, &Group)| {
            let is_newcomer = host.turns.is_empty() && self.group.turns.len() < self.group.readers_max(now);
            let is_second = reading_hosts + usize::from(host.turns.is_empty()) == 2
                && host.readers_with(claim.reader) == 1
                && 2 * host.pages() < self.group.pages_max(now);
            (is_newcomer || is_second) && self.group.readers_with(claim.reader) <= readers_max
        };
        heads().filter(passes).map(|(place, claim, _)| (claim.host, place)).min_by_key(|(_, place)| *place)
    }

    fn begin(&mut self, now: Instant, host: Host, place: Place) -> (Claim, W) {
        let host = self.hosts.get_mut(&host).expect("the read waits");
        let (claim, waiter) = host.waiting.remove(&place).expect("the read waits");
        for group in [&mut host.group, &mut self.group] {
            *group.turns.entry(claim.reader).or_default() += 1;
            group.bytes += claim.wanted_bytes;
        }
        if place.is_new || now - self.advanced_at >= STANDSTILL_MAX {
            self.advanced_at = now;
        }
        (claim, waiter)
    }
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
        assert!(readers.namespaces.is_empty());
    }
}

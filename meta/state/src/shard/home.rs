//! Home sets: the few nodes that take a writer's slabs, and the order in which its grants rotate over them.
//!
//! The leader derives them when it plans a grant, so they are not replicated. They only rank nodes: the planner
//! (`plan.rs`) goes on to other nodes when the members lack room or share a failure domain.
//!
//! A writer may ask for the first holder on its own host. That host's nodes then precede a home set of the others.

use super::{Shard, memory::index::NodeSpace, plan::score};
use quarry_wire::ids::NodeId;
use sha2::{Digest, Sha256};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The size of a home set.
const HOME_NODES: usize = 8;
/// A node with more than 1/N of its memory free has room. The default watermarks keep less than that free.
const ROOM_DIVISOR: u64 = 4;
/// A member gives way to nodes whose victims are more than this many times as old as its own.
const AGE_FACTOR: u32 = 2;
/// Free memory adds 1/N of its size to a node's weight. A higher bonus would make an empty node's link the limit.
const BONUS_DIVISOR: u64 = 2;
/// The heaviest member appears this many times per cycle. It is small, so that similar nodes strictly alternate.
const APPEARANCES_MAX: u64 = 8;
/// The members that share a slab change after this many grants.
const GRANTS_PER_SHIFT: u64 = 64;

/// A grant prefers at most this many nodes. Only the pages of objects have more members.
const PREFERRED_MAX: usize = 4 * HOME_NODES;

/// A data node that can take slabs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Member {
    /// Its network address without the port. Nodes on one address share a link.
    pub address: String,
    /// Its host, or empty.
    pub host: String,
    /// Its zone, or empty.
    pub zone: String,
    /// The bytes of its regions.
    pub capacity: u64,
    /// The bytes that the shard can use without evicting.
    pub free: u64,
    /// The time since the last use of its latest victim. `None` if it has not evicted.
    pub victim_age: Option<Duration>,
}

impl Member {
    /// How long an unread value survives here. A node that has room, or has never evicted, keeps it forever.
    fn retention(&self) -> Duration {
        let is_full = self.free <= self.capacity / ROOM_DIVISOR;
        match self.victim_age {
            Some(age) if is_full => age,
            Some(_) | None => Duration::MAX,
        }
    }

    /// Whether it would evict much earlier than a node with this `retention`.
    fn is_early(&self, retention: Duration) -> bool {
        self.retention().checked_mul(AGE_FACTOR).is_some_and(|it| it < retention)
    }

    fn weight(&self) -> u64 {
        self.capacity + self.free.min(self.capacity) / BONUS_DIVISOR
    }
}

/// The nodes from which home sets are drawn.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodePool {
    /// The nodes that can take slabs.
    pub nodes: BTreeMap<NodeId, Member>,
    /// The number of home sets in use.
    pub homes: usize,
}

/// The place of one grant in a writer's sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rotation {
    /// The [`seed`] of the writer's home set. `None` deals over all nodes.
    pub home: Option<u64>,
    /// Consecutive numbers go to different members.
    pub number: u64,
    /// The holders of each slab.
    pub copies: u8,
}

/// Hashes the name of a host or writer, alike on all leaders.
#[must_use]
pub fn seed(name: &[u8]) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&Sha256::digest(name)[..8]);
    u64::from_le_bytes(first)
}

type Entry<'a> = (NodeId, &'a Member);

impl NodePool {
    /// Whether the nodes have more than one address. Otherwise the choice of a node does not affect any link.
    #[must_use]
    pub fn has_several_links(&self) -> bool {
        let mut addresses = self.nodes.values().map(|member| &member.address);
        addresses.next().is_some_and(|first| addresses.any(|other| other != first))
    }

    /// The cycle of the members of `home` outside `avoid`. It ranks all nodes, so the grants of a home set share one.
    #[must_use]
    pub fn cycle(&self, home: Option<u64>, avoid: &BTreeSet<NodeId>) -> Cycle {
        let members = match home {
            Some(seed) => home_set(self.outside(avoid).collect(), seed, self.homes),
            None => self.outside(avoid).collect(),
        };
        Cycle { on_host: Turns::default(), home: Turns::new(members) }
    }

    /// The cycle of a writer that wants each slab's first holder on `host`. A node there gives way like a member of the
    /// home set: when its victims are far younger than the set's median.
    #[must_use]
    pub fn cycle_on(&self, host: &str, avoid: &BTreeSet<NodeId>) -> Cycle {
        let (mut on_host, others): (Vec<_>, Vec<_>) = self.outside(avoid).partition(|(_, member)| member.host == host);
        let members = home_set(others, seed(host.as_bytes()), self.homes);
        let median = median_retention(&members);
        on_host.retain(|(_, member)| !member.is_early(median));
        Cycle { on_host: Turns::new(on_host), home: Turns::new(members) }
    }

    /// Whether a node has this host label.
    #[must_use]
    pub fn has_host(&self, host: &str) -> bool {
        !host.is_empty() && self.nodes.values().any(|member| member.host == host)
    }

    fn outside(&self, avoid: &BTreeSet<NodeId>) -> impl Iterator<Item = Entry<'_>> {
        self.nodes.iter().filter(|(node, _)| !avoid.contains(node)).map(|(node, member)| (*node, member))
    }
}

/// The repeating order in which one writer's preferred nodes get slabs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cycle {
    /// The nodes that take the first copy. Empty unless the writer asked for its own host.
    on_host: Turns,
    home: Turns,
}

impl Cycle {
    /// The preferred nodes, beginning with those that should hold the slab at `rotation`.
    #[must_use]
    pub fn order(&self, rotation: Rotation) -> Vec<NodeId> {
        if self.on_host.members == 0 {
            return self.home.order(rotation);
        }
        let mut order = self.on_host.order(Rotation { copies: 1, ..rotation });
        order.extend(self.home.order(Rotation { copies: rotation.copies.saturating_sub(1).max(1), ..rotation }));
        order
    }
}

/// The turns of a set of nodes. A node may appear several times.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Turns {
    members: usize,
    sequence: Vec<NodeId>,
}

impl Turns {
    fn new(members: Vec<Entry<'_>>) -> Self {
        Self { members: members.len(), sequence: cycle(&interleaved(members)) }
    }

    fn order(&self, rotation: Rotation) -> Vec<NodeId> {
        // Without the shift, some members might never be the first holder, and failure domains could rule them out.
        let shift = if rotation.copies > 1 { rotation.number / GRANTS_PER_SHIFT } else { 0 };
        let position = rotation.number.wrapping_mul(rotation.copies.into()).wrapping_add(shift);
        let start = position.checked_rem(self.sequence.len() as u64).and_then(|at| usize::try_from(at).ok());
        let (last, first) = self.sequence.split_at(start.unwrap_or(0));
        let wanted = self.members.min(PREFERRED_MAX);
        let mut order = Vec::with_capacity(wanted);
        for node in first.iter().chain(last) {
            if order.len() == wanted {
                break;
            }
            if !order.contains(node) {
                order.push(*node);
            }
        }
        order
    }
}

/// Draws a home set by rendezvous hashing, and replaces the members that would evict early.
///
/// The nodes that rank next are *substitutes*. Each replaces the member with the shortest retention, if its own is much
/// longer. Members that are still far below the median are left out.
fn home_set(mut nodes: Vec<Entry<'_>>, seed: u64, homes: usize) -> Vec<Entry<'_>> {
    nodes.sort_by_cached_key(|(node, _)| Reverse(score(seed, *node, 1)));
    // Each node is a substitute in about eight sets. All nodes are thus in reach, but an empty one gets no stampede.
    nodes.truncate(HOME_NODES + (HOME_NODES * nodes.len()).div_ceil(homes.max(1)));
    let substitutes = nodes.split_off(HOME_NODES.min(nodes.len()));
    for substitute in substitutes {
        let youngest = nodes.iter_mut().min_by_key(|(_, member)| member.retention());
        if let Some(member) = youngest.filter(|(_, member)| member.is_early(substitute.1.retention())) {
            *member = substitute;
        }
    }
    let median = median_retention(&nodes);
    nodes.retain(|(_, member)| !member.is_early(median));
    nodes
}

/// Zero without members, so that no node gives way to them.
fn median_retention(members: &[Entry<'_>]) -> Duration {
    let mut retentions: Vec<Duration> = members.iter().map(|(_, member)| member.retention()).collect();
    retentions.sort_unstable();
    retentions.get(retentions.len() / 2).copied().unwrap_or_default()
}

/// Orders the members so that neighbours have different addresses and zones.
fn interleaved(mut members: Vec<Entry<'_>>) -> Vec<Entry<'_>> {
    members.sort_by_key(|(node, _)| *node);
    let mut by_address = BTreeMap::new();
    let mut by_zone = BTreeMap::new();
    let mut ranks = BTreeMap::new();
    for &(node, member) in &members {
        let at_address = *by_address.entry(member.address.clone()).and_modify(|count| *count += 1).or_insert(0_u32);
        let zone = (at_address, member.zone.clone());
        let in_zone = *by_zone.entry(zone).and_modify(|count| *count += 1).or_insert(0_u32);
        ranks.insert(node, (at_address, in_zone));
    }
    members.sort_by_key(|&(node, member)| (ranks[&node], member.zone.as_str()));
    members
}

/// Builds one cycle. Each member appears in proportion to its weight, evenly spaced.
fn cycle(members: &[Entry<'_>]) -> Vec<NodeId> {
    let heaviest = members.iter().map(|(_, member)| member.weight()).max().unwrap_or(0).max(1);
    let mut cycle = Vec::new();
    for round in 0..APPEARANCES_MAX {
        // Staggered, so that the light members do not all skip the same rounds.
        for (step, (node, member)) in (round..).zip(members) {
            let appearances = ((member.weight() * APPEARANCES_MAX + heaviest / 2) / heaviest).max(1);
            if (step + 1) * appearances / APPEARANCES_MAX > step * appearances / APPEARANCES_MAX {
                cycle.push(*node);
            }
        }
    }
    cycle
}

impl Shard {
    /// The nodes that can take slabs, with what the shard knows of them: labels, capacity and its own free bytes.
    #[must_use]
    pub fn members(&self) -> BTreeMap<NodeId, Member> {
        let member = |node: NodeId, space: &NodeSpace| Member {
            host: self.memory.labels.get(&node).map(|labels| labels.host.trim().to_owned()).unwrap_or_default(),
            zone: self.memory.labels.get(&node).map(|labels| labels.zone.clone()).unwrap_or_default(),
            capacity: space.capacity,
            free: space.totals.free,
            ..Member::default()
        };
        self.memory.open_nodes().map(|(node, space)| (node, member(node, space))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Full nodes on distinct addresses, whose victims are 100 s old.
    fn full(nodes: u64, homes: usize) -> NodePool {
        let victim_age = Some(Duration::from_secs(100));
        let member = |node: u64| Member { address: node.to_string(), capacity: GIB, victim_age, ..Member::default() };
        NodePool { nodes: (0..nodes).map(|node| (NodeId(node), member(node))).collect(), homes }
    }

    fn member(pool: &mut NodePool, node: u64) -> &mut Member {
        pool.nodes.get_mut(&NodeId(node)).unwrap()
    }

    /// The holders of consecutive slabs.
    fn holders(pool: &NodePool, home: Option<u64>, numbers: std::ops::Range<u64>, copies: u8) -> Vec<u64> {
        let order = |number| pool.cycle(home, &BTreeSet::new()).order(Rotation { home, number, copies });
        numbers.flat_map(|number| order(number).into_iter().take(copies.into())).map(|node| node.0).collect()
    }

    fn home(pool: &NodePool, seed: u64) -> BTreeSet<u64> {
        let order = pool.cycle(Some(seed), &BTreeSet::new()).order(Rotation { home: Some(seed), number: 0, copies: 1 });
        order.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn consecutive_slabs_go_to_distinct_members() {
        let pool = full(128, 128);
        for first in [0, 5, 61] {
            assert_eq!(BTreeSet::from_iter(holders(&pool, Some(1), first..first + 8, 1)), home(&pool, 1));
        }
        assert_eq!(BTreeSet::from_iter(holders(&pool, Some(1), 3..7, 2)), home(&pool, 1));
        assert_eq!(home(&pool, 1).len(), 8);
        assert_ne!(home(&pool, 1), home(&pool, 2));
        assert_eq!(BTreeSet::from_iter(holders(&pool, None, 0..128, 1)).len(), 128);
    }

    #[test]
    fn an_avoided_member_is_replaced_and_the_others_stay() {
        let pool = full(32, 32);
        let before = home(&pool, 1);
        let avoid = BTreeSet::from([NodeId(*before.first().unwrap())]);
        let after = pool.cycle(Some(1), &avoid).order(Rotation { home: Some(1), number: 0, copies: 1 });
        assert_eq!((after.len(), after.iter().filter(|node| before.contains(&node.0)).count()), (8, 7));
        let all = pool.nodes.keys().copied().collect();
        assert_eq!(pool.cycle(Some(1), &all).order(Rotation { home: Some(1), number: 9, copies: 2 }), []);
    }

    #[test]
    fn neighbours_differ_in_address_and_zone() {
        let mut pool = full(8, 1);
        for node in 0..8 {
            let member = member(&mut pool, node);
            member.address = (node / 2).to_string();
            member.zone = (node / 4).to_string();
        }
        assert_eq!(holders(&pool, Some(1), 0..8, 1), [0, 4, 2, 6, 1, 5, 3, 7]);
        assert!(pool.has_several_links());
        pool.nodes.values_mut().for_each(|member| member.address.clear());
        assert!(!pool.has_several_links());
    }

    #[test]
    fn shares_follow_capacity_with_a_small_bonus_for_free_memory() {
        let mut pool = full(3, 1);
        member(&mut pool, 0).capacity = 2 * GIB;
        member(&mut pool, 1).free = GIB;
        let holders = holders(&pool, Some(1), 0..180, 1);
        assert_eq!([0, 1, 2].map(|node| holders.iter().filter(|it| **it == node).count()), [80, 60, 40]);
    }

    #[test]
    fn a_single_writer_fills_all_nodes_before_it_stays_on_full_ones() {
        let mut pool = full(40, 1);
        pool.nodes.values_mut().for_each(|member| member.free = GIB);
        for _ in 0..5 {
            for node in home(&pool, 1) {
                assert_eq!(std::mem::take(&mut member(&mut pool, node).free), GIB, "node {node} is full");
            }
        }
        assert!(pool.nodes.values().all(|member| member.free == 0));
    }

    #[test]
    fn a_member_with_young_victims_gives_way() {
        for (nodes, size) in [(5, 4), (20, 8)] {
            let mut pool = full(nodes, 4);
            let node = *home(&pool, 1).first().unwrap();
            member(&mut pool, node).victim_age = Some(Duration::from_secs(50));
            assert!(home(&pool, 1).contains(&node));
            member(&mut pool, node).victim_age = Some(Duration::from_secs(49));
            assert!(!home(&pool, 1).contains(&node));
            assert_eq!(home(&pool, 1).len(), size);
        }
    }

    /// The holders of eight consecutive slabs of a writer that asks for the host "own".
    fn holders_on_host(pool: &NodePool, avoid: &[u64], copies: u8) -> Vec<u64> {
        let cycle = pool.cycle_on("own", &avoid.iter().copied().map(NodeId).collect());
        let order = |number| cycle.order(Rotation { home: Some(seed(b"own")), number, copies });
        (0..8).flat_map(|number| order(number).into_iter().take(copies.into())).map(|node| node.0).collect()
    }

    #[test]
    fn the_writers_host_takes_the_first_copy_and_the_home_set_takes_turns_for_the_second() {
        let mut pool = full(5, 1);
        member(&mut pool, 2).host = "own".to_owned();
        assert!(pool.has_host("own") && !pool.has_host("other") && !pool.has_host(""));
        assert_eq!(holders_on_host(&pool, &[], 1), [2; 8]);
        assert_eq!(holders_on_host(&pool, &[], 2), [2, 0, 2, 1, 2, 3, 2, 4, 2, 0, 2, 1, 2, 3, 2, 4]);
        assert_eq!(holders_on_host(&pool, &[2], 1), [0, 1, 3, 4, 0, 1, 3, 4]);
        member(&mut pool, 4).host = "own".to_owned();
        assert_eq!(holders_on_host(&pool, &[], 1), [2, 4, 2, 4, 2, 4, 2, 4]);
    }

    #[test]
    fn the_writers_host_gives_way_when_it_would_evict_early() {
        let mut pool = full(3, 1);
        member(&mut pool, 0).host = "own".to_owned();
        member(&mut pool, 0).victim_age = Some(Duration::from_secs(50));
        assert_eq!(holders_on_host(&pool, &[], 1), [0; 8]);
        member(&mut pool, 0).victim_age = Some(Duration::from_secs(49));
        assert_eq!(holders_on_host(&pool, &[], 1), [1, 2, 1, 2, 1, 2, 1, 2]);
        assert_eq!(holders_on_host(&pool, &[1, 2], 1), [0; 8], "no other node is left");
        member(&mut pool, 0).victim_age = Some(Duration::from_secs(1_000));
        member(&mut pool, 1).free = GIB;
        assert!(!holders_on_host(&pool, &[], 1).contains(&0), "another node has room");
    }

    #[test]
    fn an_empty_node_joins_few_of_many_home_sets() {
        let mut pool = full(128, 128);
        member(&mut pool, 7).free = GIB;
        let joined = (0..128).filter(|seed| home(&pool, *seed).contains(&7)).count();
        assert!((6..=28).contains(&joined), "{joined} of 128");
    }
}

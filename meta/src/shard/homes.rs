//! The leader's input to home sets: the writers, the rate of grants on each node, and the age of its victims.
//!
//! [`quarry_meta_state::shard::home`] decides. A new leader starts without history and learns it from its own grants
//! and evictions.
//!
//! The handler of `GrantWith` calls this file. A *pool* describes the data nodes that can take slabs. A *seed*, the hash of
//! a host or writer, selects a home set from it. A *cycle* is the order in which that set's nodes get slabs, and a
//! *rotation* is one grant's place in the cycle.

use super::{eviction::Rate, shares::Shares};
use parking_lot::Mutex;
use quarry_meta_state::shard::home::{Cycle, Member, NodePool, Rotation, seed};
use quarry_proto::v1;
use quarry_wire::{grant::Grant, ids::NodeId, units::LogTime};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Grants share one pool of data nodes for this long, because building one visits all regions.
const POOL_TTL: Duration = Duration::from_millis(250);
/// A home set counts as in use for this long after a grant.
const HOME_TTL: Duration = Duration::from_secs(60);

/// The placement history of one shard.
#[derive(Default)]
pub(crate) struct Homes {
    history: Mutex<History>,
    pool: Mutex<Option<(Instant, Arc<SharedPool>)>>,
    /// The rotations of all writers that fill one slab at a time.
    shared_rotations: AtomicU64,
    shares: Mutex<Shares>,
}

/// The order of the nodes for a slab of the class `memory`. Until this is dropped, the slab counts for the first ones, so
/// that concurrent grants choose others.
pub(crate) struct EvenOrder<'a> {
    pub(crate) nodes: Vec<NodeId>,
    homes: &'a Homes,
    copies: usize,
    bytes: u64,
}

impl EvenOrder<'_> {
    /// Counts the slab for the holders that it has got.
    pub(crate) fn record_grant(self, grant: &Grant) {
        self.homes.shares.lock().add(grant.holders.iter().map(|holder| holder.region.node), grant.slab_bytes());
    }
}

impl Drop for EvenOrder<'_> {
    fn drop(&mut self) {
        self.homes.shares.lock().subtract(self.nodes.iter().copied().take(self.copies), self.bytes);
    }
}

/// A home set's seed, the host that should take the first copy, and the nodes that a grant avoids.
type CycleKey = (Option<u64>, Option<String>, BTreeSet<NodeId>);

/// A pool, with the cycles that grants have drawn from it.
pub(crate) struct SharedPool {
    pub(crate) pool: NodePool,
    cycles: Mutex<BTreeMap<CycleKey, Cycle>>,
}

impl SharedPool {
    /// The members of the home set outside `avoid`, in the order that `rotation` gives them. The nodes of `host` come
    /// first, unless they would evict early.
    pub(crate) fn order(&self, rotation: Rotation, host: Option<&str>, avoid: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let mut cycles = self.cycles.lock();
        cycles
            .entry((rotation.home, host.map(str::to_owned), avoid.clone()))
            .or_insert_with(|| match host {
                Some(host) => self.pool.cycle_on(host, avoid),
                None => self.pool.cycle(rotation.home, avoid),
            })
            .order(rotation)
    }
}

#[derive(Default)]
struct History {
    /// When each home set was last used, by seed.
    homes: HashMap<u64, Instant>,
    rates: BTreeMap<NodeId, Rate>,
    /// The last use of each node's latest victim.
    victims: BTreeMap<NodeId, LogTime>,
}

impl Homes {
    /// How far the home set is rotated for a request. A writer that deals over several slabs numbers its own rotations,
    /// so that its slabs avoid each other. The other writers share one sequence, so that they avoid each other.
    pub(crate) fn rotation(&self, request: &v1::GrantRequest, copies: u8, is_for_pages: bool) -> Rotation {
        let home = seed(if request.host.is_empty() { &request.writer[..] } else { request.host.as_bytes() });
        let number = if request.slabs > 1 {
            // One call writes to all shards at once, so its slabs in them begin at consecutive members.
            let first = seed(&[&request.writer[..], &request.slot_size.to_le_bytes()[..]].concat()) >> 32;
            first + u64::from(request.shard) + u64::from(request.turn)
        } else {
            self.shared_rotations.fetch_add(1, Ordering::Relaxed)
        };
        // All clients may read an object at once, so its pages go to all nodes.
        Rotation { home: if is_for_pages { None } else { Some(home) }, number, copies }
    }

    /// Orders `nodes` for `copies` copies of a slab of `bytes`.
    pub(crate) fn even_order(&self, nodes: impl Iterator<Item = NodeId>, copies: u8, bytes: u64) -> EvenOrder<'_> {
        let mut shares = self.shares.lock();
        let nodes = shares.order(nodes);
        shares.add(nodes.iter().copied().take(copies.into()), bytes);
        EvenOrder { nodes, homes: self, copies: copies.into(), bytes }
    }

    /// A recent pool, or else a new one of `members` at log time `now`.
    pub(crate) fn pool(&self, now: LogTime, members: impl FnOnce() -> BTreeMap<NodeId, Member>) -> Arc<SharedPool> {
        if let Some((at, pool)) = &*self.pool.lock()
            && at.elapsed() < POOL_TTL
        {
            return Arc::clone(pool);
        }
        let mut nodes = members();
        let mut history = self.history.lock();
        history.homes.retain(|_, used| used.elapsed() < HOME_TTL);
        history.rates.retain(|node, _| nodes.contains_key(node));
        history.victims.retain(|node, _| nodes.contains_key(node));
        for (node, member) in &mut nodes {
            member.victim_age = history.victims.get(node).map(|last_used| now.since(*last_used));
        }
        let pool =
            Arc::new(SharedPool { pool: NodePool { nodes, homes: history.homes.len() }, cycles: Mutex::default() });
        drop(history);
        *self.pool.lock() = Some((Instant::now(), Arc::clone(&pool)));
        pool
    }

    /// Records a grant that was placed by `rotation`.
    pub(crate) fn record_grant(&self, rotation: Rotation, grant: &Grant) {
        let mut history = self.history.lock();
        let now = Instant::now();
        history.homes.extend(rotation.home.map(|home| (home, now)));
        for holder in &grant.holders {
            history.rates.entry(holder.region.node).or_default().add(grant.slab_bytes(), now);
        }
    }

    /// Records the last uses of one round's victims on their nodes. The oldest on each node counts.
    pub(crate) fn record_victims(&self, victims: impl IntoIterator<Item = (NodeId, LogTime)>) {
        let mut oldest = BTreeMap::new();
        for (node, last_used) in victims {
            let oldest_use = oldest.entry(node).or_insert(last_used);
            *oldest_use = last_used.min(*oldest_use);
        }
        self.history.lock().victims.extend(oldest);
    }

    /// The bytes per second that home sets direct to each node.
    pub(crate) fn rates(&self) -> BTreeMap<NodeId, u64> {
        let history = self.history.lock();
        let now = Instant::now();
        history.rates.iter().map(|(node, rate)| (*node, rate.per_second(now))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(writer: u8, host: &str, slabs: u32, rotation: u32) -> v1::GrantRequest {
        v1::GrantRequest {
            writer: vec![writer; 16].into(),
            host: host.into(),
            slabs,
            turn: rotation,
            ..Default::default()
        }
    }

    #[test]
    fn writers_of_one_host_share_a_home_and_pages_have_none() {
        let homes = Homes::default();
        let home = |writer, host| homes.rotation(&request(writer, host, 0, 0), 1, false).home;
        assert_eq!(home(1, "a"), home(2, "a"));
        assert_ne!(home(1, "a"), home(1, "b"));
        assert_ne!(home(1, ""), home(2, ""));
        assert_eq!(homes.rotation(&request(1, "a", 0, 0), 1, true).home, None);
    }

    #[test]
    fn only_writers_with_several_slabs_number_their_own_rotations() {
        let homes = Homes::default();
        let number = |writer, slabs, rotation| homes.rotation(&request(writer, "", slabs, rotation), 1, false).number;
        assert_eq!([number(1, 0, 0), number(2, 1, 9), number(3, 1, 9)], [0, 1, 2]);
        assert_eq!(number(1, 8, 4) + 1, number(1, 8, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pool_ages_the_oldest_victim_of_the_latest_round() {
        let (homes, node) = (Homes::default(), NodeId(1));
        let age = |now| homes.pool(LogTime(now), || [(node, Member::default())].into()).pool.nodes[&node].victim_age;
        assert_eq!(age(5_000), None);
        homes.record_victims([(node, LogTime(1_000))]);
        homes.record_victims([(node, LogTime(3_000)), (node, LogTime(2_000))]);
        assert_eq!(age(5_000), None, "the pool is still fresh");
        tokio::time::advance(POOL_TTL).await;
        assert_eq!(age(9_000), Some(Duration::from_secs(7)));
    }
}

//! Slab placement. Planning is pure and runs outside apply: leaders may plan differently, and replicas only validate.
//!
//! The planner ranks the nodes of a [`Preference`] first, and the others by rendezvous hashing of the grant number,
//! weighted by free bytes. Within a node it uses first fit and prefers ranges that are not warm (see `warm.rs`), or best
//! fit in a full cache. It spreads a grant's holders across zones, then hosts, but accepts a shared failure domain if
//! there is no alternative. It uses only integer arithmetic, and visits no extent of a node that it does not choose.
//!
//! A slab gets `copies` holders if possible, and never fewer than `least`, the minimum for a commit.

use super::{
    GrantRefusal, GrantRequest, Proposed, RequestOutcome, Shard, ShardCommand,
    durable::{DurableCommand, Terms},
    memory::{
        fit::Vacancy,
        index::{FreeRange, NodeSpace},
        space::Ranges,
        unused::slab_bytes_max,
    },
    writes::grants::{SLOT_BYTES_MIN, Slab, slab_bytes},
};
use crate::{
    directory::{RegionState, SharedDomain},
    ids::extents_of,
    requests::RequestRefusal,
};
use quarry_wire::{
    grant::Grant,
    ids::{ExtentId, NamespaceId, NodeId},
    limits::extent_bytes,
    units::{LogTime, SlotCount},
};
use sha2::{Digest, Sha256};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A slab takes at most 1/N of a quota, unless a single slot is larger.
const QUOTA_SLABS: u64 = 8;
/// A slab of 1/N of a quota is always allowed if that much quota remains.
const QUOTA_PARTS: u64 = 128;

/// Constraints on slab placement.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Bounds {
    /// Nodes that the leader or writers cannot reach.
    pub avoid: BTreeSet<NodeId>,
    /// Extents about to be returned. The planner skips them.
    pub draining_extents: BTreeSet<ExtentId>,
    /// Size in bytes of each node's largest unlent extent.
    pub lendable: Arc<BTreeMap<NodeId, u64>>,
    /// Eviction is off, so only deletes free committed memory.
    pub eviction_disabled: bool,
    /// Caps a slab so that each node keeps as many free bytes as it has granted but unused bytes. This stops writers
    /// that over-request from starving others. One slot, or 1/128 of an extent, is always allowed.
    pub cap_slab_size: bool,
}

/// Where one slab should go. It is not part of [`Bounds`], because grants with different bounds cannot share a planner.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Preference {
    /// The best nodes, in order. The slab shrinks to fit on the first ones that have room for a slot.
    pub nodes: Vec<NodeId>,
    /// The bytes that the writer fills at once. The slab cap allows them on a node that has twice as many free, and on
    /// any node while eviction replaces what is taken.
    pub needed_bytes: u64,
}

/// A capped slab may always take 1/N of an extent. The share is small because writers hold one slab per slot size.
const EXTENT_PARTS: u64 = 128;

static NONE_LENDABLE: BTreeMap<NodeId, u64> = BTreeMap::new();
static NONE_DRAINING: BTreeSet<ExtentId> = BTreeSet::new();

/// Plans the grants of one log entry, reserving space so that they do not overlap.
#[derive(Debug)]
pub struct Planner<'a> {
    shard: &'a Shard,
    /// The leader's running log clock.
    at: LogTime,
    avoid: &'a BTreeSet<NodeId>,
    /// Size in bytes of each node's largest unlent extent.
    lendable: &'a BTreeMap<NodeId, u64>,
    eviction_disabled: bool,
    /// See [`Bounds::cap_slab_size`].
    cap_slab_size: bool,
    preference: Preference,
    draining: &'a BTreeSet<ExtentId>,
    /// Remaining free ranges of the extents that planned grants use.
    left: BTreeMap<ExtentId, Ranges>,
    /// Bytes planned per node.
    taken: BTreeMap<NodeId, u64>,
    /// Bytes planned per namespace.
    planned: BTreeMap<NamespaceId, u64>,
    /// Grants planned.
    grants: u64,
}

impl Shard {
    /// The narrowest failure domain shared by any two holders of `grant`.
    #[must_use]
    pub fn shared_domain(&self, grant: &Grant) -> SharedDomain {
        let nodes: Vec<NodeId> = grant.holders.iter().map(|holder| holder.region.node).collect();
        let pairs = (1..nodes.len()).map(|at| self.memory.shared_by(nodes[at], nodes[..at].iter().copied()));
        pairs.max().unwrap_or(SharedDomain::Nothing)
    }

    /// A planner for one log entry that skips the unreachable nodes in `avoid`.
    #[must_use]
    pub fn planner<'a>(&'a self, at: LogTime, avoid: &'a BTreeSet<NodeId>) -> Planner<'a> {
        Planner {
            shard: self,
            at,
            avoid,
            lendable: &NONE_LENDABLE,
            eviction_disabled: false,
            cap_slab_size: false,
            preference: Preference::default(),
            draining: &NONE_DRAINING,
            left: BTreeMap::new(),
            taken: BTreeMap::new(),
            planned: BTreeMap::new(),
            grants: 0,
        }
    }

    /// A planner constrained by `bounds`.
    #[must_use]
    pub fn planner_within<'a>(&'a self, at: LogTime, bounds: &'a Bounds) -> Planner<'a> {
        Planner {
            lendable: &bounds.lendable,
            eviction_disabled: bounds.eviction_disabled,
            cap_slab_size: bounds.cap_slab_size,
            draining: &bounds.draining_extents,
            ..self.planner(at, &bounds.avoid)
        }
    }
}

/// A node's space for new slabs.
#[derive(Clone, Copy, Debug)]
struct Room<'a> {
    node: NodeId,
    space: &'a NodeSpace,
    /// The bytes of its extents.
    lent: u64,
    /// Free bytes, excluding planned grants.
    bytes: u64,
    /// Granted or planned bytes that hold no value yet.
    unused: u64,
}

/// Node availability, used to classify an allocation failure.
struct NodeCounts {
    /// Usable nodes.
    live: usize,
    /// Avoided nodes. Includes dead nodes if too few are live, because freeing space cannot help then.
    silent: u8,
}

impl Planner<'_> {
    /// Sets the preference for the following grants.
    pub fn prefer(&mut self, preference: Preference) {
        self.preference = preference;
    }

    /// Plans the `Grant` command for `meta` to propose.
    ///
    /// If the slab does not fit, the planner reduces the slot count before it reduces the copy count. Under a quota, a
    /// slab is limited to an eighth of the quota and to the amount that remains.
    ///
    /// # Errors
    /// The [`GrantRefusal`] that apply would return, or [`GrantRefusal::NoSpace`]. A slot larger than every extent
    /// yields [`GrantRefusal::SlotSize`], because waiting cannot help. These refusals are not logged, so none is
    /// definitive for a request that was proposed before.
    pub fn grant(&mut self, meta: NodeId, requested: GrantRequest) -> Result<ShardCommand, GrantRefusal> {
        let (asked, holders) = self.place_slab(requested, Terms::default())?;
        Ok(ShardCommand::Grant { meta, asked, holders })
    }

    /// Like [`Planner::grant`], for a durable namespace. The grant becomes a bulk grant if it leaves less than half of
    /// a holder's memory free, so that durable writes never wait for the eviction and quarantine of earlier ones.
    ///
    /// # Errors
    /// As for [`Planner::grant`].
    pub fn grant_durable(
        &mut self,
        meta: NodeId,
        requested: GrantRequest,
        mut terms: Terms,
    ) -> Result<ShardCommand, GrantRefusal> {
        let (asked, holders) = self.place_slab(requested, terms)?;
        terms.bulk |= holders.iter().any(|holder| self.is_half_full(holder.extent.region.node));
        Ok(ShardCommand::Durable(DurableCommand::Grant { meta, asked, holders, terms }))
    }

    /// Whether this shard uses more than half of its memory on `node`. While the node has unlent extents, the shard's
    /// memory is its even share of the node.
    fn is_half_full(&self, node: NodeId) -> bool {
        let room = self.room(node).expect("planned locations are on usable nodes");
        let share = room.space.capacity / u64::from(self.shard.settings.shards);
        room.lent - room.bytes > if self.lendable.contains_key(&node) { share } else { room.lent } / 2
    }

    /// Returns the request with the slot count that fits, and the slab's locations.
    fn place_slab(
        &mut self,
        mut requested: GrantRequest,
        terms: Terms,
    ) -> Result<(GrantRequest, Vec<Proposed>), GrantRefusal> {
        let shard = self.shard;
        // Apply answers a duplicate with its recorded outcome, regardless of this proposal. Apply also decides on a
        // request stamped after the last applied entry, using the new entry's stamp.
        let now = shard.now.max(self.at);
        match shard.requests.lookup(now, shard.settings.outcome_kept, requested.request) {
            // Apply refuses a stale request too, but its entry advances log time. A request ID with the new stamp is
            // then fresh under every later leader.
            Ok(Some(RequestOutcome::Grant(_))) | Err(RequestRefusal::Stale { .. }) => {
                return Ok((requested, Vec::new()));
            }
            Ok(Some(RequestOutcome::Delete(_) | RequestOutcome::Pin(_) | RequestOutcome::Renew(_))) => {
                return Err(RequestRefusal::Taken.into());
            }
            Ok(None) => {}
            Err(refusal) => return Err(refusal.into()),
        }
        let policy = shard.namespaces.get(&requested.namespace).map(|namespace| terms.applied_to(namespace.policy));
        let (least, copies) = policy.map_or((1, 1), |policy| (policy.least.max(1), policy.copies));
        let planned = self.planned.get(&requested.namespace).copied().unwrap_or(0);
        if let Some((limit, _)) = shard.quota_of(requested.namespace) {
            let used = shard.quota_used(requested.namespace).saturating_add(planned);
            let value_bytes = u64::from(requested.slot_size.0) * u64::from(copies);
            if value_bytes > limit {
                // All copies can never fit, and only a lack of nodes justifies fewer copies.
                return Err(GrantRefusal::Quota { limit, used, asked: value_bytes, comes_back: false });
            }
            let left = limit.saturating_sub(used);
            let unused = shard.unused.of_namespace(requested.namespace).saturating_add(planned);
            // Slabs are evicted whole, so each must be a small part of the quota. Subtracting the unused bytes keeps
            // their total near the same bound.
            let most = (limit / QUOTA_SLABS).saturating_sub(unused).max(limit / QUOTA_PARTS).min(left);
            let slots = u32::try_from(most.checked_div(value_bytes).unwrap_or(0)).unwrap_or(u32::MAX).max(1);
            requested.slots = SlotCount(requested.slots.0.min(slots));
        }
        (shard.admit_request(&requested, terms, usize::from(least)))
            .map_err(|refusal| self.adjust_quota_refusal(requested.namespace, refusal))?;
        let requested_slots = requested.slots;
        self.shrink_to_preferred(&mut requested, copies);
        let mut holders = self.fitting(&mut requested, copies, copies);
        if holders.is_empty() {
            requested.slots = requested_slots;
            // Fall back to fewer copies only if no other node has memory to lend.
            self.waits_for_memory(u64::from(requested.slot_size.0), copies)?;
            holders = self.fitting(&mut requested, least, copies);
        }
        let bytes = slab_bytes(&requested);
        let found = u8::try_from(holders.len()).unwrap_or(u8::MAX);
        if found < least {
            let slot_bytes = u64::from(requested.slot_size.0);
            // Regions of forgotten nodes have length zero.
            let sizes = || shard.memory.regions.values().map(|region| extent_bytes(region.bytes));
            if sizes().all(|bytes| bytes < slot_bytes)
                && let Some(most) = sizes().max().filter(|most| *most > 0)
            {
                return Err(GrantRefusal::SlotSize { least: SLOT_BYTES_MIN, most, found: requested.slot_size });
            }
            let found = u8::try_from(self.nodes_with_place(slot_bytes).count()).unwrap_or(u8::MAX);
            let NodeCounts { live, silent } = self.count_nodes(slot_bytes, usize::from(least));
            let would_suffice = silent > 0 && found.saturating_add(silent) >= least;
            if would_suffice || live == 0 || live < usize::from(least) && shard.drained().next().is_some() {
                return Err(GrantRefusal::TooFewNodes { needed: least, found, silent });
            }
            return Err(GrantRefusal::NoSpace { needed: least, found, retry_after: self.retry_after(slot_bytes) });
        }
        (shard.admit_quota(requested.namespace, bytes * u64::from(found), planned))
            .map_err(|refusal| self.adjust_quota_refusal(requested.namespace, refusal))?;
        for Proposed { extent, base } in &holders {
            let left = self.left.entry(*extent).or_insert_with(|| shard.memory.extents[extent].free.clone());
            assert!(left.take(base.0, bytes), "the planned range is free");
            *self.taken.entry(extent.region.node).or_default() += bytes;
        }
        *self.planned.entry(requested.namespace).or_default() += bytes * u64::from(found);
        self.grants += 1;
        Ok((requested, holders))
    }

    /// The slab size cap on this node, in bytes. Callers allow a single slot regardless.
    fn slab_cap(&self, room: &Room<'_>) -> u64 {
        if !self.cap_slab_size {
            return u64::MAX;
        }
        let largest = room.space.largest_extent();
        let needed = self.preference.needed_bytes.min(room.bytes / if self.shard.is_evicting() { 1 } else { 2 });
        slab_bytes_max(room.bytes, room.unused).max(largest / EXTENT_PARTS).max(needed)
    }

    /// The bytes of the largest slab that this node can take, if a slot has `slot_bytes`.
    fn largest_slab(&self, room: &Room<'_>, slot_bytes: u64) -> u64 {
        self.vacancy(room).longest().min(self.slab_cap(room).max(slot_bytes))
    }

    /// Lowers the slot count to what the preferred holders can take. Otherwise a node with large free ranges would get
    /// the slabs of all full ones, and its link all writes.
    fn shrink_to_preferred(&self, requested: &mut GrantRequest, copies: u8) {
        if self.preference.nodes.is_empty() {
            return;
        }
        let slot_bytes = u64::from(requested.slot_size.0);
        for room in self.choose(slot_bytes, copies.into(), |_| true) {
            let fitting = self.largest_slab(&room, slot_bytes) / slot_bytes;
            requested.slots.0 = requested.slots.0.min(u32::try_from(fitting).unwrap_or(u32::MAX));
        }
    }

    /// Fails with `NotLentYet` if a slot fits on fewer than `needed` nodes and another node has memory to lend.
    fn waits_for_memory(&self, slot_bytes: u64, needed: u8) -> Result<(), GrantRefusal> {
        let placed: BTreeSet<NodeId> = self.nodes_with_place(slot_bytes).collect();
        let is_known_up = |node: NodeId| self.shard.memory.open_space(node).is_some();
        let more = self.lendable.iter().any(|(node, largest)| {
            *largest >= slot_bytes && !placed.contains(node) && !self.avoid.contains(node) && is_known_up(*node)
        });
        let found = u8::try_from(placed.len()).unwrap_or(u8::MAX);
        if more && found < needed { Err(GrantRefusal::NotLentYet { needed, found }) } else { Ok(()) }
    }

    /// Finds locations on `least` to `most` nodes, lowering `requested.slots` to fit. Empty if not even one slot fits.
    fn fitting(&self, requested: &mut GrantRequest, least: u8, most: u8) -> Vec<Proposed> {
        let places = self.slab_places(requested, usize::from(most));
        if places.len() >= usize::from(least) {
            return places;
        }
        let slot_bytes = u64::from(requested.slot_size.0);
        let mut largest: Vec<u64> = self.rooms().map(|room| self.largest_slab(&room, slot_bytes)).collect();
        largest.sort_unstable_by_key(|bytes| Reverse(*bytes));
        // This is the largest slab that `least` nodes can all take.
        let on_all = usize::from(least).checked_sub(1).and_then(|last| largest.get(last)).copied().unwrap_or(0);
        let slots = u32::try_from(on_all / slot_bytes).unwrap_or(u32::MAX).min(requested.slots.0);
        requested.slots = SlotCount(slots.max(1));
        let places = self.slab_places(requested, usize::from(most));
        if places.len() >= usize::from(least) { places } else { Vec::new() }
    }

    /// Locations for the requested slab, on nodes where it is within the size cap.
    fn slab_places(&self, requested: &GrantRequest, most: usize) -> Vec<Proposed> {
        let bytes = slab_bytes(requested);
        let rooms = self.choose(bytes, most, |room| requested.slots.0 <= 1 || bytes <= self.slab_cap(room));
        rooms.iter().map(|room| self.place(room, bytes).expect("a chosen node has a range that fits")).collect()
    }

    /// The space of `node`, unless the planner must not use it.
    fn room(&self, node: NodeId) -> Option<Room<'_>> {
        if self.avoid.contains(&node) {
            return None;
        }
        let space = self.shard.memory.open_space(node)?;
        let taken = self.taken.get(&node).copied().unwrap_or(0);
        let lent = space.totals.lent;
        let bytes = space.totals.free - taken;
        let unused = self.shard.unused.of_node(node) + taken;
        let mut room = Room { node, space, lent, bytes, unused };
        for held in self.shard.memory.indexed_among(node, self.draining) {
            room.lent -= held.bytes;
            room.bytes -= held.free.total();
        }
        Some(room)
    }

    fn rooms(&self) -> impl Iterator<Item = Room<'_>> {
        self.shard.memory.open_nodes().filter_map(|(node, _)| self.room(node))
    }

    /// The free ranges of a node, excluding planned grants.
    fn vacancy<'a>(&'a self, room: &Room<'a>) -> Vacancy<'a, impl Fn(ExtentId) -> bool> {
        let planned = self.left.range(extents_of(room.node));
        let others =
            planned.flat_map(|(extent, left)| left.iter().map(|range| FreeRange::new(*extent, range))).collect();
        let is_usable = |extent| !self.draining.contains(&extent) && !self.left.contains_key(&extent);
        Vacancy { space: room.space, is_usable, others }
    }

    fn fits(&self, room: &Room<'_>, bytes: u64) -> bool {
        room.bytes >= bytes && self.vacancy(room).longest() >= bytes
    }

    fn nodes_with_place(&self, bytes: u64) -> impl Iterator<Item = NodeId> {
        self.rooms().filter(move |room| self.fits(room, bytes)).map(|room| room.node)
    }

    /// Up to `most` nodes on which `bytes` fit. Each pick is the best-ranked node among those that share the least with
    /// the earlier picks' failure domains. The nodes outside the preference are ranked only if one of them may win.
    fn choose(&self, bytes: u64, most: usize, may_take: impl Fn(&Room<'_>) -> bool) -> Vec<Room<'_>> {
        let usable = |room: &Room<'_>| may_take(room) && self.fits(room, bytes);
        let mut chosen: Vec<Room<'_>> = Vec::new();
        let mut ranked: Option<Vec<Room<'_>>> = None;
        while chosen.len() < most {
            let is_new = |node: NodeId| chosen.iter().all(|room| room.node != node);
            let shared = |node: NodeId| self.shard.memory.shared_by(node, chosen.iter().map(|room| room.node));
            let preferred = self.preference.nodes.iter().copied();
            let apart = preferred.filter(|node| is_new(*node) && shared(*node) == SharedDomain::Nothing);
            let pick = apart.filter_map(|node| self.room(node)).find(usable).or_else(|| {
                let mut left =
                    Vec::from_iter(ranked.get_or_insert_with(|| self.ranked()).iter().filter(|it| is_new(it.node)));
                left.sort_by_cached_key(|room| shared(room.node));
                left.into_iter().copied().find(usable)
            });
            let Some(pick) = pick else { break };
            chosen.push(pick);
        }
        chosen
    }

    /// All usable nodes, the best first.
    fn ranked(&self) -> Vec<Room<'_>> {
        let number = self.shard.grants_issued() + 1 + self.grants;
        let preferred = |node: NodeId| self.preference.nodes.iter().position(|it| *it == node).unwrap_or(usize::MAX);
        let mut rooms = Vec::from_iter(self.rooms());
        rooms.sort_by_cached_key(|it| (preferred(it.node), Reverse((score(number, it.node, it.bytes), it.node))));
        rooms
    }

    /// First fit on one node, preferring ranges that cannot have an open lane.
    ///
    /// A full cache soon reuses every free range anyway. It takes the smallest that fits, which leaves smaller fragments
    /// and saves large ranges for large slots.
    fn place(&self, room: &Room<'_>, bytes: u64) -> Option<Proposed> {
        let vacancy = self.vacancy(room);
        if self.shard.is_evicting() {
            vacancy.best_fit(bytes)
        } else {
            self.shard.placer().cold_fit(&vacancy, bytes, self.at, |place| place)
        }
    }

    /// Counts the undrained nodes whose extents have at least `bytes`.
    fn count_nodes(&self, bytes: u64, least: usize) -> NodeCounts {
        let up = self.shard.memory.open_nodes().filter(|(_, space)| space.extent_bytes_max >= bytes);
        let up: BTreeSet<NodeId> = up.map(|(node, _)| node).collect();
        let live = up.difference(self.avoid).count();
        let is_large = |it: &&RegionState| extent_bytes(it.bytes) >= bytes && !self.shard.is_drained(it.region.node);
        let all =
            || BTreeSet::from_iter(self.shard.memory.regions.values().filter(is_large).map(|it| it.region.node)).len();
        let known = if live < least { all() } else { up.len() };
        NodeCounts { live, silent: u8::try_from(known - live).unwrap_or(u8::MAX) }
    }

    /// With eviction disabled, a quota refusal is retryable only while the namespace has an open grant.
    fn adjust_quota_refusal(&self, namespace: NamespaceId, refusal: GrantRefusal) -> GrantRefusal {
        if self.eviction_disabled
            && let GrantRefusal::Quota { limit, used, asked: requested, comes_back: true } = refusal
        {
            let is_open = |slab: &Slab| slab.grant.namespace == namespace;
            return GrantRefusal::Quota {
                limit,
                used,
                asked: requested,
                comes_back: self.shard.live_slabs().any(is_open),
            };
        }
        refusal
    }

    /// When space for a slot of `bytes` may become free. Uses the next quarantine expiry on a usable node, else the
    /// next grant expiry plus quarantine, else the quarantine after an eviction. `None` if no extent is large enough or
    /// nothing can be freed.
    fn retry_after(&self, bytes: u64) -> Option<std::time::Duration> {
        let shard = self.shard;
        let usable = || self.rooms().filter(|room| room.space.largest_extent() >= bytes).map(|room| room.node);
        // Waiting cannot help unless some node has an extent that is large enough.
        usable().next()?;
        let quarantined = usable()
            .flat_map(|node| shard.memory.quarantined_on(node, &NONE_DRAINING))
            .filter(|held| held.bytes >= bytes);
        let released = quarantined.flat_map(|held| held.quarantined.values().map(|range| range.until)).min();
        let ended = || shard.live_slabs().map(|slab| slab.expires_at.after(shard.settings.quarantine)).min();
        let evicted = || {
            let at = shard.horizon.max(self.at).after(shard.settings.quarantine);
            let can_evict =
                !self.eviction_disabled && usable().any(|node| shard.slab_view().has_evictable_slab(node, bytes));
            can_evict.then_some(at)
        };
        // Grants of the same entry are not in the state yet.
        let planned = || if self.grants > 0 { Some(self.at.after(shard.settings.quarantine)) } else { None };
        released.or_else(ended).or_else(evicted).or_else(planned).map(|free_at| free_at.since(self.at))
    }
}

/// Weighted rendezvous score: weight ÷ −log2(u), with u in (0, 1] hashed from the grant number and node. The logarithm
/// is piecewise linear with 16 fractional bits, which skews weights by at most a few percent.
pub(super) fn score(number: u64, node: NodeId, room: u64) -> u128 {
    let digest = Sha256::new()
        .chain_update(b"quarry-rendezvous-v1")
        .chain_update(number.to_le_bytes())
        .chain_update(node.0.to_le_bytes())
        .finalize();
    let mut first = [0; 8];
    first.copy_from_slice(&digest[..8]);
    let drawn = u64::from_le_bytes(first) | 1;
    let whole = u64::from(63 - drawn.leading_zeros());
    let part = u64::try_from((u128::from(drawn) << 16 >> whole) & 0xffff).expect("16 bits fit");
    let distance = (64 << 16) - ((whole << 16) + part);
    (u128::from(room) << 40) / u128::from(distance.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_chosen_in_proportion_to_their_room() {
        let wins = |one: u64, other: u64| {
            (0..4_000).filter(|number| score(*number, NodeId(1), one) > score(*number, NodeId(2), other)).count()
        };
        let even = wins(1 << 30, 1 << 30);
        assert!((1_800..2_200).contains(&even), "{even}");
        let thrice = wins(3 << 30, 1 << 30);
        assert!((2_800..3_200).contains(&thrice), "{thrice}");
        assert_eq!(wins(1 << 30, 0), 4_000, "a node without room is never preferred");
    }
}

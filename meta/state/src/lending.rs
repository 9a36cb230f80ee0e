//! Demand-driven lending: which shard gets the next extent, and which shard returns one.
//!
//! Planning is pure and runs outside apply. The directory leader plans lendings and each shard leader plans its shard's
//! returns, both from their local replicas ([`Shard::memory`]). Apply validates every step. Planning therefore needs no
//! messages, and a new leader resumes where the old one stopped.
//!
//! A shard's *headroom* on a node is its free plus quarantined memory there. Demand has three levels:
//!
//! - The shard **wants** an extent after an allocation failure (replicated by [`crate::shard::ShardCommand::Want`]).
//! - It is **short** with less than 1/8 headroom.
//! - It is **low** with less than 1/4 headroom.
//!
//! The directory lends extents in that order, then a few in advance. When a node has none left, donor shards return
//! extents ([`plan_reclaim`]), in this order of preference:
//!
//! 1. A *reclaimable* extent, which has no live bytes. It goes to a shard that wants an extent or is short. A low shard
//!    gets it only if the donor keeps 1/4 headroom.
//! 2. An extent emptied by compaction. The donor must keep 1/8 headroom if the requester wants an extent, and 1/5 if
//!    the requester is only short.
//! 3. As a last resort, an extent emptied by eviction. It goes only to a shard that wants an extent or evicts its
//!    own values, from a donor with a surplus ([`NodeMemory::has_surplus_over`]), largest donor first
//!    ([`eviction_rank`]).
//!
//! While 1 or 2 is possible on a node, shards wait instead of evicting there ([`incoming_extent`]). A shard without
//! writers needs no headroom: it is never short, donates all its empty extents and does not evict in advance. Extents
//! do not bounce between shards of equal size.
//!
//! [`ledger`] checks *Nothing leaks* across the directory and all shards.

use crate::{
    Directory, Shard,
    directory::DirectoryCommand,
    invariant::{Invariant, Violation},
};
use quarry_wire::{
    ids::{Generation, NodeId, RegionId, ShardId},
    limits::extent_bytes,
};
use std::{collections::BTreeMap, iter, sync::Arc};

/// A shard is low on a node when its headroom is below 1/N of its memory there.
const LOW_DIVISOR: u64 = 4;
/// A shard is short on a node when its headroom is below 1/N of its memory there.
pub(crate) const SHORT_DIVISOR: u64 = 8;
/// A donor to a short shard keeps 1/N headroom. This exceeds the amount that eviction frees (3/16 by default).
pub(crate) const DONOR_DIVISOR: u64 = 5;
/// 1/N of a node's extents is lent in advance, split evenly between shards.
const PRELENT_DIVISOR: u32 = 4;
/// A donor evicts for a requester only if it holds at least this many more extents. One is enough if the requester has
/// none and the donor wants none.
const SURPLUS_EXTENTS: u32 = 2;

/// One shard's memory and demand on every node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardMemory {
    /// The shard.
    pub shard: ShardId,
    /// The shard's generation. Its extents count only if this matches the directory's.
    pub generation: Generation,
    /// Memory per node. Counts only live regions on nodes that are not drained.
    pub nodes: Arc<BTreeMap<NodeId, NodeMemory>>,
    /// Whether the shard has open grants, whose slots may be freed.
    pub has_grants: bool,
    /// Whether a writer holds an open grant, in which case the shard needs headroom.
    pub is_written: bool,
    /// Whether the shard has just evicted values. Cold slabs are free at once, so its allocations rarely fail.
    pub is_evicting: bool,
}

impl ShardMemory {
    fn on(&self, node: NodeId) -> NodeMemory {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// Whether this shard donates a reclaimable extent on `node` to `requester`. Unless it has a surplus, it keeps the
    /// extent if it wants one itself or needs the headroom for its writers.
    #[must_use]
    pub fn can_donate(&self, node: NodeId, requester: &Self) -> bool {
        let local = self.on(node);
        let requester = requester.on(node);
        // The donor's headroom has priority, unless an allocation has failed at a requester without more extents.
        let has_priority = requester.wanted.is_none() || local.extents < requester.extents;
        let needs_headroom = self.is_written && !local.keeps_headroom(requester.donor_divisor()) && has_priority;
        local.has_reclaimable(requester.least())
            && (local.wanted.is_none() && !needs_headroom || local.extents >= requester.extents + SURPLUS_EXTENTS)
    }

    /// Whether this shard can empty an extent on `node` for `requester` by compaction and keep enough headroom.
    #[must_use]
    pub fn can_compact(&self, node: NodeId, requester: &Self) -> bool {
        let local = self.on(node);
        let least = requester.on(node).least();
        !local.has_reclaimable(least)
            && local.largest >= least
            && local.extents > 1
            && local.wanted.is_none()
            && local.keeps_headroom(requester.on(node).donor_divisor())
    }

    /// Whether the shard is starved on `node`, or has writers and is short there.
    #[must_use]
    pub fn needs(&self, node: NodeId) -> bool {
        self.is_starved(node) || self.is_written && self.on(node).is_short()
    }

    /// Whether an allocation failed on `node`, or only eviction prevents that.
    fn is_starved(&self, node: NodeId) -> bool {
        self.on(node).wanted.is_some() || self.is_evicting && self.is_low(node)
    }

    fn is_low(&self, node: NodeId) -> bool {
        let local = self.on(node);
        self.is_written && local.extents > 0 && local.is_low()
    }
}

/// One shard's memory on one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeMemory {
    /// Number of extents.
    pub extents: u32,
    /// Total size of the extents.
    pub bytes: u64,
    /// Size of the largest extent in bytes.
    pub largest: u64,
    /// Headroom: free plus quarantined bytes.
    pub room: u64,
    /// Number of extents that are entirely free or quarantined.
    pub reclaimable: u32,
    /// Size of the largest reclaimable extent in bytes.
    pub reclaimable_largest: u64,
    /// Slot size in bytes of an outstanding allocation failure.
    pub wanted: Option<u64>,
}

impl NodeMemory {
    /// Whether the headroom is small enough to warrant another extent.
    #[must_use]
    pub const fn is_low(&self) -> bool {
        self.room * LOW_DIVISOR < self.bytes
    }
    /// Whether the headroom is small enough to trigger eviction.
    #[must_use]
    pub const fn is_short(&self) -> bool {
        self.room * SHORT_DIVISOR < self.bytes
    }
    /// A donor to this shard keeps 1/N headroom. Unless an allocation failed, 1/N is more than eviction frees, so that
    /// two evicting shards do not keep trading the memory that they just freed.
    const fn donor_divisor(&self) -> u64 {
        if self.wanted.is_some() { SHORT_DIVISOR } else { DONOR_DIVISOR }
    }
    /// Size in bytes of the smallest extent that is useful to this shard.
    #[must_use]
    pub const fn least(&self) -> u64 {
        match self.wanted {
            Some(bytes) => bytes,
            None => 1,
        }
    }
    /// Whether a reclaimable extent has at least `least` bytes.
    const fn has_reclaimable(&self, least: u64) -> bool {
        self.reclaimable > 0 && self.reclaimable_largest >= least
    }
    /// Average extent size in bytes.
    #[must_use]
    pub const fn extent(&self) -> u64 {
        match self.bytes.checked_div(self.extents as u64) {
            Some(bytes) => bytes,
            None => 0,
        }
    }
    /// Whether the headroom is still at least 1/`parts` after one empty extent is returned.
    const fn keeps_headroom(&self, parts: u64) -> bool {
        let average = self.extent();
        self.extents > 0 && self.room >= average && (self.room - average) * parts >= self.bytes - average
    }
    /// Whether the shard has a reclaimable extent and enough headroom without it.
    #[must_use]
    pub const fn can_spare(&self) -> bool {
        self.wanted.is_none() && self.reclaimable > 0 && self.keeps_headroom(LOW_DIVISOR)
    }
    /// Whether this shard's surplus over `requester` justifies evicting values for it.
    #[must_use]
    pub const fn has_surplus_over(&self, requester: &Self) -> bool {
        let has_more = self.extents >= requester.extents + SURPLUS_EXTENTS
            || self.extents > 0 && self.wanted.is_none() && requester.extents == 0;
        has_more && self.largest >= requester.least()
    }
}

/// How a shard frees memory on a node for other shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReclaimAction {
    /// Keep all extents.
    Keep,
    /// Return an empty extent, or drain one that will be empty after quarantine.
    Reclaimable {
        /// Minimum extent size in bytes.
        least: u64,
        /// Return even a recently lent extent: this shard has a surplus and another's allocation failed.
        at_once: bool,
    },
    /// Empty an extent by moving its values.
    Compacted {
        /// Fall back to eviction if the moves fail, because another shard's allocation failed.
        may_fall_back: bool,
    },
    /// Empty an extent by evicting its values.
    Evicted,
}

/// Decides how `own` frees memory on `node` for other shards. `unlent` is the size of the node's largest unlent extent;
/// a requester that it satisfies needs no donor.
#[must_use]
pub fn plan_reclaim(own: &ShardMemory, all: &[ShardMemory], node: NodeId, unlent: Option<u64>) -> ReclaimAction {
    let local = own.on(node);
    if local.extents == 0 {
        return ReclaimAction::Keep;
    }
    let others: Vec<&ShardMemory> =
        all.iter().filter(|other| other.shard != own.shard && other.generation == own.generation).collect();
    let is_served = |requester: &ShardMemory| unlent.is_some_and(|largest| largest >= requester.on(node).least());
    let requesters: Vec<&ShardMemory> =
        others.iter().copied().filter(|other| other.needs(node) && !is_served(other)).collect();
    let has_surplus = |requester: &ShardMemory| local.extents >= requester.on(node).extents + SURPLUS_EXTENTS;
    let recipients = || requesters.iter().filter(|requester| own.can_donate(node, requester));
    if let Some(least) = recipients().map(|requester| requester.on(node).least()).max() {
        let at_once = requesters.iter().any(|requester| requester.on(node).wanted.is_some() && has_surplus(requester));
        return ReclaimAction::Reclaimable { least, at_once };
    }
    if unlent.is_none() && local.can_spare() && others.iter().any(|other| other.is_low(node)) {
        return ReclaimAction::Reclaimable { least: 1, at_once: false };
    }
    // Prefer the reclaimable extents of other donors.
    let can_donate = |donor: &&ShardMemory| {
        requesters.iter().any(|requester| requester.shard != donor.shard && donor.can_donate(node, requester))
    };
    let offered: usize =
        others.iter().copied().filter(can_donate).map(|donor| donor.on(node).reclaimable as usize).sum();
    let keeps_reclaimable = requesters.iter().any(|requester| local.has_reclaimable(requester.on(node).least()));
    if keeps_reclaimable || offered >= requesters.len() {
        return ReclaimAction::Keep;
    }
    // Evict only for a starved shard, never for headroom.
    let may_evict =
        |requester: &&ShardMemory| requester.is_starved(node) && local.has_surplus_over(&requester.on(node));
    let can_compact = |requester: &&ShardMemory| own.can_compact(node, requester);
    match (requesters.iter().any(can_compact), requesters.iter().any(may_evict)) {
        (true, may_fall_back) => ReclaimAction::Compacted { may_fall_back },
        (false, true) => ReclaimAction::Evicted,
        (false, false) => ReclaimAction::Keep,
    }
}

/// An extent that a shard can expect on a node without eviction, with its size in bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum IncomingExtent {
    /// Another shard must compact the extent first, which may fail.
    Compacted(u64),
    /// The extent is reclaimable at another shard, or in transit.
    Reclaimable(u64),
}

impl IncomingExtent {
    /// The extent's size in bytes, unless it needs compaction.
    #[must_use]
    pub const fn reclaimable_bytes(self) -> Option<u64> {
        match self {
            Self::Reclaimable(bytes) => Some(bytes),
            Self::Compacted(_) => None,
        }
    }
}

/// The best extent that other shards can donate to `own` on `node`, if any.
#[must_use]
pub fn incoming_extent(own: &ShardMemory, all: &[ShardMemory], node: NodeId) -> Option<IncomingExtent> {
    let others = || all.iter().filter(|other| other.shard != own.shard && other.generation == own.generation);
    let reclaimable = others()
        .filter(|other| other.can_donate(node, own))
        .map(|other| IncomingExtent::Reclaimable(other.on(node).reclaimable_largest));
    let compacted = others().filter(|other| other.can_compact(node, own));
    reclaimable.max().or_else(|| compacted.map(|other| IncomingExtent::Compacted(other.on(node).extent())).max())
}

/// The largest slot size that another shard failed to allocate on `node` and that fits in an extent of `own`.
#[must_use]
pub fn wanted(own: &ShardMemory, all: &[ShardMemory], node: NodeId) -> u64 {
    let others = all.iter().filter(|other| other.shard != own.shard && other.generation == own.generation);
    others.filter_map(|other| other.on(node).wanted).filter(|bytes| *bytes <= own.on(node).largest).max().unwrap_or(0)
}

/// Position of `own` in the order in which donors evict an extent on `node`. Shards that can compact and shards with
/// more extents precede it; ties go to the higher shard ID. If a donor cannot evict, the next one does.
#[must_use]
pub fn eviction_rank(own: &ShardMemory, all: &[ShardMemory], node: NodeId) -> u32 {
    let rank = |it: &ShardMemory| (it.on(node).extents, it.shard);
    let requesters = || all.iter().filter(|requester| requester.generation == own.generation && requester.needs(node));
    let can_compact =
        |it: &ShardMemory| requesters().any(|requester| requester.shard != it.shard && it.can_compact(node, requester));
    let is_before = |it: &&ShardMemory| rank(it) > rank(own) || it.shard != own.shard && can_compact(it);
    let before = all.iter().filter(|other| other.generation == own.generation).filter(is_before);
    u32::try_from(before.count()).unwrap_or(u32::MAX)
}

/// How many of a node's `total` extents each shard is lent in advance. A single shard has no competitor and gets all.
#[must_use]
pub const fn prelent_extents(total: u32, shards: u32) -> u32 {
    match total.checked_div(PRELENT_DIVISOR * shards) {
        Some(_) if shards == 1 => total,
        Some(each) => each,
        None => 0,
    }
}

/// The number of lent extents and the size of the largest, per shard and node, with the directory's generation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LentTo(BTreeMap<ShardId, BTreeMap<NodeId, (u32, u64)>>, Generation);

impl LentTo {
    /// Size of the largest extent in transit, per node. An extent is in transit while a lending or a return has been
    /// applied on only one side. This is brief, so a shard that lacks memory should check again.
    #[must_use]
    pub fn in_transit(&self, shards: &[ShardMemory]) -> BTreeMap<NodeId, u64> {
        let Self(lent, generation) = self;
        let mut in_transit: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (shard, nodes) in lent {
            let seen = shards.iter().find(|it| it.shard == *shard && it.generation == *generation);
            for (node, (count, largest)) in nodes {
                if seen.map_or(0, |it| it.on(*node).extents) < *count {
                    let most = in_transit.entry(*node).or_default();
                    *most = (*largest).max(*most);
                }
            }
        }
        in_transit
    }
}

/// A shard competing for a node's next extent.
struct LendCandidate {
    shard: ShardId,
    /// The shard's memory, counting extents in transit as held and free.
    held: NodeMemory,
    /// Extents whose lending or return has been applied on only one side.
    in_transit: u32,
    /// A shard without writers needs no headroom.
    is_written: bool,
}

impl LendCandidate {
    /// Sort key, most urgent first; `None` if the shard needs no extent.
    fn rank(&self, prelent: u32) -> Option<(u8, u32, ShardId)> {
        let urgency = match self.held {
            NodeMemory { wanted: Some(_), .. } if self.in_transit == 0 => 0,
            NodeMemory { extents: 1.., .. } if self.is_written && self.held.is_short() => 1,
            NodeMemory { extents: 1.., .. } if self.is_written && self.held.is_low() => 2,
            NodeMemory { extents, .. } if extents < prelent => 3,
            NodeMemory { .. } => return None,
        };
        Some((urgency, self.held.extents, self.shard))
    }
}

impl Directory {
    /// Summarises the lent extents of live regions on serving nodes.
    #[must_use]
    pub fn lent_to(&self) -> LentTo {
        let mut lent = LentTo::default();
        for (region, bytes) in self.live_data_nodes().flat_map(|node| self.lendable_regions(node)) {
            for (shard, held) in self.borrowers(region) {
                let (count, largest) = lent.0.entry(shard).or_default().entry(region.node).or_default();
                (*count, *largest) = (*count + held, bytes.max(*largest));
            }
        }
        lent.1 = self.generation();
        lent
    }

    /// [`LentTo::in_transit`] for the current state.
    #[must_use]
    pub fn in_transit(&self, shards: &[ShardMemory]) -> BTreeMap<NodeId, u64> {
        self.lent_to().in_transit(shards)
    }

    /// Plans up to `max` lendings, assigning each unlent extent to the shard with the most urgent demand. `shards`
    /// comes from the local replicas.
    #[must_use]
    pub fn plan_lending(&self, shards: &[ShardMemory], max: usize) -> Vec<DirectoryCommand> {
        let mut commands = Vec::new();
        for node in self.nodes_with_unlent() {
            if commands.len() >= max {
                break;
            }
            let mut regions: Vec<(RegionId, u64)> = self.lendable_regions(node).collect();
            let total = regions.iter().map(|(region, _)| self.extent_count(*region)).sum();
            let prelent = prelent_extents(total, self.shards());
            let present = shards.iter().filter(|held| held.generation == self.generation());
            let mut candidates: Vec<LendCandidate> = present.map(|held| self.candidate(held, node, &regions)).collect();
            // Best fit keeps the larger extents available for larger slots.
            regions.sort_by_key(|(region, bytes)| (*bytes, *region));
            let mut unlent = Vec::from_iter(regions.iter().map(|(region, bytes)| (*bytes, self.unlent_in(*region))));
            while commands.len() < max {
                let ranked = candidates.iter_mut().filter_map(|candidate| Some((candidate.rank(prelent)?, candidate)));
                let Some((_, candidate)) = ranked.min_by_key(|(rank, _)| *rank) else { break };
                // An extent in transit may already serve the failed allocation, so any size will do then.
                let bytes_min = if candidate.in_transit == 0 { candidate.held.wanted.unwrap_or(0) } else { 0 };
                let mut large = unlent.iter_mut().filter(|(bytes, _)| *bytes >= bytes_min);
                match large.find_map(|(bytes, extents)| Some((extents.next()?, *bytes))) {
                    Some((extent, bytes)) => {
                        candidate.take(bytes);
                        commands.push(DirectoryCommand::LendExtent { extent, shard: candidate.shard });
                    }
                    None if bytes_min == 0 => break,
                    // No remaining extent fits the wanted slot.
                    None => candidate.held.wanted = None,
                }
            }
        }
        commands
    }

    /// `regions` has the lendable regions of `node`, each with the size of its extents.
    fn candidate(&self, memory: &ShardMemory, node: NodeId, regions: &[(RegionId, u64)]) -> LendCandidate {
        let ShardMemory { shard, is_written, .. } = *memory;
        let mut candidate = LendCandidate { shard, held: memory.on(node), in_transit: 0, is_written };
        let lent = regions.iter().flat_map(|(region, bytes)| {
            let own = self.borrowers(*region).find(|(borrower, _)| *borrower == shard);
            iter::repeat_n(*bytes, own.map_or(0, |(_, count)| count as usize))
        });
        // The extents that the directory has lent beyond those that the shard has seen are in transit.
        lent.skip(candidate.held.extents as usize).for_each(|bytes| candidate.take(bytes));
        candidate
    }
}

impl LendCandidate {
    /// Counts an extent of `bytes` as on its way to this shard.
    const fn take(&mut self, bytes: u64) {
        self.held.extents += 1;
        self.held.bytes += bytes;
        self.held.room += bytes;
        self.in_transit += 1;
    }
}

/// A region's bytes by state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Account {
    /// Size of the region.
    pub total: u64,
    /// Not lent to any shard.
    pub unlent: u64,
    /// In a lending or return that only one side has applied.
    pub in_transit: u64,
    /// Free in a shard.
    pub free: u64,
    /// Granted and not committed.
    pub granted: u64,
    /// Copies: committed, or kept for a pin.
    pub committed: u64,
    /// In quarantine.
    pub quarantined: u64,
}

/// Accounts for every region's bytes across a consistent view of the directory and all shards.
///
/// # Errors
/// A violation of *Nothing leaks* if an extent has two owners or none, or if a region's bytes do not add up.
pub fn ledger(directory: &Directory, shards: &[&Shard]) -> Result<BTreeMap<RegionId, Account>, Violation> {
    let mut accounts: BTreeMap<RegionId, Account> = BTreeMap::new();
    for region in directory.regions() {
        accounts.insert(region.state.region, Account { total: region.state.bytes, ..Account::default() });
    }
    // The extents of a shard in an older generation are invalid.
    let present = || shards.iter().filter(|shard| shard.generation() == directory.generation());
    for (extent, lent_to, lend) in directory.extents() {
        let account = accounts.get_mut(&extent.region).expect("every extent belongs to a registered region");
        let bytes = extent_bytes(account.total);
        let leak = |what: String| Violation { invariant: Invariant::NothingLeaks, detail: format!("{extent}: {what}") };
        for shard in present() {
            if let Some(held) = shard.held(extent)
                && (Some(shard.id()), held) != (lent_to, lend)
            {
                return Err(leak(format!("held by {} under {held}, lent to {lent_to:?} under {lend}", shard.id())));
            }
        }
        let Some(to) = lent_to else {
            account.unlent += bytes;
            continue;
        };
        let Some(shard) = present().find(|shard| shard.id() == to) else {
            account.in_transit += bytes;
            continue;
        };
        let is_incoming = shard.seen(extent).is_none_or(|seen| seen < lend);
        let is_returning = shard.returned().any(|returned| returned == (extent, lend));
        if is_incoming || is_returning {
            account.in_transit += bytes;
        } else if shard.held(extent).is_none() {
            return Err(leak(format!("lent to {to} under {lend}, which applied the lending but no longer holds it")));
        }
    }
    for shard in present() {
        for (region, space) in shard.space().regions {
            // The directory has forgotten this region's node, and the shard has not applied that yet.
            let Some(account) = accounts.get_mut(&region) else { continue };
            account.free += space.free_bytes;
            account.granted += space.granted_bytes;
            account.committed += space.committed_bytes + space.pinned_bytes;
            account.quarantined += space.quarantined_bytes;
        }
    }
    for (region, account) in &accounts {
        let Account { total, unlent, in_transit, free, granted, committed, quarantined } = *account;
        let sum = unlent + in_transit + free + granted + committed + quarantined;
        Violation::unless(sum == total, Invariant::NothingLeaks, || {
            format!("{region}: {sum} of {total}: {account:?}")
        })?;
    }
    Ok(accounts)
}

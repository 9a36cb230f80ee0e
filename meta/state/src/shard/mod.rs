//! A shard: grants, slots, values, the lease horizon and quarantine of the keys that hash to it.
//!
//! The shard decides which remote bytes form a value but never accesses them. The service proposes commands (see
//! [`plan`]), signs grants, verifies signatures before a Publish, issues leases and advances log time (see
//! [`Shard::next_deadline`]).
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `command`, `refusal` | the commands, their outcomes and their errors | |
//! | `memory` | extents, free ranges, quarantine and all other deadlines | *Fresh space*, *Nothing leaks* |
//! | [`plan`] | placing slabs | |
//! | [`home`] | the nodes that a writer's slabs go to | |
//! | `writes` | grants, commits and deletes | *Fresh space*, *No partial copies*, *Idempotent commits* |
//! | `read` | queries | |
//! | `leases` | the lease horizon | *Leases hold* |
//! | `pins` | keeping values in place for long reads | *Leases hold*, *Nothing leaks* |
//! | `pin_table` | the pins and their counts | |
//! | `policies` | what planners know of namespaces and quotas | |
//! | `pin_runs` | the pins of lookups, and their share of the memory | *Leases hold*, *Nothing leaks* |
//! | `eviction` | choosing and evicting whole slabs | *Fresh space*, *Leases hold* |
//! | `copies` | moving, adding, re-signing and removing copies | *No wrong value*, *Nothing unsigned* |
//! | [`tier`] | copies of `cache` values on disk | *Deleted stays deleted*, *No wrong value* |
//! | `purge` | clearing and deleting namespaces | *Nothing leaks* |
//! | `check` | the checks of all invariants | |
//! | [`durable`] | values in journals | *Durable means durable*, *Nothing leaks* |
//! | [`objects`] | sessions, manifests and tombstones of objects | *Durable means durable*, *Nothing leaks* |

mod check;
mod command;
mod copies;
pub mod durable;
mod eviction;
pub mod home;
mod leases;
mod memory;
pub mod objects;
mod pin_runs;
mod pin_table;
mod pins;
pub mod plan;
mod policies;
mod purge;
mod read;
mod refusal;
pub mod tier;
mod value_index;
mod writes;

use crate::{
    Feature, StateVersion,
    cow_arc::CowArc,
    directory::Namespace,
    ordered::{Map, Set},
    requests::Requests,
    snapshot::{self, Machine, SnapshotError, StateHash},
};
pub use command::{
    Attested, CheckedCopy, CommitEntry, CommitOutcome, Committed, Covers, DeleteKey, Deleted, DroppedCopy, Evicted,
    GrantRequest, Mode, MoveRequest, PinRequest, PinTerm, Pinned, Proposed, Publish, ShardCommand, ShardOutcome,
    SlotRef,
};
pub use copies::drain;
pub use copies::moves::{CompactionRequest, PlannedMove, Sparse};
pub use copies::re_sign::ReSignedBatch;
pub use copies::replenish;
use copies::replenish::Losses;
pub use copies::revoked::RevokedValue;
use durable::{Durable, History, Terms};
pub use eviction::ages::Ages;
pub use eviction::candidates::SlabUse;
use eviction::cold::Cold;
pub use eviction::cold::{ColdCommand, ColdVictim};
pub use eviction::demand::Advance;
pub use eviction::headroom::{Pace, REACTION};
pub use eviction::victims::{Need, Room, Shortage, Victim, Watermarks};
use memory::holdings::Memory;
pub use memory::space::{Space, SpaceOf};
use memory::{occupancy::Occupancy, quarantine::Deadline, unused::Unused};
use objects::Objects;
pub use pin_runs::{KeepPins, PinRuns, PinnedRuns, SlotRun};
use pin_table::Pins;
use purge::Purges;
pub use purge::{PURGE_BATCH, PurgeCommand, Purged};
use quarry_wire::{
    grant::{Grant, Purpose},
    ids::{FeedNumber, Generation, NamespaceId, Ordinal, ShardId, SlotIndex, WriterId},
    limits::{HORIZON_AHEAD, OUTCOME_KEPT, QUARANTINE},
    units::LogTime,
};
pub use read::{Listed, Resolved, ResolvedCopy, SignedBatch};
pub use refusal::{
    CommitRefusal, CopyRefusal, DeleteRefusal, DropRefusal, EvictRefusal, FeedRefusal, GrantRefusal, PinMiss,
    PinRefusal, RenewRefusal, SealRefusal,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io, time::Duration};
use tier::Tier;
pub use writes::commits::{BatchRef, leaves};
pub use writes::grants::{GrantPhase, GrantView};
use writes::{
    commits::Batch,
    grants::{Phase, Slab},
};

/// A shard's creation parameters. They are part of the replicated state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The cluster's generation when the shard was created.
    pub generation: Generation,
    /// How many shards the cluster has.
    pub shards: u32,
    /// How long freed memory stays unused after its last possible lease.
    pub quarantine: Duration,
    /// How long outcomes are kept after their grant closed, and requests after their stamp.
    pub outcome_kept: Duration,
    /// Maximum lead of the horizon over log time, so that a bad proposal cannot block memory for long.
    pub horizon_ahead_max: Duration,
}

impl Settings {
    /// Settings with this build's default limits.
    #[must_use]
    pub const fn new(generation: Generation, shards: u32) -> Self {
        Self {
            generation,
            shards,
            quarantine: QUARANTINE,
            outcome_kept: OUTCOME_KEPT,
            horizon_ahead_max: HORIZON_AHEAD.saturating_mul(6),
        }
    }
}

/// The slab and slot that store a value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct ValueRef {
    // The grant's `Ordinal` is flattened to avoid padding, because there is one `ValueRef` per value.
    generation: Generation,
    number: u64,
    slot: SlotIndex,
}

const _: () = assert!(size_of::<ValueRef>() == 16);

impl ValueRef {
    const fn new(Ordinal { generation, number }: Ordinal, slot: SlotIndex) -> Self {
        Self { generation, number, slot }
    }
    const fn grant(self) -> Ordinal {
        Ordinal { generation: self.generation, number: self.number }
    }
}

/// The recorded outcome of a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum RequestOutcome {
    Grant(Grant),
    Delete(Vec<Result<Deleted, DeleteRefusal>>),
    Pin(Pinned),
    Renew(PinTerm),
}

/// The state of a shard. Cloning is cheap at any size: everything that grows with the values is copy-on-write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Shard {
    id: ShardId,
    settings: Settings,
    generation: Generation,
    /// Log time of the last entry.
    now: LogTime,
    /// No lease ends after this time. Raised by Tick and never lowered.
    horizon: LogTime,
    /// How far the directory's feed was applied.
    feed: FeedNumber,
    /// Sequence number of the last grant; not reset by a new generation.
    sequence_last: u64,
    /// Number of the last batch.
    batch_last: u64,
    /// The namespaces. Deleted ones stay, as in the directory.
    namespaces: BTreeMap<NamespaceId, Namespace>,
    memory: Memory,
    /// Slabs by grant sequence. A slab remains while it has retained outcomes or copies.
    slabs: Map<Ordinal, CowArc<Slab>>,
    /// Signed batches that at least one copy refers to.
    batches: Map<BatchRef, CowArc<Batch>>,
    /// The values that have a copy in memory.
    values: value_index::ValueIndex,
    requests: Requests<RequestOutcome>,
    pins: Pins,
    /// The slabs and slots of each region.
    #[serde(skip)]
    occupancy: Occupancy,
    /// Pending deadlines, earliest first.
    #[serde(skip)]
    deadlines: Set<(LogTime, Deadline)>,
    /// Bytes granted, committed and pinned per namespace, all copies counted.
    #[serde(skip)]
    used: BTreeMap<NamespaceId, u64>,
    /// Bytes granted that hold no value.
    #[serde(skip)]
    unused: Unused,
    /// Grants that are open or sealed, by writer.
    #[serde(skip)]
    writers: Set<(WriterId, Ordinal)>,
    /// The slabs that may have `cache` values that are short of copies.
    #[serde(skip)]
    losses: Losses,
    /// Snapshots store this field separately, and only from version 7.
    #[serde(skip)]
    durable: Durable,
    /// Snapshots store this field separately, and only from version 8.
    #[serde(skip)]
    objects: Objects,
    /// Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    cold: Cold,
    /// Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    history: History,
    /// Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    purges: Purges,
    /// Snapshots store this field separately, and only from version 10.
    #[serde(skip)]
    tier: Tier,
    /// A snapshot's version stores this field.
    #[serde(skip)]
    has_version_10: bool,
    /// The same for version 11.
    #[serde(skip)]
    has_version_11: bool,
}

impl snapshot::Stored for Shard {
    type Durable = Durable;
    type Objects = Objects;
    type Cold = (Durable, Objects, Cold, History, Purges, objects::StoredExtras);
    type Version10 = (objects::StoredDigests, objects::StoredReplaced, Tier);
    type Version11 = (objects::StoredKeeps, Vec<Ordinal>);

    fn extensions(&self) -> (Option<&Durable>, Option<&Objects>) {
        let durable = if self.durable.enabled { Some(&self.durable) } else { None };
        let objects = if self.objects.enabled { Some(&self.objects) } else { None };
        (durable, objects)
    }

    fn extended(self, durable: Durable, objects: Option<Objects>) -> Self {
        Self { durable, objects: objects.unwrap_or_default(), ..self }
    }

    fn cold_extension(&self) -> Option<impl Serialize> {
        if !self.has_entered(StateVersion::V9) {
            return None;
        }
        Some((&self.durable, &self.objects, &self.cold, &self.history, &self.purges, self.objects.stored_extras()))
    }

    fn cold_extended(self, (durable, objects, cold, history, purges, extras): Self::Cold) -> Self {
        Self { durable, objects: objects.with_extras(extras), cold, history, purges, ..self }
    }

    fn extension_10(&self) -> Option<impl Serialize> {
        if !self.has_version_10 {
            return None;
        }
        Some((self.objects.stored_digests(), self.objects.stored_replaced(), &self.tier))
    }

    fn extended_10(self, (digests, replaced, tier): Self::Version10) -> Self {
        Self {
            objects: self.objects.with_digests(digests).with_replaced(replaced),
            tier: tier.indexed(),
            has_version_10: true,
            ..self
        }
    }

    fn extension_11(&self) -> Option<Self::Version11> {
        if !self.has_version_11 {
            return None;
        }
        Some((self.objects.stored_keeps(), self.overwritten_slabs()))
    }

    fn extended_11(mut self, (keeps, overwritten): Self::Version11) -> Self {
        for slab in overwritten {
            self.mark_overwritten(slab);
        }
        Self { objects: self.objects.with_keeps(keeps), has_version_11: true, ..self }
    }
}

impl Shard {
    /// Creates an empty shard.
    ///
    /// # Panics
    /// If `id` is not in `1..=settings.shards`. Cluster initialisation validates the shard count.
    #[must_use]
    pub fn new(id: ShardId, settings: Settings) -> Self {
        assert!(settings.shards > 0 && id.0 > 0 && id.0 <= settings.shards, "shards are numbered from 1");
        Self {
            id,
            settings,
            generation: settings.generation,
            now: LogTime(0),
            horizon: LogTime(0),
            feed: FeedNumber::default(),
            sequence_last: 0,
            batch_last: 0,
            namespaces: BTreeMap::new(),
            memory: Memory::default(),
            slabs: Map::new(),
            batches: Map::new(),
            values: value_index::ValueIndex::default(),
            requests: Requests::new(),
            pins: Pins::default(),
            occupancy: Occupancy::default(),
            deadlines: Set::default(),
            used: BTreeMap::new(),
            unused: Unused::default(),
            writers: Set::default(),
            losses: Losses::default(),
            durable: Durable::default(),
            objects: Objects::default(),
            cold: Cold::default(),
            history: History::default(),
            purges: Purges::default(),
            tier: Tier::default(),
            has_version_10: false,
            has_version_11: false,
        }
    }

    /// Applies one command of an entry stamped `at`. An earlier stamp is clamped to the current log time. Due deadlines
    /// run before every command, so all replicas process them at the same point.
    pub fn apply(&mut self, at: LogTime, command: ShardCommand) -> ShardOutcome {
        self.advance(at);
        match command {
            ShardCommand::ApplyFeed(slice) => ShardOutcome::Feed(self.apply_feed(slice)),
            ShardCommand::Grant { meta, asked, holders } => {
                ShardOutcome::Grant(self.grant_slab(meta, &asked, &holders, Terms::default()))
            }
            ShardCommand::GrantMove { meta, asked, holders } => {
                ShardOutcome::Grant(self.grant_to_holders(meta, Purpose::Move, asked, &holders))
            }
            ShardCommand::Publish(publish) => ShardOutcome::Publish(self.publish(&publish)),
            ShardCommand::Seal { grant, fill } => ShardOutcome::Seal(self.seal(grant, fill)),
            ShardCommand::Delete { request, namespace, keys } => {
                ShardOutcome::Delete(self.delete(request, namespace, &keys))
            }
            ShardCommand::DropExtent { extent, lend } => ShardOutcome::DropExtent(self.drop_extent(extent, lend)),
            ShardCommand::Tick { horizon } => ShardOutcome::Tick { horizon: self.raise_horizon(horizon) },
            ShardCommand::Pin(request) => ShardOutcome::Pin(self.pin(&request)),
            ShardCommand::Renew { request, owner, pin, duration } => {
                ShardOutcome::Renew(self.renew(request, owner, pin, duration))
            }
            ShardCommand::DropCopy(report) => ShardOutcome::DropCopy(self.drop_copy(&report)),
            ShardCommand::Release { owner, pin } => ShardOutcome::Release { held: self.release(owner, pin) },
            ShardCommand::Resign { node, batches } => ShardOutcome::Resign { taken: self.re_sign(node, &batches) },
            ShardCommand::Evict { victims } => ShardOutcome::Evict(self.evict(&victims)),
            ShardCommand::Want { nodes, bytes } => {
                self.memory.want(&nodes, bytes);
                ShardOutcome::Want
            }
            ShardCommand::Durable(command) => self.apply_durable(command),
            ShardCommand::Cold(command) => self.apply_cold(command),
            ShardCommand::History(command) => self.apply_history(command),
            ShardCommand::Purge(command) => self.apply_purge(command),
            ShardCommand::EnableVersion10 => {
                self.enter_version_10();
                ShardOutcome::Enabled
            }
            ShardCommand::PinRuns(command) => ShardOutcome::PinRuns(self.pin_runs(command)),
            ShardCommand::KeepPins(command) => ShardOutcome::KeepPins { ended: self.keep_pins(command) },
            ShardCommand::Tier(command) => self.apply_tier(command),
            ShardCommand::EnableVersion11 => {
                self.enter_version_11();
                ShardOutcome::Enabled
            }
        }
    }

    /// Every command of state version 10 calls this first.
    fn enter_version_10(&mut self) {
        self.cold.since.get_or_insert(self.now);
        self.has_version_10 = true;
    }

    /// Every command of state version 11 calls this first.
    fn enter_version_11(&mut self) {
        self.enter_version_10();
        if !self.has_version_11 {
            self.has_version_11 = true;
            self.begin_keeping();
        }
    }

    /// Whether the shard has entered `version`. To ask for a behaviour, use [`Self::supports`].
    #[must_use]
    pub const fn has_entered(&self, version: StateVersion) -> bool {
        match version {
            StateVersion::V9 => self.cold.since.is_some(),
            StateVersion::V10 => self.has_version_10,
            StateVersion::V11 => self.has_version_11,
        }
    }

    /// Whether the shard's state version has `feature`.
    #[must_use]
    pub const fn supports(&self, feature: Feature) -> bool {
        self.has_entered(feature.since())
    }

    /// The shard's ID.
    #[must_use]
    pub const fn id(&self) -> ShardId {
        self.id
    }

    /// The shard's creation parameters.
    #[must_use]
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The current generation.
    #[must_use]
    pub const fn generation(&self) -> Generation {
        self.generation
    }

    /// Log time of the last entry.
    #[must_use]
    pub const fn log_time(&self) -> LogTime {
        self.now
    }

    /// The last applied position of the directory's feed.
    #[must_use]
    pub const fn feed_position(&self) -> FeedNumber {
        self.feed
    }

    /// Canonical bytes of the whole state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        snapshot::encode(Machine::Shard, self)
    }

    /// Streams the bytes of [`Shard::encode`] to `out`.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn encode_to(&self, out: impl io::Write) -> io::Result<()> {
        snapshot::encode_to(Machine::Shard, self, out)
    }

    /// SHA-256 over [`Shard::encode`]: equal on all replicas that applied the same entries.
    #[must_use]
    pub fn hash(&self) -> StateHash {
        snapshot::hash(Machine::Shard, self)
    }

    /// Decodes and validates the output of [`Shard::encode`].
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::decode_from(bytes)
    }

    /// Like [`Shard::decode`], but reads `input` to its end.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode_from(input: impl io::Read) -> Result<Self, SnapshotError> {
        let mut state: Self = snapshot::decode_from(Machine::Shard, input)?;
        state.share_keys();
        state.memory.index = state.memory.index_of_state();
        state.occupancy = state.occupancy_of_state();
        state.find_short_slabs();
        state.deadlines = state.deadlines_of_state();
        state.used = state.used_of_state();
        state.unused = state.unused_of_state();
        state.writers = state.writers_of_state();
        state.pins = state.pins.recounted(|slab| state.occupied_bytes(slab));
        state.memory.warm = state.warm_of_state();
        state.count_unuploaded();
        state.check()?;
        Ok(state)
    }

    /// A snapshot stores each key twice. Makes the value index share the record's allocation.
    fn share_keys(&mut self) {
        let of_record = |at: ValueRef| Some(&self.slabs.get(&at.grant())?.records.get(&at.slot)?.key);
        let mut shared = value_index::ValueIndex::default();
        for (namespace, key, at) in self.values.iter() {
            let key = of_record(at).filter(|known| *known == key).unwrap_or(key);
            shared.insert((namespace, key.clone()), at);
        }
        self.values = shared;
    }
}

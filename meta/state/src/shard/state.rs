//! [`Shard`]: the state of one shard, and [`Shard::apply`], through which every replica passes each committed command.

use super::{
    BatchRef, DeleteRefusal, Deleted, PinTerm, Pinned, ShardCommand, ShardOutcome,
    copies::replenish::Losses,
    durable::{Durable, History, Terms},
    eviction::cold::Cold,
    memory::{holdings::Memory, occupancy::Occupancy, quarantine::Deadline, unused::Unused},
    metadata::{Charges, Ledger},
    objects::Objects,
    pin_table::Pins,
    purge::Purges,
    tier::Tier,
    value_index,
    writes::{commits::Batch, grants::Slab},
};
use crate::{
    Feature, StateVersion,
    cow_arc::CowArc,
    directory::Namespace,
    ordered::{Map, Set},
    requests::Requests,
};
use quarry_wire::{
    grant::{Grant, Purpose},
    ids::{FeedNumber, Generation, NamespaceId, Ordinal, ShardId, SlotIndex, WriterId},
    limits::{HORIZON_AHEAD, OUTCOME_KEPT, QUARANTINE},
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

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
pub(super) struct ValueRef {
    // The grant's `Ordinal` is flattened to avoid padding, because there is one `ValueRef` per value.
    pub(super) generation: Generation,
    pub(super) number: u64,
    pub(super) slot: SlotIndex,
}

const _: () = assert!(size_of::<ValueRef>() == 16);

impl ValueRef {
    pub(super) const fn new(Ordinal { generation, number }: Ordinal, slot: SlotIndex) -> Self {
        Self { generation, number, slot }
    }
    pub(super) const fn grant(self) -> Ordinal {
        Ordinal { generation: self.generation, number: self.number }
    }
}

/// The recorded outcome of a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum RequestOutcome {
    Grant(Grant),
    Delete(Vec<Result<Deleted, DeleteRefusal>>),
    Pin(Pinned),
    Renew(PinTerm),
}

/// The state of a shard. Cloning is cheap at any size: everything that grows with the values is copy-on-write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Shard {
    pub(super) id: ShardId,
    pub(super) settings: Settings,
    pub(super) generation: Generation,
    /// Log time of the last entry.
    pub(super) now: LogTime,
    /// No lease ends after this time. Raised by Tick and never lowered.
    pub(super) horizon: LogTime,
    /// How far the directory's feed was applied.
    pub(super) feed: FeedNumber,
    /// Sequence number of the last grant; not reset by a new generation.
    pub(super) sequence_last: u64,
    /// Number of the last batch.
    pub(super) batch_last: u64,
    /// The namespaces. Deleted ones stay, as in the directory.
    pub(super) namespaces: BTreeMap<NamespaceId, Namespace>,
    pub(super) memory: Memory,
    /// Slabs by grant sequence. A slab remains while it has retained outcomes or copies.
    pub(super) slabs: Map<Ordinal, CowArc<Slab>>,
    /// Signed batches that at least one copy refers to.
    pub(super) batches: Map<BatchRef, CowArc<Batch>>,
    /// The values that have a copy in memory.
    pub(super) values: value_index::ValueIndex,
    pub(super) requests: Requests<RequestOutcome>,
    pub(super) pins: Pins,
    /// The slabs and slots of each region.
    #[serde(skip)]
    pub(super) occupancy: Occupancy,
    /// Pending deadlines, earliest first.
    #[serde(skip)]
    pub(super) deadlines: Set<(LogTime, Deadline)>,
    /// Bytes granted, committed and pinned per namespace, all copies counted.
    #[serde(skip)]
    pub(super) used: BTreeMap<NamespaceId, u64>,
    /// Bytes granted that hold no value.
    #[serde(skip)]
    pub(super) unused: Unused,
    /// Grants that are open or sealed, by writer.
    #[serde(skip)]
    pub(super) writers: Set<(WriterId, Ordinal)>,
    /// The slabs that may have `cache` values that are short of copies.
    #[serde(skip)]
    pub(super) losses: Losses,
    /// The durable values. Snapshots store this field separately, and only from version 7.
    #[serde(skip)]
    pub(super) durable: Durable,
    /// The objects. Snapshots store this field separately, and only from version 8.
    #[serde(skip)]
    pub(super) objects: Objects,
    /// What the eviction of cold slabs needs. Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    pub(super) cold: Cold,
    /// What reveals a rollback. Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    pub(super) history: History,
    /// The clears and deletes of namespaces. Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    pub(super) purges: Purges,
    /// The disk entries. Snapshots store this field separately, and only from version 10.
    #[serde(skip)]
    pub(super) tier: Tier,
    /// The metadata of the slabs and their batches.
    #[serde(skip)]
    pub(super) slab_ledger: Ledger,
    /// The metadata of pins and request outcomes. Snapshots store this field separately, and only from version 12.
    #[serde(skip)]
    pub(super) charges: Charges,
    /// A snapshot's version stores this field.
    #[serde(skip)]
    pub(super) has_version_10: bool,
    /// The same for version 11.
    #[serde(skip)]
    pub(super) has_version_11: bool,
    /// The same for version 12.
    #[serde(skip)]
    pub(super) has_version_12: bool,
    /// The same for version 13.
    #[serde(skip)]
    pub(super) has_version_13: bool,
    /// The same for version 14.
    #[serde(skip)]
    pub(super) has_version_14: bool,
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
            requests: Requests::default(),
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
            slab_ledger: Ledger::default(),
            charges: Charges::default(),
            has_version_10: false,
            has_version_11: false,
            has_version_12: false,
            has_version_13: false,
            has_version_14: false,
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
            ShardCommand::Version9(command) => self.apply_version_9(command),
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
            ShardCommand::EnableVersion12 => {
                self.enter_version_12();
                ShardOutcome::Enabled
            }
            ShardCommand::EnableVersion13 => {
                self.enter_version_13();
                ShardOutcome::Enabled
            }
            ShardCommand::EnableVersion14 => {
                self.enter_version_14();
                ShardOutcome::Enabled
            }
        }
    }

    /// Raises the shard to state version 9, and records when it first did.
    pub(super) fn enter_version_9(&mut self) {
        self.cold.since.get_or_insert(self.now);
    }

    /// Every command of state version 10 calls this first.
    pub(super) fn enter_version_10(&mut self) {
        self.enter_version_9();
        self.has_version_10 = true;
    }

    /// Every command of state version 11 calls this first.
    pub(super) fn enter_version_11(&mut self) {
        self.enter_version_10();
        if !self.has_version_11 {
            self.has_version_11 = true;
            self.begin_keeping();
        }
    }

    /// Every command of state version 12 calls this first.
    pub(super) fn enter_version_12(&mut self) {
        self.enter_version_11();
        self.has_version_12 = true;
    }

    /// Every command of state version 13 calls this first.
    pub(super) fn enter_version_13(&mut self) {
        self.enter_version_12();
        self.has_version_13 = true;
    }

    /// Every command of state version 14 calls this first.
    pub(super) fn enter_version_14(&mut self) {
        self.enter_version_13();
        self.has_version_14 = true;
    }

    /// Whether the shard has entered `version`.
    #[must_use]
    pub const fn has_entered(&self, version: StateVersion) -> bool {
        match version {
            StateVersion::V6 => true,
            StateVersion::V7 => self.is_durable_enabled() || self.has_entered(StateVersion::V8),
            StateVersion::V8 => self.is_objects_enabled() || self.has_entered(StateVersion::V9),
            StateVersion::V9 => self.cold.since.is_some(),
            StateVersion::V10 => self.has_version_10,
            StateVersion::V11 => self.has_version_11,
            StateVersion::V12 => self.has_version_12,
            StateVersion::V13 => self.has_version_13,
            StateVersion::V14 => self.has_version_14,
        }
    }

    /// Whether the shard's state version has `feature`.
    pub(crate) const fn supports(&self, feature: Feature) -> bool {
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
}

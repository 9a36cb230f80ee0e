//! Regions: the incarnations and fabric addresses of data node memory.
//!
//! Keeps *Epochs are monotonic*: every new registration and every death raises the incarnation. A record is accepted
//! only for the current incarnation, and only if its epoch is not below the stored one.

use super::{
    Directory,
    extents::Lending,
    feed::{RegionState, Topic},
    nodes::{Numbered, Standing},
};
use crate::ids;
use quarry_wire::{
    certificate::Role,
    ids::{
        ExtentId, ExtentIndex, FeedNumber, Generation, Incarnation, LendNumber, NodeId, RegionEpoch, RegionId,
        RegionIndex,
    },
    limits::{
        EXTENT_BYTES, EXTENTS_PER_SMALL_REGION, FABRIC_ADDRESS_BYTES_MAX, FRAME_ALIGN, PROVIDER_NAME_BYTES_MAX,
        REGION_BYTES_FULL, REGION_BYTES_MAX, REGION_BYTES_MIN, extent_bytes,
    },
    region::RegionRecord,
    signed::Signed,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The boot ID of a region that has not registered since a restore. A process never has it. It is a reserved value and
/// no `Option`, so that every state version can store it.
const NOT_BOOTED: u128 = 0;
/// The same for a region whose node the operator has declared lost.
const NOT_AWAITED: u128 = 1;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct RegionEntry {
    pub(super) state: RegionState,
    /// Random ID of the last registration, or [`NOT_BOOTED`]; identifies retries.
    pub(super) boot_id: u128,
    /// The newest record of the current incarnation.
    pub(super) record: Option<Numbered<RegionRecord>>,
    pub(super) changed: FeedNumber,
}

/// The directory's view of a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Region<'a> {
    /// Incarnation, length and liveness.
    pub state: RegionState,
    /// The newest record of the current incarnation.
    pub record: Option<&'a Signed<RegionRecord>>,
    /// Feed number of the last incarnation change.
    pub changed: FeedNumber,
    /// Feed number of the record.
    pub recorded: Option<FeedNumber>,
}

/// Why a region registration or record was refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum RegionRefusal {
    /// The cluster was not initialised yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The node has no certificate as a data node.
    #[error("{node} has no valid certificate as a data node: admit one first")]
    UnknownNode {
        /// The requested node.
        node: NodeId,
    },
    /// The length is out of range or misaligned.
    #[error(
        "a region has {REGION_BYTES_MIN} to {REGION_BYTES_MAX} bytes, a multiple of {step} at that size, not {found}"
    )]
    Length {
        /// Required alignment of the length.
        step: u64,
        /// The requested length.
        found: u64,
    },
    /// A region's length cannot change, because it determines the extent layout.
    #[error(
        "{region} was registered with {expected} bytes, not {found}: use a new region index for a different length"
    )]
    LengthChanged {
        /// The region.
        region: RegionId,
        /// The registered length.
        expected: u64,
        /// The requested length.
        found: u64,
    },
    /// The region was never registered.
    #[error("{region} is not registered")]
    UnknownRegion {
        /// The requested region.
        region: RegionId,
    },
    /// The record belongs to another incarnation, or the region is down.
    #[error("{region} is in {expected} (up: {up}), but the record has {found}: register again")]
    StaleIncarnation {
        /// The region.
        region: RegionId,
        /// The current incarnation.
        expected: Incarnation,
        /// Whether the region is up.
        up: bool,
        /// The record's incarnation.
        found: Incarnation,
    },
    /// The record is older than the stored one, or conflicts with it in the same epoch.
    #[error("the stored record has {held}, but this one has {found}: raise the epoch at each registration")]
    StaleEpoch {
        /// The stored epoch.
        held: RegionEpoch,
        /// The record's epoch.
        found: RegionEpoch,
    },
    /// A field of the record is empty or too long.
    #[error("the record's {field} has {found} bytes")]
    Field {
        /// Name of the field.
        field: String,
        /// Length in bytes.
        found: usize,
    },
    /// The node was forgotten.
    #[error("{node} was forgotten, and a number is never used again: give the node a new one")]
    Retired {
        /// The node.
        node: NodeId,
    },
    /// The node was decommissioned.
    #[error("{node} is decommissioned and cannot register memory: stop it, or give it a new number")]
    Decommissioned {
        /// The node.
        node: NodeId,
    },
    /// Verification against the keyring failed.
    #[error("verification failed: {why}")]
    Untrusted {
        /// The verification error.
        why: String,
    },
    /// The ID belongs to a meta node.
    #[error("{node} is or was a meta node: give the data node a number of its own")]
    MetaNode {
        /// The node.
        node: NodeId,
    },
}

/// Required length alignment for a region of about `bytes`, so that its extents divide into slots.
const fn length_step(bytes: u64) -> u64 {
    if bytes >= REGION_BYTES_FULL { EXTENT_BYTES } else { EXTENTS_PER_SMALL_REGION * FRAME_ALIGN as u64 }
}

impl Directory {
    /// Returns the incarnation of a region that a node has just set up. A new `boot_id` means that its contents are
    /// lost, and begins a new incarnation. The same ID is a retry.
    pub(super) fn register_region(
        &mut self,
        node: NodeId,
        index: RegionIndex,
        bytes: u64,
        boot_id: u128,
    ) -> Result<Incarnation, RegionRefusal> {
        if self.cluster.is_none() {
            return Err(RegionRefusal::NotInitialised);
        }
        if self.is_retired(node) {
            return Err(RegionRefusal::Retired { node });
        }
        if !self.is_certified(node, Role::DataNode) {
            return Err(RegionRefusal::UnknownNode { node });
        }
        if self.was_certified(node, Role::Meta) {
            return Err(RegionRefusal::MetaNode { node });
        }
        if self.node(node).is_some_and(|stored| stored.standing == Standing::Decommissioned) {
            return Err(RegionRefusal::Decommissioned { node });
        }
        let step = length_step(bytes);
        if !(REGION_BYTES_MIN..=REGION_BYTES_MAX).contains(&bytes) || !bytes.is_multiple_of(step) {
            return Err(RegionRefusal::Length { step, found: bytes });
        }
        let region = RegionId { node, index };
        let Some(stored) = self.regions.get(&region) else {
            let incarnation = Incarnation::new(self.generation(), 1);
            let changed = self.add_to_feed(Topic::Region(region), None);
            let state = RegionState { region, incarnation, bytes, up: true };
            self.regions.insert(region, RegionEntry { state, boot_id, record: None, changed });
            let extents = u32::try_from(bytes / extent_bytes(bytes)).expect("REGION_BYTES_MAX has few extents");
            for index in (0..extents).map(ExtentIndex) {
                let extent = ExtentId { region, index };
                let changed = self.add_to_feed(Topic::Extent(extent), None);
                self.set_lending(extent, Some(Lending { lend: LendNumber::default(), shard: None, changed }));
            }
            self.index_node(node);
            return Ok(incarnation);
        };
        if stored.state.bytes != bytes {
            return Err(RegionRefusal::LengthChanged { region, expected: stored.state.bytes, found: bytes });
        }
        if stored.state.up && stored.boot_id == boot_id {
            return Ok(stored.state.incarnation);
        }
        Ok(self.begin_incarnation(region, Some(boot_id)))
    }

    /// Raises the region's incarnation and drops its record. The region is up afterwards only if `boot_id` is set.
    pub(super) fn begin_incarnation(&mut self, region: RegionId, boot_id: Option<u128>) -> Incarnation {
        let generation = self.generation();
        let stored = self.regions.get(&region).expect("callers name a region that is registered");
        let old = stored.changed;
        let record = stored.record.as_ref().map(|record| record.changed);
        let incarnation = Incarnation::new(generation, stored.state.incarnation.0.number + 1);
        if let Some(record) = record {
            self.index.remove(&record);
        }
        let changed = self.add_to_feed(Topic::Region(region), Some(old));
        let stored = self.regions.get_mut(&region).expect("the entry was looked up above");
        assert!(incarnation > stored.state.incarnation, "incarnations increase");
        stored.state.incarnation = incarnation;
        stored.state.up = boot_id.is_some();
        stored.boot_id = boot_id.unwrap_or(stored.boot_id);
        stored.record = None;
        stored.changed = changed;
        self.index_node(region.node);
        self.end_stop(region.node);
        incarnation
    }

    /// Forgets all registrations offline, directly after [`super::DirectoryCommand::RaiseGeneration`], so that
    /// [`Self::awaited_data_nodes`] can tell when a data node has returned.
    pub fn await_data_nodes(&mut self) {
        self.reset_boot_ids(NOT_BOOTED);
    }

    /// Like [`Self::await_data_nodes`], if none of them will return.
    pub fn give_up_data_nodes(&mut self) {
        self.reset_boot_ids(NOT_AWAITED);
    }

    fn reset_boot_ids(&mut self, boot_id: u128) {
        for stored in self.regions.values_mut() {
            assert!(!stored.state.up, "a new generation ends all incarnations");
            stored.boot_id = boot_id;
        }
    }

    /// Whether a data node that has `joined` this generation, or a later one, must have done so in another history: no
    /// node has registered since the bootstrap or restore.
    #[must_use]
    pub fn is_repeating(&self, joined: Generation) -> bool {
        self.cluster.is_some() && joined >= self.generation() && self.is_without_registration()
    }

    fn is_without_registration(&self) -> bool {
        self.regions.values().all(|stored| stored.boot_id == NOT_BOOTED)
    }

    /// The data nodes that may return after a restore. It is empty once any data node has registered since.
    #[must_use]
    pub fn awaited_data_nodes(&self) -> BTreeSet<NodeId> {
        if !self.is_without_registration() {
            return BTreeSet::new();
        }
        self.data_nodes().filter(|node| self.may_return(*node)).collect()
    }

    /// A data node that would be awaited again without `node`, which alone has registered since a restore.
    #[must_use]
    pub fn awaited_without(&self, node: NodeId) -> Option<NodeId> {
        let is_alone = self.regions.iter().all(|(region, stored)| region.node == node || stored.boot_id == NOT_BOOTED);
        let other = self.data_nodes().find(|other| *other != node && self.may_return(*other));
        if is_alone && !self.is_without_registration() { other } else { None }
    }

    fn may_return(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|it| it.standing != Standing::Decommissioned)
    }

    /// Blanks the read keys in this copy of the state, and the signatures, against which a guessed key could be tested.
    /// A backup does not need them, because a restore drops all records.
    #[must_use]
    pub fn without_read_keys(mut self) -> Self {
        let regions: Vec<RegionId> = self.regions.keys().copied().collect();
        for region in regions {
            if let Some(record) = self.regions.get_mut(&region).and_then(|stored| stored.record.as_mut()) {
                record.signed.statement.read_key = 0;
                record.signed.signature.0.fill(0);
            }
        }
        self
    }

    /// Removes the node's regions and extents. All its regions must be down.
    pub(super) fn forget_regions(&mut self, node: NodeId) {
        let regions: Vec<RegionId> = self.regions_of(node).map(|it| it.state.region).collect();
        for region in regions {
            let stored = self.regions.remove(&region).expect("the key was just read from this map");
            assert!(!stored.state.up, "a region that is up is not forgotten");
            self.index.remove(&stored.changed);
            if let Some(record) = stored.record {
                self.index.remove(&record.changed);
            }
            let extents: Vec<ExtentId> =
                self.extents.range(ids::extents_in(region)).map(|(extent, _)| *extent).collect();
            for extent in extents {
                let lending = self.set_lending(extent, None).expect("the key was just read from this map");
                self.index.remove(&lending.changed);
            }
        }
        self.index_node(node);
    }

    pub(super) fn record_region(&mut self, signed: &Signed<RegionRecord>) -> Result<FeedNumber, RegionRefusal> {
        let keyring = self.keyring.as_ref().ok_or(RegionRefusal::NotInitialised)?;
        let statement = &signed.statement;
        let fields = [
            ("provider", statement.provider.len(), PROVIDER_NAME_BYTES_MAX),
            ("address", statement.address.as_bytes().len(), FABRIC_ADDRESS_BYTES_MAX),
        ];
        for (field, found, most) in fields {
            if found == 0 || found > most {
                return Err(RegionRefusal::Field { field: field.to_owned(), found });
            }
        }
        let region = statement.region;
        keyring.verify(signed.clone()).map_err(|why| RegionRefusal::Untrusted { why: why.to_string() })?;
        let stored = self.regions.get(&region).ok_or(RegionRefusal::UnknownRegion { region })?;
        let RegionState { incarnation: expected, bytes, up, .. } = stored.state;
        if statement.incarnation != expected || !up {
            return Err(RegionRefusal::StaleIncarnation { region, expected, up, found: statement.incarnation });
        }
        if statement.length != bytes {
            return Err(RegionRefusal::LengthChanged { region, expected: bytes, found: statement.length });
        }
        let old = match &stored.record {
            Some(record) if record.signed.statement == *statement => return Ok(record.changed),
            Some(record) if record.signed.statement.epoch >= statement.epoch => {
                return Err(RegionRefusal::StaleEpoch { held: record.signed.statement.epoch, found: statement.epoch });
            }
            record => record.as_ref().map(|record| record.changed),
        };
        let changed = self.add_to_feed(Topic::Record(region), old);
        let stored = self.regions.get_mut(&region).expect("the entry was looked up above");
        stored.record = Some(Numbered { signed: signed.clone(), changed });
        Ok(changed)
    }

    /// Ends the incarnations that the failure detector has `judged`. A region that has registered again since stays up.
    pub(super) fn declare_dead(
        &mut self,
        node: NodeId,
        judged: &[(RegionIndex, Incarnation)],
    ) -> Result<Vec<RegionId>, RegionRefusal> {
        if self.cluster.is_none() {
            return Err(RegionRefusal::NotInitialised);
        }
        let mut voided = Vec::new();
        for (index, incarnation) in judged {
            let region = RegionId { node, index: *index };
            let stored = self.regions.get(&region).ok_or(RegionRefusal::UnknownRegion { region })?;
            if stored.state.up && stored.state.incarnation == *incarnation && !voided.contains(&region) {
                voided.push(region);
            }
        }
        for region in &voided {
            self.begin_incarnation(*region, None);
        }
        Ok(voided)
    }

    /// All regions, by node and index.
    pub fn regions(&self) -> impl Iterator<Item = Region<'_>> {
        self.regions.values().map(RegionEntry::view)
    }

    /// The regions of `node`.
    pub fn regions_of(&self, node: NodeId) -> impl Iterator<Item = Region<'_>> {
        self.regions.range(ids::regions_of(node)).map(|(_, stored)| stored.view())
    }

    /// The boot IDs that registered the live regions of `node`.
    pub fn boot_ids(&self, node: NodeId) -> impl Iterator<Item = u128> {
        let up = self.regions_of(node).filter(|region| region.state.up);
        up.filter_map(|region| self.regions.get(&region.state.region)).map(|stored| stored.boot_id)
    }

    /// The region with this ID.
    #[must_use]
    pub fn region(&self, region: RegionId) -> Option<Region<'_>> {
        self.regions.get(&region).map(RegionEntry::view)
    }

    /// The command that declares the current incarnations of `node` dead; `None` if it has no live region.
    #[must_use]
    pub fn plan_death(&self, node: NodeId) -> Option<super::DirectoryCommand> {
        let up = self.regions_of(node).filter(|region| region.state.up);
        let judged: Vec<_> = up.map(|region| (region.state.region.index, region.state.incarnation)).collect();
        (!judged.is_empty()).then_some(super::DirectoryCommand::DeclareDead { node, judged })
    }
}

impl RegionEntry {
    fn view(&self) -> Region<'_> {
        Region {
            state: self.state,
            record: self.record.as_ref().map(|record| &record.signed),
            changed: self.changed,
            recorded: self.record.as_ref().map(|record| record.changed),
        }
    }
}

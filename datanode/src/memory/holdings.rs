//! The node's regions, the claims on them, and the endpoints that enforce the claims.
//!
//! A *reader* is a region's read key on one rail, with the endpoints that accept it. A *write region* is a slab that is
//! registered on a lane under a write key. A *ledger* records which slots of a durable slab are in the journal.
//!
//! One lock (in `store.rs`) makes each decision atomic with its fence, so a fenced claim is never observed with its
//! lane still open. Memory is zeroed and registered outside that lock.

use crate::{
    journal::{Journal, JournalError, Reservation},
    memory::{
        claims::{ArmPlan, ArmRefusal, Claims, Closing, ConfirmRefusal, Confirmable, NodeTime, RailId},
        confirmed::{ConfirmedFrames, FrameBytes},
        lanes::{Lanes, Opening, WriteRegion},
        rails::Rails,
        readers::Reader,
        released::Released,
        reservations::Reservations,
        slot_ledger::SlotLedger,
        zeroing::{Contents, Zeroing},
    },
};
use quarry_fabric::{FabricError, Memory};
use quarry_proto::v1;
use quarry_wire::{
    attestation::{Attestation, Placement},
    frame::header_bytes,
    grant::{Class, Grant, Purpose},
    ids::{
        FeedNumber, Generation, GrantId, Incarnation, NamespaceId, NodeId, RegionEpoch, RegionId, RegionIndex,
        SlotIndex, WriterId,
    },
    page::{PageName, slot_cost},
    region::{FabricName, RegionRecord},
    signed::Signed,
    units::Offset,
};
use std::{collections::BTreeMap, ops::Range, sync::Arc};

/// The state behind the store's lock.
pub(crate) struct Holdings {
    released: Arc<Released>,
    regions: BTreeMap<RegionIndex, Region>,
    claims: Claims,
    lanes: Lanes,
    /// The journal space of the open durable claims.
    reservations: Reservations,
    /// The ledgers of the retained durable claims, each created by the first Confirm.
    ledgers: BTreeMap<GrantId, SlotLedger>,
    /// The retained claims of limited writers that have got no key. Their slabs may hold other namespaces' bytes.
    zeroings: BTreeMap<GrantId, Arc<Zeroing>>,
}

/// A slab of a durable write grant, which can be journaled without the holdings lock.
pub(crate) struct DurableSlab {
    pub(crate) claim: Confirmable,
    pub(crate) ledger: SlotLedger,
    /// `None` if the claim is closed.
    pub(crate) reservation: Option<Reservation>,
    memory: Arc<Memory>,
}

impl DurableSlab {
    /// Copies the payload of a frame that is known to fit its slot, from `offset` on. The bytes are unverified.
    pub(crate) fn copy_payload(&self, name: &PageName, offset: usize, into: &mut [u8]) {
        let frame = self.claim.slot(name.slot).expect("the slot was checked against this claim");
        let start = memory_offset(&self.memory, frame.0 + header_bytes(name.key.as_bytes().len()) as u64);
        start
            .and_then(|start| self.memory.copy_out(start + offset, into))
            .expect("an armed slab lies inside its region");
    }
}

/// A region. Its memory is reused across incarnations.
struct Region {
    id: RegionId,
    memory: Arc<Memory>,
    active: Option<ActiveIncarnation>,
}

/// A region's current incarnation.
struct ActiveIncarnation {
    incarnation: Incarnation,
    /// The latest epoch. Monotonic.
    epoch: RegionEpoch,
    /// The rail that the epoch's record names.
    record_rail: RailId,
    /// The reader on each rail. Between two epochs, the reader on `record_rail` is missing or closed.
    readers: BTreeMap<RailId, Arc<Reader>>,
    /// The record of the newest epoch, once the directory has it.
    record: Option<Signed<RegionRecord>>,
    /// The feed number at which the directory stored the record. Older reports concern earlier incarnations.
    recorded: Option<FeedNumber>,
    frames: ConfirmedFrames,
}

impl ActiveIncarnation {
    /// The reader on `rail`, if it is open and the epoch lasts.
    fn open_reader(&self, rail: RailId) -> Option<&Arc<Reader>> {
        let open = |rail| self.readers.get(&rail).filter(|reader| !reader.is_closed());
        open(self.record_rail).and_then(|_| open(rail))
    }

    fn has_epoch(&self) -> bool {
        self.open_reader(self.record_rail).is_some()
    }

    /// Closes the read endpoints on all rails, dead ones included. Returns the key of the record.
    fn close_readers(&mut self, released: &Released) -> Option<u64> {
        let readers = std::mem::take(&mut self.readers);
        readers.values().for_each(|reader| reader.close());
        let key = readers.get(&self.record_rail).map(|reader| reader.key());
        released.defer(move || drop(readers));
        key
    }

    fn usable_record(&self) -> Option<&Signed<RegionRecord>> {
        if self.has_epoch() { self.record.as_ref() } else { None }
    }
}

/// What is known of the writes under a claim that its writer closes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Writes {
    /// Some may still land.
    Unfinished,
    /// All have completed.
    Drained,
    /// A writer that is limited to namespaces says that all have completed.
    Doubted,
}

/// Why a grant could not be armed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArmError {
    #[error(transparent)]
    Refused(#[from] ArmRefusal),
    #[error(transparent)]
    Fabric(#[from] FabricError),
    #[error("the journal of {node} cannot reserve {needed_bytes} bytes: {source}")]
    Journal { node: NodeId, needed_bytes: u64, source: JournalError },
}

impl Holdings {
    pub(crate) fn new(claims: Claims, rails: Arc<Rails>, released: Arc<Released>) -> Self {
        Self {
            lanes: Lanes::new(rails, Arc::clone(&released)),
            released,
            regions: BTreeMap::new(),
            claims,
            reservations: Reservations::default(),
            ledgers: BTreeMap::new(),
            zeroings: BTreeMap::new(),
        }
    }

    pub(crate) fn add_region(&mut self, id: RegionId, memory: Arc<Memory>) {
        self.regions.insert(id.index, Region { id, memory, active: None });
    }

    /// How often the node's CPU has served the current readers.
    pub(crate) fn reader_wake_ups(&self) -> u64 {
        let mut active = self.regions.values().filter_map(|region| region.active.as_ref());
        let open = active.find(|active| active.has_epoch());
        open.map_or(0, |active| active.readers.values().map(|reader| reader.wake_ups()).sum())
    }

    /// The reader of a region on `rail`, unless the region is between two epochs.
    pub(crate) fn reader(&self, index: RegionIndex, rail: RailId) -> Option<Arc<Reader>> {
        self.regions.get(&index)?.active.as_ref()?.open_reader(rail).cloned()
    }

    /// The rail that the region's record names, unless the region is between two epochs.
    pub(crate) fn record_rail(&self, index: RegionIndex) -> Option<RailId> {
        self.regions.get(&index)?.active.as_ref().filter(|active| active.has_epoch()).map(|active| active.record_rail)
    }

    /// Adds an open `reader` on a further rail to the region's epoch. Between two epochs its key is never given out.
    pub(crate) fn join_epoch(&mut self, index: RegionIndex, rail: RailId, reader: Reader) {
        let active = self.regions.get_mut(&index).and_then(|region| region.active.as_mut());
        let unused = match active.filter(|it| it.has_epoch() && it.open_reader(rail).is_none()) {
            Some(active) => active.readers.insert(rail, Arc::new(reader)),
            None => Some(Arc::new(reader)),
        };
        self.released.defer(move || drop(unused));
    }

    /// How clients read the regions on `rail`. Like a record, a key is given out once the directory knows its epoch.
    pub(crate) fn rail_readers(&self, rail: RailId) -> Vec<v1::RailReader> {
        let describe = |region: &Region| {
            let active = region.active.as_ref()?;
            let reader = active.usable_record().and_then(|_| active.open_reader(rail))?;
            Some(v1::RailReader {
                region: region.id.index.0,
                incarnation: Some(active.incarnation.into()),
                epoch: active.epoch.0,
                address: reader.address().as_bytes().to_vec().into(),
                read_key: reader.key(),
                base: reader.base(),
            })
        };
        self.regions.values().filter_map(describe).collect()
    }

    /// Starts an incarnation with a new `reader`. Returns the record to sign.
    pub(crate) fn begin(
        &mut self,
        index: RegionIndex,
        incarnation: Incarnation,
        record_rail: RailId,
        reader: Reader,
    ) -> Result<RegionRecord, FabricError> {
        let region = self.regions.get_mut(&index).expect("all regions are added at startup");
        let epoch = RegionEpoch(1);
        let record = record(region, incarnation, epoch, &reader)?;
        self.claims.begin(index, incarnation, region.memory.len() as u64);
        let readers = BTreeMap::from([(record_rail, Arc::new(reader))]);
        let frames = ConfirmedFrames::default();
        region.active =
            Some(ActiveIncarnation { incarnation, epoch, record_rail, readers, record: None, recorded: None, frames });
        Ok(record)
    }

    /// Ends the current epoch: closes the read endpoints, which ends reads in flight and the other regions' epochs.
    ///
    /// Returns `None` if the incarnation has ended. Otherwise it returns the old read key, which is itself `None` if a
    /// failed attempt has already closed the readers. The caller retries until [`Holdings::begin_epoch`] succeeds.
    pub(crate) fn end_epoch(&mut self, index: RegionIndex, incarnation: Incarnation) -> Option<Option<u64>> {
        let active = self.regions.get_mut(&index)?.active.as_mut().filter(|it| it.incarnation == incarnation)?;
        active.record = None;
        Some(active.close_readers(&self.released))
    }

    /// Starts the next epoch with `reader`. Returns the record to sign, or `None` if the incarnation has ended.
    pub(crate) fn begin_epoch(
        &mut self,
        index: RegionIndex,
        incarnation: Incarnation,
        record_rail: RailId,
        reader: Reader,
    ) -> Result<Option<RegionRecord>, FabricError> {
        let region = self.regions.get_mut(&index).expect("all regions are added at startup");
        let Some(active) = region.active.as_mut().filter(|active| active.incarnation == incarnation) else {
            self.released.defer(move || drop(reader));
            return Ok(None);
        };
        active.epoch = RegionEpoch(active.epoch.0 + 1);
        active.record_rail = record_rail;
        let epoch = active.epoch;
        let record = record(region, incarnation, epoch, &reader)?;
        region.active.as_mut().expect("checked above").readers.insert(record_rail, Arc::new(reader));
        Ok(Some(record))
    }

    /// Notes that the directory has stored `record`. Returns false if its incarnation has ended.
    pub(crate) fn recorded(&mut self, index: RegionIndex, record: Signed<RegionRecord>, feed: FeedNumber) -> bool {
        let active = self.regions.get_mut(&index).and_then(|region| region.active.as_mut());
        let Some(active) = active.filter(|active| active.incarnation == record.statement.incarnation) else {
            return false;
        };
        active.record = Some(record);
        active.recorded = Some(feed);
        true
    }

    /// Ends `incarnation` if it is current. Its lanes and the read endpoints are closed on return.
    pub(crate) fn void(&mut self, at: NodeTime, index: RegionIndex, incarnation: Incarnation) -> bool {
        let Some(region) = self.regions.get_mut(&index) else { return false };
        let Some(mut active) = region.active.take_if(|active| active.incarnation == incarnation) else { return false };
        let closing = self.claims.void(at, index);
        self.apply(&closing);
        active.close_readers(&self.released);
        true
    }

    /// The current incarnation of each region that has one.
    pub(crate) fn incarnations(&self) -> Vec<(RegionId, Incarnation)> {
        self.regions.values().filter_map(|region| Some((region.id, region.active.as_ref()?.incarnation))).collect()
    }

    /// The incarnations in region order and the feed number of the newest record, once every region is recorded.
    pub(crate) fn registered(&self) -> Option<(Vec<Incarnation>, FeedNumber)> {
        let recorded = |region: &Region| region.active.as_ref().and_then(|it| Some((it.incarnation, it.recorded?)));
        let (incarnations, feeds): (_, Vec<_>) = self.regions.values().map(recorded).collect::<Option<_>>()?;
        Some((incarnations, feeds.into_iter().max()?))
    }

    /// Whether a directory report at `feed` is recent enough to concern the region's current incarnation.
    pub(crate) fn is_feed_current(&self, index: RegionIndex, feed: Option<FeedNumber>) -> bool {
        let active = self.regions.get(&index).and_then(|region| region.active.as_ref());
        let Some(recorded) = active.and_then(|active| active.recorded) else { return true };
        feed.is_none_or(|feed| feed >= recorded)
    }

    /// The current incarnations that predate `generation`.
    pub(crate) fn incarnations_before(&self, generation: Generation) -> Vec<(RegionId, Incarnation)> {
        self.incarnations().into_iter().filter(|(_, active)| active.0.generation < generation).collect()
    }

    /// A region's current incarnation, and the record of its latest epoch once the directory has stored it.
    pub(crate) fn current_record(&self, index: RegionIndex) -> Option<(Incarnation, Option<&Signed<RegionRecord>>)> {
        let active = self.regions.get(&index)?.active.as_ref()?;
        Some((active.incarnation, active.usable_record()))
    }

    /// The encoded records that the directory has stored.
    pub(crate) fn records(&self) -> Vec<Vec<u8>> {
        let record = |region: &Region| Some(region.active.as_ref()?.usable_record()?.encode());
        self.regions.values().filter_map(record).collect()
    }

    /// Arms a grant whose signature was checked. Older claims and lanes are closed on return. The caller opens the
    /// write region outside the lock, and passes the result to [`Holdings::issue`].
    pub(crate) fn arm(
        &mut self,
        at: NodeTime,
        grant: &Arc<Grant>,
        writer: WriterId,
        rail: RailId,
        contents: Contents,
    ) -> Result<Opening, ArmError> {
        let lane = match self.claims.arm_on(at, grant, writer, rail)? {
            ArmPlan::Again { lane } => lane,
            ArmPlan::New { closing, lane, opens } => {
                self.apply(&closing);
                self.forget_frames_under(grant);
                if opens {
                    self.lanes.add(lane, rail);
                }
                let holder = grant.holder(self.claims.node()).expect("an armed grant names this node");
                let memory = &self.regions[&holder.region.index].memory;
                let span = grant.span(holder);
                let offset = |offset| memory_offset(memory, offset).expect("an armed slab lies inside its region");
                let span = offset(span.start)..offset(span.end);
                if contents == Contents::Zeroed {
                    self.zeroings.insert(grant.id, Arc::new(Zeroing::new(Arc::clone(memory), span.clone())));
                }
                self.lanes.add_write_region(lane, grant.id, memory, span);
                lane
            }
        };
        let mut opening = self.lanes.opening(lane, grant.id).ok_or(ArmRefusal::LaneClosed { grant: grant.id })?;
        opening.zeroing = self.zeroings.get(&grant.id).cloned();
        Ok(opening)
    }

    /// Returns the write region with its key for the writer, unless the claim was closed while it was being `opened`.
    pub(crate) fn issue(
        &mut self,
        at: NodeTime,
        opening: &Opening,
        opened: Result<WriteRegion, FabricError>,
    ) -> Result<WriteRegion, ArmError> {
        if self.lanes.opening(opening.lane, opening.grant).is_none() {
            return Err(ArmRefusal::LaneClosed { grant: opening.grant }.into());
        }
        if opened.is_ok() {
            self.zeroings.remove(&opening.grant);
        } else {
            // No key was issued, but the grant still counts as armed and closed, so it cannot be armed here again.
            let closing = self.claims.force_lane_closed(at, opening.lane);
            self.apply(&closing);
        }
        Ok(opened?)
    }

    /// Like [`Holdings::arm`], but first reserves journal space for a new durable grant.
    pub(crate) fn reserve_and_arm(
        &mut self,
        at: NodeTime,
        grant: &Arc<Grant>,
        writer: WriterId,
        rail: RailId,
        contents: Contents,
        journal: &Journal,
    ) -> Result<Opening, ArmError> {
        if !is_journaled(grant) || self.claims.is_known(grant.id) {
            self.reservations.renew(at, grant.id);
            return self.arm(at, grant, writer, rail, contents);
        }
        let node = self.claims.node();
        let needed_bytes = u64::from(grant.slots.0) * slot_cost(grant.slot_size);
        let reservation = journal.reserve(needed_bytes, 0);
        let reservation = reservation.map_err(|source| ArmError::Journal { node, needed_bytes, source })?;
        let opening = self.arm(at, grant, writer, rail, contents)?;
        self.reservations.insert(at, grant.id, reservation);
        Ok(opening)
    }

    /// Arms a grant for the node's own writes. Older claims and lanes are closed on return.
    pub(crate) fn arm_own(&mut self, at: NodeTime, grant: &Arc<Grant>) -> Result<(), ArmRefusal> {
        let closing = self.claims.arm_own(at, grant)?;
        self.apply(&closing);
        self.forget_frames_under(grant);
        Ok(())
    }

    /// Stops serving the frames that the newly armed `grant` may overwrite.
    fn forget_frames_under(&mut self, grant: &Grant) {
        let holder = grant.holder(self.claims.node()).expect("an armed grant names this node");
        let frames = self.frames_of(holder.region.index).expect("an armed grant's region has an incarnation");
        frames.arm(grant, &grant.span(holder));
    }

    /// Lets the readers of their namespace have the `attested` frames.
    pub(crate) fn confirm_frames(&mut self, attested: &[Attestation]) {
        for it in attested {
            let bytes = it.payload_bytes + header_bytes(it.key.as_bytes().len()) as u64;
            if let (Placement::Resident(offset), Some(frames)) = (it.placement, self.frames_of(it.region.index)) {
                frames.confirm(it.grant, offset.0, u32::try_from(bytes).expect("an attested frame fits its slot"));
            }
        }
    }

    fn frames_of(&mut self, index: RegionIndex) -> Option<&mut ConfirmedFrames> {
        Some(&mut self.regions.get_mut(&index)?.active.as_mut()?.frames)
    }

    /// A region's memory, and the parts of `range` that are frames of `namespace`. `None` if `incarnation` has ended.
    pub(crate) fn frames_within(
        &self,
        (index, incarnation): (RegionIndex, Incarnation),
        namespace: NamespaceId,
        range: &Range<u64>,
    ) -> Option<(Arc<Memory>, Vec<FrameBytes>)> {
        let region = self.regions.get(&index)?;
        let active = region.active.as_ref().filter(|active| active.incarnation == incarnation)?;
        Some((Arc::clone(&region.memory), active.frames.within(namespace, range)))
    }

    /// Writes `bytes` at offset `from` within a slot of a grant armed by `arm_own`. Returns false if the claim is
    /// closed.
    pub(crate) fn write_own(
        &mut self,
        grant: &Grant,
        slot: SlotIndex,
        from: u64,
        bytes: &[u8],
    ) -> Result<bool, FabricError> {
        let Some(start) = self.claims.own_slot(grant.id, slot) else { return Ok(false) };
        let holder = grant.holder(self.claims.node()).ok_or(FabricError::Closed { what: "region" })?;
        let region = self.regions.get(&holder.region.index).ok_or(FabricError::Closed { what: "region" })?;
        region.memory.copy_in(memory_offset(&region.memory, start.0.saturating_add(from))?, bytes)?;
        Ok(true)
    }

    pub(crate) fn close(
        &mut self,
        at: NodeTime,
        grant: GrantId,
        writer: WriterId,
        writes: Writes,
    ) -> Result<(), ConfirmRefusal> {
        let closing = match writes {
            Writes::Unfinished => self.claims.close(at, grant, writer),
            Writes::Drained => self.claims.close_drained(at, grant, writer),
            Writes::Doubted => self.claims.close_doubted(at, grant, writer),
        }?;
        if writes != Writes::Unfinished {
            self.lanes.drain(&closing.claims);
        }
        self.apply(&closing);
        Ok(())
    }

    /// Closes expired claims and lanes.
    pub(crate) fn expire(&mut self, at: NodeTime) {
        let closing: Closing = self.claims.expire(at);
        self.apply(&closing);
        self.reservations.release_silent(at);
        self.ledgers.retain(|grant, _| self.claims.is_known(*grant));
        self.zeroings.retain(|grant, _| self.claims.is_known(*grant));
    }

    /// Closes lanes and write regions, releases the journal space of their claims, and stops zeroing their slabs.
    fn apply(&mut self, closing: &Closing) {
        self.lanes.apply(closing);
        if !closing.is_empty() {
            self.reservations.retain(|grant| self.claims.is_open(grant));
            let closed = self.zeroings.iter().filter(|(grant, _)| !self.claims.is_open(**grant));
            closed.for_each(|(_, zeroing)| zeroing.stop());
        }
    }

    /// Ends every incarnation at shutdown. Peers cannot access the memory afterwards.
    pub(crate) fn void_all(&mut self, at: NodeTime) {
        for (region, active) in self.incarnations() {
            self.void(at, region.index, active);
        }
    }

    /// A limited writer's grant counts as armed only once its slab is zeroed. Until then, a header that the writer left
    /// there earlier could make a frame of another namespace's bytes.
    pub(crate) fn confirmable(&self, grant: GrantId, writer: WriterId) -> Result<Confirmable, ConfirmRefusal> {
        if self.zeroings.contains_key(&grant) {
            return Err(ConfirmRefusal::UnknownGrant { grant });
        }
        self.claims.confirmable(grant, writer)
    }

    /// Returns the slab of a current claim, if its frames must be journaled before they are attested.
    pub(crate) fn durable_slab(&mut self, claim: Confirmable) -> Option<DurableSlab> {
        let Grant { id, slots, .. } = *claim.grant;
        if !is_journaled(&claim.grant) {
            return None;
        }
        Some(DurableSlab {
            ledger: self.ledgers.entry(id).or_insert_with(|| SlotLedger::new(slots)).clone(),
            reservation: self.reservations.get(id),
            memory: Arc::clone(&self.regions[&claim.holder.region.index].memory),
            claim,
        })
    }

    /// Copies bytes of a region out, once.
    pub(crate) fn copy_out(&self, region: RegionIndex, offset: Offset, into: &mut [u8]) -> Result<(), FabricError> {
        let region = self.regions.get(&region).ok_or(FabricError::Closed { what: "region" })?;
        region.memory.copy_out(memory_offset(&region.memory, offset.0)?, into)
    }

    /// The bytes registered for remote reads and for remote writes. Overlapping ranges count separately.
    pub(crate) fn registered_bytes(&self) -> (u64, u64) {
        let incarnations = self.regions.values().filter_map(|region| region.active.as_ref());
        (
            incarnations.flat_map(|active| active.readers.values()).map(|reader| reader.bytes()).sum(),
            self.lanes.registered_bytes(),
        )
    }

    pub(crate) fn open_lanes(&self) -> usize {
        self.claims.open_lanes()
    }

    pub(crate) fn open_claims(&self) -> usize {
        self.claims.open_claims()
    }
}

/// Whether an attestation under `grant` states that the page is synced.
pub(crate) fn is_journaled(grant: &Grant) -> bool {
    grant.class == Class::Durable && grant.purpose == Purpose::Write
}

/// Converts a region offset to an index into its memory.
fn memory_offset(memory: &Memory, offset: u64) -> Result<usize, FabricError> {
    usize::try_from(offset).map_err(|_| FabricError::OutOfRange {
        start: usize::MAX,
        end: usize::MAX,
        length: memory.len(),
    })
}

/// Builds the record that tells clients how to read `region` through `reader`.
fn record(
    region: &Region,
    incarnation: Incarnation,
    epoch: RegionEpoch,
    reader: &Reader,
) -> Result<RegionRecord, FabricError> {
    Ok(RegionRecord {
        region: region.id,
        incarnation,
        epoch,
        length: region.memory.len() as u64,
        base: reader.base(),
        read_key: reader.key(),
        provider: reader.provider().to_owned(),
        address: FabricName::new(reader.address().as_bytes()).map_err(|error| FabricError::BadAddress {
            expected: "an address that fits in a region record".to_owned(),
            found: format!("{} bytes", error.found),
        })?,
    })
}

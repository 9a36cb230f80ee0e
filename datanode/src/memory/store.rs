//! The node's memory as shared state: the lock around [`Holdings`], and the registration of its regions.
//!
//! A *reader* is a region's read key on one rail, with the endpoints that accept it. A *write region* is a slab that is
//! registered on a lane. To *void* an incarnation is to end it and close both.
//!
//! The store makes no network calls. It wakes the task of a region (`regions`) when the region needs a new incarnation
//! or read key. The holdings lock is never held across an `await` or while the registration is updated.
//! Nor is it held while a slab is zeroed, or while memory is registered or released, which takes a card milliseconds to
//! seconds.

use crate::{
    calls::refusals,
    cluster::registration::RegistrationStatus,
    journal::Journal,
    memory::{
        claims::{Claims, ConfirmRefusal, NodeTime, RailId},
        clock::Clock,
        holdings::{ArmError, Holdings, Writes},
        lanes::WriteRegion,
        rails::{Rail, Rails},
        readers::{Reader, StagingAccess},
        released::Released,
        rotations::{Rotated, Rotations},
        zeroing::Contents,
    },
};
use parking_lot::{Mutex, MutexGuard};
use quarry_fabric::{FabricAddress, FabricError, Memory};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    grant::Grant,
    ids::{FeedNumber, Generation, GrantId, Incarnation, RegionId, RegionIndex, WriterId},
    region::RegionRecord,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, MissedTickBehavior, interval, timeout_at},
};

/// How often expired claims are closed. Expiry only frees resources, so it need not be exact.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(200);

/// The region whose reader also serves the staging area.
const STAGING_REGION: RegionIndex = RegionIndex(0);

/// The regions of this node and the claims on them.
pub(crate) struct Store {
    holdings: Mutex<Holdings>,
    rails: Arc<Rails>,
    released: Arc<Released>,
    /// Notified when an epoch has begun.
    epochs: watch::Sender<()>,
    clock: Clock,
    regions: Vec<RegionHandle>,
    registration: watch::Sender<RegistrationStatus>,
    /// Set once, when the node begins to stop.
    stopping: AtomicBool,
}

/// The part of a region that is accessible without the holdings lock.
pub(crate) struct RegionHandle {
    pub(crate) id: RegionId,
    pub(crate) length: u64,
    memory: Arc<Memory>,
    pub(crate) rotations: Rotations,
    /// Wakes the region's task when its incarnation or epoch ends, or a rotation is requested.
    pub(crate) wake: Notify,
}

impl RegionHandle {
    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }
}

impl Store {
    /// Creates one unregistered region for each of `memories`.
    pub(crate) fn new(claims: Claims, rails: Arc<Rails>, memories: Vec<Arc<Memory>>) -> Self {
        let node = claims.node();
        let released = Arc::new(Released::new(rails.has_card()));
        let mut holdings = Holdings::new(claims, Arc::clone(&rails), Arc::clone(&released));
        let mut regions = Vec::with_capacity(memories.len());
        for (index, memory) in (0..).map(RegionIndex).zip(memories) {
            let id = RegionId { node, index };
            regions.push(RegionHandle {
                id,
                length: memory.len() as u64,
                memory: Arc::clone(&memory),
                rotations: Rotations::default(),
                wake: Notify::new(),
            });
            holdings.add_region(id, memory);
        }

        Self {
            holdings: Mutex::new(holdings),
            rails,
            released,
            epochs: watch::Sender::default(),
            clock: Clock::start(),
            regions,
            registration: watch::Sender::default(),
            stopping: AtomicBool::new(false),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Holdings> {
        self.holdings.lock()
    }

    /// The time for calls of [`Holdings`]. Read it under the lock, so that the claims never see it go backwards.
    pub(crate) fn now(&self) -> NodeTime {
        self.clock.now()
    }

    /// Arms a grant whose signature was checked, and opens its write region on one of `rails`.
    pub(crate) async fn arm(
        self: &Arc<Self>,
        grant: &Arc<Grant>,
        writer: WriterId,
        rails: &[u32],
        contents: Contents,
        journal: &Journal,
    ) -> Result<WriteRegion, ArmError> {
        let rail = self.rails.choose(rails);
        let opening = self.lock().reserve_and_arm(self.now(), grant, writer, rail, contents, journal)?;
        let is_slow = opening.touches_memory();
        let store = Arc::clone(self);
        let open = move || {
            let opened = opening.open();
            store.lock().issue(store.now(), &opening, opened)
        };
        if is_slow { self.on_blocking_thread(open).await } else { self.registering(open).await }
    }

    /// Closes a claim for its writer. Its key is invalid on return.
    pub(crate) async fn close_claim(
        &self,
        grant: GrantId,
        writer: WriterId,
        writes: Writes,
    ) -> Result<(), ConfirmRefusal> {
        self.lock().close(self.now(), grant, writer, writes)?;
        self.release_unused().await;
        Ok(())
    }

    /// Starts an incarnation of `region`. Returns the record to sign.
    pub(crate) async fn begin(
        &self,
        region: &RegionHandle,
        incarnation: Incarnation,
    ) -> Result<RegionRecord, FabricError> {
        let (rail, reader) = self.open_reader(region, None).await?;
        let record = self.lock().begin(region.id.index, incarnation, rail, reader);
        self.epochs.send_replace(());
        record
    }

    /// Replaces the read key of `region`. Returns the record to sign, or `None` if the incarnation has ended. After an
    /// error the region has no reader and the caller must retry.
    pub(crate) async fn rotate(
        &self,
        region: &RegionHandle,
        incarnation: Incarnation,
    ) -> Result<Option<RegionRecord>, FabricError> {
        let Some(old_key) = self.lock().end_epoch(region.id.index, incarnation) else { return Ok(None) };
        self.wake_regions();
        let (rail, reader) = self.open_reader(region, old_key).await?;
        let record = self.lock().begin_epoch(region.id.index, incarnation, rail, reader);
        self.epochs.send_replace(());
        record
    }

    /// Opens the reader that a record will name, on the best rail where that is possible.
    async fn open_reader(&self, region: &RegionHandle, old_key: Option<u64>) -> Result<(RailId, Reader), FabricError> {
        let rails = Arc::clone(&self.rails);
        let memory = Arc::clone(&region.memory);
        let open = move || {
            let mut first_error = None;
            for (id, rail) in rails.best_first() {
                match rail.readers.open(&memory, old_key) {
                    Ok(reader) => return Ok((id, reader)),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            Err(first_error.expect("a node has a rail"))
        };
        let opened = self.registering(open).await;
        // A key that a card has repeated ends the epochs of the other regions.
        self.wake_regions();
        opened
    }

    pub(crate) fn wake_regions(&self) {
        self.regions.iter().for_each(|region| region.wake.notify_one());
    }

    /// Opens the readers that the regions' epochs lack on a further rail. Blocks.
    pub(crate) fn join_epochs(&self, id: RailId) -> Result<(), FabricError> {
        let Some(rail) = self.rails.get(id) else { return Ok(()) };
        let lacks_reader = |region: &&RegionHandle| {
            let holdings = self.lock();
            holdings.record_rail(region.id.index).is_some() && holdings.reader(region.id.index, id).is_none()
        };
        // A key that the card repeats closes the rail's other readers, so the search starts again each time.
        while let Some(region) = self.regions.iter().find(lacks_reader) {
            self.released.flush();
            let opened = rail.readers.open(&region.memory, None);
            // The record of another region may name one of those readers.
            self.wake_regions();
            self.lock().join_epoch(region.id.index, id, opened?);
        }
        Ok(())
    }

    /// Opens up to `wanted` stripes of a region's reader on `rail`. Returns the addresses of all but the first.
    pub(crate) async fn open_stripes(&self, index: RegionIndex, rail: RailId, wanted: usize) -> Vec<FabricAddress> {
        // A client that knows no rails asks for rail 0 and means that of the record, which may have another key.
        if rail == RailId::FIRST && self.lock().record_rail(index) != Some(rail) {
            return Vec::new();
        }
        let Some(reader) = self.lock().reader(index, rail) else { return Vec::new() };
        tokio::task::spawn_blocking(move || reader.open_stripes(wanted)).await.unwrap_or_default()
    }

    /// How peers read the staging area on `rail`, if it is registered there in this epoch.
    pub(crate) fn staging_access(&self, rail: RailId, stripe: usize) -> Option<StagingAccess> {
        self.lock().reader(STAGING_REGION, rail)?.staging_access(rail, stripe)
    }

    /// Registers the staging area for the current epoch of the first region. Does nothing between epochs. Blocks.
    pub(crate) fn register_staging(
        &self,
        memory: &Arc<Memory>,
        rail: RailId,
        stripe: usize,
    ) -> Result<(), FabricError> {
        let Some(reader) = self.lock().reader(STAGING_REGION, rail) else { return Ok(()) };
        if reader.staging_access(rail, 0).is_none() {
            reader.register_staging(memory)?;
        }
        // Without a further stripe, its reads take the first.
        if stripe > 0
            && let Err(error) = reader.stripe_staging()
        {
            tracing::debug!(%error, "the staging area is read through fewer stripes");
        }
        Ok(())
    }

    /// The rails with their readers, if there are several.
    pub(crate) fn describe_rails(&self) -> Vec<v1::Rail> {
        let holdings = self.lock();
        if !self.rails.are_several() {
            return Vec::new();
        }
        let describe = |(id, rail): (RailId, &Rail)| v1::Rail {
            readers: holdings.rail_readers(id),
            probe_target: rail.probe_target(),
            ..rail.status()
        };
        self.rails.iter().map(describe).collect()
    }

    pub(crate) fn rails(&self) -> &Rails {
        &self.rails
    }

    pub(crate) fn epochs(&self) -> watch::Receiver<()> {
        self.epochs.subscribe()
    }

    /// Runs `work`, which registers memory. A card needs a blocking thread for that. Over TCP it is fast, and runs
    /// here.
    async fn registering<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        if self.rails.has_card() { self.on_blocking_thread(work).await } else { work() }
    }

    /// Releases unused registrations before `work`, because they count against the limit of locked memory.
    async fn on_blocking_thread<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let released = Arc::clone(&self.released);
        let work = move || {
            released.flush();
            work()
        };
        match tokio::task::spawn_blocking(work).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and drops this task too.
            Err(_) => std::future::pending().await,
        }
    }

    /// Gives the registrations of closed claims and lanes back to the card.
    async fn release_unused(&self) {
        self.registering(|| ()).await;
    }

    pub(crate) fn regions(&self) -> &[RegionHandle] {
        &self.regions
    }

    pub(crate) fn registration(&self) -> &watch::Sender<RegistrationStatus> {
        &self.registration
    }

    /// Whether the node is stopping and must refuse new grants.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Refuses new work once the node is stopping.
    pub(crate) fn check_running(&self) -> Result<(), Refusal> {
        if self.is_stopping() { Err(refusals::not_ready("the node is stopping", 1_000)) } else { Ok(()) }
    }

    /// The incarnation of the first region, which stands for the journal in the node's statements.
    pub(crate) fn journal_incarnation(&self) -> Result<Incarnation, Refusal> {
        let current = self.lock().current_record(RegionIndex(0)).map(|(incarnation, _)| incarnation);
        current.ok_or_else(|| refusals::not_ready("the node is not registered yet", 100))
    }

    pub(crate) fn begin_stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// Ends every incarnation and closes its endpoints, without waking the region tasks.
    pub(crate) fn close(&self) {
        self.holdings.lock().void_all(self.clock.now());
        self.rails.iter().for_each(|(_, rail)| rail.close_probe_target());
        self.released.flush();
    }

    /// Ends the incarnations that a meta node reports as over, unless `feed` predates their registration.
    pub(crate) fn void(&self, ended: &[(RegionId, Incarnation)], feed: Option<FeedNumber>) {
        for (region, ended) in ended {
            let mut holdings = self.holdings.lock();
            let incarnations = holdings.incarnations();
            let Some((_, current)) = incarnations.into_iter().find(|(id, current)| id == region && ended >= current)
            else {
                continue;
            };
            if !holdings.is_feed_current(region.index, feed) {
                continue;
            }
            let voided = holdings.void(self.clock.now(), region.index, current);
            drop(holdings);
            if voided {
                tracing::warn!(%region, %current, "region incarnation ended, lanes and reader closed");
                self.registration.send_modify(|registration| {
                    registration.recorded.remove(&region.index);
                });
                self.wake_regions();
            }
        }
    }

    /// Ends the incarnations of generations before `generation`.
    pub(crate) fn void_before(&self, generation: Generation) {
        let old = self.holdings.lock().incarnations_before(generation);
        self.void(&old, None);
    }

    /// Requests new read keys and waits until the directory has stored their records.
    pub(crate) async fn rotate_read_keys(
        &self,
        request: v1::RotateRegionRequest,
        deadline: Instant,
    ) -> Result<v1::RotateRegionReply, Refusal> {
        refusals::check_reason(&request.why)?;
        let wanted = |handle: &&RegionHandle| request.region.is_none_or(|index| handle.id.index == RegionIndex(index));
        let handles: Vec<&RegionHandle> = self.regions.iter().filter(wanted).collect();
        if handles.is_empty() {
            let expected = format_args!("0 to {}", self.regions.len() - 1);
            return Err(Refusal::malformed("region", expected, request.region.unwrap_or_default()));
        }
        let mut done = Vec::new();
        for region in handles {
            tracing::info!(region = %region.id, why = request.why, "read key rotation requested");
            done.push((region.id, region.rotations.request()));
        }
        // Wake the tasks only after all requests are queued, so that the shared endpoints close only once.
        self.wake_regions();
        let mut regions = Vec::with_capacity(done.len());
        for (region, done) in done {
            let Ok(Ok(Rotated { incarnation, epoch })) = timeout_at(deadline, done).await else {
                let last = self.registration.borrow().last.clone();
                let why = format!(
                    "the directory does not have the new key of {region} yet, the node keeps retrying; last status: {last}"
                );
                return Err(Refusal::Indeterminate(v1::Indeterminate { why }));
            };
            regions.push(v1::RegionEpoch {
                region: Some(region.into()),
                incarnation: Some(incarnation.into()),
                epoch: epoch.0,
            });
        }
        Ok(v1::RotateRegionReply { regions })
    }

    /// Closes expired claims and lanes periodically, until cancelled.
    pub(crate) async fn run_expiry(self: Arc<Self>) {
        let mut ticks = interval(EXPIRY_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.holdings.lock().expire(self.clock.now());
            self.release_unused().await;
        }
    }
}

//! Slab pools. A pool holds the open slabs for one namespace, shard, slot size and set of put options, and prefetches
//! the next ones.
//!
//! A reservation takes the oldest slab that is not busy, so the shares of a large write and concurrent small writes go
//! to different slabs (`deal.rs`). With a single path no slab is ever busy, and a pool opens one slab at a time. All
//! callers wait for the same background tasks, which continue if they are cancelled.
//!
//! A *share* is the part of a write that goes to one slab, and a slab is *busy* while it has at least the smallest
//! share in flight. The *shortfall* is the slabs that must be opened for the pending puts.

use crate::{
    config::locality::{Distance, Placement},
    endpoints::Endpoints,
    error::PutError,
    limits::deadline::Deadline,
    session::{Session, calls::Scope},
    write::{
        deal::{Deal, Dealer, PATHS_MAX, Shortfall, Supply, slots_of_one},
        links::{Links, SHARE_BYTES_MIN},
        open,
        pool_key::SlabPoolKey,
        progress::PoolProgress,
        slab::{Armed, Reservation, Slab},
        slots::{PoolUsage, PrefetchState, SlabRequest, slots_to_request},
        throttle::Throttle,
    },
};
use futures::{
    FutureExt as _,
    future::{Shared, select_ok},
};
use parking_lot::Mutex;
use quarry_wire::grant::Grant;
use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// A pool that was used this recently keeps its slabs during a memory shortage.
const IN_USE: Duration = Duration::from_millis(100);

/// How long a share waits for a slab of its own before it joins a busy one. An opening counts as stalled after this time.
const OPENING_WAIT_MAX: Duration = Duration::from_millis(300);

/// Unused pools are dropped when a client has this many pools.
const SLAB_POOLS_MAX: usize = 512;

/// All slab pools of a client. Handles the events that affect every pool: a memory shortage and a lost lane.
#[derive(Debug)]
pub(crate) struct SlabPools {
    session: Arc<Session>,
    endpoints: Arc<Endpoints>,
    pub(crate) links: Links,
    slab_pools: Mutex<HashMap<SlabPoolKey, Arc<SlabPool>>>,
}

impl SlabPools {
    pub(crate) fn new(session: Arc<Session>, endpoints: Arc<Endpoints>) -> Self {
        Self { session, endpoints, links: Links::default(), slab_pools: Mutex::default() }
    }

    fn dealer(&self, pool: &SlabPool) -> Dealer {
        let paths = pool.host_paths.lock().unwrap_or_else(|| self.links.paths());
        Dealer::new(paths, self.links.share_bytes_min(), self.session.options.slab_bytes_max, pool.key.slot_size)
    }

    fn asks_for_host(&self, key: SlabPoolKey) -> bool {
        self.session.locality.placement() == Placement::Host && !key.terms.pages
    }

    /// The paths to the holder of `grant`, if it has only one and that is on the client's host.
    fn host_paths(&self, grant: &Grant) -> Option<u32> {
        let [holder] = &grant.holders[..] else { return None };
        let node = holder.region.node;
        if self.session.control.view().read().distance(node, &self.session.locality) != Distance::Host {
            return None;
        }
        Some(u32::try_from(self.endpoints.rails.width(node)).unwrap_or(1).min(PATHS_MAX))
    }

    /// The pool for `key`, created on first use.
    pub(crate) fn get(&self, key: SlabPoolKey) -> Arc<SlabPool> {
        let mut slab_pools = self.slab_pools.lock();
        if slab_pools.len() >= SLAB_POOLS_MAX {
            slab_pools.retain(|_, pool| Arc::strong_count(pool) > 1 || pool.has_slabs());
        }
        let new = || {
            let may_queue = key.terms.pages || self.session.control.view().read().is_memory(key.namespace);
            Arc::new(SlabPool::new(key, self.asks_for_host(key), open::Status { may_queue, ..Default::default() }))
        };
        Arc::clone(slab_pools.entry(key).or_insert_with(new))
    }

    /// Returns unused slabs before their idle timeout, because the cluster is short of memory.
    fn release_unused(&self) {
        let slab_pools: Vec<_> = self.slab_pools.lock().values().cloned().collect();
        for pool in slab_pools {
            pool.release_unused();
        }
    }

    /// Retires every slab armed through the lane of `lost`, which its data node has closed or whose rail has failed. The
    /// node does not count as failed.
    pub(crate) fn lane_lost(&self, lost: &Armed) {
        let has_failed = self.endpoints.rails.has_failed(lost.node, lost.rail) == Some(true);
        let is_lost = |it: &Armed| it.node == lost.node && (it.lane == lost.lane || has_failed && it.rail == lost.rail);
        let slab_pools: Vec<_> = self.slab_pools.lock().values().cloned().collect();
        for pool in slab_pools {
            pool.lane_lost(&is_lost);
        }
        self.endpoints.forget_lane(lost.node, &lost.lane);
    }

    pub(crate) fn clear(&self) {
        self.slab_pools.lock().clear();
    }
}

#[derive(Debug)]
pub(crate) struct SlabPool {
    pub(crate) key: SlabPoolKey,
    state: Mutex<State>,
    pub(crate) throttle: Throttle,
    status: open::Status,
    /// Replaces the number of links while the shard places all copies on the client's host, as the client asked.
    /// Further shares would go to the same node there, and only add commits. The latest grant decides.
    host_paths: Mutex<Option<u32>>,
}

/// The result of opening a slab, shared by all waiters.
type Opened = Shared<oneshot::Receiver<Result<(), PutError>>>;

/// A slab that is being opened.
#[derive(Debug)]
struct Opening {
    sequence: u32,
    began: Instant,
    result: Opened,
}

#[derive(Debug)]
struct OpenSlab {
    /// The pool numbers its slabs in the order in which it requests them.
    sequence: u32,
    slab: Arc<Slab>,
}

#[derive(Debug)]
struct State {
    /// The open slabs, ordered by their sequence numbers.
    slabs: VecDeque<OpenSlab>,
    /// Usage since the pool was last idle. Slabs that are filled side by side count as one.
    usage: PoolUsage,
    /// Reservations since the pool was last idle.
    reservations: u64,
    /// The most slabs that were wanted side by side since the pool was last idle.
    width: u32,
    /// The calls that are reserving, writing or committing.
    calls: u32,
    /// The slots of the last call.
    last_call: u32,
    /// Slots that pending puts still need.
    demand: u32,
    openings: Vec<Opening>,
    next_sequence: u32,
    /// For each slab index, the sequence number of the slab that last had it.
    index_owners: Vec<u32>,
    /// The last shortage since a slab was last opened.
    last_error: Option<PutError>,
    used: Instant,
}

impl State {
    fn record_use(&mut self, now: Instant, idle: Duration) {
        if now.saturating_duration_since(self.used) >= idle {
            // A past burst does not predict the load after an idle period.
            self.usage = PoolUsage::default();
            self.reservations = 0;
            self.width = 1;
            self.last_call = 0;
        }
        self.used = self.used.max(now);
    }

    /// The index of the oldest slab that is not busy, or else of the least busy one, and whether it is busy.
    fn choose(&self, dealer: Dealer) -> Option<(usize, bool)> {
        if dealer.paths == 1 {
            return self.slabs.front().map(|_| (0, false));
        }
        let load = |slab: &Slab| Some(slab.slots_in_flight()).filter(|slots| *slots >= dealer.share_min);
        let (load, index) =
            self.slabs.iter().enumerate().map(|(index, OpenSlab { slab, .. })| (load(slab), index)).min()?;
        Some((index, load.is_some()))
    }

    /// Gives a new slab the lowest index that no open or opening slab has. The index selects its rail.
    fn take_slab_index(&mut self, sequence: u32) -> usize {
        let is_open = |sequence: &u32| {
            self.slabs.iter().any(|it| it.sequence == *sequence)
                || self.openings.iter().any(|it| it.sequence == *sequence)
        };
        let slab_index =
            self.index_owners.iter().position(|sequence| !is_open(sequence)).unwrap_or(self.index_owners.len());
        self.index_owners.resize(self.index_owners.len().max(slab_index + 1), sequence);
        self.index_owners[slab_index] = sequence;
        slab_index
    }

    fn supply(&self, dealer: Dealer, now: Instant) -> Supply {
        let mut supply = Supply::default();
        for OpenSlab { slab, .. } in &self.slabs {
            let free = slab.free_slots();
            supply.free += free;
            supply.slabs += u32::from(free > 0);
            supply.busy += u32::from(free > 0 && dealer.paths > 1 && slab.slots_in_flight() >= dealer.share_min);
        }
        for opening in &self.openings {
            let is_stalled = now.saturating_duration_since(opening.began) >= OPENING_WAIT_MAX;
            supply.stalled += u32::from(is_stalled);
            supply.opening += u32::from(!is_stalled);
        }
        supply
    }

    /// The slabs to open for the pending puts.
    fn shortfall(&self, dealer: Dealer, supply: Supply, share: u32) -> Shortfall {
        let mut shortfall = dealer.shortfall(supply, self.demand, share);
        if self.last_error.is_some() {
            // During a shortage, further requests would only compete with the first.
            shortfall.slabs = shortfall.slabs.min(self.openings.is_empty().into());
        }
        shortfall
    }
}

/// The slots that one caller still needs. They count towards the pool's demand until this is dropped.
#[derive(Debug)]
pub(crate) struct Demand {
    pool: Arc<SlabPool>,
    slots: u32,
    /// The slots of the whole call.
    total: u32,
    /// The shares that are left of the current deal.
    deal: Deal,
}

impl Demand {
    pub(crate) fn new(pool: &Arc<SlabPool>, slots: usize) -> Self {
        let slots = u32::try_from(slots).unwrap_or(u32::MAX);
        let mut state = pool.state.lock();
        state.demand = state.demand.saturating_add(slots);
        state.calls += 1;
        drop(state);
        Self { pool: Arc::clone(pool), slots, total: slots, deal: Deal { shares: 0, share: 0 } }
    }

    /// Deals the remaining slots, and returns the number of shares.
    pub(crate) fn deal(&mut self, pools: &SlabPools) -> u32 {
        let slot_size = self.pool.key.slot_size;
        if u64::from(self.slots) * u64::from(slot_size) >= SHARE_BYTES_MIN {
            pools.links.count_paths(&pools.session, &pools.endpoints.rails);
        }
        self.deal = pools.dealer(&self.pool).deal(self.slots);
        self.deal.shares
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.demand = state.demand.saturating_sub(self.slots);
        state.calls -= 1;
        if state.width > 1 {
            state.used = Instant::now();
        }
    }
}

impl SlabPool {
    fn new(key: SlabPoolKey, asks_for_host: bool, status: open::Status) -> Self {
        let state = State {
            slabs: VecDeque::new(),
            usage: PoolUsage::default(),
            reservations: 0,
            width: 1,
            calls: 0,
            last_call: 0,
            demand: 0,
            openings: Vec::new(),
            next_sequence: 0,
            index_owners: Vec::new(),
            last_error: None,
            used: Instant::now(),
        };
        Self {
            key,
            state: Mutex::new(state),
            throttle: Throttle::new(key.terms.pages),
            status,
            host_paths: Mutex::new(asks_for_host.then_some(1)),
        }
    }

    pub(crate) fn progress(&self) -> &PoolProgress {
        &self.status.progress
    }

    /// A dealt write reserves all its slots at once, so its pool counts as used until the write ends.
    fn last_used(&self) -> Instant {
        let state = self.state.lock();
        if state.width > 1 && state.calls > 0 { Instant::now() } else { state.used }
    }
    fn has_slabs(&self) -> bool {
        !self.state.lock().slabs.is_empty()
    }

    /// An opening that waits in the shard's queue is not stalled: a further one would only wait behind it.
    fn supply(&self, state: &State, dealer: Dealer, now: Instant) -> Supply {
        let mut supply = state.supply(dealer, now);
        if self.status.may_queue && self.status.arming.lock().is_empty() {
            supply.opening += std::mem::take(&mut supply.stalled);
        }
        supply
    }

    /// Retires the slabs that use a closed lane.
    fn lane_lost(&self, is_lost: &dyn Fn(&Armed) -> bool) {
        let slabs: Vec<_> = self.state.lock().slabs.iter().map(|OpenSlab { slab, .. }| Arc::clone(slab)).collect();
        for slab in slabs {
            slab.lane_lost(is_lost);
        }
    }

    /// Retires all slabs to free memory for another pool, unless this pool has demand or was just used.
    fn release_unused(&self) {
        let state = self.state.lock();
        if state.demand > 0 || state.used.elapsed() < IN_USE {
            return;
        }
        let slabs: Vec<_> = state.slabs.iter().map(|OpenSlab { slab, .. }| Arc::clone(slab)).collect();
        drop(state);
        for slab in slabs {
            slab.retire();
        }
    }

    /// Removes a finished slab.
    fn forget(&self, slab: &Arc<Slab>) {
        self.state.lock().slabs.retain(|open| !Arc::ptr_eq(&open.slab, slab));
    }

    /// Starts to open the slabs that a call with `slots` would wait for.
    pub(crate) fn prepare(self: &Arc<Self>, pools: &Arc<SlabPools>, slots: usize) {
        let mut demand = Demand::new(self, slots);
        demand.deal(pools);
        let dealer = pools.dealer(self);
        let now = Instant::now();
        let mut state = self.state.lock();
        state.record_use(now, pools.session.options.idle);
        let shortfall = state.shortfall(dealer, self.supply(&state, dealer, now), demand.deal.share);
        self.open(pools, &mut state, shortfall, now);
    }

    /// Reserves contiguous slots for as much of the next share of `demand` as fits in one slab, and reduces `demand`
    /// accordingly. Opens slabs if necessary. A deadline that moves does so for as long as the writes ahead advance.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        pools: &Arc<SlabPools>,
        demand: &mut Demand,
        deadline: &Deadline,
    ) -> Result<Reservation, PutError> {
        let wait = deadline.begin_wait();
        loop {
            let until = deadline.at();
            let reserved = self.reserve_until(pools, demand, until).await;
            deadline.credit(wait, self.progress().last_for(deadline));
            match reserved {
                // The next attempt takes the pool of the key's new shard.
                Err(_) if pools.session.control.shards() != self.key.shards => {
                    return Err(PutError::Deadline { last: "the number of shards has changed".to_owned() });
                }
                Err(_) if (until..deadline.at()).contains(&Instant::now()) => {}
                reserved => return reserved,
            }
        }
    }

    async fn reserve_until(
        self: &Arc<Self>,
        pools: &Arc<SlabPools>,
        demand: &mut Demand,
        deadline: Instant,
    ) -> Result<Reservation, PutError> {
        if demand.deal.shares == 0 {
            demand.deal(pools);
        }
        let began = Instant::now();
        let mut now = began;
        let mut started_here = false;
        loop {
            let dealer = pools.dealer(self);
            // A full share briefly waits for a new slab rather than join a busy one, if its deadline allows that.
            let may_wait =
                demand.slots >= dealer.share_min && now < began + OPENING_WAIT_MAX && now + OPENING_WAIT_MAX < deadline;
            let openings: Vec<Opened> = {
                let mut state = self.state.lock();
                state.record_use(now, pools.session.options.idle);
                if let Some(reservation) = self.reserve_now(pools, &mut state, demand, dealer, false) {
                    return Ok(reservation);
                }
                let supply = self.supply(&state, dealer, now);
                let shortfall = state.shortfall(dealer, supply, demand.deal.share);
                started_here |= shortfall.slabs > 0;
                self.open(pools, &mut state, shortfall, deadline);
                let is_slab_near = supply.opening + shortfall.slabs > 0 && state.last_error.is_none();
                if !(may_wait && is_slab_near)
                    && let Some(reservation) = self.reserve_now(pools, &mut state, demand, dealer, true)
                {
                    return Ok(reservation);
                }
                state.openings.iter().map(|opening| opening.result.clone()).collect()
            };
            let recheck_at = if may_wait { began } else { now } + OPENING_WAIT_MAX;
            let until = if dealer.paths > 1 { deadline.min(recheck_at) } else { deadline };
            match timeout_at(until, first_opened(openings)).await {
                Ok(Ok(())) => started_here = false,
                Ok(Err(Some(error))) if started_here || is_final(&error) => {
                    return self.reserve_now(pools, &mut self.state.lock(), demand, dealer, true).ok_or(error);
                }
                // Another caller started that attempt, with an earlier deadline. Try again.
                Ok(Err(Some(_))) => {}
                Err(_) if until < deadline => {}
                Ok(Err(None)) | Err(_) => return Err(self.why_no_slab(pools)),
            }
            now = Instant::now();
        }
    }

    /// The error of a put that has waited for earlier ones for too long.
    pub(crate) fn why_shed(&self, pools: &SlabPools) -> PutError {
        let is_stuck = self.state.lock().openings.iter().any(|it| it.began.elapsed() >= OPENING_WAIT_MAX);
        if is_stuck {
            return self.why_no_slab(pools);
        }
        PutError::Deadline { last: "waiting for earlier puts, which the cluster stores too slowly".to_owned() }
    }

    /// The last grant error, or else the node that has not replied.
    fn why_no_slab(&self, SlabPools { session, endpoints, .. }: &SlabPools) -> PutError {
        if let Some(error) = self.state.lock().last_error.clone() {
            return error;
        }
        let holders: Vec<String> = self.status.arming.lock().iter().map(ToString::to_string).collect();
        let cause = if endpoints.has_congested_path() {
            // A late reply is then no fault of its node.
            "the links are full".to_owned()
        } else if !holders.is_empty() {
            format!("it is granted, but its holder {} has not replied", holders.join(" and "))
        } else if self.status.may_queue && self.status.progress.has_unstored_work() {
            // The shard grants further slots only as earlier ones are stored, so its leader is not at fault.
            "the holders have not yet stored earlier writes".to_owned()
        } else {
            session.control.leader_summary(self.key.shard.0)
        };
        PutError::Deadline { last: format!("waiting for a slab: {cause}") }
    }

    /// Reserves from an open slab without waiting, and prefetches slabs if free slots run low.
    fn reserve_now(
        self: &Arc<Self>,
        pools: &Arc<SlabPools>,
        state: &mut State,
        demand: &mut Demand,
        dealer: Dealer,
        accepts_busy: bool,
    ) -> Option<Reservation> {
        let reservation = loop {
            let (index, _) = state.choose(dealer).filter(|(_, is_busy)| accepts_busy || !is_busy)?;
            let slab = &state.slabs[index].slab;
            let reservation = slab.reserve(demand.slots.min(demand.deal.share));
            if reservation.is_none() || !slab.is_open() {
                // The keeper task seals the finished slab.
                slab.retire();
                state.slabs.remove(index);
            }
            if let Some(reservation) = reservation {
                break reservation;
            }
        };
        state.reservations += 1;
        let taken = reservation.count();
        state.usage.taken = state.usage.taken.saturating_add(taken);
        demand.slots -= taken;
        demand.deal.shares -= 1;
        state.demand = state.demand.saturating_sub(taken);
        self.prefetch(pools, state, demand, dealer, &reservation);
        Some(reservation)
    }

    /// Opens slabs for the pending puts, and for the calls that are likely to follow.
    fn prefetch(
        self: &Arc<Self>,
        pools: &Arc<SlabPools>,
        state: &mut State,
        demand: &Demand,
        dealer: Dealer,
        reservation: &Reservation,
    ) {
        let now = state.used;
        let supply = self.supply(state, dealer, now);
        let mut shortfall = state.shortfall(dealer, supply, demand.deal.share);
        // The shard is short of memory or has a queue, so only the slabs that a put waits for are opened.
        if reservation.slab.granted.is_on_demand {
            return self.open(pools, state, shortfall, now);
        }
        let is_dealt = dealer.deal(demand.total).shares > 1;
        if demand.slots == 0 {
            // Expect the smaller of the last two calls, so that a single large one leaves no memory unused.
            let expected = std::mem::replace(&mut state.last_call, demand.total).min(demand.total);
            if is_dealt && shortfall.slabs == 0 && state.last_error.is_none() {
                shortfall = dealer.shortfall(Supply { busy: 0, ..supply }, expected, dealer.deal(expected).share);
            }
        }
        let prefetch = PrefetchState {
            free: supply.free,
            needed: state.demand,
            taken: reservation.count(),
            slab: reservation.slab.grant().slots.0,
            reservations: state.reservations,
        };
        if !is_dealt && state.openings.is_empty() && prefetch.should_prefetch() {
            shortfall.slabs = shortfall.slabs.max(1);
        }
        self.open(pools, state, shortfall, now);
    }

    /// Starts to open the missing slabs.
    fn open(self: &Arc<Self>, pools: &Arc<SlabPools>, state: &mut State, shortfall: Shortfall, deadline: Instant) {
        if shortfall.slabs == 0 {
            return;
        }
        state.width = state.width.max(shortfall.width);
        let most = pools.session.options.slab_bytes_max;
        let slots_for = |usage, needed| slots_to_request(usage, needed, self.key.slot_size, most, self.key.shards);
        let whole = slots_for(state.usage, shortfall.needed);
        let needed = shortfall.needed.min(whole);
        let slots = if state.width > 1 { slots_of_one(whole, state.width, needed) } else { whole };
        for _ in 0..shortfall.slabs {
            let sequence = state.next_sequence;
            state.next_sequence = sequence.wrapping_add(1);
            let request = SlabRequest {
                slots,
                needed,
                width: state.width,
                sequence,
                slab_index: state.take_slab_index(sequence),
            };
            let (sender, receiver) = oneshot::channel();
            state.openings.push(Opening { sequence, began: Instant::now(), result: receiver.shared() });
            let opening = Arc::clone(self).run_opening(Arc::clone(pools), request, deadline);
            pools.session.tasks.spawn(Scope::current().run(async move {
                // A prefetch may have no waiters.
                drop(sender.send(opening.await));
            }));
        }
    }

    /// Opens one slab and adds it to the pool.
    async fn run_opening(
        self: Arc<Self>,
        pools: Arc<SlabPools>,
        request: SlabRequest,
        deadline: Instant,
    ) -> Result<(), PutError> {
        let SlabPools { session, endpoints, links, .. } = &*pools;
        // Other callers may join, so a short deadline of this one does not limit the attempt.
        let deadline = deadline.max(Instant::now() + session.options.timeout);
        let on_shortage = |error: &PutError| {
            let mut state = self.state.lock();
            state.last_error = Some(error.clone());
            let is_needed = state.demand > 0;
            // Each place in the shard's queue costs its leader a call per second, so a pool keeps only one.
            let is_oldest = state.openings.first().is_some_and(|it| it.sequence == request.sequence);
            drop(state);
            if is_needed {
                pools.release_unused();
            }
            is_needed && is_oldest
        };
        let opened = open::open(session, endpoints, self.key, request, deadline, &self.status, on_shortage).await;
        links.count_paths(session, &endpoints.rails);
        if let Ok(slab) = &opened
            && pools.asks_for_host(self.key)
        {
            let paths = pools.host_paths(slab.grant());
            *self.host_paths.lock() = paths;
        }
        let mut state = self.state.lock();
        state.openings.retain(|opening| opening.sequence != request.sequence);
        let slab = opened.inspect_err(|error| tracing::debug!(%error, "a slab could not be opened"))?;
        // The last shortage is kept for later callers until a slab opens.
        state.last_error = None;
        state.usage.last = Some(slab.grant().slots.0 * request.width);
        state.used = Instant::now();
        let index = state.slabs.partition_point(|open| open.sequence < request.sequence);
        state.slabs.insert(index, OpenSlab { sequence: request.sequence, slab: Arc::clone(&slab) });
        drop(state);
        session.tasks.spawn(Arc::clone(&self).keep(Arc::clone(&pools), slab));
        Ok(())
    }

    /// The keeper task of one slab: waits until the slab is finished, removes it from the pool and seals it.
    async fn keep(self: Arc<Self>, pools: Arc<SlabPools>, slab: Arc<Slab>) {
        slab.finished(&pools.session, || self.last_used()).await;
        slab.retire();
        self.forget(&slab);
        slab.seal(&pools.session, &pools.endpoints).await;
    }
}

/// Waits until one of `openings` succeeds, or returns the last error. That is `None` if the task was dropped.
async fn first_opened(openings: Vec<Opened>) -> Result<(), Option<PutError>> {
    if openings.is_empty() {
        // The slab that the caller saw has just been retired.
        return Ok(());
    }
    let results = openings.into_iter().map(|it| it.map(|sent| sent.map_or(Err(None), |result| result.map_err(Some))));
    select_ok(results).await.map(drop)
}

/// Whether a retry cannot help.
fn is_final(error: &PutError) -> bool {
    !matches!(error, PutError::Deadline { .. } | PutError::TooFewHolders { .. })
}

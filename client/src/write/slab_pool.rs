//! Slab pools. A pool holds the open slabs for one namespace, shard, slot size and set of put options, and prefetches
//! the next one.
//!
//! A pool opens at most one slab at a time. All callers wait for the same background task, which continues if they are
//! cancelled.

use crate::{
    endpoints::Endpoints,
    error::PutError,
    session::{Session, calls::Scope},
    write::{
        open,
        pool_key::SlabPoolKey,
        slab::{Reservation, Slab},
        slots::{PoolUsage, PrefetchState, SlabRequest, slots_to_request},
    },
};
use futures::{FutureExt as _, future::Shared};
use parking_lot::Mutex;
use quarry_fabric::FabricAddress;
use quarry_wire::ids::NodeId;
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

/// Unused pools are dropped when a client has this many pools.
const SLAB_POOLS_MAX: usize = 512;

/// All slab pools of a client. Handles the events that affect every pool: a memory shortage and a lost lane.
#[derive(Debug)]
pub(crate) struct SlabPools {
    session: Arc<Session>,
    endpoints: Arc<Endpoints>,
    slab_pools: Mutex<HashMap<SlabPoolKey, Arc<SlabPool>>>,
}

impl SlabPools {
    pub(crate) fn new(session: Arc<Session>, endpoints: Arc<Endpoints>) -> Self {
        Self { session, endpoints, slab_pools: Mutex::default() }
    }

    /// The pool for `key`, created on first use.
    pub(crate) fn get(&self, key: SlabPoolKey) -> Arc<SlabPool> {
        let mut slab_pools = self.slab_pools.lock();
        if slab_pools.len() >= SLAB_POOLS_MAX {
            slab_pools.retain(|_, pool| Arc::strong_count(pool) > 1 || pool.has_slabs());
        }
        Arc::clone(slab_pools.entry(key).or_insert_with(|| Arc::new(SlabPool::new(key))))
    }

    /// Returns unused slabs before their idle timeout, because the cluster is short of memory.
    fn release_unused(&self) {
        let slab_pools: Vec<_> = self.slab_pools.lock().values().cloned().collect();
        for pool in slab_pools {
            pool.release_unused();
        }
    }

    /// Retires every slab armed through a lane that its data node closed. The node does not count as failed.
    pub(crate) fn lane_lost(&self, node: NodeId, lane: &FabricAddress) {
        let slab_pools: Vec<_> = self.slab_pools.lock().values().cloned().collect();
        for pool in slab_pools {
            pool.lane_lost(node, lane);
        }
        self.endpoints.forget_lane(node, lane);
    }

    pub(crate) fn clear(&self) {
        self.slab_pools.lock().clear();
    }
}

#[derive(Debug)]
pub(crate) struct SlabPool {
    pub(crate) key: SlabPoolKey,
    state: Mutex<State>,
    arming: open::Arming,
}

/// The result of opening a slab, shared by all waiters.
type Opening = Shared<oneshot::Receiver<Result<(), PutError>>>;

#[derive(Debug)]
struct State {
    /// The current slab, followed by the prefetched ones.
    slabs: VecDeque<Arc<Slab>>,
    /// Usage since the pool was last idle.
    usage: PoolUsage,
    /// Reservations since the pool was last idle.
    reservations: u64,
    /// Slots that pending puts still need.
    demand: u32,
    /// The slab that is being opened.
    opening: Option<Opening>,
    /// The last shortage since a slab was last opened.
    last_error: Option<PutError>,
    used: Instant,
}

/// The slots that one caller still needs. They count towards the pool's demand until this is dropped.
#[derive(Debug)]
pub(crate) struct Demand {
    pool: Arc<SlabPool>,
    slots: u32,
}

impl Demand {
    pub(crate) fn new(pool: &Arc<SlabPool>, slots: usize) -> Self {
        let slots = u32::try_from(slots).unwrap_or(u32::MAX);
        let mut state = pool.state.lock();
        state.demand = state.demand.saturating_add(slots);
        drop(state);
        Self { pool: Arc::clone(pool), slots }
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.demand = state.demand.saturating_sub(self.slots);
    }
}

impl SlabPool {
    fn new(key: SlabPoolKey) -> Self {
        let state = State {
            slabs: VecDeque::new(),
            usage: PoolUsage::default(),
            reservations: 0,
            demand: 0,
            opening: None,
            last_error: None,
            used: Instant::now(),
        };
        Self { key, state: Mutex::new(state), arming: open::Arming::default() }
    }

    fn last_used(&self) -> Instant {
        self.state.lock().used
    }
    fn has_slabs(&self) -> bool {
        !self.state.lock().slabs.is_empty()
    }

    /// Retires the slabs that use a closed lane.
    fn lane_lost(&self, node: NodeId, lane: &FabricAddress) {
        let slabs: Vec<_> = self.state.lock().slabs.iter().cloned().collect();
        for slab in slabs {
            slab.lane_lost(node, lane);
        }
    }

    /// Retires all slabs to free memory for another pool, unless this pool has demand or was just used.
    fn release_unused(&self) {
        let state = self.state.lock();
        if state.demand > 0 || state.used.elapsed() < IN_USE {
            return;
        }
        let slabs: Vec<_> = state.slabs.iter().cloned().collect();
        drop(state);
        for slab in slabs {
            slab.retire();
        }
    }

    /// Removes a finished slab.
    fn forget(&self, slab: &Arc<Slab>) {
        self.state.lock().slabs.retain(|held| !Arc::ptr_eq(held, slab));
    }

    /// Reserves contiguous slots for as much of `demand` as fits in one slab, and reduces `demand` accordingly. Opens a
    /// slab if necessary.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        pools: &Arc<SlabPools>,
        demand: &mut Demand,
        deadline: Instant,
    ) -> Result<Reservation, PutError> {
        // On timeout, return the last grant error: it explains why no slab was opened.
        let timed_out = || {
            let last_error = self.state.lock().last_error.clone();
            last_error.unwrap_or_else(|| {
                let holders: Vec<String> = self.arming.lock().iter().map(ToString::to_string).collect();
                let cause = if holders.is_empty() {
                    pools.session.control.leader_summary(self.key.shard.0)
                } else {
                    format!("it is granted, but its holder {} has not replied", holders.join(" and "))
                };
                PutError::Deadline { last: format!("waiting for a slab: {cause}") }
            })
        };
        loop {
            if let Some(reservation) = self.reserve_now(pools, demand) {
                return Ok(reservation);
            }
            let (opening, started_here) = self.opening(pools, deadline);
            match timeout_at(deadline, opening).await {
                Ok(Ok(Ok(()))) => {}
                Ok(Ok(Err(error))) if started_here || is_final(&error) => return Err(error),
                // Another caller started that attempt, with an earlier deadline. Try again.
                Ok(Ok(Err(_))) => {}
                Ok(Err(_)) | Err(_) => return Err(timed_out()),
            }
        }
    }

    /// Reserves from the current slab without waiting, and prefetches the next slab if free slots run low.
    fn reserve_now(self: &Arc<Self>, pools: &Arc<SlabPools>, demand: &mut Demand) -> Option<Reservation> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if now.saturating_duration_since(state.used) >= pools.session.options.idle {
            // A past burst does not predict the load after an idle period.
            (state.usage, state.reservations) = (PoolUsage::default(), 0);
        }
        state.used = now;
        let reservation = loop {
            let slab = state.slabs.front()?;
            if let Some(reservation) = slab.reserve(demand.slots) {
                break reservation;
            }
            // The keeper task seals the finished slab.
            slab.retire();
            state.slabs.pop_front();
        };
        state.reservations += 1;
        let taken = reservation.count();
        state.usage.taken = state.usage.taken.saturating_add(taken);
        demand.slots -= taken;
        state.demand = state.demand.saturating_sub(taken);
        let prefetch = PrefetchState {
            free: state.slabs.iter().map(|slab| slab.free_slots()).fold(0, u32::saturating_add),
            needed: state.demand,
            taken,
            slab: reservation.slab.grant().slots.0,
            reservations: state.reservations,
        };
        let fetch = state.opening.is_none() && prefetch.should_prefetch();
        drop(state);
        if !reservation.slab.is_open() {
            // Wakes the keeper.
            reservation.slab.retire();
        }
        if fetch {
            drop(self.opening(pools, now));
        }
        Some(reservation)
    }

    /// Joins or starts the opening of a slab. The flag is true if this call started it.
    fn opening(self: &Arc<Self>, pools: &Arc<SlabPools>, deadline: Instant) -> (Opening, bool) {
        let shards = pools.session.control.shards();
        let mut state = self.state.lock();
        if let Some(opening) = &state.opening {
            return (opening.clone(), false);
        }
        let size = self.key.slot_size;
        let most = pools.session.options.slab_bytes_max;
        let slots = slots_to_request(state.usage, state.demand, size, most, shards);
        let request = SlabRequest { slots, needed: state.demand };
        let (sender, receiver) = oneshot::channel();
        let opening = receiver.shared();
        state.opening = Some(opening.clone());
        drop(state);
        let pool = Arc::clone(self);
        let opener = Arc::clone(pools);
        pools.session.tasks.spawn(Scope::current().run(async move {
            // Other callers may join, so a short deadline of this one does not limit the attempt.
            let deadline = deadline.max(Instant::now() + opener.session.options.timeout);
            let on_shortage = |error: &PutError| {
                let mut state = pool.state.lock();
                state.last_error = Some(error.clone());
                let is_needed = state.demand > 0;
                drop(state);
                if is_needed {
                    opener.release_unused();
                }
            };
            let session = &opener.session;
            let endpoints = &opener.endpoints;
            let outcome = open::open(session, endpoints, pool.key, request, deadline, &pool.arming, on_shortage)
                .await
                .map(|slab| pool.add(&opener, slab));
            if let Err(error) = &outcome {
                tracing::debug!(%error, "a slab could not be opened");
            }
            let mut state = pool.state.lock();
            state.opening = None;
            // Keep the last shortage for later callers until a slab opens.
            if outcome.is_ok() {
                state.last_error = None;
            }
            drop(state);
            // A prefetch may have no waiters.
            drop(sender.send(outcome));
        }));
        (opening, true)
    }

    fn add(self: &Arc<Self>, pools: &Arc<SlabPools>, slab: Arc<Slab>) {
        let mut state = self.state.lock();
        state.usage.last = Some(slab.grant().slots.0);
        state.used = Instant::now();
        state.slabs.push_back(Arc::clone(&slab));
        drop(state);
        pools.session.tasks.spawn(Arc::clone(self).keep(Arc::clone(pools), slab));
    }

    /// The keeper task of one slab: waits until the slab is finished, removes it from the pool and seals it.
    async fn keep(self: Arc<Self>, pools: Arc<SlabPools>, slab: Arc<Slab>) {
        slab.finished(&pools.session, || self.last_used()).await;
        slab.retire();
        self.forget(&slab);
        slab.seal(&pools.session, &pools.endpoints).await;
    }
}

/// Whether a retry cannot help.
fn is_final(error: &PutError) -> bool {
    !matches!(error, PutError::Deadline { .. } | PutError::TooFewHolders { .. })
}

//! Keeps the disk tier's ring open, runs its I/O and judges its health.
//!
//! The node runs `DiskTier::run` as a task, and sends `DiskTier::status` with every heartbeat. Spills and loads reach
//! the disk through `DiskTier::run_io`, which uses threads of its own, and few at a time. A frozen disk therefore
//! blocks nothing else, not even an exit.

use super::{
    budget::Budget,
    label::Owner,
    ring::{OpenError, Ring},
    state::{Damage, RingState, Shared, SpillProgress},
};
use crate::{calls::refusals, config::DiskTierConfig, entropy, journal::Folder};
use parking_lot::Mutex;
use quarry_encryption::{KeyStore, Usage};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, disk_status::State},
};
use quarry_wire::ids::{ClusterUuid, NodeId};
use std::{
    collections::BTreeMap,
    fs, io,
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep, timeout_at},
};

/// The most reads and writes that run at once.
const OPERATIONS_MAX: usize = 16;
/// The disk is slow while an operation has taken this long.
const SLOW_AFTER: Duration = Duration::from_secs(3);
const CHECK_PERIOD: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(5);
/// The pause before a failed or foreign disk is opened again.
const REOPEN_PAUSE: Duration = Duration::from_secs(5);
/// A node that is shutting down stops waiting for further spills once it has written none for this long.
const STOP_SILENCE: Duration = Duration::from_secs(4);

/// One node's disk tier.
pub(crate) struct DiskTier {
    pub(super) config: DiskTierConfig,
    owner: Owner,
    keys: Option<Arc<KeyStore>>,
    /// Each operation on the disk holds one permit.
    permits: Arc<Semaphore>,
    pub(super) shared: Arc<Mutex<Shared>>,
}

#[expect(clippy::disallowed_methods, reason = "the only use of the wall clock: all nodes renew their budgets together")]
pub(super) fn wall_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl DiskTier {
    pub(crate) fn new(config: DiskTierConfig, cluster: ClusterUuid, node: NodeId, keys: Option<Arc<KeyStore>>) -> Self {
        let shared = Shared {
            ring: RingState::Opening,
            budget: Budget::new(config.size_bytes, config.writes_per_day, wall_seconds()),
            running: BTreeMap::new(),
            last_write: Instant::now(),
            write_problem: None,
            usage: None,
            damage: None,
            stop_id: None,
            spill_progress: SpillProgress::default(),
        };
        Self {
            config,
            owner: Owner { cluster, node },
            keys,
            permits: Arc::new(Semaphore::new(OPERATIONS_MAX)),
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Opens the ring, and again after a failure or with a new data key. Runs until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.open_ring().await;
            self.watch_ring().await;
        }
    }

    /// Makes one attempt to open the ring, and records the result.
    async fn open_ring(&self) {
        let config = self.config.clone();
        let owner = self.owner;
        let key = self.keys.as_ref().map(|keys| keys.current());
        let open = move || {
            if !config.creates_folder {
                // A missing folder means that the drive is not mounted.
                fs::read_dir(&config.folder)?;
            }
            Ok(Ring::open(Arc::new(Folder::new(&config.folder)), owner, config.size_bytes, key))
        };
        match on_thread(open).await {
            Ok(Ok(ring)) => {
                let span_bytes = ring.span().end - ring.span().start;
                tracing::info!(folder = %self.config.folder.display(), span_bytes, "disk tier opened");
                let mut shared = self.shared.lock();
                shared.ring = RingState::Open(Arc::new(ring));
                shared.write_problem = None;
            }
            Ok(Err(OpenError::Foreign(why))) => self.close_ring(RingState::Foreign { why }),
            Ok(Err(OpenError::Io(error))) | Err(error) => self.close_ring(RingState::Failed { why: error.to_string() }),
        }
    }

    /// Checks the ring periodically. Returns when it is time to open the ring again.
    async fn watch_ring(&self) {
        loop {
            let Ok(ring) = self.ring() else {
                sleep(REOPEN_PAUSE).await;
                return;
            };
            let current_key = self.keys.as_ref().map(|keys| keys.current().id());
            // A ring has a single data key. After a rotation, `Ring::open` replaces it with an empty one.
            if ring.key().map(|key| key.id()) != current_key {
                self.shared.lock().ring = RingState::Opening;
                return;
            }
            ring.trim();
            let check = move || {
                ring.check_folder()?;
                ring.check_room()
            };
            // A failed check closes the ring, which the next iteration notices.
            drop(self.run_io(Instant::now() + CHECK_PERIOD, check).await);
            sleep(CHECK_PERIOD).await;
        }
    }

    /// Waits for at most `wait_max` until the first attempt to open the ring has ended.
    pub(crate) async fn wait_until_opened(&self, wait_max: Duration) {
        let until = Instant::now() + wait_max;
        while self.status().state() == State::Opening && Instant::now() < until {
            sleep(POLL).await;
        }
    }

    /// Takes the ring out of use, and logs the reason unless it is the same as before.
    fn close_ring(&self, closed: RingState) {
        let mut shared = self.shared.lock();
        if let Some(why) = closed.problem()
            && shared.ring.problem() != Some(why)
        {
            tracing::warn!(folder = %self.config.folder.display(), why, "the disk tier is not in use, retrying");
        }
        shared.ring = closed;
    }

    /// Adds to the count of damaged values that the status reports. Warns only about the first of a series.
    pub(super) fn record_damage(&self, values: usize) {
        let mut shared = self.shared.lock();
        let earlier = shared.recent_damage();
        if earlier.is_none() {
            tracing::warn!(folder = %self.config.folder.display(), values, "values in the disk tier are damaged, and miss");
        }
        shared.damage = Some(Damage { values: earlier.unwrap_or(0) + values, last_found: Instant::now() });
    }

    /// The ring, or a refusal while it is closed.
    pub(super) fn ring(&self) -> Result<Arc<Ring>, Refusal> {
        match &self.shared.lock().ring {
            RingState::Open(ring) => Ok(Arc::clone(ring)),
            _ => Err(refusals::not_ready("the disk tier is not open", 1_000)),
        }
    }

    /// Runs I/O on the ring. An error closes the ring. After `deadline` the work continues, and keeps its permit.
    pub(super) async fn run_io<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Refusal> {
        let operation = async {
            let permit = Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
            let shared = Arc::clone(&self.shared);
            let number = entropy::key();
            shared.lock().running.insert(number, Instant::now());
            let running = RunningOperation { shared, number };
            on_thread(move || {
                let _held = (permit, running);
                work()
            })
            .await
        };
        match timeout_at(deadline, operation).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => {
                self.close_ring(RingState::Failed { why: error.to_string() });
                Err(refusals::not_ready(&format!("the disk has failed: {error}"), 1_000))
            }
            Err(_) => Err(refusals::not_ready("the disk is slow", 1_000)),
        }
    }

    /// The tier's state, as heartbeats and `NodeStatus` report it.
    pub(crate) fn status(&self) -> v1::DiskStatus {
        let mut shared = self.shared.lock();
        shared.budget.renew(wall_seconds());
        let exhausted = shared.budget.exhausted();
        let mut status = v1::DiskStatus {
            size_bytes: self.config.size_bytes,
            memory_only: self.config.memory_only.clone(),
            // The protocol has this name for a tier that has reached its write limit.
            is_resting: shared.budget.is_used_up(),
            shares: exhausted.map(|all| v1::WriteShares { exhausted: all.iter().map(|it| it.0).collect() }),
            write_bytes_per_day: shared.budget.bytes_per_day().unwrap_or(0),
            write_problem: shared.write_problem.clone().unwrap_or_default(),
            usage: shared.usage,
            stop: shared.stop_id.map_or(0, NonZeroU64::get),
            ..Default::default()
        };
        let is_slow = shared.running.values().any(|began| began.elapsed() >= SLOW_AFTER);
        let state = match &shared.ring {
            RingState::Open(ring) => {
                let span = ring.span();
                status.id = ring.id;
                status.tail = span.start;
                status.head = span.end;
                status.frame_bytes_max = ring.frame_bytes_max();
                status.damaged_values = shared.recent_damage().unwrap_or(0) as u64;
                if is_slow {
                    State::Slow
                } else if ring.is_full() || shared.write_problem.is_some() {
                    State::Full
                } else {
                    State::Working
                }
            }
            RingState::Opening => State::Opening,
            RingState::Foreign { .. } => State::Foreign,
            RingState::Failed { .. } => State::Failed,
        };
        if !matches!(shared.ring, RingState::Open(_)) {
            let why = shared.ring.problem().unwrap_or_default();
            status.problem = format!("{}: {why}", self.config.folder.display());
        }
        status.set_state(state);
        status
    }

    /// Adds the tier's bytes to `usage`, which counts the bytes under each data key.
    pub(crate) fn add_usage(&self, usage: &mut Usage) {
        match &self.shared.lock().ring {
            RingState::Open(ring) if !ring.span().is_empty() => {
                usage.add(ring.key().map(|key| key.id()), ring.span().end - ring.span().start)
            }
            // The folder may still hold an earlier plain ring. One plain byte keeps it from counting as encrypted.
            RingState::Opening => usage.add(None, 1),
            RingState::Open(_) | RingState::Foreign { .. } | RingState::Failed { .. } => {}
        }
    }

    /// Takes two facts from a heartbeat's reply: how much the shards have recorded on this disk, and which shards have
    /// finished the spills that `write_before_stop` waits for.
    pub(crate) fn record_reply(&self, reply: &v1::HeartbeatReply) {
        let mut shared = self.shared.lock();
        shared.usage = reply.disk_usage.or(shared.usage);
        shared.spill_progress.finished_shards.extend(&reply.spilled);
        shared.spill_progress.shard_count = Some(reply.shards as usize);
    }

    /// Announces the stop in the next heartbeats, so that the leaders spill the values that are only in memory. Waits
    /// until they have finished or gone quiet, the disk is slow or closed, or `stop_timeout` has passed. A further
    /// call waits only if this one was cancelled.
    pub(crate) async fn write_before_stop(&self) {
        let began = Instant::now();
        {
            let mut shared = self.shared.lock();
            if shared.spill_progress.has_ended {
                return;
            }
            shared.stop_id = shared.stop_id.or_else(|| NonZeroU64::new(entropy::key().max(1)));
        }
        if !self.wait_for_spills(began).await {
            tracing::warn!("the node stops although some of its values may not be on disk");
        }
        self.shared.lock().spill_progress.has_ended = true;
    }

    /// Returns whether the spills of the stop are complete.
    async fn wait_for_spills(&self, began: Instant) -> bool {
        while began.elapsed() < self.config.stop_timeout
            && matches!(self.status().state(), State::Working | State::Full)
        {
            {
                let shared = self.shared.lock();
                if shared.spill_progress.is_complete() {
                    return shared.write_problem.is_none();
                }
                if shared.running.is_empty() && shared.last_write.max(began).elapsed() >= STOP_SILENCE {
                    break;
                }
            }
            sleep(POLL).await;
        }
        false
    }
}

/// Removes an operation from `Shared::running` when it is dropped.
struct RunningOperation {
    shared: Arc<Mutex<Shared>>,
    number: u64,
}

impl Drop for RunningOperation {
    fn drop(&mut self) {
        self.shared.lock().running.remove(&self.number);
    }
}

/// Runs `work` on a new thread. Tokio waits for its own blocking threads at shutdown, so with those a frozen disk would
/// keep the process from exiting.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("disk-tier".to_owned()).spawn(move || drop(sender.send(work())))?;
    result.await.unwrap_or_else(|_| Err(io::Error::other("the operation has panicked")))
}

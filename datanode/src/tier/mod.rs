//! The disk tier: `cache` values on a local disk, from which they return to memory.
//!
//! Shard leaders decide what is written and loaded (`calls`), and keep the only index. `ring` holds the bytes, `writes`
//! appends within the limit of `budget`, and `moves` copies between two nodes' disks.
//! This module keeps the ring open and judges its health.
//!
//! All I/O runs on threads of its own, and few at a time. A frozen disk therefore blocks nothing else, not even an exit.

mod budget;
pub(crate) mod calls;
mod label;
pub(crate) mod metrics;
mod moves;
mod ring;
#[cfg(feature = "sim")]
pub(crate) mod sim;
#[cfg(test)]
mod tests;
mod writes;

use crate::{calls::refusals, config::DiskTierConfig, entropy, journal::Folder};
use budget::Budget;
use parking_lot::Mutex;
use quarry_encryption::{KeyStore, Usage};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, disk_status::State},
};
use quarry_wire::ids::{ClusterUuid, NodeId};
use ring::{OpenError, Ring};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep, timeout_at},
};

/// The reads and writes in flight.
const OPERATIONS_MAX: usize = 16;
/// The disk is slow while an operation has taken this long.
const SLOW_AFTER: Duration = Duration::from_secs(3);
const CHECK_PERIOD: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(5);
/// The pause before a failed or foreign disk is opened again.
const REOPEN_PAUSE: Duration = Duration::from_secs(5);
/// Damage is reported until none has been found for this long.
const DAMAGE_REPORTED_FOR: Duration = Duration::from_secs(3600);
/// A stopping node no longer waits once no leader has had work for it for this long.
const STOP_SILENCE: Duration = Duration::from_secs(4);

pub(crate) struct DiskTier {
    config: DiskTierConfig,
    owner: (ClusterUuid, NodeId),
    keys: Option<Arc<KeyStore>>,
    turns: Arc<Semaphore>,
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    /// Otherwise its state, and why.
    ring: Result<Arc<Ring>, (State, String)>,
    budget: Budget,
    /// When each operation in flight began, by a random number.
    running: BTreeMap<u64, Instant>,
    last_write: Instant,
    /// Why the last write has failed. The ring stays open for reads.
    write_problem: Option<String>,
    /// What the shards have recorded on this disk.
    usage: Option<v1::DiskUsage>,
    /// The values that loads have found damaged since the last quiet period, and when they found the last.
    damage: Option<(usize, Instant)>,
    /// Not 0 once the node is stopping.
    stop: u64,
    /// The shards that have nothing more to write before the stop, and the number of all shards.
    spilled: (BTreeSet<u32>, usize),
}

impl Shared {
    fn recent_damage(&self) -> Option<usize> {
        self.damage.filter(|(_, last)| last.elapsed() < DAMAGE_REPORTED_FOR).map(|(values, _)| values)
    }
}

#[expect(clippy::disallowed_methods, reason = "the only use of the wall clock: all nodes renew their budgets together")]
fn wall_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl DiskTier {
    pub(crate) fn new(config: DiskTierConfig, owner: (ClusterUuid, NodeId), keys: Option<Arc<KeyStore>>) -> Self {
        let shared = Shared {
            ring: Err((State::Opening, String::new())),
            budget: Budget::new(config.size_bytes, config.writes_per_day, wall_seconds()),
            running: BTreeMap::new(),
            last_write: Instant::now(),
            write_problem: None,
            usage: None,
            damage: None,
            stop: 0,
            spilled: (BTreeSet::new(), usize::MAX),
        };
        Self {
            config,
            owner,
            keys,
            turns: Arc::new(Semaphore::new(OPERATIONS_MAX)),
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Opens the ring, and again after a failure or with a new data key. Runs until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let key = || self.keys.as_ref().map(|keys| keys.current());
        loop {
            let (config, owner, opened_with) = (self.config.clone(), self.owner, key());
            let open = move || {
                if !config.creates_folder {
                    fs::read_dir(&config.folder)?;
                }
                Ok(Ring::open(Arc::new(Folder::new(&config.folder)), owner, config.size_bytes, opened_with))
            };
            match on_thread(open).await.unwrap_or_else(|error| Err(error.into())) {
                Ok(ring) => {
                    tracing::info!(folder = %self.config.folder.display(), span_bytes = ring.span().end - ring.span().start, "disk tier opened");
                    let mut shared = self.shared.lock();
                    shared.ring = Ok(Arc::new(ring));
                    shared.write_problem = None;
                }
                Err(OpenError::Foreign(why)) => self.fail(State::Foreign, why),
                Err(OpenError::Io(error)) => self.fail(State::Failed, error.to_string()),
            }
            loop {
                let Ok(ring) = self.ring() else { break sleep(REOPEN_PAUSE).await };
                if ring.key().map(|key| key.id()) != key().map(|key| key.id()) {
                    break self.shared.lock().ring = Err((State::Opening, String::new()));
                }
                ring.trim();
                drop(
                    self.operate(Instant::now() + CHECK_PERIOD, move || {
                        ring.check_folder().and_then(|()| ring.check_room())
                    })
                    .await,
                );
                sleep(CHECK_PERIOD).await;
            }
        }
    }

    /// Waits for at most `limit` until the first attempt to open the ring has ended.
    pub(crate) async fn wait_until_opened(&self, limit: Duration) {
        let until = Instant::now() + limit;
        while self.status().state() == State::Opening && Instant::now() < until {
            sleep(POLL).await;
        }
    }

    fn fail(&self, state: State, why: String) {
        let mut shared = self.shared.lock();
        if !shared.ring.as_ref().is_err_and(|(_, known)| *known == why) {
            tracing::warn!(folder = %self.config.folder.display(), why, "the disk tier is not in use, retrying");
        }
        shared.ring = Err((state, why));
    }

    fn record_damage(&self, values: usize) {
        let mut shared = self.shared.lock();
        let earlier = shared.recent_damage();
        if earlier.is_none() {
            tracing::warn!(folder = %self.config.folder.display(), values, "values in the disk tier are damaged, and miss");
        }
        shared.damage = Some((earlier.unwrap_or(0) + values, Instant::now()));
    }

    fn ring(&self) -> Result<Arc<Ring>, Refusal> {
        self.shared.lock().ring.clone().map_err(|_| refusals::not_ready("the disk tier is not open", 1_000))
    }

    /// Runs I/O on the ring. An error closes the ring. After `deadline` the work continues, and keeps its turn.
    async fn operate<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Refusal> {
        let operation = async {
            let turn = Arc::clone(&self.turns).acquire_owned().await.expect("the semaphore is never closed");
            let (shared, number) = (Arc::clone(&self.shared), entropy::key());
            shared.lock().running.insert(number, Instant::now());
            let tracked = Tracked { shared, number };
            on_thread(move || {
                let _held = (turn, tracked);
                work()
            })
            .await
        };
        let result =
            timeout_at(deadline, operation).await.map_err(|_| refusals::not_ready("the disk is slow", 1_000))?;
        result.map_err(|error| {
            self.fail(State::Failed, error.to_string());
            refusals::not_ready(&format!("the disk has failed: {error}"), 1_000)
        })
    }

    pub(crate) fn status(&self) -> v1::DiskStatus {
        let mut shared = self.shared.lock();
        shared.budget.renew(wall_seconds());
        let exhausted = shared.budget.exhausted();
        let mut status = v1::DiskStatus {
            size_bytes: self.config.size_bytes,
            memory_only: self.config.memory_only.clone(),
            is_resting: shared.budget.is_used_up(),
            shares: exhausted.map(|all| v1::WriteShares { exhausted: all.iter().map(|it| it.0).collect() }),
            write_bytes_per_day: shared.budget.bytes_per_day().unwrap_or(0),
            write_problem: shared.write_problem.clone().unwrap_or_default(),
            usage: shared.usage,
            stop: shared.stop,
            ..Default::default()
        };
        let is_slow = shared.running.values().any(|began| began.elapsed() >= SLOW_AFTER);
        let state = match &shared.ring {
            Ok(ring) => {
                let span = ring.span();
                (status.id, status.tail, status.head, status.frame_bytes_max) =
                    (ring.id, span.start, span.end, ring.frame_bytes_max());
                status.damaged_values = shared.recent_damage().unwrap_or(0) as u64;
                match (is_slow, ring.is_full() || shared.write_problem.is_some()) {
                    (true, _) => State::Slow,
                    (false, true) => State::Full,
                    (false, false) => State::Working,
                }
            }
            Err((state, why)) => {
                status.problem = format!("{}: {why}", self.config.folder.display());
                *state
            }
        };
        status.set_state(state);
        status
    }

    /// Counts the tier's bytes under its data key. Until it is open, it may hold those of an earlier plain ring.
    pub(crate) fn add_usage(&self, usage: &mut Usage) {
        match &self.shared.lock().ring {
            Ok(ring) if !ring.span().is_empty() => {
                usage.add(ring.key().map(|key| key.id()), ring.span().end - ring.span().start)
            }
            Err((State::Opening, _)) => usage.add(None, 1),
            Ok(_) | Err(_) => {}
        }
    }

    /// Notes a meta node's reply to a heartbeat.
    pub(crate) fn record_reply(&self, reply: &v1::HeartbeatReply) {
        let mut shared = self.shared.lock();
        shared.usage = reply.disk_usage.or(shared.usage);
        let (known, count) = &mut shared.spilled;
        known.extend(&reply.spilled);
        *count = reply.shards as usize;
    }

    /// Asks the leaders to write what is only in memory, and waits for them, within the configured time.
    pub(crate) async fn write_before_stop(&self) {
        let began = Instant::now();
        self.shared.lock().stop = entropy::key().max(1);
        while began.elapsed() < self.config.stop_timeout
            && matches!(self.status().state(), State::Working | State::Full)
        {
            {
                let shared = self.shared.lock();
                if shared.spilled.0.len() >= shared.spilled.1 {
                    if shared.write_problem.is_some() {
                        break;
                    }
                    return;
                }
                if shared.running.is_empty() && shared.last_write.max(began).elapsed() >= STOP_SILENCE {
                    break;
                }
            }
            sleep(POLL).await;
        }
        tracing::warn!("the node stops although some of its values may not be on disk");
    }
}

/// Ends the record of an operation when it is dropped.
struct Tracked {
    shared: Arc<Mutex<Shared>>,
    number: u64,
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.shared.lock().running.remove(&self.number);
    }
}

/// A runtime waits for its own blocking threads when it ends, so this uses another.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("disk-tier".to_owned()).spawn(move || drop(sender.send(work())))?;
    result.await.unwrap_or_else(|_| Err(io::Error::other("the operation has panicked")))
}

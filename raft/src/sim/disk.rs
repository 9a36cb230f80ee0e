//! A simulated log disk: writes are readable immediately, but a crash may lose them until they are synced.
//! A task replaces the committer thread and batches syncs the same way (`store/committer.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sled::IVec;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::{between, chance, note, roll};
use crate::store::committer::{Committer, Durable, Job, Waiter};
use crate::store::database::Batch;

/// The sync behaviour of a simulated disk.
#[derive(Debug, Clone, Copy)]
pub struct DiskProfile {
    /// The shortest sync.
    pub least: Duration,
    /// The longest sync.
    pub most: Duration,
    /// An injected bug that the simulation must detect: writes are acknowledged before they are synced.
    pub acknowledged_early: bool,
}

impl Default for DiskProfile {
    fn default() -> Self {
        Self { least: Duration::from_millis(1), most: Duration::from_millis(12), acknowledged_early: false }
    }
}

/// How long lazy writes may stay unsynced, as in the committer.
const LAZY_ROUND: Duration = Duration::from_millis(100);

const TREES: usize = 2;
type Trees = [BTreeMap<IVec, IVec>; TREES];

/// One node's disk, which survives restarts. Clones share it.
#[derive(Clone)]
pub struct Disk(Arc<Mutex<State>>);

struct State {
    /// Counts crashes. Handles from an earlier incarnation fail.
    incarnation: u64,
    disk_profile: DiskProfile,
    synced: Trees,
    /// The batches written since the last sync, in order, each with its tree.
    unsynced: VecDeque<(usize, Batch)>,
    /// Synced and unsynced together.
    live: Trees,
    /// The number of synced batches.
    synced_batches: u64,
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.0.lock();
        f.debug_struct("Disk")
            .field("incarnation", &state.incarnation)
            .field("unsynced", &state.unsynced.len())
            .finish()
    }
}

fn write(trees: &mut Trees, tree: usize, batch: Batch) {
    for (key, value) in batch.into_writes() {
        match value {
            Some(value) => trees[tree].insert(key, value),
            None => trees[tree].remove(&key),
        };
    }
}

impl Disk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new(disk_profile: DiskProfile) -> Self {
        Self(Arc::new(Mutex::new(State {
            incarnation: 0,
            disk_profile,
            synced: Trees::default(),
            unsynced: VecDeque::new(),
            live: Trees::default(),
            synced_batches: 0,
        })))
    }

    /// Simulates a power loss and invalidates all open handles. Unsynced writes are lost; in half of the cases a random
    /// prefix of them survives.
    pub fn crash(&self) {
        let mut state = self.0.lock();
        let State { synced, unsynced, .. } = &mut *state;
        let count = unsynced.len() as u64;
        let survive = if chance(500) { roll(count + 1) } else { 0 };
        for (tree, batch) in unsynced.drain(..).take(usize::try_from(survive).unwrap_or(usize::MAX)) {
            write(synced, tree, batch);
        }
        state.incarnation += 1;
        state.live = state.synced.clone();
        note(format_args!("disk forgets {} of {count}", count - survive));
    }

    pub(crate) fn open(&self) -> (MemoryTree, MemoryTree, DiskHandle) {
        let handle = DiskHandle { disk: self.clone(), incarnation: self.0.lock().incarnation };
        (MemoryTree { handle: handle.clone(), tree: 0 }, MemoryTree { handle: handle.clone(), tree: 1 }, handle)
    }
}

/// A handle to a disk, valid until the next crash.
#[derive(Clone)]
pub(crate) struct DiskHandle {
    disk: Disk,
    incarnation: u64,
}

impl DiskHandle {
    fn with<R>(&self, work: impl FnOnce(&mut State) -> R) -> io::Result<R> {
        let mut state = self.disk.0.lock();
        if state.incarnation == self.incarnation {
            Ok(work(&mut state))
        } else {
            Err(io::Error::other("the node crashed"))
        }
    }

    /// The current write position.
    fn position(&self) -> io::Result<u64> {
        self.with(|state| state.synced_batches + state.unsynced.len() as u64)
    }

    /// Makes all writes before `position` durable.
    fn sync(&self, position: u64) -> io::Result<()> {
        self.with(|state| {
            while state.synced_batches < position
                && let Some((tree, batch)) = state.unsynced.pop_front()
            {
                write(&mut state.synced, tree, batch);
                state.synced_batches += 1;
            }
        })
    }

    fn disk_profile(&self) -> DiskProfile {
        self.disk.0.lock().disk_profile
    }
}

/// A handle to one tree, valid until the next crash.
pub(crate) struct MemoryTree {
    handle: DiskHandle,
    tree: usize,
}

impl MemoryTree {
    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<IVec>> {
        self.handle.with(|state| state.live[self.tree].get(key).cloned())
    }

    pub(crate) fn apply(&self, batch: Batch) -> io::Result<()> {
        self.handle.with(|state| {
            write(&mut state.live, self.tree, batch.clone());
            state.unsynced.push_back((self.tree, batch));
        })
    }

    pub(crate) fn range(&self, from: &[u8], to: &[u8]) -> std::vec::IntoIter<io::Result<(IVec, IVec)>> {
        let found = self.handle.with(|state| {
            let range = state.live[self.tree]
                .range::<[u8], _>((std::ops::Bound::Included(from), std::ops::Bound::Included(to)));
            range.map(|(key, value)| Ok((key.clone(), value.clone()))).collect::<Vec<_>>()
        });
        found.unwrap_or_else(|error| vec![Err(error)]).into_iter()
    }
}

/// Starts the committer task, which runs until it is stopped or the node crashes.
pub(crate) fn start_committer(store: impl Durable + Sync, handle: DiskHandle) -> Committer {
    let (jobs, queue) = mpsc::unbounded_channel();
    let fault = Arc::new(watch::Sender::new(None));
    tokio::spawn(run(store, handle, queue, Arc::clone(&fault)));
    Committer::from_task(jobs, fault)
}

async fn run(
    store: impl Durable + Sync,
    handle: DiskHandle,
    mut queue: mpsc::UnboundedReceiver<Job>,
    fault: Arc<watch::Sender<Option<String>>>,
) {
    let mut unsynced = false;
    loop {
        // `None` means that no job came within `LAZY_ROUND`. The lazy writes, which have no waiter, are then due.
        let first = if unsynced {
            match timeout(LAZY_ROUND, queue.recv()).await {
                Ok(Some(job)) => Some(job),
                Ok(None) => Some(Job::Stop),
                Err(_) => None,
            }
        } else {
            Some(queue.recv().await.unwrap_or(Job::Stop))
        };
        let idle = first.is_none();
        let mut waiting = Vec::new();
        let mut stop = false;
        for job in first.into_iter().chain(std::iter::from_fn(|| queue.try_recv().ok())) {
            match job {
                Job::Append(_, done) => waiting.push(Waiter::Openraft(done)),
                Job::Wait(_, done) => waiting.push(Waiter::Task(done)),
                Job::Lazy(_) => unsynced = true,
                Job::Purge { group, upto } => {
                    // Purge everything now: batching only matters for latency.
                    while store.purge(group, upto).unwrap_or(false) {}
                    unsynced = true;
                }
                Job::Stop => stop = true,
            }
        }
        if waiting.is_empty() && !stop && !idle {
            continue;
        }
        let disk_profile = handle.disk_profile();
        if disk_profile.acknowledged_early {
            for waiter in waiting {
                waiter.notify(Ok(()));
            }
            // Sync later, in the background.
            if let Ok(position) = handle.position() {
                let handle = handle.clone();
                tokio::spawn(async move {
                    sleep(between(disk_profile.least, disk_profile.most)).await;
                    // If the node crashed meanwhile, the writes are silently lost.
                    drop(handle.sync(position));
                });
            }
            unsynced = false;
            if stop {
                return;
            }
            continue;
        }
        let synced = match handle.position() {
            Ok(position) => {
                sleep(between(disk_profile.least, disk_profile.most)).await;
                handle.sync(position)
            }
            Err(error) => Err(error),
        };
        unsynced = false;
        if let Err(error) = &synced {
            fault.send_replace(Some(error.to_string()));
        }
        let failed = fault.borrow().clone();
        for waiter in waiting {
            waiter.notify(failed.as_deref().map_or(Ok(()), Err));
        }
        if stop || failed.is_some() {
            return;
        }
    }
}

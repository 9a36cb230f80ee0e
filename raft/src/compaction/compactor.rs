//! The task that measures a node's folder, and starts the snapshots and purges that `space.rs` calls for.
//!
//! Invariant *The log is bounded*: neither large entries nor a slow follower make the log outgrow its limit for long.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::space::{DiskLevel, DiskSpace, SLACK_BYTES, Usage};
use crate::config::HostConfig;
use crate::group::Node;
use crate::group::replica::{Cell, blocking};
use crate::store::disk::FileSystem;
use crate::store::snapshot::{self, Snapshots};
use crate::transport::cutoff::Cutoff;
use crate::transport::poll_once;

/// The interval between rounds while entries are applied, and while none is.
const BUSY_PERIOD: Duration = Duration::from_millis(250);
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// Deletes free disk space only with the next snapshot, so a full or low disk takes one this often.
const FULL_REFRESH: Duration = Duration::from_secs(10);
const LOW_REFRESH: Duration = Duration::from_secs(60);
/// The entries kept before the snapshots get one in this many bytes of the log's limit.
const KEPT_SHARE: u64 = 4;
/// A slow follower delays purges until the log has this many times its limit.
const LAG_FACTOR: u64 = 2;

/// Compacts the groups of one host.
pub(crate) struct Compactor {
    dir: PathBuf,
    snapshot_after_bytes: u64,
    groups: Mutex<Vec<Arc<CompactedGroup>>>,
    space: Mutex<DiskSpace>,
}

/// The parts of a running group that the compactor needs.
pub(crate) struct CompactedGroup {
    pub(crate) raft: Node,
    pub(crate) cell: Arc<Cell>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) cutoff: Cutoff,
}

impl Compactor {
    pub(crate) fn new(config: &HostConfig) -> Arc<Self> {
        Arc::new(Self {
            dir: config.dir.clone(),
            snapshot_after_bytes: config.snapshot_after_bytes,
            groups: Mutex::default(),
            space: Mutex::default(),
        })
    }

    pub(crate) fn add(&self, group: CompactedGroup) {
        self.groups.lock().push(Arc::new(group));
    }

    pub(crate) fn space(&self) -> DiskSpace {
        *self.space.lock()
    }

    /// Runs until the host closes.
    pub(crate) async fn run(self: Arc<Self>, closed: watch::Receiver<bool>) {
        let mut is_failing = false;
        while closed.has_changed().is_ok() && !*closed.borrow() {
            let this = Arc::clone(&self);
            let outcome = blocking(move || this.round()).await;
            if let Err(error) = &outcome
                && !is_failing
            {
                tracing::warn!(%error, dir = %self.dir.display(), "cannot watch the disk space of the log");
            }
            is_failing = outcome.is_err();
            self.pause().await;
        }
    }

    async fn pause(&self) {
        let began = Instant::now();
        let before = log_bytes(&self.groups.lock());
        while began.elapsed() < IDLE_PERIOD && log_bytes(&self.groups.lock()) == before {
            sleep(BUSY_PERIOD).await;
        }
    }

    /// Blocks.
    fn round(&self) -> io::Result<()> {
        let groups = self.groups.lock().clone();
        let spare_bytes = groups.iter().map(|group| group.snapshots.spare_bytes()).sum::<io::Result<u64>>()?;
        let disk = FileSystem::of(&self.dir)?;
        let usage = Usage {
            disk_bytes: disk.total_bytes,
            free_bytes: disk.free_bytes.saturating_add(spare_bytes),
            snapshot_bytes: groups.iter().map(|group| group.cell.cadence().snapshot_bytes()).sum(),
            log_bytes: log_bytes(&groups),
        };
        let space = usage.judge(self.space().level);
        *self.space.lock() = space;

        if disk.free_bytes < space.reserve_bytes.max(usage.needed_bytes()) {
            groups.iter().try_for_each(|group| group.snapshots.remove_spares())?;
        }
        let limit = usage.log_limit(self.snapshot_after_bytes);
        start_purges(&groups, limit);
        start_snapshots(&groups, usage, space.level, limit)
    }
}

/// The applied entries that no snapshot covers.
fn log_bytes(groups: &[Arc<CompactedGroup>]) -> u64 {
    groups.iter().map(|group| group.cell.cadence().log_bytes()).sum()
}

fn start_snapshots(groups: &[Arc<CompactedGroup>], usage: Usage, level: DiskLevel, limit: u64) -> io::Result<()> {
    // A snapshot that ran out of space would stop the node. If that could happen, each one is counted first.
    let is_tight = usage.free_bytes < usage.needed_bytes();
    let mut room = usage.free_bytes.saturating_sub(SLACK_BYTES);
    for group in groups {
        let (own_bytes, age) = {
            let mut cadence = group.cell.cadence();
            cadence.set_blocked(is_tight);
            (cadence.log_bytes(), cadence.age())
        };
        let is_long = usage.log_bytes >= limit && own_bytes >= limit / groups.len() as u64;
        let is_due = match level {
            DiskLevel::Ample => is_long,
            DiskLevel::Low => is_long || age >= LOW_REFRESH,
            // Counting is slow, so a state that did not fit is not counted again in every round.
            DiskLevel::Full => (is_long && !is_tight) || age >= FULL_REFRESH,
        };
        if !is_due || own_bytes == 0 {
            continue;
        }

        if is_tight {
            let bytes = snapshot::count_bytes(group.cell.freeze().state)?;
            group.cell.cadence().record_size(bytes);
            let Some(rest) = room.checked_sub(bytes) else { continue };
            room = rest;
            group.cell.cadence().set_blocked(false);
        }
        group.cell.cadence().request();
        // If the group is too busy for the trigger, a later round repeats it.
        drop(poll_once(group.raft.trigger().snapshot()));
    }
    Ok(())
}

fn start_purges(groups: &[Arc<CompactedGroup>], limit: u64) {
    let mut stored_bytes = 0;
    let mut targets = Vec::new();
    for group in groups {
        let metrics = group.raft.metrics().borrow_watched().clone();
        let sizes = &mut group.cell.cadence().sizes;
        if let Some(purged) = metrics.purged {
            sizes.forget_upto(purged.index());
        }
        stored_bytes += sizes.bytes();
        if let Some(snapshot) = metrics.snapshot
            && let Some(target) = sizes.purge_target(snapshot.index(), limit / KEPT_SHARE / groups.len() as u64)
        {
            targets.push((group, target));
        }
    }

    for (group, target) in targets {
        let is_scheduled = matches!(poll_once(group.raft.trigger().purge_log(target)), Some(Ok(())));
        if is_scheduled && stored_bytes > LAG_FACTOR * limit {
            group.cutoff.raise(target);
        }
    }
}

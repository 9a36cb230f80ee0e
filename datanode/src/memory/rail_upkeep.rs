//! The background task that keeps every region readable on all rails, and watches their links and addresses.
//!
//! A region's epoch begins on one rail. Each other rail joins the epoch once its reader, the endpoint through which
//! clients read, is open. A slow or dead card thus delays no other. The node gives out that rail's read key only if the
//! epoch is still current, so the key ends with the epoch (*Epochs are monotonic*).

use crate::memory::{claims::RailId, store::Store};
use quarry_fabric::{FabricError, Memory};
use std::{sync::Arc, time::Duration};
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

/// The size of the memory that clients write to test a rail. All rails share it.
pub(crate) const PROBE_TARGET_BYTES: u64 = 1 << 20;
/// How often links are checked, and a reader that could not be opened is tried again.
const PERIOD: Duration = Duration::from_secs(1);

/// Runs until cancelled. A node that can have only one rail has no `probe_memory`.
pub(crate) async fn run(store: Arc<Store>, probe_memory: Option<Arc<Memory>>) {
    let mut rail_tasks = JoinSet::new();
    loop {
        if let Some(memory) = &probe_memory
            && store.rails().are_several()
        {
            // Rails are only ever appended, so this starts one task for each new rail.
            for (rail, _) in store.rails().iter().skip(rail_tasks.len()) {
                rail_tasks.spawn(keep_open(Arc::clone(&store), rail, Arc::clone(memory)));
            }
        }
        sleep(PERIOD).await;
        let refreshing = Arc::clone(&store);
        let has_closed_readers = spawn_blocking(move || refreshing.rails().refresh()).await.unwrap_or(false);
        if has_closed_readers {
            // A rail has changed its address. The regions whose records name it must begin new epochs.
            store.wake_regions();
        }
    }
}

/// Opens the missing readers of `rail` and its probe target, until cancelled.
async fn keep_open(store: Arc<Store>, rail: RailId, probe_memory: Arc<Memory>) {
    let mut epochs = store.epochs();
    let mut last_error = None;
    loop {
        let opening = Arc::clone(&store);
        let memory = Arc::clone(&probe_memory);
        let error = spawn_blocking(move || open(&opening, rail, &memory)).await.ok().and_then(Result::err);
        if error != last_error
            && let Some(error) = &error
        {
            tracing::warn!(rail = rail.0, %error, "a rail cannot serve reads or probes, retrying");
        }
        last_error = error;
        // The next attempt follows a new epoch at once, and otherwise after `PERIOD`.
        drop(timeout(PERIOD, epochs.changed()).await);
    }
}

/// Makes one attempt to open what the rail lacks. A node that is shutting down opens no probe target. Blocks.
fn open(store: &Store, id: RailId, probe_memory: &Arc<Memory>) -> Result<(), FabricError> {
    store.join_epochs(id)?;
    match store.rails().get(id) {
        Some(rail) if !store.is_stopping() => rail.open_probe_target(probe_memory),
        _ => Ok(()),
    }
}

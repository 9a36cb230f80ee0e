//! Keeps every region readable on all rails, and watches the links and addresses.
//!
//! A region's epoch begins on one rail. Each other rail joins it when its reader is open, so a slow or dead card delays no
//! other. Its key is given out only if the epoch still lasts then, and so ends with it (*Epochs are monotonic*).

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
    let mut keepers = JoinSet::new();
    loop {
        if let Some(memory) = &probe_memory
            && store.rails().are_several()
        {
            for (rail, _) in store.rails().iter().skip(keepers.len()) {
                keepers.spawn(keep_open(Arc::clone(&store), rail, Arc::clone(memory)));
            }
        }
        sleep(PERIOD).await;
        let refreshing = Arc::clone(&store);
        if spawn_blocking(move || refreshing.rails().refresh()).await.unwrap_or(false) {
            store.wake_regions();
        }
    }
}

/// Opens the missing readers of `rail` and its probe target, until cancelled.
async fn keep_open(store: Arc<Store>, rail: RailId, probe_memory: Arc<Memory>) {
    let mut epochs = store.epochs();
    let mut last = None;
    loop {
        let (opening, memory) = (Arc::clone(&store), Arc::clone(&probe_memory));
        let error = spawn_blocking(move || open(&opening, rail, &memory)).await.ok().and_then(Result::err);
        if let Some(error) = error.as_ref().filter(|_| error != last) {
            tracing::warn!(rail = rail.0, %error, "a rail cannot serve reads or probes, retrying");
        }
        last = error;
        drop(timeout(PERIOD, epochs.changed()).await);
    }
}

fn open(store: &Store, id: RailId, probe_memory: &Arc<Memory>) -> Result<(), FabricError> {
    store.join_epochs(id)?;
    match store.rails().get(id) {
        Some(rail) if !store.is_draining() => rail.open_probe_target(probe_memory),
        _ => Ok(()),
    }
}

//! Keeps every region readable on the further rails, and watches the links.
//!
//! A region's epoch begins on rail 0. Each other rail joins it when its reader is open, so a slow or dead card delays no
//! other. Its key is given out only if the epoch still lasts then, and so ends with it (*Epochs are monotonic*).

use crate::memory::{claims::RailId, store::Store};
use std::{sync::Arc, time::Duration};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// How often links are checked, and a reader that could not be opened is tried again.
const PERIOD: Duration = Duration::from_secs(1);

/// Runs until cancelled.
pub(crate) async fn watch_links(store: Arc<Store>) {
    loop {
        sleep(PERIOD).await;
        let store = Arc::clone(&store);
        drop(spawn_blocking(move || store.rails().check_links()).await);
    }
}

/// Opens the missing readers of `rail`, until cancelled.
pub(crate) async fn keep_readable(store: Arc<Store>, rail: RailId) {
    let mut epochs = store.epochs();
    let mut last = None;
    loop {
        let opening = Arc::clone(&store);
        let error = spawn_blocking(move || opening.join_epochs(rail)).await.ok().and_then(Result::err);
        if let Some(error) = error.as_ref().filter(|_| error != last) {
            tracing::warn!(rail = rail.0, %error, "a rail cannot serve reads, retrying");
        }
        last = error;
        drop(timeout(PERIOD, epochs.changed()).await);
    }
}

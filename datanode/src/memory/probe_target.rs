//! Opens the probe target of a node with one rail on request, so that a client without read keys can test the fabric.
//!
//! It takes a port and an endpoint, and only a diagnosis needs it, so it closes again. `rail_upkeep` keeps those of a
//! node with several rails open.

use crate::memory::store::Store;
use quarry_fabric::Memory;
use quarry_proto::v1;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// Enough for the test of a path. Only rails are compared with more.
const BYTES: usize = 16 << 10;
/// The target closes after one to two such periods without a request.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// The probe target of a node's only rail.
pub(crate) struct SoleProbeTarget {
    store: Arc<Store>,
    /// `None` while the target is closed. Locked while it opens or closes.
    requested_at: Mutex<Option<Instant>>,
}

impl SoleProbeTarget {
    pub(crate) fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self { store, requested_at: Mutex::default() })
    }

    /// Opens the target unless it is open. `None` if the node has several rails, is stopping, or lacks a port.
    pub(crate) async fn open(self: &Arc<Self>) -> Option<v1::ProbeTarget> {
        let this = Arc::clone(self);
        spawn_blocking(move || this.open_blocking()).await.ok()?
    }

    fn open_blocking(self: &Arc<Self>) -> Option<v1::ProbeTarget> {
        let mut requested_at = self.requested_at.blocking_lock();
        if self.store.rails().are_several() || self.store.is_stopping() {
            return None;
        }
        let rail = self.store.rails().first();
        if let Err(error) = Memory::allocate(BYTES).and_then(|memory| rail.open_probe_target(&memory)) {
            tracing::warn!(%error, "the probe target cannot be opened");
            return None;
        }
        if requested_at.replace(Instant::now()).is_none() {
            tokio::spawn(Self::close_when_idle(Arc::downgrade(self)));
        }
        rail.probe_target()
    }

    async fn close_when_idle(this: Weak<Self>) {
        loop {
            sleep(IDLE_PERIOD).await;
            let Some(this) = this.upgrade() else { return };
            if spawn_blocking(move || this.close_if_idle()).await.unwrap_or(true) {
                return;
            }
        }
    }

    /// Returns whether it was idle. Blocks.
    fn close_if_idle(&self) -> bool {
        let mut requested_at = self.requested_at.blocking_lock();
        let is_idle = requested_at.take_if(|at| at.elapsed() >= IDLE_PERIOD).is_some();
        if is_idle {
            self.store.rails().first().close_probe_target();
        }
        is_idle
    }
}

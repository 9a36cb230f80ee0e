//! Sends readiness, watchdog and shutdown notifications to systemd (`Type=notify`) if `NOTIFY_SOCKET` is set.
//!
//! Readiness follows `/readyz`, except that a meta node without a cluster also counts as started. Otherwise starting
//! the nodes of a new cluster would block until the operator bootstraps it.

use crate::http::Health;
use sd_notify::NotifyState;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::interval};

/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reports this process's state to the service manager until dropped.
pub(crate) struct ServiceManager {
    work: JoinSet<()>,
    stopping: Arc<AtomicBool>,
}

impl ServiceManager {
    /// Reports that the node is starting.
    pub(crate) fn starting() -> Self {
        notify(&[NotifyState::Status("the node is recovering")]);
        Self { work: JoinSet::new(), stopping: Arc::default() }
    }

    /// Starts a task that reports readiness once, then status changes, and sends watchdog pings.
    pub(crate) fn follow(&mut self, health: Health) {
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            self.work.spawn(follow(health, Arc::clone(&self.stopping)));
        }
    }

    /// Reports that the node is shutting down. Watchdog pings continue.
    pub(crate) fn stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        notify(&[NotifyState::Stopping, NotifyState::Status("the node is shutting down")]);
    }
}

async fn follow(health: Health, stopping: Arc<AtomicBool>) {
    // Ping twice per watchdog period, as systemd advises, but no faster than the poll interval.
    let mut watchdog = sd_notify::watchdog_enabled().map(|span| interval((span / 2).max(POLL_INTERVAL)));
    let mut polls = interval(POLL_INTERVAL);
    let mut ready = false;
    let mut last = String::new();
    loop {
        tokio::select! {
            _ = polls.tick() => {}
            () = tick(&mut watchdog) => {
                // A failed node stops pinging, so that the watchdog fires.
                if health.alive().is_ok() {
                    notify(&[NotifyState::Watchdog]);
                }
                continue;
            }
        }
        if stopping.load(Ordering::Relaxed) {
            continue;
        }
        let state = health.ready();
        let now = state.as_ref().map_or_else(|why| format!("waits: {why}"), |()| "serves".to_owned());
        let first = !ready && (state.is_ok() || health.awaits_cluster());
        if first {
            ready = true;
            notify(&[NotifyState::Ready, NotifyState::Status(&now)]);
        } else if now != last {
            notify(&[NotifyState::Status(&now)]);
        }
        last = now;
    }
}

async fn tick(watchdog: &mut Option<tokio::time::Interval>) {
    match watchdog {
        Some(watchdog) => {
            watchdog.tick().await;
        }
        None => std::future::pending().await,
    }
}

/// Sends a notification. A failure is only logged, so that the node keeps serving.
pub fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}

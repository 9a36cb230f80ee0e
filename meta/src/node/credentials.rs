//! Drains this node while its TLS certificate is invalid.
//!
//! Raft links outlive a certificate, so its owner would keep leading although no client can connect to it. This task
//! only starts and ends the drain; `leadership.rs` transfers the leaderships. A drain that an operator started earlier
//! stays after the renewal.

use crate::{config::MetaConfig, members::leadership::Leaderships};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Time between two checks. Certificates expire on whole seconds.
const PERIOD: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(crate) async fn drain_while_invalid(config: Arc<MetaConfig>, leaderships: Arc<Leaderships>) {
    let mut started_drain = false;
    loop {
        sleep(PERIOD).await;
        match config.trust.check_validity() {
            Err(reason) if !leaderships.is_draining() => {
                tracing::error!(reason, "certificate is invalid: transferring all leaderships");
                started_drain = true;
                // `Leaderships::run` retries the transfers that fail here.
                leaderships.drain(Instant::now() + config.timing.election_max).await;
            }
            Ok(()) if started_drain => {
                tracing::info!("certificate is valid again: accepting leaderships");
                started_drain = false;
                leaderships.undo_drain();
            }
            Ok(()) | Err(_) => {}
        }
    }
}

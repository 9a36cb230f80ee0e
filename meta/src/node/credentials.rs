//! Refuses revoked credentials, and drains this node while its own TLS certificate is invalid.
//!
//! Raft links outlive a certificate, so its owner would keep leading although no client can connect to it. A task here
//! only starts and ends the drain; `leadership.rs` transfers the leaderships. A drain that an operator started earlier
//! stays after the renewal.

use crate::{calls::gate::Gate, config::MetaConfig, members::leadership::Leaderships, replica::hosted::Hosted};
use quarry_meta_state::Directory;
use quarry_trust::Trust;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Time between two checks. Certificates expire on whole seconds.
const PERIOD: Duration = Duration::from_secs(1);

/// Passes the revocation list of the local replica to `trust`: before it returns, so that the listener starts with it,
/// and then for as long as the future runs.
///
/// After a restore, the list may be outdated until a data node has registered. `gate` is held so long, and opens only
/// after `trust` has that node's list.
pub(crate) fn follow_revocations(
    directory: Arc<Hosted<Directory>>,
    trust: Trust,
    gate: Arc<Gate>,
) -> impl Future<Output = ()> {
    let has_tls = trust.identity().is_some();
    let mut changes = directory.watch();
    let mut passed = None;
    let mut pass_on = move || {
        let (list, may_be_outdated) = directory.read(|state| {
            let list = state.revocations().map(|list| &list.statement);
            (list.filter(|list| Some(list.number) != passed).cloned(), !state.awaited_data_nodes().is_empty())
        });
        if let Some(list) = list {
            passed = Some(list.number);
            trust.revoke(list.serials);
        }
        gate.hold(has_tls && may_be_outdated);
    };
    pass_on();
    async move {
        while changes.changed().await.is_ok() {
            pass_on();
        }
    }
}

/// Runs until dropped.
pub(crate) async fn drain_while_invalid(config: Arc<MetaConfig>, leaderships: Arc<Leaderships>) {
    let mut started_drain = false;
    loop {
        sleep(PERIOD).await;
        match config.trust.check_validity() {
            Err(reason) if !leaderships.is_drain_requested() => {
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

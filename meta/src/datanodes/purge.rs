//! Removes the copies that revoked keys signed. A `cache` value ends with its last copy; a durable one keeps its pages.
//!
//! The shard plans the commands and this task proposes them. Each shard's leader reads the revocation list from its
//! local directory replica.
//!
//! The removal of a pinned value that also has a valid copy is *deferred* until its pin ends.

use crate::replica::hosted::{Hosted, PROPOSAL_TIMEOUT};
use futures::future::join_all;
use quarry_meta_state::{Directory, Shard, shard::RevokedValue};
use quarry_proto::refusal::Refusal;
use quarry_wire::backoff::Backoff;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Interval of the check for a new leadership, and the first pause between two scans.
const POLL: Duration = Duration::from_millis(200);
/// The pauses between scans while revoked copies remain.
const RETRY: Backoff = Backoff::new(POLL, Duration::from_secs(2));
/// The pauses between scans that find none.
const RESCAN: Backoff = Backoff::new(POLL, Duration::from_secs(600));
/// Pause between two scans of [`wait`].
const WAIT_PAUSE: Duration = Duration::from_millis(25);
/// Values that are removed at once. The proposer's queue keeps room for clients.
const VALUES_IN_FLIGHT: usize = 256;

/// Purges a shard while this node leads it. Ends with the directory's group.
///
/// A new list or term starts a scan at once. Scans repeat with backoff, because a commit that was verified before the
/// revocation can be applied after it.
pub(crate) async fn run(directory: Arc<Hosted<Directory>>, shard: Arc<Hosted<Shard>>) {
    let mut changes = directory.watch();
    let mut scanned = None;
    let mut pause = Duration::ZERO;
    let mut due = Instant::now();
    loop {
        changes.mark_unchanged();
        let number = directory.read(|state| state.revocations().map(|list| list.statement.number));
        // The number of the revocation list and this node's term, or `None` if there is no list or it does not lead.
        let current = number.and_then(|number| Some((number, shard.leads().ok()?)));
        if current != scanned {
            (scanned, pause, due) = (current, Duration::ZERO, Instant::now());
        }
        if current.is_some() && due <= Instant::now() {
            let values = scan(&directory, &shard).await;
            if let Err(refusal) = remove(&shard, &values).await {
                tracing::debug!(group = %shard.id(), %refusal, "failed to remove revoked copies");
            }
            pause = if values.is_empty() { RESCAN.after(pause) } else { RETRY.after(pause) };
            due = Instant::now() + pause;
        }
        let idle = if number.is_some() { POLL } else { RESCAN.max };
        if let Ok(Err(_)) = timeout(idle, changes.changed()).await {
            return;
        }
    }
}

/// Waits until this node's replica of the shard is purged. Returns false at the deadline.
pub(crate) async fn wait(directory: &Hosted<Directory>, shard: &Hosted<Shard>, deadline: Instant) -> bool {
    let purged = async {
        while !scan(directory, shard).await.iter().all(RevokedValue::is_deferred) {
            sleep(WAIT_PAUSE).await;
        }
    };
    timeout_at(deadline, purged).await.is_ok()
}

async fn scan(directory: &Hosted<Directory>, shard: &Hosted<Shard>) -> Vec<RevokedValue> {
    let serials = directory.read(|state| state.revocations().map(|list| list.statement.serials.clone()));
    let serials = serials.unwrap_or_default();
    let state = shard.frozen();
    // The task is cancelled only when the runtime shuts down.
    tokio::task::spawn_blocking(move || state.revoked_values(&serials)).await.unwrap_or_default()
}

async fn remove(shard: &Hosted<Shard>, values: &[RevokedValue]) -> Result<(), Refusal> {
    for chunk in values.chunks(VALUES_IN_FLIGHT) {
        let at = shard.log_now()?;
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let commands: Vec<_> = chunk.iter().flat_map(|value| value.removal(at)).collect();
        // The shard refuses a command if the value changed since the scan. The next scan finds any copy that remains.
        for result in join_all(commands.into_iter().map(|command| shard.propose(command, deadline))).await {
            result?;
        }
    }
    let values = values.iter().filter(|value| !value.is_deferred()).count();
    if values > 0 {
        tracing::warn!(group = %shard.id(), values, "removed copies signed by revoked keys");
    }
    Ok(())
}

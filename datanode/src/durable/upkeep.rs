//! The journal's status, the reports of its faults, and the scrub that finds damage before a reader does.

use super::reporter::Reporter;
use crate::{
    journal::{Health, Journal, JournalError, Pace},
    metrics::Meters,
};
use quarry_proto::v1::{self, journal_status::State};
use quarry_wire::backoff::Backoff;
use std::{num::NonZeroU64, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// How often the journal is checked for a failure and for new damage.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pauses before successive scrub passes.
const SCRUB_PAUSES: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(6 * 3600));
const SCRUB_STEP_BYTES: u64 = 1 << 20;

/// The journal's status, for heartbeats and `NodeStatus`.
pub(crate) fn status(journal: &Journal) -> v1::JournalStatus {
    let status = journal.status();
    let (state, fault) = match status.health {
        Health::Writable => (State::Writable, String::new()),
        Health::Slow => (State::Slow, String::new()),
        Health::Failed(fault) => (State::Failed, fault),
    };
    let pace = journal.pace();
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    v1::JournalStatus {
        is_encrypted: journal.is_encrypted(),
        state: state.into(),
        fault,
        capacity_bytes: status.capacity_bytes,
        live_bytes: status.live_bytes,
        free_bytes: if journal.is_volatile { 0 } else { status.free_bytes },
        reserved_bytes: status.reserved_bytes,
        pages: status.pages,
        damaged: status.damaged,
        written_bytes: status.written_bytes,
        cleaned_bytes: status.cleaned_bytes,
        is_volatile: journal.is_volatile,
        pace: Some(v1::JournalPace { small_write_us: micros(pace.small_write), mib_us: micros(pace.per_mib) }),
    }
}

/// Passes the usual pace of the cluster's disks from a heartbeat's reply to the journal.
pub(crate) fn record_reply(journal: &Journal, reply: &v1::HeartbeatReply) {
    if let Some(usual) = reply.usual_pace {
        let small_write = Duration::from_micros(usual.small_write_us);
        journal.set_usual_pace(Pace { small_write, per_mib: Duration::from_micros(usual.mib_us) });
    }
}

/// Logs the journal's failure and reports its damaged pages, until cancelled.
pub(crate) async fn watch_faults(journal: Journal, reporter: Arc<Reporter>) {
    let mut has_failed = false;
    loop {
        if !has_failed && let Health::Failed(fault) = journal.status().health {
            tracing::error!(
                fault,
                "the journal failed, so durable writes are refused: fix the disk and restart the node"
            );
            has_failed = true;
        }
        reporter.check_damage();
        sleep(CHECK_INTERVAL).await;
    }
}

/// Verifies all pages in repeated passes, until cancelled.
pub(crate) async fn scrub(journal: Journal, bytes_per_second: NonZeroU64, meters: Arc<Meters>) {
    let mut pause = SCRUB_PAUSES.first;
    loop {
        sleep(pause).await;
        if journal.status().pages == 0 {
            continue;
        }
        if let Err(error) = scrub_pass(&journal, bytes_per_second, &meters).await {
            tracing::warn!(%error, "scrub pass abandoned");
        }
        pause = SCRUB_PAUSES.after(pause);
    }
}

async fn scrub_pass(journal: &Journal, bytes_per_second: NonZeroU64, meters: &Meters) -> Result<(), JournalError> {
    let mut cursor = None;
    loop {
        let began = Instant::now();
        let step = journal.scrub(cursor, SCRUB_STEP_BYTES.min(bytes_per_second.get())).await?;
        meters.scrubbed(step.bytes);
        sleep_until(began + Duration::from_micros(step.bytes * 1_000_000 / bytes_per_second)).await;
        cursor = step.next;
        if cursor.is_none() {
            return Ok(());
        }
    }
}

//! Reads durable values that have no readable copy in memory from their holders' journals.
//!
//! A *round* locates all unfinished gets and tries each available holder once. Only the shard decides that a value is
//! absent or lost: a holder that lacks its page leaves the get to the next round, which sees a replace or a delete.

pub(crate) mod locate;
pub(crate) mod page;

use crate::{
    endpoints::transfer_time,
    error::GetError,
    read::{
        check::CopyError,
        pending::{PendingGet, State, VerifiedValue, check_fit, final_error},
    },
    session::{Session, retry},
    types::Availability,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use locate::{Located, locate};
use page::PageRead;
use parking_lot::Mutex;
use quarry_wire::{
    backoff::Backoff,
    ids::{NamespaceId, NodeId},
    key::Key,
    page::Page,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

/// Maximum concurrent page reads of one client, and of one call.
const READS_MAX: usize = 32;
const READS_PER_CALL_MAX: usize = 8;
/// How long a holder is tried last after a failed read.
const SUSPECT_PERIOD: Duration = Duration::from_secs(10);
/// Longest pause between rounds. It bounds the delay after a holder's return.
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct JournalReader {
    session: Arc<Session>,
    window: Semaphore,
    /// Rotates the first holder, which spreads reads over the disks.
    turn: AtomicUsize,
    /// The last failed read of each holder. Separate from the fabric's failures: a bad disk does not affect memory.
    failed: Mutex<BTreeMap<NodeId, Instant>>,
}

impl JournalReader {
    pub(crate) fn new(session: Arc<Session>) -> Self {
        let turn = AtomicUsize::new(usize::try_from(session.options.entropy.bits() % 1024).expect("below 1024"));
        Self { session, window: Semaphore::new(READS_MAX), turn, failed: Mutex::default() }
    }

    /// Runs round number `round`, counted from 0. Returns true, after a pause, if another round should follow.
    pub(crate) async fn round(
        &self,
        namespace: NamespaceId,
        gets: &mut [PendingGet],
        round: u32,
        deadline: Instant,
    ) -> bool {
        let unfinished: Vec<&mut PendingGet> = gets.iter_mut().filter(|get| !get.is_done()).collect();
        if unfinished.is_empty() || Instant::now() >= deadline {
            return false;
        }
        let keys: Vec<Key> = unfinished.iter().map(|get| get.key.clone()).collect();
        let located = locate(&self.session.control, namespace, &keys, deadline).await;
        let mut reads = FuturesUnordered::new();
        for (get, located) in unfinished.into_iter().zip(located) {
            let Some(located) = readable(get, located) else { continue };
            if reads.len() == READS_PER_CALL_MAX {
                reads.next().await;
            }
            reads.push(self.read(get, located, round, deadline));
        }
        while reads.next().await.is_some() {}
        drop(reads);
        let pause = retry::pause(round).min(PAUSE_MAX);
        let again = !gets.iter().all(PendingGet::is_done) && Instant::now() + pause < deadline;
        if again {
            self.session.control.pause(pause).await;
        }
        again
    }

    /// Tries the journals once, unless a node has the value in memory or is loading it.
    pub(crate) async fn read_cold(&self, namespace: NamespaceId, get: &mut PendingGet, deadline: Instant) {
        let located = locate(&self.session.control, namespace, slice::from_ref(&get.key), deadline).await.pop();
        let is_cold = |it: &Located| it.status.resident.is_empty() && it.status.availability != Availability::Loading;
        if let Some(located) = located.and_then(|located| readable(get, located)).filter(is_cold) {
            self.read(get, located, 0, deadline).await;
        }
    }

    /// Tries the available holders in turn.
    async fn read(&self, get: &mut PendingGet, Located { status, mut pages }: Located, round: u32, deadline: Instant) {
        let permit = timeout_at(deadline, self.window.acquire()).await;
        if permit.is_err() || Instant::now() >= deadline {
            get.last.get_or_insert(CopyError::WindowFull);
            return;
        }
        self.rank(&mut pages);
        let Session { control, counters, options, .. } = &*self.session;
        let len = usize::try_from(status.payload_bytes).expect("a slot's bytes fit in a usize");
        let mut owned = vec![0; if get.into.is_some() { 0 } else { len }];
        let mut corrupt = 0;
        for (tried, (node, page)) in pages.iter().enumerate() {
            let now = Instant::now();
            let usual = options.attempt_timeout + transfer_time(len);
            let until = now + attempt_time(usual, round, deadline.saturating_duration_since(now), pages.len() - tried);
            let payload = get.into.as_mut().map_or(&mut owned[..], |buffer| &mut buffer.bytes()[..len]);
            let Err(error) = (PageRead { control, node: *node, page, until }).fill(payload).await else {
                counters.meters.record_journal_read(status.payload_bytes);
                get.state = State::Done(Ok(Some(VerifiedValue { version: status.version, len, bytes: owned.into() })));
                return;
            };
            tracing::debug!(key = %get.key, ?error, "page read failed");
            if matches!(error, CopyError::Corrupt { .. }) {
                counters.damaged.add(1);
                corrupt += 1;
            }
            if !matches!(error, CopyError::Missing { .. }) {
                self.failed.lock().insert(*node, Instant::now());
            }
            get.last = Some(error);
        }
        if corrupt == status.journaled.len() {
            get.state = State::Done(Err(final_error(get.last.take())));
        }
    }

    /// Puts the holders in the order in which to try them.
    fn rank(&self, pages: &mut [(NodeId, Page)]) {
        pages.rotate_left(self.turn.fetch_add(1, Ordering::Relaxed) % pages.len());
        let mut failed = self.failed.lock();
        failed.retain(|_, at| at.elapsed() < SUSPECT_PERIOD);
        pages.sort_by_key(|(node, _)| failed.get(node).copied());
    }
}

/// Applies the shard's reply to `get`. Returns the value if it has a page to read now.
fn readable(get: &mut PendingGet, located: Result<Option<Located>, GetError>) -> Option<Located> {
    let located = located.map_err(|error| get.fail(error)).ok()?;
    if get.pinned.is_some() && get.pinned != located.as_ref().map(|it| it.status.version) {
        // Journals keep only the current version, so the failure of the pinned copies is final.
        get.state = State::Done(Err(final_error(get.last.take())));
        return None;
    }
    let Some(located) = located else {
        get.state = State::Done(Ok(None));
        return None;
    };
    let status = &located.status;
    if status.availability == Availability::Lost {
        get.fail(GetError::Lost { version: status.version });
    } else if let Err(error) = check_fit(get.into.as_ref(), status.payload_bytes) {
        get.fail(error);
    } else if !located.pages.is_empty() {
        return Some(located);
    } else if status.availability == Availability::Waiting || get.last.is_none() {
        let holders: BTreeSet<NodeId> =
            status.journaled.iter().map(|it| it.node).chain(status.resident.iter().copied()).collect();
        get.last = Some(CopyError::Waiting { holders: holders.into_iter().collect() });
    }
    None
}

/// The timeout of one attempt. It doubles with each round, so that a slow disk succeeds eventually, but leaves each of
/// the `untried` holders an equal share of the time that is `left`.
fn attempt_time(usual: Duration, round: u32, left: Duration, untried: usize) -> Duration {
    Backoff::new(usual, usual.saturating_mul(4)).delay(round).min(left / u32::try_from(untried).unwrap_or(u32::MAX))
}

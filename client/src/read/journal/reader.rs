//! Reads durable values that have no readable copy in memory from their holders' journals.
//!
//! A *round* locates all unfinished gets and tries each available holder once. Only the shard decides that a value is
//! absent or lost: a holder that lacks its page leaves the get to the next round, which sees a replace or a delete.
//! The read loop in `read/reader.rs` starts the rounds.

use super::{
    holders::KnownHolders,
    locate::{Located, locate},
    page::PageRead,
};
use crate::{
    checksum,
    endpoints::transfer_time,
    error::GetError,
    limits::deadline::Deadline,
    read::{
        check::CopyError,
        pending::{PendingGet, State, VerifiedValue, check_fit, final_error},
        scatter::Scatter,
        staged::{Partial, StagedReader},
    },
    session::{Session, retry},
    types::Availability,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_wire::{
    backoff::Backoff,
    ids::{NamespaceId, NodeId},
    key::Key,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    slice,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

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
    staged: Arc<StagedReader>,
    window: Semaphore,
    /// Rotates the first holder, which spreads reads over the disks.
    rotation: AtomicUsize,
    /// The last failed read of each holder. Separate from the fabric's failures: a bad disk does not affect memory.
    failed: Mutex<BTreeMap<NodeId, Instant>>,
    /// The reads in flight at each holder.
    busy: Mutex<BTreeMap<NodeId, usize>>,
    pub(crate) holders: KnownHolders,
}

/// Which holder a read tries first, among the nearest that have not failed.
#[derive(Clone, Copy)]
enum Choice {
    /// The one with this number.
    Numbered(usize),
    /// The one with the fewest reads in flight, counted from this number. That keeps all links at work, and gives a slow
    /// one fewer pages.
    LeastBusy(usize),
}

/// Counts a read at a holder until it is dropped.
struct Busy<'a> {
    reader: &'a JournalReader,
    node: NodeId,
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        *self.reader.busy.lock().entry(self.node).or_default() -= 1;
    }
}

impl JournalReader {
    pub(crate) fn new(session: Arc<Session>, staged: Arc<StagedReader>) -> Self {
        let rotation = AtomicUsize::new(usize::try_from(session.options.entropy.bits() % 1024).expect("below 1024"));
        Self {
            session,
            staged,
            window: Semaphore::new(READS_MAX),
            rotation,
            failed: Mutex::default(),
            busy: Mutex::default(),
            holders: KnownHolders::default(),
        }
    }

    /// Runs round number `round`, counted from 0. Returns true, after a pause, if another round should follow.
    pub(crate) async fn round(
        &self,
        namespace: NamespaceId,
        gets: &mut [PendingGet],
        round: u32,
        deadline: &Deadline,
    ) -> bool {
        let unfinished: Vec<&mut PendingGet> = gets.iter_mut().filter(|get| !get.is_done()).collect();
        if unfinished.is_empty() || deadline.left().is_zero() {
            return false;
        }
        let keys: Vec<Key> = unfinished.iter().map(|get| get.key.clone()).collect();
        let located = locate(&self.session.control, namespace, &keys, deadline.at()).await;
        let mut reads = FuturesUnordered::new();
        for (get, located) in unfinished.into_iter().zip(located) {
            let Some(located) = readable(get, located) else { continue };
            if reads.len() == READS_PER_CALL_MAX {
                reads.next().await;
            }
            let first = Choice::Numbered(self.rotation.fetch_add(1, Ordering::Relaxed));
            reads.push(self.read(get, located, first, None, round, deadline));
        }
        while reads.next().await.is_some() {}
        drop(reads);
        let pause = retry::pause(round).min(PAUSE_MAX);
        let again = !gets.iter().all(PendingGet::is_done) && pause < deadline.left();
        if again {
            self.session.control.pause(pause).await;
        }
        again
    }

    /// Tries the journals once for a page of an object, or for a `range` of it.
    ///
    /// Does not read a whole page that a node has in memory or is loading, so that the caller reads that copy. A range
    /// always comes from a journal, because a descriptor has only the checksum of the whole page.
    pub(crate) async fn read_page(
        &self,
        namespace: NamespaceId,
        get: &mut PendingGet,
        known: Option<Located>,
        range: Option<Range<u64>>,
        deadline: &Deadline,
    ) {
        let located = match known {
            Some(known) => Some(Ok(Some(known))),
            None => locate(&self.session.control, namespace, slice::from_ref(&get.key), deadline.at()).await.pop(),
        };
        let is_wanted = |Located { status, .. }: &Located| match &range {
            Some(range) => range.end <= status.payload_bytes,
            None if self.staged.traffic.avoids_memory() => true,
            None => status.resident.is_empty() && status.availability != Availability::Loading,
        };
        if let Some(located) = located
            && let Some(located) = readable(get, located)
            && is_wanted(&located)
        {
            // All clients prefer the same holder, so that they share one read of its disk.
            let number = checksum::of(get.key.as_bytes()) as usize;
            let first = if range.is_some() { Choice::Numbered(number) } else { Choice::LeastBusy(number) };
            self.read(get, located, first, range, 0, deadline).await;
        }
    }

    /// Tries the available holders in order. The value that results has the bytes of `range`, but the page's length.
    async fn read(
        &self,
        get: &mut PendingGet,
        located: Located,
        first: Choice,
        range: Option<Range<u64>>,
        round: u32,
        deadline: &Deadline,
    ) {
        let wanted_bytes = range.as_ref().map_or(located.status.payload_bytes, |range| range.end - range.start);
        self.staged.prepare(wanted_bytes, deadline.at()).await;
        let permit = deadline.behind(&self.staged.traffic.reads, self.window.acquire()).await;
        if permit.is_none() || deadline.left().is_zero() {
            get.last.get_or_insert(CopyError::WindowFull);
            return;
        }
        let Located { status, pages } = self.ranked(located, first);
        let Session { control, counters, options, .. } = &*self.session;
        let len = usize::try_from(status.payload_bytes).expect("a slot's bytes fit in a usize");
        let mut corrupt = 0;
        let stall_timeout = stall_timeout(options.attempt_timeout + transfer_time(len), round);
        let mut partial = Partial::default();
        let mut furthest = 0;
        let mut untried: VecDeque<_> = pages.iter().collect();
        while let Some(holder @ (node, page)) = untried.pop_front() {
            let _busy = self.count_read(*node);
            let now = Instant::now();
            // Each holder gets an equal share of the time.
            let holders = u32::try_from(untried.len() + 1).unwrap_or(u32::MAX);
            let share = deadline.left() / holders;
            let until = now + deadline.end().saturating_duration_since(now) / holders;
            let staged = &self.staged;
            let range = range.clone();
            let read = PageRead { control, staged, node: *node, page, range, stall_timeout, share, until, deadline };
            let error = match read.read(&mut partial, get.into.as_mut().map(Scatter::single)).await {
                Ok(None) => {
                    // The holder is slow. Another may continue, and no byte is sent twice.
                    let better = untried.iter().take_while(|(other, _)| self.is_worth_a_move(*node, *other)).count();
                    untried.insert(better, holder);
                    furthest = furthest.max(partial.done);
                    continue;
                }
                Ok(Some(bytes)) => {
                    counters.meters.record_journal_read(wanted_bytes);
                    let value = VerifiedValue { version: status.version, len, crc: status.payload_crc, bytes };
                    get.state = State::Done(Ok(Some(value)));
                    return;
                }
                Err(error) => error,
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

            // A stream that broke after new bytes is worth continuing.
            if partial.done > furthest {
                furthest = partial.done;
                untried.push_back(holder);
            } else {
                deadline.record_failure();
            }
        }
        if corrupt == status.journaled.len() {
            get.state = State::Done(Err(final_error(get.last.take())));
        }
    }

    /// Puts the holders in the order in which to try them. The sorts are stable, so the last one weighs most: holders
    /// without a recent failure come first, among them the nearest, and `first` breaks the ties.
    fn ranked(&self, mut located: Located, first: Choice) -> Located {
        let (Choice::Numbered(number) | Choice::LeastBusy(number)) = first;
        let holders = located.pages.len();
        located.pages.rotate_left(number % holders);
        if matches!(first, Choice::LeastBusy(_)) {
            let busy = self.busy.lock();
            located.pages.sort_by_key(|(node, _)| busy.get(node).copied().unwrap_or(0));
        }
        let view = self.session.control.view().read();
        located.pages.sort_by_key(|(node, _)| view.distance(*node, &self.session.locality));
        drop(view);
        let mut failed = self.failed.lock();
        failed.retain(|_, at| at.elapsed() < SUSPECT_PERIOD);
        located.pages.sort_by_key(|(node, _)| failed.get(node).copied());
        located
    }

    /// Whether a slow read should continue at another holder, which must then read the page from its own disk. If reads
    /// pile up there too, all links are full. And where clients queue, a read that moved would pass them.
    fn is_worth_a_move(&self, from: NodeId, to: NodeId) -> bool {
        let reads = |node| self.busy.lock().get(&node).copied().unwrap_or(0);
        let has_failed = self.failed.lock().contains_key(&to);
        !has_failed && !self.staged.traffic.has_queued() && 2 * reads(to) < reads(from)
    }

    fn count_read(&self, node: NodeId) -> Busy<'_> {
        *self.busy.lock().entry(node).or_default() += 1;
        Busy { reader: self, node }
    }
}

/// Applies the shard's reply to `get`. Returns the value if it has a page to read now.
fn readable(get: &mut PendingGet, located: Result<Option<Located>, GetError>) -> Option<Located> {
    let located = match located {
        Ok(located) => located,
        Err(error) => {
            get.fail(error);
            return None;
        }
    };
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

/// How long a holder may send nothing. It doubles with each round, so that a slow disk succeeds eventually.
fn stall_timeout(usual: Duration, round: u32) -> Duration {
    Backoff::new(usual, usual.saturating_mul(4)).delay(round)
}

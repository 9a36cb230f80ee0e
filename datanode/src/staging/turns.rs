//! Limits how many clients read pages from this node at once. The others wait in order.
//!
//! Hundreds of connections on one full link lose so many packets that some stall for seconds. Their readers then take
//! the node for dead, and ask again. So a read needs a *turn*, which lasts until its bytes have left the node.
//!
//! The limit counts clients, because the pages of one client share its connections. It grows with the rate at which
//! bytes leave, so that readers with slow links of their own do not leave the node idle.

use super::table::{TICKET_DURATION, Ticket};
use parking_lot::Mutex;
use quarry_fabric::Activity;
use std::{collections::BTreeMap, num::NonZeroU64, pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex as AsyncMutex, Notify, oneshot},
    time::{Instant, sleep, timeout},
};

/// So many clients may always read.
const READERS_MIN: usize = 8;
/// Each multiple of this rate admits one more. TCP begins to stall at about a fifth of it.
const READER_BYTES_PER_SECOND: f64 = 1_048_576.0;
/// The time over which the rate is averaged.
const RATE_PERIOD: Duration = Duration::from_secs(2);
/// The first read of the queue waits no longer, so that a few readers that trickle cannot close the node.
const FIRST_WAIT_MAX: Duration = Duration::from_secs(5);
/// How often a waiting read checks that the queue advances.
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// How long a turn outlasts its ticket if the read continues, so that no other client takes its place in between.
const RENEWAL_TIME: Duration = Duration::from_millis(100);

/// A read that needs a turn.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) reader: NonZeroU64,
    pub(super) wanted_bytes: u64,
    /// How many of them the reader has already.
    pub(super) known_bytes: u64,
}

/// How far a read has come when it returns its ticket.
#[derive(Clone, Copy)]
pub(super) enum Progress {
    Complete,
    Partial { known_bytes: u64 },
}

#[derive(Default)]
pub(super) struct Turns {
    readers: Mutex<Readers>,
    /// Held by the first waiting read, which keeps them in order.
    queue: AsyncMutex<()>,
    ended: Notify,
    /// Tells the task that holds a ticket's turn of its release.
    tickets: Mutex<BTreeMap<Ticket, oneshot::Sender<Progress>>>,
}

/// Counts a client as reading, until it is dropped.
pub(crate) struct Turn {
    turns: Arc<Turns>,
    claim: Claim,
    began: Instant,
    /// The bytes that count as sent at its end. `None` while the page is read from the disk.
    sent_bytes: Option<u64>,
}

impl Turns {
    /// Waits for a turn, and meanwhile records in `activities` that the queue advances. A read that has begun goes on at
    /// once, because its page may soon leave the staging area.
    pub(super) async fn take(self: &Arc<Self>, claim: Claim, activities: &[&Activity]) -> Turn {
        if claim.known_bytes > 0 {
            return self.begin(claim);
        }

        let mut admitted = pin!(self.wait_in_order(claim));
        loop {
            if let Ok(turn) = timeout(CHECK_PERIOD, &mut admitted).await {
                return turn;
            }
            // A ticket or a stream soon ends unless it advances. Turns that wait for a hung disk are no progress.
            if self.readers.lock().sending > 0 {
                for activity in activities {
                    activity.record();
                }
            }
        }
    }

    pub(super) fn release(&self, ticket: Ticket, progress: Progress) {
        if let Some(holder) = self.tickets.lock().remove(&ticket) {
            _ = holder.send(progress);
        }
    }

    async fn wait_in_order(self: &Arc<Self>, claim: Claim) -> Turn {
        let _first = self.queue.lock().await;
        let room = async {
            while !self.readers.lock().admits(Instant::now(), claim.reader) {
                self.ended.notified().await;
            }
        };
        _ = timeout(FIRST_WAIT_MAX, room).await;
        self.begin(claim)
    }

    fn begin(self: &Arc<Self>, claim: Claim) -> Turn {
        *self.readers.lock().turns.entry(claim.reader).or_default() += 1;
        Turn { turns: Arc::clone(self), claim, began: Instant::now(), sent_bytes: None }
    }
}

impl Turn {
    /// Records that the bytes begin to leave. A ticket keeps the turn. Without one it is returned, for the stream.
    pub(super) fn start_sending(mut self, ticket: Option<Ticket>) -> Option<Self> {
        self.turns.readers.lock().sending += 1;
        self.sent_bytes = Some(self.claim.wanted_bytes - self.claim.known_bytes);
        let Some(ticket) = ticket else { return Some(self) };

        let (holder, released) = oneshot::channel();
        self.turns.tickets.lock().insert(ticket, holder);
        tokio::spawn(self.hold(ticket, released));
        None
    }

    async fn hold(mut self, ticket: Ticket, released: oneshot::Receiver<Progress>) {
        match timeout(TICKET_DURATION, released).await {
            Ok(Ok(Progress::Complete)) => {}
            Ok(Ok(Progress::Partial { known_bytes })) => {
                self.sent_bytes = Some(known_bytes.min(self.claim.wanted_bytes).saturating_sub(self.claim.known_bytes));
                sleep(RENEWAL_TIME).await;
            }
            Ok(Err(_)) | Err(_) => {
                self.sent_bytes = Some(0);
                self.turns.tickets.lock().remove(&ticket);
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.readers.lock().end(Instant::now(), self.claim.reader, self.began, self.sent_bytes);
        self.turns.ended.notify_one();
    }
}

/// Decides whether another client may read. No I/O and no clock.
#[derive(Default)]
struct Readers {
    /// The number of turns of each client that has any.
    turns: BTreeMap<NonZeroU64, usize>,
    /// The turns whose bytes are leaving.
    sending: usize,
    /// The moving average of the bytes sent per second, and when it was computed.
    rate: Option<(f64, Instant)>,
}

impl Readers {
    fn admits(&self, now: Instant, reader: NonZeroU64) -> bool {
        let further = (self.turns.len() + 1).saturating_sub(READERS_MIN);
        self.turns.contains_key(&reader) || further as f64 * READER_BYTES_PER_SECOND <= self.rate_at(now)
    }

    fn end(&mut self, now: Instant, reader: NonZeroU64, began: Instant, sent_bytes: Option<u64>) {
        let turns = self.turns.get_mut(&reader).expect("a turn is counted until it ends");
        *turns -= 1;
        if *turns == 0 {
            self.turns.remove(&reader);
        }

        if let Some(bytes) = sent_bytes {
            self.sending -= 1;
            // Long turns that end together must not look like a fast link.
            let period = RATE_PERIOD.max(now - began);
            self.rate = Some((self.rate_at(now) + bytes as f64 / period.as_secs_f64(), now));
        }
    }

    fn rate_at(&self, now: Instant) -> f64 {
        self.rate.map_or(0.0, |(rate, at)| rate / (now - at).div_duration_f64(RATE_PERIOD).exp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;

    const MIB: u64 = 1 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    fn page(reader: u64) -> Claim {
        Claim { reader: NonZeroU64::new(reader).unwrap(), wanted_bytes: 4 * MIB, known_bytes: 0 }
    }

    /// Clients 1 to 8 have a turn each.
    fn full() -> (Arc<Turns>, Vec<Turn>) {
        let turns = Arc::<Turns>::default();
        let held = (1..=8).map(|reader| turns.begin(page(reader))).collect();
        (turns, held)
    }

    fn stage(held: Vec<Turn>) {
        for (ticket, turn) in (1..).zip(held) {
            assert!(turn.start_sending(Some(Ticket(ticket))).is_none());
        }
    }

    async fn seconds_waited(turns: &Arc<Turns>, claim: Claim) -> u64 {
        let began = Instant::now();
        turns.take(claim, &[]).await;
        began.elapsed().as_secs()
    }

    /// Lets 256 clients read a page each at `mib_s`, which depends on how many read. Returns the most that did at once.
    async fn most_readers(mib_s: fn(f64) -> f64) -> usize {
        let turns = &Arc::<Turns>::default();
        let read = |reader| async move {
            let _turn = turns.take(page(reader), &[]).await.start_sending(None);
            let (mut left, mut most) = (4.0, 0);
            while left > 0.0 {
                sleep(SECOND / 10).await;
                let readers = turns.readers.lock().turns.len();
                left -= mib_s(readers as f64) / 10.0;
                most = most.max(readers);
            }
            most
        };
        join_all((1..=256).map(read)).await.into_iter().max().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn readers_wait_for_the_nodes_link_but_not_for_each_others() {
        let on_a_shared_link = most_readers(|readers| 4.0 / readers).await;
        assert!(on_a_shared_link <= 20, "{on_a_shared_link}");
        let on_their_own_links = most_readers(|_| 4.0).await;
        assert!(on_their_own_links >= 100, "{on_their_own_links}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_new_read_of_a_further_client_waits_and_not_for_ever() {
        let (turns, _held) = full();
        assert_eq!(seconds_waited(&turns, page(8)).await, 0);
        assert_eq!(seconds_waited(&turns, Claim { known_bytes: 1, ..page(9) }).await, 0);
        assert_eq!(seconds_waited(&turns, page(9)).await, 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_keeps_reading_does_not_pass_one_that_waits() {
        let (turns, _held) = full();
        assert_eq!(join_all([9, 8].map(|reader| seconds_waited(&turns, page(reader)))).await, [5, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_behind_a_hung_disk_reports_no_progress() {
        let ((turns, held), activity) = (full(), Activity::default());
        turns.take(page(9), &[&activity]).await;
        assert_eq!(activity.last_completion(), None);
        stage(held);
        turns.take(page(9), &[&activity]).await;
        assert!(activity.last_completion().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_ends_with_its_ticket_even_if_its_reader_has_died() {
        let (turns, held) = full();
        stage(held);
        turns.release(Ticket(1), Progress::Complete);
        turns.release(Ticket(2), Progress::Partial { known_bytes: MIB });
        for (pause, readers) in [(RENEWAL_TIME / 2, 7), (RENEWAL_TIME, 6), (TICKET_DURATION, 0)] {
            sleep(pause).await;
            assert_eq!(turns.readers.lock().turns.len(), readers);
        }
        assert!(turns.tickets.lock().is_empty());
    }
}

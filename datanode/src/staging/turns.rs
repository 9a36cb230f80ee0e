//! Makes the reads of pages wait for their turn on this node's link. `readers` decides when.
//!
//! Hundreds of connections on one full link lose so many packets that some stall for seconds. Their readers then take
//! the node for dead, and ask again. So a read needs a *turn*, which lasts until its bytes have left the node.

use super::{
    readers::{Claim, Place, Readers},
    table::{TICKET_DURATION, Ticket},
};
use parking_lot::Mutex;
use quarry_fabric::Activity;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

/// How often a waiting read checks the limits, which change with time, and that the queue advances.
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// How long a turn outlasts its ticket if the read continues, so that no other client takes its place in between.
const RENEWAL_TIME: Duration = Duration::from_millis(100);

/// How far a read has come when it returns its ticket.
#[derive(Clone, Copy)]
pub(super) enum Progress {
    Complete,
    Partial { known_bytes: u64 },
}

#[derive(Default)]
pub(super) struct Turns {
    pub(super) readers: Mutex<Readers<oneshot::Sender<Turn>>>,
    /// The turns whose bytes are leaving.
    sending: AtomicUsize,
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

/// A read's place in the queue, until it is dropped.
struct Waiting<'a>(&'a Turns, Claim, Place);

impl Turns {
    /// Waits for a turn, and meanwhile records in `activities` that the queue advances.
    pub(super) async fn take(self: &Arc<Self>, claim: Claim, activities: &[&Activity]) -> Turn {
        let (sender, mut admitted) = oneshot::channel();
        let _waiting = Waiting(self, claim, self.readers.lock().join(Instant::now(), claim, sender));
        loop {
            self.admit();
            if let Ok(turn) = timeout(CHECK_PERIOD, &mut admitted).await {
                return turn.expect("the queue keeps a read until it leaves");
            }
            // A ticket or a stream soon ends unless it advances. Turns that wait for a hung disk are no progress.
            if self.sending.load(Ordering::Relaxed) > 0 {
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

    /// Hands out the turns that are free. The lock is released first, because a turn that finds no reader takes it.
    fn admit(self: &Arc<Self>) {
        let began = Instant::now();
        let admitted = self.readers.lock().admit(began);
        for (claim, waiter) in admitted {
            drop(waiter.send(Turn { turns: Arc::clone(self), claim, began, sent_bytes: None }));
        }
    }
}

impl Turn {
    /// Whether other reads wait for a turn.
    pub(super) fn is_awaited(&self) -> bool {
        self.turns.readers.lock().has_waiting()
    }

    /// Records that the bytes begin to leave. A ticket keeps the turn. Without one it is returned, for the stream.
    pub(super) fn start_sending(mut self, ticket: Option<Ticket>) -> Option<Self> {
        self.turns.sending.fetch_add(1, Ordering::Relaxed);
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
        if self.sent_bytes.is_some() {
            self.turns.sending.fetch_sub(1, Ordering::Relaxed);
        }
        let now = Instant::now();
        self.turns.readers.lock().end(now, self.claim, self.sent_bytes.unwrap_or(0), now - self.began);
        self.turns.admit();
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.readers.lock().leave(self.1, self.2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use quarry_wire::ids::NamespaceId;
    use std::num::NonZeroU64;

    const MIB: u64 = 1 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    fn page(reader: u64) -> Claim {
        let reader = NonZeroU64::new(reader).unwrap();
        Claim { namespace: NamespaceId(1), host: None, reader, wanted_bytes: 4 * MIB, known_bytes: 0 }
    }

    /// Clients 1 to 8 have a turn each, for half a page.
    async fn full() -> (Arc<Turns>, Vec<Turn>) {
        let turns = Arc::<Turns>::default();
        let held =
            join_all((1..=8).map(|reader| turns.take(Claim { wanted_bytes: 2 * MIB, ..page(reader) }, &[]))).await;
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

    /// Lets 256 hosts read a page each at `mib_s`, which depends on how many read. Returns the most that did at once.
    async fn most_readers(mib_s: fn(f64) -> f64) -> usize {
        let turns = &Arc::<Turns>::default();
        let read = |reader| async move {
            let host = Some(std::net::Ipv4Addr::from(u32::try_from(reader).unwrap()).into());
            let _turn = turns.take(Claim { host, ..page(reader) }, &[]).await.start_sending(None);
            let (mut left, mut most) = (4.0, 0);
            while left > 0.0 {
                sleep(SECOND / 10).await;
                let readers = turns.readers.lock().readers();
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
        let (turns, _held) = full().await;
        assert_eq!(seconds_waited(&turns, page(8)).await, 0);
        assert_eq!(seconds_waited(&turns, Claim { known_bytes: 1, ..page(9) }).await, 0);
        assert_eq!(seconds_waited(&turns, page(9)).await, 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_keeps_reading_does_not_pass_one_that_waits() {
        let (turns, _held) = full().await;
        assert_eq!(join_all([9, 8].map(|reader| seconds_waited(&turns, page(reader)))).await, [5, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_behind_a_hung_disk_reports_no_progress() {
        let ((turns, held), activity) = (full().await, Activity::default());
        turns.take(page(9), &[&activity]).await;
        assert_eq!(activity.last_completion(), None);
        stage(held);
        turns.take(page(9), &[&activity]).await;
        assert!(activity.last_completion().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_ends_with_its_ticket_even_if_its_reader_has_died() {
        let (turns, held) = full().await;
        stage(held);
        turns.release(Ticket(1), Progress::Complete);
        turns.release(Ticket(2), Progress::Partial { known_bytes: MIB });
        for (pause, readers) in [(RENEWAL_TIME / 2, 7), (RENEWAL_TIME, 6), (TICKET_DURATION, 0)] {
            sleep(pause).await;
            assert_eq!(turns.readers.lock().readers(), readers);
        }
        assert!(turns.tickets.lock().is_empty());
    }
}

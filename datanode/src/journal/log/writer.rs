//! The thread that owns the [`Log`]. It serves all waiting requests, then does one step of background work.

use super::Log;
use crate::journal::{
    error::{JournalError, Result},
    format::batch::Batch,
    reservation::Reservation,
};
use quarry_wire::page::PageName;
use std::{
    iter, mem,
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::Duration,
};
use tokio::sync::oneshot;
use tracing::warn;

const TICK: Duration = Duration::from_secs(1);
const REQUESTS_PER_ROUND_MAX: usize = 4096;

type Reply = oneshot::Sender<Result<()>>;
pub(crate) type Request = (Operation, Reply);

pub(crate) enum Operation {
    Append(Batch, Reservation),
    Forget(Vec<PageName>),
    RecordDamage,
    Close,
}

/// Runs until it serves [`Operation::Close`] or all senders are dropped.
pub(crate) fn run(mut log: Log, requests: &Receiver<Request>) {
    let now = |log: &Log| log.contents().disk.now();
    let mut next_tick = now(&log) + TICK;
    // After an error, background work waits for the next tick.
    let mut paused = false;
    let mut last_error = None;
    let set_busy = |log: &Log, since| log.contents().state.lock().latency.set_busy(since);
    loop {
        set_busy(&log, Some(now(&log)));
        let step = if paused { Ok(false) } else { log.maintain() };
        let busy = step == Ok(true);
        if let Err(error) = step {
            paused = true;
            report(&mut last_error, error);
        }
        let timeout = if busy { Duration::ZERO } else { next_tick.saturating_sub(now(&log)) };
        set_busy(&log, None);
        let received = requests.recv_timeout(timeout);
        set_busy(&log, Some(now(&log)));
        let timed_out = match received {
            Ok(first) => {
                let waiting = iter::once(first).chain(requests.try_iter()).take(REQUESTS_PER_ROUND_MAX);
                let closing = serve(&mut log, waiting);
                if !closing.is_empty() {
                    return reply_to_all(closing, &log.checkpoint());
                }
                false
            }
            Err(RecvTimeoutError::Timeout) => !busy,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if timed_out || now(&log) >= next_tick {
            log.tick().unwrap_or_else(|error| report(&mut last_error, error));
            // The period starts after the work, so slow work cannot make ticks follow each other without a pause.
            (next_tick, paused) = (now(&log) + TICK, false);
        }
    }
}

/// Logs an error of background work unless it repeats. Skips `Failed`, which [`Log`] has already reported.
fn report(last: &mut Option<JournalError>, error: JournalError) {
    if !matches!(error, JournalError::Failed(_)) && last.as_ref() != Some(&error) {
        warn!(%error, "journal maintenance is postponed");
    }
    *last = Some(error);
}

/// Serves requests in order. Returns the reply channels of the `Close` requests.
fn serve(log: &mut Log, requests: impl Iterator<Item = Request>) -> Vec<Reply> {
    let mut group = Group::default();
    let mut close = Vec::new();
    // Collect first: requests that arrive during a sync then wait for the next round and cannot starve background work.
    for (operation, reply) in requests.collect::<Vec<_>>() {
        match operation {
            Operation::Append(batch, reservation) => {
                group.flush_forgets(log);
                group.appends.push(((batch, reservation), reply));
            }
            Operation::Forget(names) => {
                group.flush_appends(log);
                group.forgets.push((names, reply));
            }
            Operation::RecordDamage => drop(reply.send(log.record_damage())),
            Operation::Close => close.push(reply),
        }
    }
    group.flush_appends(log);
    group.flush_forgets(log);
    close
}

/// Consecutive requests of one kind, which share a sync. Replies to cancelled requests are discarded.
#[derive(Default)]
struct Group {
    appends: Vec<((Batch, Reservation), Reply)>,
    forgets: Vec<(Vec<PageName>, Reply)>,
}

impl Group {
    fn flush_appends(&mut self, log: &mut Log) {
        if !self.appends.is_empty() {
            let (mut batches, replies): (Vec<_>, Vec<_>) = mem::take(&mut self.appends).into_iter().unzip();
            // The log copies small batches and drops them early, but their bytes are in flight until the sync.
            let _permits: Vec<_> = batches.iter_mut().map(|(batch, _)| batch.permit.take()).collect();
            iter::zip(replies, log.append(batches)).for_each(|(reply, outcome)| drop(reply.send(outcome)));
        }
    }

    fn flush_forgets(&mut self, log: &mut Log) {
        if !self.forgets.is_empty() {
            let (names, replies): (Vec<_>, Vec<_>) = mem::take(&mut self.forgets).into_iter().unzip();
            reply_to_all(replies, &log.forget(names.into_iter().flatten()));
        }
    }
}

fn reply_to_all(replies: Vec<Reply>, outcome: &Result<()>) {
    replies.into_iter().for_each(|reply| drop(reply.send(outcome.clone())));
}

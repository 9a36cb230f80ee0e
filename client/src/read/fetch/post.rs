//! Posts the operations of one read, and decides whether a silence is the fault of its node.
//!
//! Each part goes through the flow of its path (`endpoints/flow.rs`), which cuts it to the speed of the link. While the
//! path works, a timeout only repeats the operations that it has ended. An engine has a budget and a window of its own,
//! so its reads are neither cut nor repeated.

use super::{
    execution::Execution,
    parts::{Part, Parts},
    plan::Run,
    source::ReadError,
};
use crate::{
    endpoints::{
        Direction, Transport,
        flow::{Failure as _, Flow},
        transfer_time,
    },
    read::check::CopyError,
    session::retry,
};
use futures::future::join_all;
use quarry_fabric::Wait;
use std::{iter::once, ops::Range, time::Duration};
use tokio::time::Instant;

/// How long a fast node may complete no read, excluding one transfer time, when another copy is available.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(750);

/// How one read is posted.
#[derive(Clone, Copy)]
pub(super) struct Posting {
    /// Selects the rail and the stripe.
    pub(super) slot: usize,
    /// Whether the read is awaited alone, see [`Wait::spinning_until`].
    pub(super) is_alone: bool,
}

impl Execution<'_, '_> {
    /// Ends only after all parts have, because each holds the destination.
    pub(super) async fn post_parts(&self, run: &Run, parts: Parts, posting: Posting) -> Result<(), CopyError> {
        let source = self.sources[run.region].as_ref().map_err(Clone::clone)?;
        let Parts { first, further } = parts;
        if further.is_empty() {
            return self.post(run, source, first, posting).await;
        }
        // The parts take turns on the rails if there are several, and otherwise stay on one stripe.
        let step = usize::from(source.width() > 1);
        let post = |(index, part)| {
            self.post(run, source, part, Posting { slot: posting.slot + index * step, is_alone: false })
        };
        let reads: Vec<_> = once(first).chain(further).enumerate().map(post).collect();
        join_all(reads).await.into_iter().collect()
    }

    async fn post(&self, run: &Run, source: &Transport, part: Part, posting: Posting) -> Result<(), CopyError> {
        let (fetcher, deadline) = (self.batch.fetcher, self.batch.call.deadline);
        let flow = fetcher.endpoints.flow(self.node(run), source.rail(posting.slot), Direction::Read);
        let mut transfer = flow.transfer(once(0..part.len()));
        loop {
            // All operations time out together, however long each has waited for its turn.
            let wait = self.wait(run, part.len());
            let read = |range: Range<usize>| {
                let wait = if posting.is_alone && range.len() == part.len() { wait.spinning() } else { wait };
                self.operate(run, (source, &flow), part.slice(range), posting.slot, wait)
            };
            let outcome = if fetcher.session.skips_silent_nodes() {
                Box::pin(read(0..part.len())).await
            } else {
                transfer.attempt(deadline.end(), read).await
            };
            let Err(error) = outcome else { return Ok(()) };
            tracing::debug!(node = %self.node(run), ?error, "a read failed");
            let is_interrupted = matches!(error, ReadError::Stalled(_) | ReadError::Closed(_));
            let is_working = fetcher.endpoints.is_working(self.node(run), Direction::Read);
            // A full link can lock a connection out for much longer, and the last copy has no better alternative.
            let is_locked_out = !run.has_fallback && flow.was_slow(deadline.began());
            if !is_interrupted || !(is_working || is_locked_out) {
                return Err(self.blame(run, source, error));
            }
            if Instant::now() + retry::pause(0) >= deadline.end() || fetcher.session.is_closing() {
                return Err(if flow.is_moving() { CopyError::TooSlow } else { self.blame(run, source, error) });
            }
            deadline.follow(flow.activity.last_completion());
            // Another copy starts from the first byte, so it gets only the last two thirds of the time.
            let silence = flow.activity.last_completion().map_or(Duration::ZERO, |at| at.elapsed());
            if deadline.left() <= if run.has_fallback && error.is_timeout() { 2 * silence } else { Duration::ZERO } {
                return Err(self.blame(run, source, error));
            }
            fetcher.session.control.pause(retry::pause(0)).await;
        }
    }

    async fn operate(
        &self,
        run: &Run,
        (source, flow): (&Transport, &Flow),
        part: Part,
        slot: usize,
        wait: Wait,
    ) -> Result<(), ReadError> {
        let deadline = self.batch.call.deadline;
        // On a slow path, further connections would only add to the losses.
        let slot = if slot >= source.width() && flow.slow_pace().is_some() { slot % source.width() } else { slot };
        source.read(self.batch.fetcher, slot, run, part, (deadline.end(), wait)).await?;
        deadline.record_operation(|| flow.works_until());
        Ok(())
    }

    fn wait(&self, run: &Run, bytes: usize) -> Wait {
        let attempt = self.batch.fetcher.session.options.attempt_timeout;
        let deadline = self.batch.call.deadline;
        let (mut stall, mut excused) = (attempt.min(deadline.silence_max()), deadline.silence_max());
        if run.has_fallback {
            stall = stall.min(FAILOVER_TIMEOUT);
            excused = excused.min(deadline.end().saturating_duration_since(Instant::now()) / 3);
        }
        if self.batch.has_journals {
            // Even a short deadline must leave time for the journals.
            stall = stall.min(deadline.left() / 3);
        }
        Wait::until(deadline.end()).or_stalled_for(stall + transfer_time(bytes)).excusing(excused)
    }

    /// Records a failure against the node, unless it is this host's.
    fn blame(&self, run: &Run, source: &Transport, error: ReadError) -> CopyError {
        let why = match error {
            ReadError::Local(cause) => return CopyError::Local(Box::new(cause)),
            ReadError::Stalled(why) => {
                self.stalled.lock().push(self.node(run));
                why
            }
            ReadError::Closed(why) | ReadError::Failed(why) => why,
        };
        self.batch.fetcher.stripes.forget(self.plan.regions[run.region].0);
        self.batch.failed.lock().insert(self.plan.regions[run.region], source.epoch());
        self.unreachable(run, &why)
    }
}

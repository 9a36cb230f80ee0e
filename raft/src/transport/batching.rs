//! Lets both ends of a peer link put the calls or replies of many groups into one message, without delaying any.

use futures::FutureExt;

/// The maximum number of calls or replies in a batch.
pub(crate) const BATCH: usize = 256;

/// Extends a batch by yielding to runnable tasks, without ever sleeping. The heartbeats of many groups arrive within
/// microseconds of each other.
pub(super) async fn gather<T>(batch: &mut Vec<T>, mut next: impl FnMut() -> Option<T>) {
    let mut before = 0;
    while before < batch.len() && batch.len() < BATCH {
        before = batch.len();
        tokio::task::yield_now().await;
        while batch.len() < BATCH
            && let Some(more) = next()
        {
            batch.push(more);
        }
    }
}

/// Polls `work` once and returns its output if it is ready. Bypasses tokio's cooperative budget, which would make every
/// future after the first 127 in one task poll return `Pending`.
pub(crate) fn poll_once<F: Future>(work: F) -> Option<F::Output> {
    tokio::task::coop::unconstrained(work).now_or_never()
}

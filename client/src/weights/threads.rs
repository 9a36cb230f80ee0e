//! Spreads the copies of a transfer over the client's threads.
//!
//! The copies run in *rounds*. A round begins and ends within one poll of the caller's future, so dropping that future
//! ends all access to the caller's memory. The caller's thread takes part, and never waits for a busy thread to begin.

use crate::copiers::Copiers;
use parking_lot::Mutex;
use quarry_fabric::{Helper, with_helpers};
use std::time::Duration;
use tokio::{task::yield_now, time::Instant};

/// A round starts no copy after this time, because it blocks a thread of the runtime and delays a cancellation.
const ROUND: Duration = Duration::from_millis(10);
/// The size of a copy to or from a window. A smaller one is not worth waking a thread.
pub(super) const JOB_BYTES: usize = 512 << 10;

/// Does `work` for each of `jobs`, which copy `bytes` together. Returns the results in any order.
pub(super) async fn run<J: Send, R: Send>(
    copiers: &Copiers,
    jobs: Vec<J>,
    bytes: usize,
    work: impl Fn(J) -> R + Sync,
) -> Vec<R> {
    let total = jobs.len();
    let threads = copiers.threads().min(bytes.div_ceil(JOB_BYTES));
    let (waiting, results) = (Mutex::new(jobs.into_iter()), Mutex::new(Vec::with_capacity(total)));
    loop {
        let left = waiting.lock().len();
        if left == 0 {
            return results.into_inner();
        }
        let end = Instant::now() + ROUND;
        round(copiers, threads.min(left), &|| {
            let Some(job) = waiting.lock().next() else { return false };
            let result = work(job);
            results.lock().push(result);
            Instant::now() < end
        });
        assert_eq!(results.lock().len() + waiting.lock().len(), total, "a copy has panicked on another thread");
        yield_now().await;
    }
}

/// Calls `step` on `threads`, of which this is one, until it returns `false`.
fn round(copiers: &Copiers, threads: usize, step: &(dyn Fn() -> bool + Sync)) {
    let invite = |helper: &Helper| {
        let helper = helper.clone();
        copiers.spawn(move || helper.help());
    };
    // A helper queues again after each step, so that the client's other calls get their turns.
    let help = |helper: &Helper| {
        if step() {
            invite(helper);
        }
    };
    with_helpers(&help, |helper| {
        (1..threads).for_each(|_| invite(helper));
        while step() {}
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering},
    };

    #[tokio::test]
    async fn a_call_copies_on_all_threads_at_once() {
        let (all, mut memory) = (Barrier::new(4), [0; 4]);
        let fill = |byte: &mut u8| *byte = 1 + u8::from(all.wait().is_leader());
        run(&Copiers::new(4), memory.iter_mut().collect(), 4 * JOB_BYTES, fill).await;
        assert_eq!(memory.iter().sum::<u8>(), 5);
    }

    #[tokio::test]
    async fn no_copy_runs_between_two_polls() {
        let (begun, ended) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let copy = |()| {
            begun.fetch_add(1, Ordering::Relaxed);
            let end = Instant::now() + ROUND / 4;
            while Instant::now() < end {}
            ended.fetch_add(1, Ordering::Relaxed);
        };
        let copiers = Copiers::new(4);
        let mut copies = Box::pin(run(&copiers, vec![(); 100], 100 * JOB_BYTES, copy));
        assert!((&mut copies).now_or_never().is_none());
        let after_poll = ended.load(Ordering::Relaxed);
        tokio::time::sleep(2 * ROUND).await;
        assert!(after_poll < 100 && begun.load(Ordering::Relaxed) == after_poll);
        assert_eq!(copies.await.len(), 100);
    }
}

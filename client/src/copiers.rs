//! The threads on which a client copies and checksums the bytes of large calls.
//!
//! One core moves 5 to 10 GB/s, and a host's memory many times as much. These threads are separate from the runtime's,
//! which must stay free for requests and timers. They start on demand, and end when they are idle.

use crate::error::ConnectError;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::{
    collections::VecDeque,
    env, fmt, fs,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, LazyLock},
    thread,
    time::Duration,
};
use tokio::sync::oneshot;

const VARIABLE: &str = "QUARRY_COPY_THREADS";
/// More threads than this do not make one process's copies faster.
const DEFAULT_MAX: usize = 16;
const THREADS_MAX: usize = 256;
const IDLE_MAX: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;

/// A client's threads for copies. Jobs start in the order of their arrival.
pub(crate) struct Copiers {
    threads: usize,
    queue: Arc<Queue>,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    started: usize,
    is_closed: bool,
}

/// Withdraws a job when it is dropped. A thread holds the lock while it runs the job.
struct Withdrawal<F>(Option<Arc<Mutex<Option<F>>>>);

impl Copiers {
    pub(crate) fn new(threads: usize) -> Self {
        Self { threads, queue: Arc::default() }
    }

    /// As many threads as the variable says, or else this process's share of the host.
    pub(crate) fn from_environment() -> Result<Self, ConnectError> {
        static SHARE: LazyLock<usize> = LazyLock::new(|| {
            let ranks = env::var("LOCAL_WORLD_SIZE").ok().and_then(|text| text.parse().ok());
            share(thread::available_parallelism().map_or(1, usize::from), ranks.unwrap_or(0).max(gpus()))
        });
        let threads = parse(&env::var_os(VARIABLE).unwrap_or_default().to_string_lossy())?;
        Ok(Self::new(threads.unwrap_or_else(|| *SHARE)))
    }

    /// The most jobs that run at once.
    pub(crate) fn threads(&self) -> usize {
        self.threads
    }

    /// Runs `work`, which should take about a millisecond at most.
    ///
    /// Dropping the future waits for `work` if it is running. Afterwards it neither runs nor owns anything, so a
    /// cancelled call touches no buffer later.
    pub(crate) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, result) = oneshot::channel();
        let job = Arc::new(Mutex::new(Some(move || drop(sender.send(work())))));
        let mut withdrawal = Withdrawal(Some(Arc::clone(&job)));
        self.spawn(move || {
            let mut job = job.lock();
            if let Some(work) = job.take() {
                work();
            }
        });
        let result = result.await.expect("a copy does not panic");
        withdrawal.0.take();
        result
    }

    /// Runs `job`, and does not wait for it.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        self.queue.state.lock().jobs.push_back(Box::new(job));
        if self.queue.changed.notify_one() {
            return;
        }
        let mut state = self.queue.state.lock();
        if state.started == self.threads || state.jobs.is_empty() {
            return;
        }
        let queue = Arc::clone(&self.queue);
        match thread::Builder::new().name("quarry-copy".to_owned()).spawn(move || queue.work()) {
            Ok(_) => state.started += 1,
            // The process is at its limit of threads.
            Err(_) if state.started == 0 => Queue::drain(&mut state),
            Err(_) => {}
        }
    }
}

impl Queue {
    fn work(&self) {
        let mut state = self.state.lock();
        loop {
            Self::drain(&mut state);
            if (state.is_closed || self.changed.wait_for(&mut state, IDLE_MAX).timed_out()) && state.jobs.is_empty() {
                state.started -= 1;
                return;
            }
        }
    }

    fn drain(state: &mut MutexGuard<'_, State>) {
        while let Some(job) = state.jobs.pop_front() {
            // The job's caller panics in turn, because it gets no result.
            MutexGuard::unlocked(state, || drop(catch_unwind(AssertUnwindSafe(job))));
        }
    }
}

impl Drop for Copiers {
    fn drop(&mut self) {
        self.queue.state.lock().is_closed = true;
        self.queue.changed.notify_all();
    }
}

impl<F> Drop for Withdrawal<F> {
    fn drop(&mut self) {
        if let Some(job) = &self.0 {
            job.lock().take();
        }
    }
}

impl fmt::Debug for Copiers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Copiers").field("threads", &self.threads).finish_non_exhaustive()
    }
}

/// One process's part of `cores`, if as many `processes` as a host has ranks or GPUs copy at once.
fn share(cores: usize, processes: usize) -> usize {
    (cores / processes.max(1)).clamp(1, DEFAULT_MAX)
}

/// The NVIDIA GPUs of this host or container. A container may see the host's in either list.
fn gpus() -> usize {
    let names = |folder| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let is_gpu = |name: &str| name.strip_prefix("nvidia").is_some_and(|number| number.parse::<u32>().is_ok());
    match names("/proc/driver/nvidia/gpus").count() {
        0 => 0,
        known => known.min(names("/dev").filter(|name| name.to_str().is_some_and(is_gpu)).count()),
    }
}

fn parse(text: &str) -> Result<Option<usize>, ConnectError> {
    match text.trim().parse() {
        Ok(threads @ 1..=THREADS_MAX) => Ok(Some(threads)),
        _ if text.trim().is_empty() => Ok(None),
        _ => {
            let expected = format!("a number from 1 to {THREADS_MAX}");
            Err(ConnectError::Option { option: VARIABLE, expected, found: format!("{text:?}") })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{future::join_all, poll};
    use std::{
        collections::HashSet,
        sync::{Barrier, mpsc},
    };

    #[test]
    fn a_process_takes_its_share_of_the_cores_unless_the_variable_says_otherwise() {
        let shares = [(16, 0), (16, 1), (96, 8), (192, 1), (2, 8)].map(|(cores, processes)| share(cores, processes));
        assert_eq!(shares, [16, 16, 12, 16, 1]);
        assert_eq!(["", " 3\n"].map(|text| parse(text).unwrap()), [None, Some(3)]);
        let refusal = parse("0").unwrap_err().to_string();
        assert_eq!(refusal, "option QUARRY_COPY_THREADS must be a number from 1 to 256, found \"0\"");
    }

    #[tokio::test]
    async fn jobs_run_side_by_side_on_no_more_threads_than_allowed() {
        let (copiers, barrier) = (Copiers::new(3), Arc::new(Barrier::new(3)));
        let job = |_| {
            let barrier = Arc::clone(&barrier);
            copiers.run(move || {
                barrier.wait();
                thread::current().id()
            })
        };
        assert_eq!(HashSet::<_>::from_iter(join_all((0..12).map(job)).await).len(), 3);
    }

    #[tokio::test]
    async fn a_dropped_job_has_released_its_buffer_whether_it_ran_or_waited() {
        let (copiers, buffer) = (Copiers::new(1), Arc::new(()));
        let ((began, has_begun), (go, may_go)) = (mpsc::channel(), mpsc::channel());
        let (first, second) = (Arc::clone(&buffer), Arc::clone(&buffer));
        let mut running = Box::pin(copiers.run(move || {
            began.send(()).unwrap();
            may_go.recv().unwrap();
            // Long enough for a drop that does not wait to return first.
            let _ = may_go.recv_timeout(Duration::from_millis(50));
            first
        }));
        let mut waiting = Box::pin(copiers.run(move || second));
        assert!(poll!(&mut running).is_pending() && poll!(&mut waiting).is_pending());
        has_begun.recv().unwrap();
        drop(waiting);
        assert_eq!(Arc::strong_count(&buffer), 2);
        go.send(()).unwrap();
        drop(running);
        assert_eq!(Arc::strong_count(&buffer), 1);
    }
}

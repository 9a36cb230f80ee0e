//! Group commit: one thread makes the logs of all groups durable. Each round drains the job queue, writes it to the
//! journal with one sync, and then notifies the waiters in order.
//!
//! Invariants:
//! - *Acknowledged is on disk*: a waiter sees success only after the sync succeeded.
//! - *A failed sync is final*: all later jobs fail without a retry, because the kernel may have dropped the dirty
//!   pages.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::{JoinHandle, Thread};
use std::time::Duration;

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::journal::Body;
use crate::ids::GroupId;
use crate::metrics;
use crate::types::Types;

/// Lazy writes (the commit index, a purge) are synced with the next round, or within this time. They do not wake the
/// thread, because every commit makes one.
const LAZY_ROUND: Duration = Duration::from_millis(100);

/// The storage behind the committer.
pub(crate) trait Durable: Send + 'static {
    /// Returns once these writes and all earlier ones are durable.
    fn make_durable(&self, bodies: &[Body]) -> io::Result<()>;
    /// Removes a batch of old entries. Returns whether there is more to remove.
    fn purge(&self, group: GroupId, upto: u64) -> io::Result<bool>;
}

pub(crate) enum Job {
    /// Sync appended entries, then notify openraft.
    Append(Vec<Body>, IOFlushed<Types>),
    /// Sync a write, then notify the sender.
    Wait(Body, oneshot::Sender<io::Result<()>>),
    /// Sync a write eventually.
    Lazy(Body),
    /// Remove the entries up to and including this index.
    Purge { group: GroupId, upto: u64 },
    /// Make everything durable and end.
    Stop,
}

pub(crate) struct Committer {
    jobs: Queue,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The first sync error.
    fault: Arc<watch::Sender<Option<String>>>,
    busy_since: Arc<BusySince>,
}

/// When the thread began its current call to the disk.
#[derive(Default)]
struct BusySince(Mutex<Option<Instant>>);

impl BusySince {
    fn during<T>(&self, call: impl FnOnce() -> T) -> T {
        *self.0.lock() = Some(Instant::now());
        let result = call();
        *self.0.lock() = None;
        result
    }
}

/// The sending end of the job queue.
enum Queue {
    Thread(Sender<Job>, Thread),
    /// A task that replaces the thread in a simulation.
    #[cfg(feature = "sim")]
    Task(tokio::sync::mpsc::UnboundedSender<Job>),
}

impl Committer {
    pub(crate) fn start(disk: impl Durable) -> io::Result<Self> {
        let (jobs, queue) = channel();
        let fault = Arc::new(watch::Sender::new(None));
        let busy_since = Arc::new(BusySince::default());
        let thread = std::thread::Builder::new().name("raft-committer".to_owned()).spawn({
            let fault = Arc::clone(&fault);
            let busy_since = Arc::clone(&busy_since);
            move || run(&disk, &queue, &fault, &busy_since)
        })?;
        Ok(Self {
            jobs: Queue::Thread(jobs, thread.thread().clone()),
            thread: Mutex::new(Some(thread)),
            fault,
            busy_since,
        })
    }

    /// Creates a committer backed by a simulation task.
    #[cfg(feature = "sim")]
    pub(crate) fn from_task(
        jobs: tokio::sync::mpsc::UnboundedSender<Job>,
        fault: Arc<watch::Sender<Option<String>>>,
    ) -> Self {
        Self { jobs: Queue::Task(jobs), thread: Mutex::new(None), fault, busy_since: Arc::default() }
    }

    /// Returns the job if the thread has stopped.
    fn send(&self, job: Job) -> Result<(), Job> {
        match &self.jobs {
            Queue::Thread(jobs, thread) => {
                let is_lazy = matches!(job, Job::Lazy(_));
                jobs.send(job).map_err(|unsent| unsent.0)?;
                if !is_lazy {
                    thread.unpark();
                }
                Ok(())
            }
            #[cfg(feature = "sim")]
            Queue::Task(jobs) => jobs.send(job).map_err(|unsent| unsent.0),
        }
    }

    /// Queues a job. If the thread has stopped, the job's waiter gets an error.
    pub(crate) fn submit(&self, job: Job) {
        let waiter = match self.send(job) {
            Err(Job::Append(_, done)) => Waiter::Openraft(done),
            Err(Job::Wait(_, done)) => Waiter::Task(done),
            Ok(()) | Err(Job::Lazy(_) | Job::Purge { .. } | Job::Stop) => return,
        };
        waiter.notify(Err("the log is closed"));
    }

    /// Returns once `body` and all earlier writes are durable.
    pub(crate) async fn durable(&self, body: Body) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.submit(Job::Wait(body, done));
        answer.await.unwrap_or_else(|_| Err(io::Error::other("the log is closed")))
    }

    /// The sync error that stopped the committer, if any.
    pub(crate) fn failed(&self) -> Option<String> {
        self.fault.borrow().clone()
    }

    pub(crate) fn disk_wait(&self) -> Duration {
        self.busy_since.0.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.fault.borrow().is_some()
    }

    /// Subscribes to [`Self::failed`]. The channel closes when the committer is dropped.
    pub(crate) fn watch_failed(&self) -> watch::Receiver<Option<String>> {
        self.fault.subscribe()
    }

    /// Stops the thread after a final round. Blocks.
    pub(crate) fn stop(&self) {
        // The thread may have stopped already.
        drop(self.send(Job::Stop));
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the committer thread panicked");
        }
    }
}

/// The committer's thread. Each round syncs the queued writes, notifies their waiters, and then *purges* one batch of
/// old entries that a snapshot has replaced.
fn run(disk: &impl Durable, queue: &Receiver<Job>, fault: &watch::Sender<Option<String>>, busy_since: &BusySince) {
    let fsyncs = metrics::fsyncs();
    // The writes of the next round, in arrival order.
    let mut bodies: Vec<Body> = Vec::new();
    let mut purges: Vec<(GroupId, u64)> = Vec::new();
    let mut lazy_deadline = Instant::now() + LAZY_ROUND;
    loop {
        let mut waiting = Vec::new();
        let mut stop = false;
        while let Some(job) = next_job(queue, stop) {
            match job {
                Job::Append(entries, done) => {
                    bodies.extend(entries);
                    waiting.push(Waiter::Openraft(done));
                }
                Job::Wait(body, done) => {
                    bodies.push(body);
                    waiting.push(Waiter::Task(done));
                }
                Job::Lazy(body) => bodies.push(body),
                Job::Purge { group, upto } => purges.push((group, upto)),
                Job::Stop => stop = true,
            }
        }
        let now = Instant::now();
        if waiting.is_empty() && !stop && purges.is_empty() && now < lazy_deadline {
            // No wakeup is lost: if `send` has called `unpark` since the queue was drained, this returns at once.
            std::thread::park_timeout(lazy_deadline - now);
            continue;
        }
        lazy_deadline = now + LAZY_ROUND;
        // Journal the purge record before removing entries: otherwise a replay could restore an older record.
        let due = !waiting.is_empty() || stop || !bodies.is_empty();
        if fault.borrow().is_none() && due {
            let began = Instant::now();
            let durable = busy_since.during(|| disk.make_durable(&bodies));
            bodies.clear();
            fsyncs.record(began.elapsed());
            if let Err(error) = durable {
                tracing::error!(%error, "the log cannot be made durable: this node stops serving its groups");
                fault.send_replace(Some(format!("the log cannot be made durable: {error}")));
            }
        }
        let failed = fault.borrow().clone();
        for waiter in waiting {
            waiter.notify(failed.as_deref().map_or(Ok(()), Err));
        }
        if stop {
            return;
        }
        if failed.is_some() {
            (bodies, purges) = (Vec::new(), Vec::new());
        } else if let Some(&(group, upto)) = purges.first() {
            match busy_since.during(|| disk.purge(group, upto)) {
                // More entries remain, and the next round removes another batch.
                Ok(true) => {}
                Ok(false) => drop(purges.remove(0)),
                // The purge resumes when the group is next opened.
                Err(error) => {
                    tracing::warn!(%error, %group, upto, "old entries were not removed");
                    purges.remove(0);
                }
            }
        }
    }
}

/// The next queued job. A dropped committer counts as one request to stop.
fn next_job(queue: &Receiver<Job>, is_stopping: bool) -> Option<Job> {
    match queue.try_recv() {
        Ok(job) => Some(job),
        Err(TryRecvError::Disconnected) if !is_stopping => Some(Job::Stop),
        Err(_) => None,
    }
}

/// A caller waiting for a sync.
pub(crate) enum Waiter {
    Openraft(IOFlushed<Types>),
    Task(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    pub(crate) fn notify(self, result: Result<(), &str>) {
        let result = result.map_err(|why| io::Error::other(why.to_owned()));
        match self {
            Self::Openraft(done) => done.io_completed(result),
            // The caller may have been cancelled.
            Self::Task(done) => drop(done.send(result)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use openraft::type_config::TypeConfigExt;

    use super::*;

    /// A disk whose syncs block until the test supplies their result.
    struct Gate {
        permits: Receiver<io::Result<()>>,
        syncs: Arc<AtomicUsize>,
    }

    impl Durable for Gate {
        fn make_durable(&self, _: &[Body]) -> io::Result<()> {
            self.syncs.fetch_add(1, Ordering::SeqCst);
            self.permits.recv_timeout(Duration::from_secs(10)).map_err(io::Error::other)?
        }

        fn purge(&self, _: GroupId, _: u64) -> io::Result<bool> {
            Ok(false)
        }
    }

    fn gated() -> (Committer, Sender<io::Result<()>>, Arc<AtomicUsize>) {
        let (permit, permits) = channel();
        let syncs = Arc::new(AtomicUsize::new(0));
        (Committer::start(Gate { permits, syncs: Arc::clone(&syncs) }).unwrap(), permit, syncs)
    }

    async fn until(what: &str, mut holds: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while !holds() {
            assert!(Instant::now() < deadline, "{what}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn an_acknowledgement_waits_for_the_sync() {
        let (committer, permit, syncs) = gated();
        let (done, mut answer) = Types::oneshot();
        committer.submit(Job::Append(Vec::new(), IOFlushed::signal(done)));
        until("the sync never started", || syncs.load(Ordering::SeqCst) == 1).await;
        assert!((&mut answer).now_or_never().is_none(), "acknowledged while the sync was still running");
        permit.send(Ok(())).unwrap();
        answer.await.unwrap().unwrap();
        permit.send(Ok(())).unwrap();
        committer.stop();
    }

    #[tokio::test]
    async fn writes_queued_during_a_sync_share_the_next_one() {
        let (committer, permit, syncs) = gated();
        let submit = || {
            let (done, answer) = oneshot::channel();
            committer.submit(Job::Wait(Body::default(), done));
            answer
        };
        let first = submit();
        until("the sync never started", || syncs.load(Ordering::SeqCst) == 1).await;
        let rest: Vec<_> = (0..50).map(|_| submit()).collect();
        permit.send(Ok(())).unwrap();
        first.await.unwrap().unwrap();
        permit.send(Ok(())).unwrap();
        for answer in rest {
            answer.await.unwrap().unwrap();
        }
        assert_eq!(syncs.load(Ordering::SeqCst), 2);
        permit.send(Ok(())).unwrap();
        committer.stop();
    }

    #[tokio::test]
    async fn a_lazy_write_is_synced_without_another_job() {
        let (committer, permit, syncs) = gated();
        permit.send(Ok(())).unwrap();
        committer.submit(Job::Lazy(Body::default()));
        until("the sync never started", || syncs.load(Ordering::SeqCst) == 1).await;
        permit.send(Ok(())).unwrap();
        committer.stop();
    }

    #[tokio::test]
    async fn a_failed_sync_is_never_acknowledged_and_never_retried() {
        let (committer, permit, syncs) = gated();
        permit.send(Err(io::Error::other("no medium"))).unwrap();
        assert!(committer.durable(Body::default()).await.unwrap_err().to_string().contains("no medium"));
        assert!(committer.durable(Body::default()).await.is_err());
        assert!(committer.failed().unwrap().contains("no medium"));
        committer.stop();
        assert!(committer.durable(Body::default()).await.is_err());
        assert_eq!(syncs.load(Ordering::SeqCst), 1);
    }
}

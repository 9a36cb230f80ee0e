//! Batches concurrent publishes to the same meta node into one call. A *publish* is a coordinator's request that a
//! shard make the confirmed values of a commit visible.
//!
//! Each publish keeps its own leader search, retries and deadline ([`crate::cluster::meta_client`]). A call is one
//! attempt for each publish in it, and a failed call fails them all.
//!
//! If no call is in flight, a publish is sent immediately. Otherwise it is queued. The queue is sent when it fills a
//! batch, or when the call in flight ends or becomes late: that call may be blocked on an unrelated publish.
//!
//! A publish that is cancelled in the queue is not sent. One that is cancelled in flight does not affect the rest of
//! its batch. A call ends no later than the last deadline of its publishes.

use crate::cluster::meta_client::MetaClient;
use parking_lot::Mutex;
use quarry_proto::{
    call_id::CallId,
    rpc,
    v1::{self, publish_answer},
};
use quarry_wire::limits::{COMMAND_BYTES_MAX, PUBLISHES_TOGETHER_MAX};
use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};
use tonic::Status;

/// Size of an entry without its key: slot, clock, length, CRC, kind, and mode with an expected version.
pub(crate) const ENTRY_BYTES: usize = 72;
/// With this many calls in flight to a meta node, only full batches are sent.
const PARTIAL_IN_FLIGHT_MAX: usize = 1;
/// Maximum calls in flight to one meta node, not counting late calls.
const IN_FLIGHT_MAX: usize = 8;
/// After this time a call is late and no longer blocks the queue.
const LATE_AFTER: Duration = Duration::from_millis(100);
/// Maximum late calls per meta node. Further slow calls block the queue, which provides backpressure.
const LATE_MAX: usize = 64;
/// Size of a full batch, about one log entry. Larger batches gain nothing.
const CALL_BYTES: usize = COMMAND_BYTES_MAX;

pub(crate) type PublishResult = Result<v1::PublishReply, Status>;

/// Sends publishes to a meta node.
pub(crate) trait PublishTransport: Send + Sync + 'static {
    /// Sends `publishes` in one call with the deadline `until`, and returns their results in order.
    ///
    /// # Errors
    /// The status of the call, if it failed as a whole.
    fn send(
        &self,
        address: &str,
        publishes: Vec<v1::PublishRequest>,
        until: Instant,
    ) -> impl Future<Output = Result<Vec<PublishResult>, Status>> + Send;
}

impl PublishTransport for MetaClient {
    async fn send(
        &self,
        address: &str,
        publishes: Vec<v1::PublishRequest>,
        until: Instant,
    ) -> Result<Vec<PublishResult>, Status> {
        let count = publishes.len();
        let reply = self.call_at(address, rpc::publish(&batch_request(publishes)), until).await?;
        Ok(split_reply(reply, count))
    }
}

/// Keeps one queue of publishes per meta node.
pub(crate) struct PublishBatcher<C> {
    transport: Arc<C>,
    /// By address. An entry exists only while calls are in flight.
    queues: Mutex<BTreeMap<String, MetaQueue>>,
}

/// The calls in flight and the queued publishes for one meta node.
#[derive(Default)]
struct MetaQueue {
    in_flight: usize,
    /// Late calls, which `in_flight` does not count.
    late: usize,
    waiting: VecDeque<QueuedPublish>,
    /// Total size of `waiting`.
    bytes: usize,
}

struct QueuedPublish {
    bytes: usize,
    publish: v1::PublishRequest,
    until: Instant,
    answer: oneshot::Sender<PublishResult>,
}

impl MetaQueue {
    fn push(&mut self, waiting: QueuedPublish) {
        self.bytes += waiting.bytes;
        self.waiting.push_back(waiting);
    }

    /// Takes the next batch, if another call may start now.
    fn take_batch(&mut self) -> Option<Vec<QueuedPublish>> {
        let full = self.waiting.len() >= PUBLISHES_TOGETHER_MAX || self.bytes >= CALL_BYTES;
        match self.in_flight {
            ..PARTIAL_IN_FLIGHT_MAX => {}
            PARTIAL_IN_FLIGHT_MAX..IN_FLIGHT_MAX if full => {}
            _ => return None,
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < PUBLISHES_TOGETHER_MAX
            && bytes < CALL_BYTES
            && let Some(waiting) = self.waiting.pop_front()
        {
            self.bytes -= waiting.bytes;
            if !waiting.answer.is_closed() {
                bytes += waiting.bytes;
                batch.push(waiting);
            }
        }
        if batch.is_empty() {
            return None;
        }
        self.in_flight += 1;
        Some(batch)
    }
}

/// How a publish is sent.
enum Dispatch {
    /// Immediately, as the only call in flight. Later publishes queue behind it.
    First(v1::PublishRequest),
    /// In a later batch.
    Queued(oneshot::Receiver<PublishResult>),
    /// Immediately, in this full batch.
    Full(oneshot::Receiver<PublishResult>, Vec<QueuedPublish>),
}

/// Guard of a call in flight. Dropping it sends the next batch, however the call ended.
struct InFlightCall<C: PublishTransport> {
    batcher: Arc<PublishBatcher<C>>,
    address: String,
    is_late: bool,
}

impl<C: PublishTransport> Drop for InFlightCall<C> {
    fn drop(&mut self) {
        if let Some(next) = self.batcher.finish_call(&self.address, self.is_late) {
            self.spawn_batch(next);
        }
    }
}

impl<C: PublishTransport> PublishBatcher<C> {
    pub(crate) fn new(transport: Arc<C>) -> Arc<Self> {
        Arc::new(Self { transport, queues: Mutex::default() })
    }

    /// Makes one attempt to publish at `address`. Dropping the future abandons the attempt.
    ///
    /// # Errors
    /// The meta node's refusal, or the status of the failed call.
    pub(crate) async fn publish(
        self: Arc<Self>,
        address: String,
        publish: v1::PublishRequest,
        until: Instant,
    ) -> PublishResult {
        match self.dispatch(&address, publish, until) {
            Dispatch::First(publish) => {
                let mut call = InFlightCall::new(Arc::clone(&self), address.clone());
                call.run(self.send_single(&address, publish, until)).await
            }
            Dispatch::Queued(answer) => wait_for_result(answer).await,
            Dispatch::Full(answer, batch) => {
                tokio::spawn(InFlightCall::new(self, address).send(batch));
                wait_for_result(answer).await
            }
        }
    }

    fn dispatch(&self, address: &str, mut publish: v1::PublishRequest, until: Instant) -> Dispatch {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(address) else {
            queues.insert(address.to_owned(), MetaQueue { in_flight: 1, ..MetaQueue::default() });
            return Dispatch::First(publish);
        };
        if queue.in_flight < PARTIAL_IN_FLIGHT_MAX && queue.waiting.is_empty() {
            queue.in_flight += 1;
            return Dispatch::First(publish);
        }
        publish.request_id = CallId::current().map(|id| id.as_str().to_owned()).unwrap_or_default();
        let (answer, answered) = oneshot::channel();
        queue.push(QueuedPublish { bytes: bytes(&publish), publish, until, answer });
        match queue.take_batch() {
            Some(batch) => Dispatch::Full(answered, batch),
            None => Dispatch::Queued(answered),
        }
    }

    /// Records the end of a call and returns the next batch to send.
    fn finish_call(&self, address: &str, was_late: bool) -> Option<Vec<QueuedPublish>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(address)?;
        let count = if was_late { &mut queue.late } else { &mut queue.in_flight };
        *count -= 1;
        let next = queue.take_batch();
        if queue.in_flight == 0 && queue.late == 0 {
            queues.remove(address);
        }
        next
    }

    /// Marks a call as late and returns the next batch, if any. The outer `None` means too many calls are late.
    fn mark_late(&self, address: &str) -> Option<Option<Vec<QueuedPublish>>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(address).filter(|queue| queue.late < LATE_MAX)?;
        queue.in_flight -= 1;
        queue.late += 1;
        Some(queue.take_batch())
    }

    async fn send_single(&self, address: &str, mut publish: v1::PublishRequest, until: Instant) -> PublishResult {
        // A queued publish stores its request id. Sent alone, it passes the id in the call's metadata instead.
        let id = CallId::parse(std::mem::take(&mut publish.request_id).as_bytes());
        let call = self.transport.send(address, vec![publish], until);
        let results = match id {
            Some(id) => id.scope(call).await,
            None => call.await,
        }?;
        results.into_iter().next().unwrap_or_else(|| Err(Status::internal("the publish reply has no result")))
    }

    /// Sends a queued publish in a call of its own.
    async fn send_queued(&self, address: &str, waiting: QueuedPublish) {
        let QueuedPublish { publish, until, answer, .. } = waiting;
        let answered = timeout_at(until, self.send_single(address, publish, until)).await;
        // The caller may have stopped waiting.
        drop(answer.send(answered.unwrap_or_else(|_| Err(timed_out()))));
    }
}

impl<C: PublishTransport> InFlightCall<C> {
    const fn new(batcher: Arc<PublishBatcher<C>>, address: String) -> Self {
        Self { batcher, address, is_late: false }
    }

    fn spawn_batch(&self, batch: Vec<QueuedPublish>) {
        // Without a runtime the process is exiting, so no caller is waiting.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(Self::new(Arc::clone(&self.batcher), self.address.clone()).send(batch));
        }
    }

    /// Awaits `call`, and unblocks the queue if it becomes late.
    async fn run<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        if let Ok(ended) = timeout(LATE_AFTER, &mut call).await {
            return ended;
        }
        if let Some(next) = self.batcher.mark_late(&self.address) {
            self.is_late = true;
            if let Some(next) = next {
                self.spawn_batch(next);
            }
        }
        call.await
    }

    /// Sends `batch` in one call and delivers the results.
    async fn send(mut self, batch: Vec<QueuedPublish>) {
        let batcher = Arc::clone(&self.batcher);
        let address = self.address.clone();
        let batch = match <[QueuedPublish; 1]>::try_from(batch) {
            Ok([one]) => return self.run(batcher.send_queued(&address, one)).await,
            Err(several) => several,
        };
        let Some(until) = batch.iter().map(|waiting| waiting.until).max() else { return };
        let (publishes, answers): (Vec<_>, Vec<_>) = batch.into_iter().map(|it| (it.publish, it.answer)).unzip();
        let call = batcher.transport.send(&address, publishes, until);
        let fail_all = |status: Status| vec![Err(status); answers.len()];
        let results = match self.run(timeout_at(until, call)).await {
            Ok(Ok(results)) if results.len() == answers.len() => results,
            Ok(Ok(results)) => {
                fail_all(Status::internal(format!("{} answers to {} publishes", results.len(), answers.len())))
            }
            Ok(Err(status)) => fail_all(status),
            Err(_) => fail_all(timed_out()),
        };
        for (answer, result) in answers.into_iter().zip(results) {
            // The caller may have stopped waiting.
            drop(answer.send(result));
        }
    }
}

/// Estimates the encoded size of a publish.
fn bytes(publish: &v1::PublishRequest) -> usize {
    let keys: usize = publish.entries.iter().map(|entry| ENTRY_BYTES + entry.key.len()).sum();
    keys + publish.attested.iter().map(bytes::Bytes::len).sum::<usize>()
}

fn timed_out() -> Status {
    Status::deadline_exceeded("no answer")
}

async fn wait_for_result(answer: oneshot::Receiver<PublishResult>) -> PublishResult {
    answer.await.unwrap_or_else(|_| Err(Status::unavailable("the batched call ended without a reply")))
}

/// Builds the request for a batch. A single publish is not wrapped.
pub(crate) fn batch_request(mut publishes: Vec<v1::PublishRequest>) -> v1::PublishRequest {
    if publishes.len() == 1 {
        publishes.remove(0)
    } else {
        v1::PublishRequest { together: publishes, ..Default::default() }
    }
}

/// Splits the reply to a batch of `count` publishes into their results.
pub(crate) fn split_reply(reply: v1::PublishReply, count: usize) -> Vec<PublishResult> {
    if count == 1 {
        return vec![Ok(reply)];
    }
    let empty = || Status::internal("empty result in a batched publish reply");
    let answer = |one: v1::PublishAnswer| match one.answer {
        Some(publish_answer::Answer::Reply(reply)) => Ok(reply),
        Some(publish_answer::Answer::Refusal(refusal)) => Err(refusal.into_kind().map_or_else(empty, Status::from)),
        None => Err(empty()),
    };
    reply.together.into_iter().map(answer).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::refusal::Refusal;
    use std::sync::atomic::{AtomicBool, Ordering};
    use tokio::{sync::Semaphore, task::JoinHandle};

    const ADDRESS: &str = "h:1";

    /// A meta node that replies to one call per permit.
    struct FakeMeta {
        /// The slots of the publishes in each call.
        calls: Mutex<Vec<Vec<u32>>>,
        /// The request id of each call, and those of its publishes.
        names: Mutex<Vec<(String, Vec<String>)>>,
        permits: Semaphore,
        lost: AtomicBool,
    }

    impl PublishTransport for FakeMeta {
        async fn send(
            &self,
            _: &str,
            publishes: Vec<v1::PublishRequest>,
            _: Instant,
        ) -> Result<Vec<PublishResult>, Status> {
            let slots: Vec<u32> = publishes.iter().map(|publish| publish.entries[0].slot).collect();
            self.calls.lock().push(slots.clone());
            let own = CallId::current().map(|id| id.to_string()).unwrap_or_default();
            let names = publishes.iter().map(|publish| publish.request_id.clone()).collect();
            self.names.lock().push((own, names));
            self.permits.acquire().await.unwrap().forget();
            if self.lost.load(Ordering::SeqCst) {
                return Err(Status::unavailable("the connection broke"));
            }
            let answer = |slot: u32| match slot {
                13 => Err(Refusal::UnknownGrant(v1::UnknownGrant::default()).into_status()),
                slot => Ok(v1::PublishReply { applied_ms: slot.into(), ..Default::default() }),
            };
            Ok(slots.into_iter().map(answer).collect())
        }
    }

    struct Fixture {
        meta: Arc<FakeMeta>,
        batcher: Arc<PublishBatcher<FakeMeta>>,
        started: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            let (calls, names, permits) = (Mutex::default(), Mutex::default(), Semaphore::new(0));
            let meta = FakeMeta { calls, names, permits, lost: AtomicBool::new(false) };
            let meta = Arc::new(meta);
            Self { batcher: PublishBatcher::new(Arc::clone(&meta)), meta, started: Instant::now() }
        }

        /// Starts a publish of `slot` that times out `seconds` after the start of the test.
        async fn publish(&self, slot: u32, seconds: u64) -> JoinHandle<Option<PublishResult>> {
            self.publish_until(slot, self.started + Duration::from_secs(seconds)).await
        }

        async fn publish_until(&self, slot: u32, until: Instant) -> JoinHandle<Option<PublishResult>> {
            let publish = v1::PublishRequest {
                entries: vec![v1::CommitEntry { slot, ..Default::default() }],
                ..Default::default()
            };
            let attempt = Arc::clone(&self.batcher).publish(ADDRESS.to_owned(), publish, until);
            let attempt = CallId::parse(format!("call-{slot}").as_bytes()).unwrap().scope(attempt);
            let publishing = tokio::spawn(async move { timeout_at(until, attempt).await.ok() });
            self.settle().await;
            publishing
        }

        /// Lets all ready tasks run.
        async fn settle(&self) {
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
        }

        async fn release_calls(&self, calls: usize) {
            self.meta.permits.add_permits(calls);
            self.settle().await;
        }

        fn calls(&self) -> Vec<Vec<u32>> {
            self.meta.calls.lock().clone()
        }
    }

    fn applied(answer: Option<PublishResult>) -> u64 {
        answer.unwrap().unwrap().applied_ms
    }

    #[tokio::test(start_paused = true)]
    async fn queued_publishes_share_a_call_and_get_their_own_results() {
        let fixture = Fixture::new();
        let first = fixture.publish(1, 9).await;
        assert_eq!(fixture.calls(), [[1]], "the first publish is sent immediately");
        let others = [fixture.publish(2, 9).await, fixture.publish(13, 9).await, fixture.publish(4, 9).await];
        assert_eq!(fixture.calls().len(), 1);
        fixture.release_calls(2).await;
        assert_eq!(fixture.calls(), [vec![1], vec![2, 13, 4]]);
        assert_eq!(applied(first.await.unwrap()), 1);
        let [second, refused, fourth] = others;
        assert_eq!((applied(second.await.unwrap()), applied(fourth.await.unwrap())), (2, 4));
        let refused = refused.await.unwrap().unwrap().unwrap_err();
        assert!(matches!(Refusal::from_status(&refused), Some(Refusal::UnknownGrant(_))));
        assert!(fixture.batcher.queues.lock().is_empty(), "the idle queue is removed");
        // The next publish is sent immediately again.
        let last = fixture.publish(5, 9).await;
        assert_eq!(fixture.calls()[2], [5]);
        fixture.release_calls(1).await;
        assert_eq!(applied(last.await.unwrap()), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn each_publish_keeps_its_request_id() {
        let fixture = Fixture::new();
        let mut all = vec![fixture.publish(1, 9).await, fixture.publish(2, 9).await, fixture.publish(3, 9).await];
        fixture.release_calls(1).await;
        all.push(fixture.publish(4, 9).await);
        fixture.release_calls(2).await;
        let names = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
        let alone = |id: &str| (id.to_owned(), names(&[""]));
        let batch = |ids: &[&str]| (String::new(), names(ids));
        let expected = [alone("call-1"), batch(&["call-2", "call-3"]), alone("call-4")];
        assert_eq!(*fixture.meta.names.lock(), expected);
        for publish in all {
            applied(publish.await.unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_call_fails_its_batch_and_unblocks_the_queue() {
        let fixture = Fixture::new();
        let first = fixture.publish(1, 9).await;
        let others = [fixture.publish(2, 9).await, fixture.publish(3, 9).await];
        fixture.meta.lost.store(true, Ordering::SeqCst);
        fixture.release_calls(1).await;
        let later = fixture.publish(4, 9).await;
        fixture.release_calls(1).await;
        fixture.meta.lost.store(false, Ordering::SeqCst);
        fixture.release_calls(1).await;
        for lost in [first].into_iter().chain(others) {
            // The error is not a refusal, so the caller knows that the outcome is unknown.
            assert!(Refusal::from_status(&lost.await.unwrap().unwrap().unwrap_err()).is_none());
        }
        assert_eq!(applied(later.await.unwrap()), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn publishes_time_out_independently_and_cancelled_ones_are_not_sent() {
        let fixture = Fixture::new();
        // The meta node does not reply. One publish times out in the queue, before the first call is late.
        let first = fixture.publish(1, 2).await;
        let short = fixture.publish_until(2, fixture.started + LATE_AFTER / 2).await;
        let (longer, longest) = (fixture.publish(3, 1).await, fixture.publish(4, 9).await);
        assert!(short.await.unwrap().is_none());
        assert_eq!(fixture.started.elapsed().as_millis(), (LATE_AFTER / 2).as_millis());
        // Two publishes share a call: one times out and the other succeeds.
        assert!(longer.await.unwrap().is_none());
        assert_eq!(fixture.started.elapsed().as_secs(), 1);
        assert!(first.await.unwrap().is_none());
        assert_eq!(fixture.calls(), [vec![1], vec![3, 4]]);
        fixture.release_calls(1).await;
        assert_eq!(applied(longest.await.unwrap()), 4);
        assert!(fixture.batcher.queues.lock().is_empty(), "the idle queue is removed");
    }

    #[tokio::test(start_paused = true)]
    async fn late_calls_unblock_the_queue_up_to_a_limit() {
        let fixture = Fixture::new();
        let mut all = vec![fixture.publish(100, 9).await, fixture.publish(101, 9).await, fixture.publish(102, 9).await];
        assert_eq!(fixture.calls(), [[100]]);
        tokio::time::advance(LATE_AFTER).await;
        fixture.settle().await;
        assert_eq!(fixture.calls(), [vec![100], vec![101, 102]], "a late call unblocks the queue");
        tokio::time::advance(LATE_AFTER).await;
        fixture.settle().await;
        for calls in 3..=64 {
            all.push(fixture.publish(100 + calls, 9).await);
            assert_eq!(fixture.calls().len(), calls as usize, "sent immediately");
            tokio::time::advance(LATE_AFTER).await;
            fixture.settle().await;
        }
        all.push(fixture.publish(165, 9).await);
        assert_eq!(fixture.calls().len(), 65, "the limit of late calls is reached");
        tokio::time::advance(LATE_AFTER).await;
        fixture.settle().await;
        all.push(fixture.publish(166, 9).await);
        all.push(fixture.publish(167, 9).await);
        assert_eq!(fixture.calls().len(), 65, "the last call blocks the queue");
        fixture.release_calls(66).await;
        for (publish, slot) in all.into_iter().zip(100..) {
            assert_eq!(applied(publish.await.unwrap()), slot);
        }
        assert!(fixture.batcher.queues.lock().is_empty(), "the idle queue is removed");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_call_ends_at_the_last_deadline_of_its_batch() {
        let fixture = Fixture::new();
        let first = fixture.publish(1, 1).await;
        let shared = [fixture.publish(2, 3).await, fixture.publish(3, 5).await];
        assert!(first.await.unwrap().is_none());
        let next = fixture.publish(4, 9).await;
        for publish in shared {
            assert!(publish.await.unwrap().is_none_or(|answer| answer.is_err()));
        }
        fixture.settle().await;
        assert_eq!(fixture.calls(), [vec![1], vec![2, 3], vec![4]]);
        assert_eq!(fixture.started.elapsed().as_secs(), 5);
        fixture.release_calls(1).await;
        assert_eq!(applied(next.await.unwrap()), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn batches_respect_the_count_and_size_limits() {
        let fixture = Fixture::new();
        let mut all = vec![fixture.publish(0, 9).await];
        for slot in 1..=70 {
            all.push(fixture.publish(slot, 9).await);
        }
        assert_eq!(fixture.calls().iter().map(Vec::len).collect::<Vec<_>>(), [1, PUBLISHES_TOGETHER_MAX], "full");
        fixture.release_calls(3).await;
        assert_eq!(fixture.calls()[2..].iter().map(Vec::len).collect::<Vec<_>>(), [6]);
        for publish in all {
            publish.await.unwrap();
        }
        let large = v1::PublishRequest {
            entries: vec![v1::CommitEntry { key: vec![0; CALL_BYTES / 3].into(), ..Default::default() }],
            ..Default::default()
        };
        let until = fixture.started + Duration::from_secs(9);
        let all: Vec<_> = (0..3 * IN_FLIGHT_MAX)
            .map(|_| tokio::spawn(Arc::clone(&fixture.batcher).publish(ADDRESS.to_owned(), large.clone(), until)))
            .collect();
        fixture.settle().await;
        let sizes = || fixture.calls()[3..].iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(sizes(), [vec![1], vec![3; IN_FLIGHT_MAX - 1]].concat(), "calls in flight are limited");
        fixture.release_calls(IN_FLIGHT_MAX).await;
        assert_eq!(sizes(), [vec![1], vec![3; IN_FLIGHT_MAX - 1], vec![2]].concat());
        fixture.release_calls(1).await;
        for publish in all {
            publish.await.unwrap().unwrap();
        }
    }
}

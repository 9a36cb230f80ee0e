//! The stream of appends from a leader to one follower.
//!
//! openraft follows each commit with a *commit notice*: an append without entries. The stream delays a notice briefly
//! and drops it if another append follows, which saves every second round trip during consecutive writes.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;

use futures::future::OptionFuture;
use futures::stream::{Fuse, FuturesOrdered};
use futures::{Stream, StreamExt, stream};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::{Sleep, sleep};

use crate::types::{LogId, Types};

/// The maximum number of appends in flight per follower.
const PIPELINE: usize = 16;
/// Longer than a client's pause between two writes. A follower applies the last of them this much later.
const NOTICE_DELAY: Duration = Duration::from_millis(2);

type Request = AppendEntriesRequest<Types>;
pub(super) type Reply = Result<AppendResult<Types>, RPCError<Types>>;

/// The position that a follower has reached when it accepts all of `request`.
pub(super) fn last_of(request: &Request) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Pipelines `requests` through `send`. The stream ends after the first reply that is not a full success.
pub(super) fn pipeline<S, F>(requests: S, send: impl Fn(&Request) -> F) -> impl Stream<Item = Reply>
where
    S: Stream<Item = Request> + Unpin,
    F: Future<Output = Reply>,
{
    let requests = requests.fuse();
    let replies = FuturesOrdered::new();
    let appends = Appends { requests, send, replies, in_flight: VecDeque::new(), notice: None };
    stream::unfold(Some(appends), |appends| async move {
        let mut appends = appends?;
        let (item, continues) = appends.next().await?;
        Some((item, continues.then_some(appends)))
    })
}

struct Appends<S, C, F: Future> {
    requests: Fuse<S>,
    send: C,
    replies: FuturesOrdered<F>,
    /// The position that each future in `replies` should acknowledge.
    in_flight: VecDeque<Option<LogId>>,
    /// The delayed notice, and its timer.
    notice: Option<(Request, Pin<Box<Sleep>>)>,
}

impl<S, C, F> Appends<S, C, F>
where
    S: Stream<Item = Request> + Unpin,
    C: Fn(&Request) -> F,
    F: Future<Output = Reply>,
{
    /// Returns the next item for openraft, and whether the stream continues.
    async fn next(&mut self) -> Option<(Reply, bool)> {
        loop {
            let has_room = !self.requests.is_done() && self.in_flight.len() < PIPELINE;
            let timer = self.notice.as_mut().map(|(_, timer)| timer);
            tokio::select! {
                biased;
                Some(reply) = self.replies.next() => {
                    let last = self.in_flight.pop_front().expect("each reply has a request");
                    let continues = matches!(reply, Ok(Ok(matched)) if matched == last);
                    return Some((reply, continues));
                }
                request = self.requests.next(), if has_room => match request {
                    Some(request) => self.submit(request),
                    // A heartbeat is a stream of one request without entries.
                    None => self.send_notice(),
                },
                Some(()) = OptionFuture::from(timer) => self.send_notice(),
                else => return None,
            }
        }
    }

    fn submit(&mut self, request: Request) {
        // The new request has the delayed notice's commit index, or a later one.
        let timer = self.notice.take().map(|(_, timer)| timer);
        if request.entries.is_empty() {
            self.notice = Some((request, timer.unwrap_or_else(|| Box::pin(sleep(NOTICE_DELAY)))));
        } else {
            self.send(&request);
        }
    }

    fn send(&mut self, request: &Request) {
        self.in_flight.push_back(last_of(request));
        self.replies.push_back((self.send)(request));
    }

    fn send_notice(&mut self) {
        if let Some((request, _)) = self.notice.take() {
            self.send(&request);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use futures::FutureExt;
    use futures::channel::mpsc::{UnboundedSender, unbounded};
    use futures::stream::LocalBoxStream;
    use openraft::EntryPayload;
    use openraft::raft::AppendError;
    use tokio::sync::oneshot;

    use super::*;
    use crate::types::{Entry, Vote, log_id};

    /// Both ends of a stream: openraft's and the follower's.
    struct Ends {
        requests: UnboundedSender<Request>,
        items: LocalBoxStream<'static, Reply>,
        sent: Receiver<(usize, Option<LogId>, oneshot::Sender<Reply>)>,
    }

    impl Ends {
        fn new() -> Self {
            let ((requests, input), (calls, sent)) = (unbounded(), channel());
            let send = move |request: &Request| {
                let (reply, waiting) = oneshot::channel();
                calls.send((request.entries.len(), last_of(request), reply)).unwrap();
                waiting.map(Result::unwrap)
            };
            Self { requests, items: pipeline(input, send).boxed_local(), sent }
        }

        /// Issues the entries after `prev` up to `last`.
        fn issue(&mut self, prev: u64, last: u64, commit: u64) {
            let id = |index| log_id(1, index);
            let entry = |index| Entry { log_id: id(index), payload: EntryPayload::Blank };
            let (vote, entries) = (Vote::new_committed(1, 1), (prev + 1..=last).map(entry).collect());
            let request = Request { vote, prev_log_id: Some(id(prev)), entries, leader_commit: Some(id(commit)) };
            self.requests.unbounded_send(request).unwrap();
            assert_eq!(self.acknowledged(), None);
        }

        /// Accepts the oldest request, which must have this many entries.
        fn accept(&mut self, entries: usize) -> Option<u64> {
            let (found, last, reply) = self.sent.try_recv().unwrap();
            assert_eq!(found, entries);
            reply.send(Ok(Ok(last))).unwrap();
            self.acknowledged()
        }

        fn acknowledged(&mut self) -> Option<u64> {
            self.items.next().now_or_never().flatten().map(|item| item.unwrap().unwrap().unwrap().index())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_of_consecutive_writes_is_followed_by_a_notice() {
        let mut ends = Ends::new();
        for index in 1..=3 {
            ends.issue(index - 1, index, index - 1);
            assert_eq!(ends.accept(1), Some(index));
            ends.issue(index, index, index);
        }
        assert!(ends.sent.try_recv().is_err());
        tokio::time::advance(2 * NOTICE_DELAY).await;
        assert_eq!((ends.acknowledged(), ends.accept(0)), (None, Some(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_always_lags_the_commit_still_makes_progress() {
        let mut ends = Ends::new();
        for index in 1..=3 {
            ends.issue(index - 1, index, index - 1);
            ends.issue(index, index, index);
        }
        assert_eq!([ends.accept(1), ends.accept(1), ends.accept(1)], [Some(1), Some(2), Some(3)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_is_not_delayed() {
        let mut ends = Ends::new();
        ends.issue(5, 5, 5);
        ends.requests.close_channel();
        assert_eq!((ends.acknowledged(), ends.accept(0)), (None, Some(5)));
        assert!(ends.items.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_conflict_ends_the_stream() {
        let mut ends = Ends::new();
        ends.issue(1, 2, 1);
        ends.issue(2, 3, 1);
        let conflict = AppendError::Conflict { log_id: log_id(1, 1), hint: None };
        ends.sent.try_recv().unwrap().2.send(Ok(Err(conflict))).unwrap();
        assert!(matches!(ends.items.next().await, Some(Ok(Err(_)))));
        assert!(ends.items.next().await.is_none());
    }
}

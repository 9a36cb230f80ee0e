//! One multiplexed stream at the server, as the body of its response.
//!
//! A *multiplexed stream* is one long-lived gRPC call that carries many small calls, each with a rising ID. The server
//! may *decline* a call without running it, and the caller then repeats it as a unary call. A call runs *inline* if the
//! stream's own poll runs it, without a task.
//!
//! HTTP/2 polls the body only while the caller takes replies, and the body reads requests only when it is polled. That
//! bounds the memory for a caller that stops reading. A call that has to wait therefore runs in its own task: it may
//! hold a lock, and must not depend on the caller's reading.

use super::peer::{Peer, Reply};
use crate::{limits::STREAM_IDLE, listener::admission::CallPermit};
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame};
use quarry_proto::{
    multiplex::{self, BODY_BYTES_MAX, CALLS_MAX, Inbox, Route},
    refusal::Refusal,
    v1,
};
use std::{
    collections::{HashMap, VecDeque},
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, Sleep, sleep},
};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Status, body::Body};

/// A larger request gets a task even if it need not wait, because its work would delay the other calls.
const INLINE_BYTES_MAX: usize = 4 << 10;
/// Messages and frames that one poll takes before it yields.
const STEPS_PER_POLL: usize = 64;

pub(super) struct Session {
    peer: Arc<Peer>,
    /// `None` once the caller has ended its side.
    requests: Option<Body>,
    inbox: Inbox,
    last_id: u64,
    /// Dropping the session cancels its calls, as the loss of a connection cancels unary ones.
    tasks: JoinSet<Reply>,
    running: HashMap<u64, AbortHandle>,
    /// Replies of more than one part. They take turns, one part per poll.
    large: VecDeque<Reply>,
    output: Output,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    idle_check: Pin<Box<Sleep>>,
    /// Whether a call has arrived since the last idle check.
    was_used: bool,
    /// New calls are declined, and the stream ends after the last reply.
    is_closing: bool,
    has_ended: bool,
}

/// Encoded replies, which hold their permits until HTTP/2 has sent them.
#[derive(Default)]
struct Output {
    bytes: Vec<u8>,
    permits: Vec<CallPermit>,
}

impl AsRef<[u8]> for Output {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Session {
    pub(super) fn new(peer: Peer, requests: Body) -> Self {
        Self {
            // Polling a token takes its lock, so each stream has its own.
            stop: Box::pin(peer.server.stop.child_token().cancelled_owned()),
            peer: Arc::new(peer),
            requests: Some(requests),
            inbox: Inbox::default(),
            last_id: 0,
            tasks: JoinSet::new(),
            running: HashMap::new(),
            large: VecDeque::new(),
            output: Output::default(),
            idle_check: Box::pin(sleep(STREAM_IDLE)),
            was_used: false,
            is_closing: false,
            has_ended: false,
        }
    }

    fn open_calls(&self) -> usize {
        self.running.len() + self.large.len()
    }

    fn is_done(&self) -> bool {
        self.is_closing && self.open_calls() == 0
    }

    /// Begins to close the stream if the server stops, or if no call is open and none has arrived for a whole period.
    fn check_closing(&mut self, cx: &mut Context<'_>) {
        self.is_closing = self.is_closing || self.stop.as_mut().poll(cx).is_ready();
        while !self.is_closing && self.idle_check.as_mut().poll(cx).is_ready() {
            self.is_closing = !mem::take(&mut self.was_used) && self.open_calls() == 0;
            self.idle_check.as_mut().reset(Instant::now() + STREAM_IDLE);
        }
    }

    /// Starts the calls that have arrived. Only the last may run inline, so that a burst uses all cores.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        let mut last = None;
        for step in 1.. {
            if step > STEPS_PER_POLL {
                cx.waker().wake_by_ref();
                break;
            }
            if let Some(message) = self.inbox.pop()? {
                if let Some(earlier) = last.replace(message) {
                    self.accept(earlier, false)?;
                }
                continue;
            }
            let Some(requests) = &mut self.requests else { break };
            match Pin::new(requests).poll_frame(cx) {
                Poll::Ready(Some(frame)) => self.inbox.push(&frame?.into_data().unwrap_or_default()),
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => break,
            }
        }
        if let Some(message) = last {
            self.accept(message, true)?;
        }
        self.is_closing |= self.requests.is_none();
        Ok(())
    }

    /// Handles one message: cancels, declines or starts a call. An error ends the whole stream.
    fn accept(&mut self, call: v1::MultiplexRequest, may_inline: bool) -> Result<(), Refusal> {
        let id = call.id;
        if call.cancel {
            if let Some(task) = self.running.remove(&id) {
                task.abort();
                self.send(Reply::new(id, Err(Status::cancelled("the caller cancelled the call")), None));
            }
            return Ok(());
        }
        if id <= self.last_id {
            return Err(Refusal::malformed("id", format!("above {}", self.last_id), id));
        }
        self.last_id = id;
        self.was_used = true;
        let accepts_calls = !self.is_closing && self.open_calls() < CALLS_MAX;
        let route = if accepts_calls { Route::at(&call.method) } else { None };
        let Some(route) = route else {
            let declined = v1::MultiplexReply { id, declined: true, ..Default::default() };
            multiplex::append(&declined, &mut self.output.bytes);
            return Ok(());
        };
        let is_inline = may_inline && route.is_immediate && call.body.len() <= INLINE_BYTES_MAX;
        let mut work = Arc::clone(&self.peer).run(route.path, call);
        // If the call has to wait, the first poll of its task replaces the waker.
        if is_inline && let Poll::Ready(reply) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            self.send(reply);
        } else {
            self.running.insert(id, self.tasks.spawn(work));
        }
        Ok(())
    }

    fn collect_replies(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(joined)) = self.tasks.poll_join_next(cx) {
            // A cancelled call already has its reply.
            if let Ok(reply) = joined
                && self.running.remove(&reply.id).is_some()
            {
                self.send(reply);
            }
        }
        if let Some(reply) = self.large.pop_front() {
            self.send_part(reply);
        }
    }

    fn send(&mut self, reply: Reply) {
        if reply.body.len() > BODY_BYTES_MAX { self.large.push_back(reply) } else { self.send_part(reply) }
    }

    fn send_part(&mut self, mut reply: Reply) {
        let body = reply.body.split_to(reply.body.len().min(BODY_BYTES_MAX));
        let more = !reply.body.is_empty();
        let part = v1::MultiplexReply { id: reply.id, body, more, code: reply.code, declined: false };
        multiplex::append(&part, &mut self.output.bytes);
        if more { self.large.push_back(reply) } else { self.output.permits.extend(reply.permit) }
    }

    fn end(&mut self, status: &Status) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.has_ended = true;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

impl http_body::Body for Session {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        this.check_closing(cx);
        if !this.is_done() {
            if let Err(status) = this.receive(cx) {
                tracing::debug!(why = status.message(), "multiplexed stream failed");
                return this.end(&status);
            }
            this.collect_replies(cx);
        }
        if !this.output.bytes.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(mem::take(&mut this.output))))));
        }
        // OK promises that every call that has run has its reply.
        if this.is_done() { this.end(&Status::ok("")) } else { Poll::Pending }
    }
}

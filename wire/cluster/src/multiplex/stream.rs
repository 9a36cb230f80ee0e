//! One multiplexed stream at the caller: the calls that wait to be sent, and those that wait for a reply.
//!
//! A *multiplexed stream* is one long-lived gRPC call that carries many small calls, each with an ID. The *outbox*
//! holds the encoded requests that HTTP/2 has not taken yet.
//!
//! A call is repeated as a unary call only if it cannot have run: it never left the outbox, the node declined it, or
//! the node ended the stream with OK.

use crate::channels::Unary;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, TE};
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use quarry_proto::{
    call_id::CallId,
    confirmation::Confirmation,
    deadline,
    multiplex::{self, CALLS_MAX, Inbox},
    v1,
};
use quarry_wire::limits::MESSAGE_BYTES_MAX;
use std::{
    collections::BTreeMap,
    future::poll_fn,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout_at},
};
use tonic::{
    Code, Request, Status,
    body::Body,
    metadata::{GRPC_CONTENT_TYPE, MetadataMap},
};
use tower::ServiceExt as _;

/// The encoded reply of a call, or `None` if the call has not run.
type Outcome = Option<Result<Bytes, Status>>;

#[derive(Debug)]
pub(super) struct Stream {
    /// Limits the calls without a reply. Further calls wait here, as unary calls do at the limit of HTTP/2 streams.
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the node has accepted the stream.
    was_opened: bool,
    is_closed: bool,
    last_id: u64,
    /// Calls up to this ID have left the outbox.
    last_sent_id: u64,
    outbox: Vec<u8>,
    /// Wakes HTTP/2 when the outbox is no longer empty.
    waker: Option<Waker>,
    /// A cancelled call stays until its reply, which bounds the outbox if the node stops reading.
    calls: BTreeMap<u64, Call>,
}

#[derive(Debug)]
struct Call {
    caller: oneshot::Sender<Outcome>,
    /// The parts of a large reply so far, up to the first that exceeds the size limit.
    parts: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl Stream {
    pub(super) fn new() -> Self {
        Self { permits: Arc::new(Semaphore::new(CALLS_MAX)), state: Mutex::default() }
    }

    pub(super) fn is_open(&self) -> bool {
        let state = self.state.lock();
        state.was_opened && !state.is_closed
    }

    /// Whether the stream was open and is no longer.
    pub(super) fn has_ended(&self) -> bool {
        let state = self.state.lock();
        state.was_opened && state.is_closed
    }

    /// Sends a call and waits for its reply; if `sets_timer`, at most until its deadline. If the call has not run,
    /// updates the timeout in `headers` for the unary call that follows.
    pub(super) async fn call(&self, path: &str, headers: &mut MetadataMap, body: Bytes, sets_timer: bool) -> Outcome {
        let timeout = deadline::of(headers.as_ref());
        let leader_lease = Confirmation::of(headers) == Confirmation::LeaderLease;
        if headers.len() != usize::from(timeout.is_some()) + usize::from(leader_lease) {
            // Only a unary call can carry any other header.
            return None;
        }
        let call_id = CallId::current().map(|id| Bytes::copy_from_slice(id.as_str().as_bytes())).unwrap_or_default();
        let call = v1::MultiplexRequest { method: path.to_owned(), body, call_id, leader_lease, ..Default::default() };
        let Some(deadline) = timeout.map(|timeout| Instant::now() + timeout) else {
            return self.exchange(call, None).await;
        };
        let exchange = self.exchange(call, Some(deadline));
        let outcome = if sets_timer {
            timeout_at(deadline, exchange).await.unwrap_or_else(|_| Some(Err(multiplex::timed_out())))
        } else {
            exchange.await
        };
        if outcome.is_none() {
            let mut request = Request::from_parts(mem::take(headers), http::Extensions::new(), ());
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            *headers = request.into_parts().0;
        }
        outcome
    }

    async fn exchange(&self, mut call: v1::MultiplexRequest, deadline: Option<Instant>) -> Outcome {
        // This fails once the stream is closed. The call has then not run.
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        // Rounded up, so that the node's timeout never precedes the caller's.
        call.timeout_us = remaining.map(|it| u64::try_from(it.as_micros() + 1).unwrap_or(u64::MAX));
        let (caller, outcome) = oneshot::channel();
        let waker = {
            let mut state = self.state.lock();
            if state.is_closed {
                return None;
            }
            state.last_id += 1;
            call.id = state.last_id;
            state.calls.insert(call.id, Call { caller, parts: Vec::new(), _permit: permit });
            multiplex::append(&call, &mut state.outbox);
            state.waker.take()
        };
        wake(waker);
        let _cancel = CancelOnDrop { stream: self, id: call.id };
        drop(call);
        outcome.await.unwrap_or_else(|_| Some(Err(broken("its task ended"))))
    }

    /// Opens the stream and reads it to its end. Dropping the future closes the stream.
    pub(super) fn run(self: Arc<Self>, channel: Unary) -> impl Future<Output = ()> + Send + 'static {
        let guard = CloseOnDrop(self);
        async move {
            let stream = &guard.0;
            let ended = match Self::open(stream, channel).await {
                Ok(replies) => stream.read(replies).await,
                Err(status) => Err(status),
            };
            if let Err(status) = &ended {
                tracing::debug!(code = ?status.code(), why = status.message(), "no multiplexed stream");
            }
            stream.close(ended.as_ref().err().map(Status::message));
        }
    }

    async fn open(stream: &Arc<Self>, channel: Unary) -> Result<Body, Status> {
        let request = http::Request::post(multiplex::PATH)
            .version(http::Version::HTTP_2)
            .header(CONTENT_TYPE, GRPC_CONTENT_TYPE)
            .header(TE, "trailers")
            .body(Body::new(Outbox(Arc::clone(stream))))
            .expect("the path and the headers are valid");
        let response = channel.oneshot(request).await.map_err(|error| Status::from_error(Box::new(error)))?;
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(status);
        }
        if response.status() != http::StatusCode::OK {
            return Err(Status::unknown(format!("HTTP status {}", response.status())));
        }
        stream.state.lock().was_opened = true;
        Ok(Body::new(response.into_body()))
    }

    /// Delivers the replies. Succeeds if the node ends the stream with OK.
    async fn read(&self, mut replies: Body) -> Result<(), Status> {
        let mut inbox = Inbox::default();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut replies).poll_frame(cx)).await {
            let frame = frame?;
            if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                return if status.code() == Code::Ok { Ok(()) } else { Err(status) };
            }
            inbox.push(&frame.into_data().unwrap_or_default());
            while let Some(reply) = inbox.pop()? {
                self.deliver(reply)?;
            }
        }
        Err(Status::unavailable("it ended without a status"))
    }

    fn deliver(&self, reply: v1::MultiplexReply) -> Result<(), Status> {
        let v1::MultiplexReply { id, mut body, more, code, declined } = reply;
        let mut state = self.state.lock();
        let Some(mut call) = state.calls.remove(&id) else {
            return Err(Status::internal(format!("a reply names the unknown call {id}")));
        };
        if (more || !call.parts.is_empty()) && call.parts.len() <= MESSAGE_BYTES_MAX {
            call.parts.extend_from_slice(&body);
        }
        if more {
            state.calls.insert(id, call);
            return Ok(());
        }
        drop(state);
        if !call.parts.is_empty() {
            body = call.parts.into();
        }
        let result = if body.len() > MESSAGE_BYTES_MAX {
            Err(Status::out_of_range(format!("the reply exceeds the limit of {MESSAGE_BYTES_MAX} bytes")))
        } else {
            multiplex::decode_result(code, body)
        };
        let reply = if declined { None } else { Some(result) };
        // The caller may have given up.
        drop(call.caller.send(reply));
        Ok(())
    }

    /// Ends all calls. `failure` is `None` if the node has replied to every call that it ran.
    fn close(&self, failure: Option<&str>) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.outbox = Vec::new();
        let calls = mem::take(&mut state.calls);
        let last_sent_id = state.last_sent_id;
        let waker = state.waker.take();
        drop(state);
        self.permits.close();
        wake(waker);
        for (id, call) in calls {
            let reply = match failure {
                Some(why) if id <= last_sent_id => Some(Err(broken(why))),
                _ => None,
            };
            drop(call.caller.send(reply));
        }
    }
}

/// Carries no refusal, even if the stream's status did: the call may have run.
fn broken(why: &str) -> Status {
    Status::unavailable(format!("the stream to the node broke: {why}"))
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Cancels a call that has no reply yet.
struct CancelOnDrop<'a> {
    stream: &'a Stream,
    id: u64,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let mut state = self.stream.state.lock();
        if state.calls.contains_key(&self.id) {
            let cancel = v1::MultiplexRequest { id: self.id, cancel: true, ..Default::default() };
            multiplex::append(&cancel, &mut state.outbox);
            let waker = state.waker.take();
            drop(state);
            wake(waker);
        }
    }
}

struct CloseOnDrop(Arc<Stream>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close(Some("its task ended"));
    }
}

/// The body of the request: everything in the outbox leaves in one write.
struct Outbox(Arc<Stream>);

impl http_body::Body for Outbox {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = self.0.state.lock();
        if state.is_closed {
            return Poll::Ready(None);
        }
        if state.outbox.is_empty() {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        state.last_sent_id = state.last_id;
        Poll::Ready(Some(Ok(Frame::data(mem::take(&mut state.outbox).into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    /// The outcomes of a call that has left the outbox and of one that has not, after the stream has ended.
    async fn outcomes(failure: Option<&str>) -> [Outcome; 2] {
        let (stream, mut cx) = (Arc::new(Stream::new()), Context::from_waker(Waker::noop()));
        let call = || stream.exchange(v1::MultiplexRequest::default(), None);
        let (mut sent, mut unsent) = (pin!(call()), pin!(call()));
        assert!(sent.as_mut().poll(&mut cx).is_pending());
        assert!(Pin::new(&mut Outbox(Arc::clone(&stream))).poll_frame(&mut cx).is_ready());
        assert!(unsent.as_mut().poll(&mut cx).is_pending());
        stream.close(failure);
        assert!(call().await.is_none());
        [sent.await, unsent.await]
    }

    #[tokio::test]
    async fn a_call_is_repeated_only_if_it_cannot_have_run() {
        let [Some(Err(unknown)), None] = outcomes(Some("reset")).await else { panic!("only the sent call fails") };
        assert!(unknown.code() == Code::Unavailable && unknown.details().is_empty());
        assert!(matches!(outcomes(None).await, [None, None]));
    }
}

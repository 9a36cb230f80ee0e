use super::{Multiplexer, peer::Peer, session::Session};
use crate::{
    Identity, NamespaceNames,
    guard::Caller,
    limits::{Limits, REPLY_MAX, STREAM_IDLE},
    listener::{
        admission::{Admission, call_timed_out},
        connections::ConnectionState,
    },
    scope::Scope,
};
use bytes::Bytes;
use futures::{StreamExt as _, channel::mpsc};
use http_body::{Body as _, Frame};
use prost::Message as _;
use quarry_proto::{
    call_id::CallId,
    confirmation::Confirmation,
    deadline,
    multiplex::{self, BODY_BYTES_MAX, CALLS_MAX, Dispatch, Inbox},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    certificate::Role,
    ids::{ClusterUuid, NamespaceId},
};
use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Status, body::Body};

const RESOLVE: &str = "/quarry.v1.Control/Resolve";
const LARGE_BYTES: usize = 4 * BODY_BYTES_MAX;
const SLOW: Duration = Duration::from_secs(40);

/// Does what the body of a request says, and echoes any other.
struct Obedient;

#[tonic::async_trait]
impl Dispatch for Obedient {
    async fn dispatch(&self, _: &'static str, request: Request<Bytes>) -> Result<Bytes, Status> {
        match &request.get_ref()[..] {
            b"slow" => sleep(SLOW).await,
            b"hang" => std::future::pending().await,
            b"panic" => panic!("as requested"),
            b"large" => return Ok(vec![7; LARGE_BYTES].into()),
            b"headers" => {
                let headers = request.metadata();
                let seen = (deadline::of(headers.as_ref()), Confirmation::of(headers), CallId::current());
                return Ok(format!("{seen:?}").into());
            }
            [8, ..] => return Ok(resolved(&[1, 2])),
            _ => {}
        }
        Ok(request.into_inner())
    }
}

fn resolved(deleted_namespaces: &[u32]) -> Bytes {
    let changes = Some(v1::Changes { deleted_namespaces: deleted_namespaces.to_vec(), ..Default::default() });
    v1::ResolveReply { changes, ..Default::default() }.encode_to_vec().into()
}

struct Names;

#[tonic::async_trait]
impl NamespaceNames for Names {
    fn name(&self, id: NamespaceId) -> Option<String> {
        Some(format!("name-{}", id.0))
    }
    async fn discover(&self, _: NamespaceId) -> Result<String, Refusal> {
        unreachable!("every name is known")
    }
}

struct Requests(mpsc::UnboundedReceiver<Bytes>);

impl http_body::Body for Requests {
    type Data = Bytes;
    type Error = Status;
    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_next_unpin(cx).map(|data| data.map(|data| Ok(Frame::data(data))))
    }
}

/// The caller's end of a stream.
struct Open {
    server: Multiplexer,
    connection: Arc<ConnectionState>,
    requests: mpsc::UnboundedSender<Bytes>,
    replies: Body,
    inbox: Inbox,
}

fn call(id: u64, body: impl Into<Bytes>) -> v1::MultiplexRequest {
    v1::MultiplexRequest { id, method: RESOLVE.to_owned(), body: body.into(), ..Default::default() }
}

impl Open {
    fn new(limits: Limits, caller: Caller) -> Self {
        let (admission, scope) = (Admission::new(limits), Some(Scope::new(Arc::new(Names))));
        let server = Multiplexer { admission, scope, ..Multiplexer::for_fake(Arc::new(Obedient)) };
        let (connection, (requests, received)) = (ConnectionState::detached(&limits), mpsc::unbounded());
        let opening = http::Request::builder().header(quarry_proto::protocol::HEADER, 2).extension(caller.clone());
        let limited = server.scope.as_ref().unwrap().limited(&opening.body(()).unwrap());
        let peer = Peer { server: server.clone(), caller, socket: None, limited, connection: Arc::clone(&connection) };
        let replies = Body::new(Session::new(peer, Body::new(Requests(received))));
        Self { server, connection, requests, replies, inbox: Inbox::default() }
    }

    fn unchecked() -> Self {
        Self::new(Limits::default(), Caller::Unchecked)
    }

    fn send(&self, message: &v1::MultiplexRequest) {
        let mut bytes = Vec::new();
        multiplex::append(message, &mut bytes);
        self.requests.unbounded_send(bytes.into()).unwrap();
    }

    async fn frame(&mut self) -> Frame<Bytes> {
        poll_fn(|cx| Pin::new(&mut self.replies).poll_frame(cx)).await.unwrap().unwrap()
    }

    /// The next message, or the status of the stream.
    async fn next(&mut self) -> Result<v1::MultiplexReply, Code> {
        loop {
            if let Some(reply) = self.inbox.pop().unwrap() {
                return Ok(reply);
            }
            match self.frame().await.into_data() {
                Ok(data) => self.inbox.push(&data),
                Err(end) => return Err(Status::from_header_map(end.trailers_ref().unwrap()).unwrap().code()),
            }
        }
    }

    /// Sends `message`, and expects that the next reply has its ID.
    async fn ask(&mut self, message: v1::MultiplexRequest) -> Result<Bytes, Status> {
        self.send(&message);
        let reply = self.next().await.unwrap();
        assert!(reply.id == message.id && !reply.more && !reply.declined, "{reply:?}");
        multiplex::decode_result(reply.code, reply.body)
    }

    async fn refusal(&mut self, message: v1::MultiplexRequest) -> Refusal {
        Refusal::from_status(&self.ask(message).await.unwrap_err()).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_slow_call_nor_a_large_reply_holds_up_a_later_call() {
    let mut open = Open::unchecked();
    open.send(&call(1, "slow"));
    open.send(&call(2, "large"));
    let mut replies = vec![open.next().await.unwrap()];
    open.send(&call(3, "quick"));
    for _ in 0..5 {
        replies.push(open.next().await.unwrap());
    }
    let order: Vec<_> = replies.iter().map(|it| (it.id, it.more)).collect();
    assert_eq!(order, [(2, true), (3, false), (2, true), (2, true), (2, false), (1, false)]);
    assert_eq!(replies.iter().filter(|it| it.id == 2).map(|it| it.body.len()).sum::<usize>(), LARGE_BYTES);
}

#[tokio::test(start_paused = true)]
async fn each_call_has_its_own_headers_deadline_and_end() {
    let mut open = Open::unchecked();
    let (timeout_us, call_id) = (Some(1_500), "id-1".into());
    let seen = open.ask(v1::MultiplexRequest { timeout_us, call_id, leader_lease: true, ..call(1, "headers") }).await;
    assert_eq!(seen.unwrap(), "(Some(1.5ms), LeaderLease, Some(id-1))");
    assert_eq!(open.ask(call(2, "headers")).await.unwrap(), "(None, Majority, Some(0000000000000000))");
    let counted = &open.server.counters.read()[0];
    assert_eq!((&*counted.method, counted.calls, counted.received_bytes), (RESOLVE, 2, 24));

    let began = Instant::now();
    let late = open.ask(v1::MultiplexRequest { timeout_us, ..call(3, "hang") }).await;
    assert!(late.unwrap_err().code() == Code::Cancelled && began.elapsed() < Duration::from_millis(5));
    let endless = v1::MultiplexRequest { timeout_us: Some(u64::MAX), ..call(4, "hang") };
    assert_eq!(open.refusal(endless).await, call_timed_out());
    assert_eq!(open.ask(call(5, "panic")).await.unwrap_err().code(), Code::Internal);
    open.send(&call(6, "hang"));
    assert_eq!(open.ask(call(7, "quick")).await.unwrap(), "quick");
    let cancelled = open.ask(v1::MultiplexRequest { id: 6, cancel: true, ..Default::default() }).await;
    assert_eq!(cancelled.unwrap_err().code(), Code::Cancelled);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(open.server.admission.held(), (0, 0));
}

#[tokio::test]
async fn each_call_on_a_stream_needs_its_role_and_its_namespace() {
    let reader = Identity::client(ClusterUuid([3; 16]), &[Role::Reader], "x").unwrap().limited_to(&["name-1"]).unwrap();
    let mut open = Open::new(Limits::default(), Caller::Known(Arc::new(reader)));
    let resolve = |namespace| v1::ResolveRequest { shard: 1, namespace, ..Default::default() }.encode_to_vec();
    assert_eq!(open.ask(call(1, resolve(1))).await.unwrap(), resolved(&[1]), "the reply is filtered");
    assert!(
        matches!(open.refusal(call(2, resolve(2))).await, Refusal::Forbidden(it) if it.expected[0].contains("ns-2"))
    );
    let commit = v1::MultiplexRequest { method: "/quarry.v1.DataNode/Commit".to_owned(), ..call(3, "") };
    assert!(matches!(open.refusal(commit).await, Refusal::Forbidden(it) if it.expected == ["writer"]));
}

#[tokio::test(start_paused = true)]
async fn unread_replies_count_against_the_callers_limits() {
    let limits = Limits { calls_per_client_max: 2, bytes_per_client_max: LARGE_BYTES, ..Limits::default() };
    let mut open = Open::new(limits, Caller::Unchecked);
    assert!(matches!(open.refusal(call(1, "large")).await, Refusal::Indeterminate(_)));
    let mut unsent = Vec::new();
    for id in [2, 3] {
        open.send(&call(id, "quick"));
        unsent.push(open.frame().await);
    }
    assert!(matches!(open.refusal(call(4, "quick")).await, Refusal::TooManyRequests(it) if it.limit == 2));
    sleep(2 * REPLY_MAX).await;
    assert!(open.connection.is_slow(REPLY_MAX), "the watchdog would close the connection");
    drop(unsent);
    assert!(open.server.admission.held() == (0, 0) && !open.connection.is_slow(REPLY_MAX));
}

#[tokio::test(start_paused = true)]
async fn a_stream_declines_calls_beyond_its_limit_and_dropping_it_cancels_the_others() {
    let mut open = Open::unchecked();
    for id in 1..=CALLS_MAX as u64 + 1 {
        open.send(&call(id, "hang"));
    }
    let reply = open.next().await.unwrap();
    assert!(reply.declined && reply.id > CALLS_MAX as u64);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(open.server.admission.held().0, CALLS_MAX);
    open.replies = Body::empty();
    sleep(Duration::from_millis(1)).await;
    assert_eq!(open.server.admission.held(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_with_ok_only_after_the_reply_to_every_call_that_ran() {
    let mut open = Open::unchecked();
    open.send(&call(1, "slow"));
    open.ask(call(2, "quick")).await.unwrap();
    open.server.stop.cancel();
    open.send(&call(3, "quick"));
    assert!(open.next().await.is_ok_and(|it| it.id == 3 && it.declined));
    assert_eq!(open.next().await.unwrap().body, "slow");
    let began = Instant::now();
    assert_eq!((open.next().await, began.elapsed()), (Err(Code::Ok), Duration::ZERO));

    // Half a message does not keep a stream open.
    let mut idle = Open::unchecked();
    idle.ask(call(1, "slow")).await.unwrap();
    idle.requests.unbounded_send(vec![0, 0, 0, 1, 0, 8].into()).unwrap();
    assert_eq!(idle.next().await, Err(Code::Ok));
    assert!(began.elapsed() <= SLOW + 3 * STREAM_IDLE);
}

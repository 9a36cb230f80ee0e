//! Admission control: limits the number, duration and buffered bytes of in-flight calls.
//!
//! A *budget* here is a counter with a limit, and a *frame* is a piece of an HTTP/2 body.
//!
//! Budgets depend on the [`CallKind`]. Client calls count against a shared and a per-client budget. Nodes and
//! administrators have separate budgets and Raft is unlimited, so client load cannot starve replication.
//!
//! A call over a limit is refused before it has any effect, with the resource, limit, usage and retry delay. An
//! admitted call holds its permit until its reply has been sent.

use super::{
    budget::{Budget, BudgetPermit, OverLimit},
    connections::{ConnectionState, register_gauge, too_many},
};
use crate::{
    limits::{
        ADMIN_CALLS_MAX, BYTES_RETRY_AFTER, CALL_MAX, CALL_RETRY_AFTER, HEALTH_CALLS_MAX, Limits, NODE_CALLS_MAX,
        REQUEST_MAX, SMALL_REPLY_BYTES,
    },
    permissions::{CallKind, kind},
    stream::Connection,
};
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use metrics::gauge;
use parking_lot::Mutex;
use quarry_proto::{deadline, multiplex::PREFIX_BYTES, refusal::Refusal, v1};
use quarry_wire::{limits::MESSAGE_BYTES_MAX, units::millis};
use std::{
    error::Error,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tonic::transport::server::TcpConnectInfo;
use tower::{Layer, Service};

pub(crate) const CALLS: &str = "quarry_rpc_calls_in_flight";
pub(crate) const BYTES: &str = "quarry_rpc_held_bytes";

/// A layer that enforces the call limits of one server. Clones share the budgets.
#[derive(Clone)]
pub struct Admission(Arc<Budgets>);

struct Budgets {
    limits: Limits,
    clients: Arc<Budget>,
    bytes: Arc<Budget>,
    nodes: Arc<Budget>,
    admins: Arc<Budget>,
    health: Arc<Budget>,
    raft: Arc<Budget>,
}

impl std::fmt::Debug for Admission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admission").field("limits", &self.0.limits).finish_non_exhaustive()
    }
}

impl Admission {
    pub(crate) fn new(limits: Limits) -> Self {
        let budget = |of: &'static str, limit| Budget::new(limit, register_gauge(gauge!(CALLS, "of" => of)));
        Self(Arc::new(Budgets {
            clients: budget("client", limits.calls_max),
            bytes: Budget::new(limits.bytes_max, register_gauge(gauge!(BYTES))),
            nodes: budget("node", NODE_CALLS_MAX),
            admins: budget("admin", ADMIN_CALLS_MAX),
            health: budget("health", HEALTH_CALLS_MAX),
            raft: budget("raft", usize::MAX),
            limits,
        }))
    }

    /// The state of a call's connection.
    pub(crate) fn state_of(&self, connection: Option<&Connection<TcpConnectInfo>>) -> Arc<ConnectionState> {
        self.0.state_of(connection)
    }

    /// Admits one call of a multiplexed stream.
    pub(crate) fn admit(&self, path: &str, state: &ConnectionState) -> Result<CallPermit, Refusal> {
        self.0.admit(kind(path), state)
    }
}

#[cfg(test)]
impl Admission {
    /// The number of in-flight client calls and the bytes held for them.
    pub(crate) fn held(&self) -> (usize, usize) {
        (self.0.clients.taken(), self.0.bytes.taken())
    }
}

impl Budgets {
    fn state_of(&self, connection: Option<&Connection<TcpConnectInfo>>) -> Arc<ConnectionState> {
        connection.and_then(|it| it.state.clone()).unwrap_or_else(|| ConnectionState::detached(&self.limits))
    }

    /// Charges a new call to the budgets for its kind.
    fn admit(&self, kind: CallKind, state: &ConnectionState) -> Result<CallPermit, Refusal> {
        let all =
            |budget: &Arc<Budget>, resource| budget.take(1).map_err(|over| too_many(resource, over, CALL_RETRY_AFTER));
        let (shared, per_client) = match kind {
            CallKind::Raft => (self.raft.force_take(1), None),
            CallKind::Node => (all(&self.nodes, "calls of nodes in flight")?, None),
            CallKind::Admin => (all(&self.admins, "calls of administrators in flight")?, None),
            CallKind::Health => (all(&self.health, "questions about health in flight")?, None),
            CallKind::Multiplex => (all(&state.multiplexed_streams, "streams of one connection")?, None),
            CallKind::Client => {
                let bytes = |resource| move |over| too_many(resource, over, BYTES_RETRY_AFTER);
                state.account.bytes.check().map_err(bytes(CLIENT_BYTES))?;
                self.bytes.check().map_err(bytes(TOTAL_BYTES))?;
                let per_client = state.account.calls.take(1);
                let per_client =
                    per_client.map_err(|over| too_many("calls of one client in flight", over, CALL_RETRY_AFTER))?;
                (all(&self.clients, "calls in flight")?, Some(per_client))
            }
        };
        let bytes = if kind == CallKind::Client {
            Some(Mutex::new([state.account.bytes.force_take(0), self.bytes.force_take(0)]))
        } else {
            None
        };
        Ok(CallPermit { _shared: shared, _per_client: per_client, bytes, reply: Mutex::new(None) })
    }
}

/// The refusal of a call that has run for [`CALL_MAX`].
pub(crate) fn call_timed_out() -> Refusal {
    Refusal::Indeterminate(v1::Indeterminate { why: format!("the call timed out after {CALL_MAX:?}") })
}

const CLIENT_BYTES: &str = "bytes of one client in flight";
const TOTAL_BYTES: &str = "bytes in flight";

/// The budget held by one call, including its request and reply bytes.
pub(crate) struct CallPermit {
    _shared: BudgetPermit,
    _per_client: Option<BudgetPermit>,
    /// Permits of the per-client and the shared byte budget, in that order. They start empty, and grow with the request
    /// and the reply. `None` unless this is a client call, because only those have byte limits.
    bytes: Option<Mutex<[BudgetPermit; 2]>>,
    /// The connection and reply id, set once the reply is being sent.
    reply: Mutex<Option<(Arc<ConnectionState>, u64)>>,
}

impl CallPermit {
    /// Reserves the announced length of a request before its body arrives.
    pub(crate) fn reserve_request(&self, length: usize) -> Result<(), Refusal> {
        let Some(bytes) = &self.bytes else { return Ok(()) };
        let mut bytes = bytes.lock();
        let over = |resource| move |over: OverLimit| too_many(resource, over, BYTES_RETRY_AFTER);
        let [per_client, shared] = &mut *bytes;
        per_client.grow(length).map_err(over(CLIENT_BYTES))?;
        shared.grow(length).map_err(over(TOTAL_BYTES))
    }

    /// Reserves the length of a reply. Small replies always succeed: discarding one would free little memory and leave
    /// the caller with an unknown outcome.
    pub(crate) fn reserve_reply(&self, length: usize) -> Result<(), Refusal> {
        let Some(bytes) = &self.bytes else { return Ok(()) };
        let mut bytes = bytes.lock();
        if length <= SMALL_REPLY_BYTES {
            bytes.iter_mut().for_each(|held| held.force_grow(length));
            return Ok(());
        }
        let discarded = |resource| {
            move |OverLimit { limit, found }| {
                let why = format!(
                    "the reply of {length} bytes was discarded: {resource} is limited to {limit}, found {found}"
                );
                Refusal::Indeterminate(v1::Indeterminate { why })
            }
        };
        let [per_client, shared] = &mut *bytes;
        per_client.grow(length).map_err(discarded(CLIENT_BYTES))?;
        shared.grow(length).map_err(discarded(TOTAL_BYTES))
    }

    /// Starts to time how long the reply stays unread.
    pub(crate) fn begin_reply(&self, state: Arc<ConnectionState>) {
        let reply_id = state.reply_begins();
        *self.reply.lock() = Some((state, reply_id));
    }

    /// Starts that time anew, if it runs.
    fn continue_reply(&self) {
        if let Some((state, reply_id)) = &mut *self.reply.lock() {
            state.reply_ends(*reply_id);
            *reply_id = state.reply_begins();
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        if let Some((state, reply_id)) = self.reply.get_mut().take() {
            state.reply_ends(reply_id);
        }
    }
}

impl<S> Layer<S> for Admission {
    type Service = Admitted<S>;
    fn layer(&self, inner: S) -> Admitted<S> {
        Admitted { inner, budgets: Arc::clone(&self.0) }
    }
}

/// A service wrapped by [`Admission`].
#[derive(Clone)]
pub struct Admitted<S> {
    inner: S,
    budgets: Arc<Budgets>,
}

impl<S: std::fmt::Debug> std::fmt::Debug for Admitted<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admitted").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl<S, In, Out> Service<http::Request<In>> for Admitted<S>
where
    S: Service<http::Request<RequestBody<In>>, Response = http::Response<Out>>,
    S::Future: Send + 'static,
    Out: Body<Data = Bytes> + Default + Unpin + Send,
{
    type Response = http::Response<ReplyBody<Out>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<In>) -> Self::Future {
        let kind = kind(request.uri().path());
        let state = self.budgets.state_of(request.extensions().get());
        let call = match self.budgets.admit(kind, &state) {
            Ok(call) => Arc::new(call),
            Err(refusal) => {
                let status = refusal.into_status();
                return Box::pin(async move { Ok(status.into_http()) });
            }
        };
        let requested = deadline::of(request.headers());
        // Raft links, health watches and multiplexed streams stay open, so no call of these kinds has a time limit.
        let long_lived = matches!(kind, CallKind::Raft | CallKind::Health | CallKind::Multiplex);
        let limits = if long_lived {
            None
        } else {
            let limit = requested.map_or(REQUEST_MAX, |requested| requested.min(REQUEST_MAX));
            Some(RequestLimits {
                deadline: Instant::now() + limit,
                limit,
                prefix: Vec::with_capacity(PREFIX_BYTES),
                timer: None,
            })
        };
        let held = Arc::clone(&call);
        let response = self.inner.call(request.map(|body| RequestBody { body, limits, call: held }));
        Box::pin(async move {
            if long_lived {
                return Ok(response.await?.map(|body| ReplyBody { body, first: None, call: Some(call) }));
            }
            let Ok(reply) = timeout(CALL_MAX, response).await else {
                return Ok(call_timed_out().into_status().into_http());
            };
            let (head, mut body) = reply?.into_parts();
            // HTTP/2 polls the body only when the client's flow-control window is open, which may be never. Poll the
            // first frame now to account for its size.
            let first = poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
                Poll::Ready(first) => Poll::Ready(first),
                Poll::Pending => Poll::Ready(None),
            });
            let first = first.await;
            if let Some(Ok(frame)) = &first
                && let Some(data) = frame.data_ref()
                && let Err(refusal) = call.reserve_reply(data.len())
            {
                return Ok(refusal.into_status().into_http());
            }
            call.begin_reply(state);
            Ok(http::Response::from_parts(head, ReplyBody { body, first, call: Some(call) }))
        })
    }
}

/// Enforces the size and time limits while a request is received.
struct RequestLimits {
    deadline: Instant,
    limit: Duration,
    /// The part of the gRPC prefix received so far.
    prefix: Vec<u8>,
    /// Fires at the deadline. Created only if the body has to wait.
    timer: Option<Pin<Box<Sleep>>>,
}

/// A request body with time and size limits.
pub struct RequestBody<B> {
    body: B,
    limits: Option<RequestLimits>,
    call: Arc<CallPermit>,
}

impl<B> std::fmt::Debug for RequestBody<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RequestBody").finish_non_exhaustive()
    }
}

impl RequestLimits {
    /// Checks the deadline, and the message length as soon as the prefix is complete.
    fn on_data(&mut self, data: &[u8], call: &CallPermit) -> Result<(), Refusal> {
        if self.prefix.len() < PREFIX_BYTES {
            let missing = (PREFIX_BYTES - self.prefix.len()).min(data.len());
            self.prefix.extend_from_slice(&data[..missing]);
            if let [_, length @ ..] = &self.prefix[..]
                && let Ok(length) = <[u8; 4]>::try_from(length)
            {
                let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                if length > MESSAGE_BYTES_MAX {
                    let limit = MESSAGE_BYTES_MAX as u64;
                    let found = length as u64;
                    return Err(Refusal::TooLarge(v1::TooLarge { what: "the message".to_owned(), limit, found }));
                }
                call.reserve_request(length)?;
            }
        }
        if Instant::now() > self.deadline { Err(self.timed_out()) } else { Ok(()) }
    }

    fn timed_out(&self) -> Refusal {
        let limit = millis(self.limit);
        Refusal::TooManyRequests(v1::TooManyRequests {
            resource: "milliseconds for a request to arrive".to_owned(),
            limit,
            found: limit.saturating_add(millis(self.deadline.elapsed())),
            retry_after_ms: millis(CALL_RETRY_AFTER),
        })
    }
}

impl<B> Body for RequestBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx).map_err(Into::into);
        let Some(limits) = &mut this.limits else { return polled };
        let refused = match &polled {
            Poll::Pending => {
                let deadline = limits.deadline;
                let timer = limits.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
                if timer.as_mut().poll(cx).is_ready() { Some(limits.timed_out()) } else { None }
            }
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().and_then(|data| limits.on_data(data, &this.call).err()),
            Poll::Ready(_) => None,
        };
        match refused {
            Some(refusal) => Poll::Ready(Some(Err(refusal.into_status().into()))),
            None => polled,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Reply bytes that hold the call's permit until they are sent. They can outlive the [`ReplyBody`], because HTTP/2
/// consumes the whole body and buffers whatever exceeds the client's flow-control window.
struct UnsentBytes {
    bytes: Bytes,
    _call: Arc<CallPermit>,
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A reply body that holds the call's permit until it has been sent.
pub struct ReplyBody<B: Body> {
    body: B,
    /// The first frame, if it was polled in advance.
    first: Option<Result<Frame<B::Data>, B::Error>>,
    call: Option<Arc<CallPermit>>,
}

impl<B: Body + Default> Default for ReplyBody<B> {
    fn default() -> Self {
        Self { body: B::default(), first: None, call: None }
    }
}

impl<B: Body> std::fmt::Debug for ReplyBody<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplyBody").finish_non_exhaustive()
    }
}

// Only `body` is ever pinned, and it is `Unpin`.
impl<B: Body + Unpin> Unpin for ReplyBody<B> {}

impl<B: Body<Data = Bytes> + Unpin> Body for ReplyBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let is_first = self.first.is_some();
        let polled = match self.first.take() {
            Some(first) => Poll::Ready(Some(first)),
            None => Pin::new(&mut self.body).poll_frame(cx),
        };
        let Some(call) = &self.call else { return polled };
        // HTTP/2 takes further data only as the client reads, so a stream that advances is not unread.
        if !is_first && matches!(&polled, Poll::Ready(Some(Ok(frame))) if frame.is_data()) {
            call.continue_reply();
        }
        let held = |bytes: Bytes| Bytes::from_owner(UnsentBytes { bytes, _call: Arc::clone(call) });
        polled.map_ok(|frame| frame.map_data(held))
    }
    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.body.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        let mut hint = self.body.size_hint();
        let Some(Ok(frame)) = &self.first else { return hint };
        let first = frame.data_ref().map_or(0, |data| data.len() as u64);
        let upper = hint.upper().and_then(|upper| upper.checked_add(first));
        let lower = hint.lower().saturating_add(first);
        hint = SizeHint::new();
        hint.set_lower(lower);
        if let Some(upper) = upper {
            hint.set_upper(upper);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        identity::Identity,
        limits::REPLY_MAX,
        listener::connections::{ConnectionLimiter, ConnectionPermit},
    };
    use quarry_wire::{certificate::Role, ids::ClusterUuid};
    use std::{collections::VecDeque, convert::Infallible, sync::Arc};
    use tokio::{
        sync::Semaphore,
        time::{advance, sleep},
    };
    use tonic::Status;
    use tower::service_fn;

    const GRANT: &str = "/quarry.v1.Durability/GrantWith";

    /// A body that yields `chunks` and then ends, or stays pending if `more` is set.
    #[derive(Default)]
    struct Chunks {
        chunks: VecDeque<Bytes>,
        more: bool,
    }

    impl Body for Chunks {
        type Data = Bytes;
        type Error = Infallible;
        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            match self.chunks.pop_front() {
                Some(chunk) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
                None if self.more => Poll::Pending,
                None => Poll::Ready(None),
            }
        }
    }

    /// A message that announces `length` bytes and delivers `sent` of them.
    fn message(length: usize, sent: usize) -> Chunks {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&u32::try_from(length).unwrap().to_be_bytes());
        bytes.resize(PREFIX_BYTES + sent, 7);
        // Split inside the length prefix.
        let rest = Bytes::from(bytes.split_off(3));
        Chunks { chunks: [bytes.into(), rest].into(), more: sent < length }
    }

    /// Reads a request, waits for a permit from `gate`, and replies with `reply_bytes` bytes.
    struct TestServer {
        reply_bytes: usize,
        admission: Admission,
        limiter: Arc<ConnectionLimiter>,
        gate: Arc<Semaphore>,
    }

    type CallResult = Result<http::Response<ReplyBody<Chunks>>, Refusal>;

    impl TestServer {
        fn new(limits: Limits) -> Self {
            Self {
                reply_bytes: 1_000,
                admission: Admission::new(limits),
                limiter: ConnectionLimiter::new(limits),
                gate: Arc::new(Semaphore::new(0)),
            }
        }

        fn admit(&self, name: &str) -> ConnectionPermit {
            let peer = Identity::client(ClusterUuid([3; 16]), &[Role::Writer], name).unwrap();
            self.limiter.admit(Some(&peer), None).unwrap()
        }

        /// Starts a call. Admission is decided before this returns.
        fn begin(
            &self,
            permit: &ConnectionPermit,
            path: &str,
            body: Chunks,
        ) -> impl Future<Output = CallResult> + use<> {
            self.begin_with_timeout(permit, path, body, None)
        }

        fn begin_with_timeout(
            &self,
            permit: &ConnectionPermit,
            path: &str,
            body: Chunks,
            timeout: Option<&'static str>,
        ) -> impl Future<Output = CallResult> + use<> {
            let (gate, reply_bytes) = (Arc::clone(&self.gate), self.reply_bytes);
            let server = service_fn(move |request: http::Request<RequestBody<Chunks>>| {
                let gate = Arc::clone(&gate);
                async move {
                    let mut body = request.into_body();
                    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                        if let Err(error) = frame {
                            return Ok(Status::from_error(error).into_http());
                        }
                    }
                    gate.acquire().await.expect("the gate is never closed").forget();
                    Ok::<_, Infallible>(http::Response::new(Chunks {
                        chunks: [Bytes::from(vec![1; reply_bytes])].into(),
                        more: false,
                    }))
                }
            });
            let mut request = http::Request::builder().uri(path).body(body).unwrap();
            if let Some(timeout) = timeout {
                request.headers_mut().insert(deadline::HEADER, timeout.parse().unwrap());
            }
            let socket = TcpConnectInfo { local_addr: None, remote_addr: None };
            request.extensions_mut().insert(Connection { peer: None, socket, state: Some(Arc::clone(&permit.state)) });
            let response = self.admission.layer(server).call(request);
            async move {
                let reply = response.await.unwrap();
                match Status::from_header_map(reply.headers()) {
                    Some(status) => Err(Refusal::from_status(&status).expect("the status carries a refusal")),
                    None => Ok(reply),
                }
            }
        }

        async fn refused(&self, permit: &ConnectionPermit) -> (String, u64, u64) {
            resource(self.begin(permit, GRANT, message(1, 1)).await.err())
        }
    }

    fn resource(refusal: Option<Refusal>) -> (String, u64, u64) {
        match refusal {
            Some(Refusal::TooManyRequests(it)) if it.retry_after_ms > 0 => (it.resource, it.limit, it.found),
            other => panic!("{other:?}"),
        }
    }

    fn small_limits() -> Limits {
        Limits {
            calls_max: 3,
            calls_per_client_max: 2,
            bytes_max: 5_000,
            bytes_per_client_max: 3_000,
            ..Limits::default()
        }
    }

    #[tokio::test]
    async fn calls_are_limited_per_client_and_in_total() {
        let server = TestServer::new(small_limits());
        let (alice, bob) = (server.admit("alice"), server.admit("bob"));
        let call = |permit| server.begin(permit, GRANT, message(1, 1));
        let (one, two) = (call(&alice), call(&alice));
        // All connections of a client share its budget.
        assert_eq!(server.refused(&server.admit("alice")).await, ("calls of one client in flight".to_owned(), 2, 3));
        let three = call(&bob);
        assert_eq!(server.refused(&bob).await, ("calls in flight".to_owned(), 3, 4));
        server.gate.add_permits(3);
        drop((one.await.unwrap(), two.await.unwrap(), three));
        let again = [call(&alice), call(&alice), call(&bob)];
        assert_eq!(server.refused(&bob).await.0, "calls in flight");
        drop(again);
    }

    #[tokio::test]
    async fn client_load_does_not_block_raft_node_or_admin_calls() {
        let server = TestServer::new(small_limits());
        let (alice, bob) = (server.admit("alice"), server.admit("bob"));
        let call = |permit, path: &str| server.begin(permit, path, message(1, 1));
        let filled = [call(&alice, GRANT), call(&alice, GRANT), call(&bob, GRANT)];
        server.gate.add_permits(100);
        for path in [
            "/quarry.raft.v1.Peer/Link",
            "/quarry.v1.Registry/Heartbeat",
            "/quarry.v1.Control/Publish",
            "/quarry.v1.Admin/Status",
            "/grpc.health.v1.Health/Check",
        ] {
            assert!(call(&alice, path).await.is_ok(), "{path}");
        }
        let admins: Vec<_> = (0..ADMIN_CALLS_MAX).map(|_| call(&bob, "/quarry.v1.Admin/Status")).collect();
        let refused = call(&bob, "/quarry.v1.Admin/Status").await.err();
        assert_eq!(resource(refused).0, "calls of administrators in flight");
        let links: Vec<_> = (0..10_000).map(|_| call(&bob, "/quarry.raft.v1.Peer/Link")).collect();
        assert!(call(&bob, "/quarry.raft.v1.Peer/Link").await.is_ok());
        drop((filled, admins, links));
    }

    #[tokio::test]
    async fn an_oversized_message_is_refused_by_its_length_prefix() {
        let server = TestServer::new(Limits::default());
        let permit = server.admit("alice");
        server.gate.add_permits(10);
        assert!(server.begin(&permit, GRANT, message(MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX)).await.is_ok());
        let reply = server.begin(&permit, GRANT, message(MESSAGE_BYTES_MAX + 1, 2)).await.err();
        let Some(Refusal::TooLarge(it)) = reply else { panic!("{reply:?}") };
        assert_eq!((it.limit, it.found), (MESSAGE_BYTES_MAX as u64, MESSAGE_BYTES_MAX as u64 + 1));
    }

    #[tokio::test]
    async fn announced_requests_and_unsent_replies_count_against_the_budget() {
        let server = TestServer::new(Limits { calls_max: 100, calls_per_client_max: 100, ..small_limits() });
        let (alice, bob, carol) = (server.admit("alice"), server.admit("bob"), server.admit("carol"));
        // A request that is announced but never completed.
        let half = tokio::spawn(server.begin(&alice, GRANT, message(2_900, 10)));
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
        assert_eq!(alice.state.account.bytes.taken(), 2_900, "as announced");
        let more = server.begin(&alice, GRANT, message(200, 200)).await.err();
        assert_eq!(resource(more), ("bytes of one client in flight".to_owned(), 3_000, 3_100));
        // Replies that are produced but never sent.
        server.gate.add_permits(2);
        let mut replies = Vec::new();
        for _ in 0..2 {
            let mut reply = server.begin(&bob, GRANT, message(1, 1)).await.unwrap().into_body();
            let frame = poll_fn(|cx| Pin::new(&mut reply).poll_frame(cx)).await.unwrap().unwrap();
            replies.push((reply, frame));
        }
        assert_eq!((bob.state.account.bytes.taken(), server.admission.0.bytes.taken()), (2_002, 4_902));
        let more = server.begin(&carol, GRANT, message(200, 200)).await.err();
        assert_eq!(resource(more), ("bytes in flight".to_owned(), 5_000, 5_102));
        drop(replies);
        half.abort();
        assert!(half.await.is_err());
        assert_eq!(server.admission.0.bytes.taken(), 0);
    }

    #[tokio::test]
    async fn a_reply_over_budget_is_discarded_as_indeterminate() {
        let mut server = TestServer::new(Limits { bytes_per_client_max: 250_000, ..Limits::default() });
        server.reply_bytes = 100_000;
        let permit = server.admit("alice");
        // All calls are admitted before the first reply.
        let calls: Vec<_> = (0..5).map(|_| server.begin(&permit, GRANT, message(1, 1))).collect();
        server.gate.add_permits(5);
        let mut replies = Vec::new();
        let mut discarded = Vec::new();
        for call in calls {
            // The reply bodies are not polled.
            match call.await {
                Ok(reply) => replies.push(reply),
                Err(Refusal::Indeterminate(it)) => discarded.push(it.why),
                Err(other) => panic!("{other}"),
            }
        }
        assert_eq!((replies.len(), discarded.len()), (2, 3), "{discarded:?}");
        assert!(discarded[0].contains("bytes of one client in flight is limited to 250000"), "{discarded:?}");
        let mut body = replies.pop().unwrap().into_body();
        let (mut taken, hint) = (0, body.size_hint());
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            taken += frame.unwrap().data_ref().unwrap().len();
        }
        assert_eq!((taken, hint.lower()), (100_000, 100_000), "an admitted reply is complete");
        drop((body, replies));
        assert_eq!(permit.state.account.bytes.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_request_times_out_at_the_earlier_deadline() {
        let server = TestServer::new(Limits::default());
        let permit = server.admit("alice");
        for (timeout, expected) in
            [(None, REQUEST_MAX), (Some("500m"), Duration::from_millis(500)), (Some("1H"), REQUEST_MAX)]
        {
            let began = Instant::now();
            let reply = server.begin_with_timeout(&permit, GRANT, message(100, 10), timeout).await.err();
            let (resource, limit, _) = resource(reply);
            assert_eq!((resource.as_str(), limit), ("milliseconds for a request to arrive", millis(expected)));
            assert!(began.elapsed() >= expected && began.elapsed() < expected + Duration::from_secs(1));
        }
        assert_eq!(permit.state.account.calls.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_call_times_out_as_indeterminate() {
        let server = TestServer::new(Limits::default());
        let permit = server.admit("alice");
        let reply = server.begin(&permit, GRANT, message(1, 1)).await.err();
        assert!(matches!(reply, Some(Refusal::Indeterminate(_))), "{reply:?}");
        assert_eq!(permit.state.account.calls.taken(), 0);
        // A Raft link has no time limit.
        let link = server.begin(&permit, "/quarry.raft.v1.Peer/Link", message(100, 10));
        tokio::select! {
            reply = link => panic!("{:?}", reply.err()),
            () = sleep(10 * CALL_MAX) => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_reply_marks_its_connection_as_slow() {
        let server = TestServer::new(small_limits());
        let permit = server.admit("alice");
        server.gate.add_permits(2);
        let reply = server.begin(&permit, GRANT, message(1, 1)).await.unwrap();
        advance(REPLY_MAX / 2).await;
        let later = server.begin(&permit, GRANT, message(1, 1)).await.unwrap();
        assert_eq!(server.refused(&permit).await.0, "calls of one client in flight");
        advance(REPLY_MAX / 2 + Duration::from_secs(1)).await;
        assert!(permit.state.is_slow(REPLY_MAX));
        drop(reply);
        assert!(!permit.state.is_slow(REPLY_MAX));
        drop(later);
        advance(10 * REPLY_MAX).await;
        assert!(!permit.state.is_slow(REPLY_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_counts_as_unread_only_since_its_last_data() {
        let server = TestServer::new(small_limits());
        let permit = server.admit("alice");
        server.gate.add_permits(1);
        let mut reply = server.begin(&permit, GRANT, message(1, 1)).await.unwrap().into_body();
        reply.first = None;
        reply.body.chunks.push_back(Bytes::from_static(b"more"));

        advance(REPLY_MAX).await;
        assert!(poll_fn(|cx| Pin::new(&mut reply).poll_frame(cx)).await.is_some());
        for is_slow in [false, true] {
            advance(REPLY_MAX * 2 / 3).await;
            assert_eq!(permit.state.is_slow(REPLY_MAX), is_slow);
        }
    }
}

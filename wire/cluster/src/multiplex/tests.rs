use super::*;
use crate::{Channels, Link};
use quarry_proto::{
    counters::Counters,
    fakes::{Control, Reply},
    multiplex::Services,
    refusal::Refusal,
    rpc::{self, Rpc},
    telemetry::Telemetry,
    v1::{self, control_server::ControlServer},
};
use quarry_trust::{Caller, Expect, Limits, NamespaceNames, Scope, Trust};
use quarry_wire::{ids::NamespaceId, limits::MESSAGE_BYTES_MAX};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    task::{JoinHandle, yield_now},
    time,
};
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Request, Response,
    transport::{Server, server::TcpIncoming},
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A request for this shard never gets a reply.
const HANGS: u32 = 9;

struct Node {
    refuses_streams: AtomicBool,
    /// Gains a permit when a call starts to hang, and another when it is cancelled.
    hanging: Semaphore,
}

struct Hanging<'a>(&'a Semaphore);

impl Drop for Hanging<'_> {
    fn drop(&mut self) {
        self.0.add_permits(1);
    }
}

impl Control for Node {
    /// The reply has `lease_ms` bytes, and `applied_ms` is 1 if the call came on a stream.
    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Reply<v1::ResolveReply> {
        if request.get_ref().shard == HANGS {
            self.hanging.add_permits(1);
            let _hanging = Hanging(&self.hanging);
            std::future::pending::<()>().await;
        }
        let hashes = vec![7; request.get_ref().lease_ms as usize].into();
        // This server has no guard, so only the multiplexer names a caller.
        let applied_ms = request.extensions().get::<Caller>().is_some().into();
        Ok(Response::new(v1::ResolveReply { hashes, applied_ms, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl NamespaceNames for Node {
    fn name(&self, _: NamespaceId) -> Option<String> {
        None
    }
    async fn discover(&self, _: NamespaceId) -> Result<String, Refusal> {
        unreachable!("no caller is limited")
    }
}

struct Rig {
    node: Arc<Node>,
    link: Link,
    stop: CancellationToken,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
}

async fn send(link: &Link, call: Rpc<v1::ResolveReply>) -> Result<v1::ResolveReply, Status> {
    link.call(call, Instant::now() + TIMEOUT).await
}

impl Rig {
    async fn start(refuses_streams: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link =
            Channels::for_client(Trust::off(), TIMEOUT).to(&listener.local_addr().unwrap().to_string(), Expect::ANY);
        let node = Arc::new(Node { refuses_streams: refuses_streams.into(), hanging: Semaphore::new(0) });
        let services = Services { control: Some(Arc::clone(&node) as _), ..Services::default() };
        let scope = Scope::new(Arc::clone(&node) as _);
        let stop = CancellationToken::new();
        let policy = Trust::off().listener_policy(Limits::default());
        let multiplexer = policy.multiplexer(services, Telemetry::new(0), Counters::default(), scope, stop.clone());
        let served = Arc::clone(&node);
        let unless_refused = move |request: Request<()>| {
            if served.refuses_streams.load(Ordering::Relaxed) { Err(Status::unavailable("")) } else { Ok(request) }
        };
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = Server::builder()
            .add_service(ControlServer::from_arc(Arc::clone(&node)))
            .add_service(InterceptedService::new(multiplexer, unless_refused))
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        Self { node, link: link.unwrap(), stop, server: tokio::spawn(server) }
    }

    async fn uses_stream(&mut self, call: Rpc<v1::ResolveReply>) -> bool {
        send(&self.link, call).await.unwrap().applied_ms == 1
    }

    async fn wait_for_stream(&mut self) {
        let began = Instant::now();
        while !self.uses_stream(rpc::resolve(&v1::ResolveRequest::default())).await {
            assert!(began.elapsed() < TIMEOUT);
            yield_now().await;
        }
    }

    /// Waits until a call starts to hang or is cancelled.
    async fn hanging_changes(&self) {
        time::timeout(TIMEOUT, self.node.hanging.acquire()).await.unwrap().unwrap().forget();
    }
}

#[tokio::test]
async fn calls_stay_unary_until_the_node_accepts_a_stream() {
    let mut rig = Rig::start(true).await;
    for _ in 0..10 {
        assert!(!rig.uses_stream(rpc::resolve(&v1::ResolveRequest::default())).await);
    }
    rig.node.refuses_streams.store(false, Ordering::Relaxed);
    time::pause();
    time::advance(REOPEN_PAUSE).await;
    time::resume();
    rig.wait_for_stream().await;
}

#[tokio::test]
async fn a_stream_keeps_the_limits_and_deadlines_of_unary_calls_and_does_not_delay_shutdown() {
    let mut rig = Rig::start(false).await;
    rig.wait_for_stream().await;
    let large = v1::ResolveRequest { keys: vec![Bytes::from(vec![1; BODY_BYTES_MAX])], ..Default::default() };
    assert!(!rig.uses_stream(rpc::resolve(&large)).await);
    let with_header = rpc::resolve(&v1::ResolveRequest::default()).demanding_majority();
    assert!(!rig.uses_stream(with_header).await, "a message would lose the header");

    let of_bytes =
        |bytes: usize| rpc::resolve(&v1::ResolveRequest { lease_ms: bytes.try_into().unwrap(), ..Default::default() });
    let reply = send(&rig.link, of_bytes(1 << 20)).await.unwrap();
    assert!(reply.applied_ms == 1 && reply.hashes == vec![7; 1 << 20]);
    assert_eq!(send(&rig.link, of_bytes(MESSAGE_BYTES_MAX)).await.unwrap_err().code(), Code::OutOfRange);

    let hangs = v1::ResolveRequest { shard: HANGS, ..Default::default() };
    let link = rig.link.clone();
    let abandoned = rpc::resolve(&hangs);
    let abandoned = tokio::spawn(async move { send(&link, abandoned).await });
    rig.hanging_changes().await;
    abandoned.abort();
    time::timeout(TIMEOUT / 2, rig.hanging_changes()).await.expect("the node cancels the call before its deadline");
    let late = rig.link.call(rpc::resolve(&hangs), Instant::now() + Duration::from_millis(5)).await;
    assert_eq!(late.unwrap_err().code(), Code::Cancelled);

    rig.wait_for_stream().await;
    rig.stop.cancel();
    // An idle stream would end after 10 s.
    time::timeout(Duration::from_secs(9), &mut rig.server).await.unwrap().unwrap().unwrap();
    assert!(send(&rig.link, rpc::resolve(&v1::ResolveRequest::default())).await.is_err());
}

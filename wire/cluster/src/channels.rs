//! Keeps one gRPC channel for each address that a client, node or tool calls. A [`Link`] sends small calls over one
//! long-lived *multiplexed stream* on that channel, and the others as ordinary unary calls.

use crate::multiplex::Peer;
use parking_lot::Mutex;
use quarry_proto::{
    protocol::Announce,
    rpc::{Encoded, Pending, Reply, Rpc},
};
use quarry_trust::{Dialer, Expect, Trust};
use std::{
    collections::BTreeMap,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::Instant;
use tonic::{Request, Status, body::Body, service::interceptor::InterceptedService, transport::Channel};
use tower::Service;

/// The largest HTTP/2 frame that a server may send. Each frame of a page stream costs it a system call.
const FRAME_BYTES_MAX: u32 = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Outlasts a lost SYN and a slow TLS handshake on a link that is full of data.
const BUSY_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds the cache if a faulty node keeps hinting at new addresses.
const CHANNELS_MAX: usize = 1024;

/// A channel whose calls carry the protocol version.
pub(crate) type Unary = InterceptedService<Channel, Announce>;

/// The channel to one node, and the multiplexed stream on it. Streaming calls use it as a generated client's transport.
#[derive(Clone, Debug)]
pub struct Link {
    channel: Unary,
    peer: Arc<Peer>,
}

impl Link {
    /// Sends a call once.
    ///
    /// # Errors
    /// The server's status, or the transport's; `Cancelled` at the deadline.
    pub async fn call<R: Reply>(&self, call: Rpc<R>, deadline: Instant) -> Result<R, Status> {
        R::from_bytes(self.send(&call.into_encoded(), deadline, true).await?)
    }

    /// Like [`Link::call`]. A caller that drops the call at its deadline clears `sets_timer`, because a second timer
    /// would cost a system call.
    pub fn send<'a>(&'a self, call: &'a Encoded, deadline: Instant, sets_timer: bool) -> Pending<'a> {
        Box::pin(self.peer.call(call, deadline, sets_timer))
    }
}

impl Service<http::Request<Body>> for Link {
    type Response = <Unary as Service<http::Request<Body>>>::Response;
    type Error = tonic::transport::Error;
    type Future = <Unary as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Service::call(&mut self.channel, request)
    }
}

/// One channel per address.
#[derive(Debug)]
pub struct Channels {
    trust: Trust,
    connect_timeout: Duration,
    keepalive: bool,
    open: Mutex<BTreeMap<String, (Expect, Link)>>,
}

impl Channels {
    /// Channels between nodes. Keepalive pings detect a dead peer.
    pub fn new(trust: Trust) -> Self {
        Self { trust, connect_timeout: CONNECT_TIMEOUT, keepalive: true, open: Mutex::default() }
    }

    /// Like [`new`](Self::new), between data nodes. Their links carry data, so a connection may take longer.
    pub fn between_data_nodes(trust: Trust) -> Self {
        Self { connect_timeout: BUSY_CONNECT_TIMEOUT, ..Self::new(trust) }
    }

    /// Channels of a client. They send no pings, so only the application's timeouts apply.
    pub fn for_client(trust: Trust, connect_timeout: Duration) -> Self {
        Self { trust, connect_timeout, keepalive: false, open: Mutex::default() }
    }

    /// The channel to `address`, whose peer must match `expect`. It connects on first use.
    ///
    /// # Errors
    /// `InvalidArgument` if the address is not `host:port`.
    pub fn to(&self, address: &str, expect: Expect) -> Result<Link, Status> {
        let mut open = self.open.lock();
        if let Some((_, link)) = open.get(address).filter(|(expected, _)| *expected == expect) {
            return Ok(link.clone());
        }
        let mut dialer = Dialer::new(&self.trust, expect, address)
            .map_err(|error| Status::invalid_argument(format!("{address:?} is not host:port: {error}")))?
            .connect_timeout(self.connect_timeout)
            .configure(|it| it.max_frame_size(FRAME_BYTES_MAX).tcp_nodelay(true));
        if self.keepalive {
            dialer = dialer
                .configure(|it| it.http2_keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(KEEPALIVE_TIMEOUT));
        }
        let channel = dialer.connect_lazy();
        let link =
            Link { peer: Arc::new(Peer::new(channel.clone())), channel: InterceptedService::new(channel, Announce) };
        if open.len() >= CHANNELS_MAX {
            open.clear();
        }
        open.insert(address.to_owned(), (expect, link.clone()));
        Ok(link)
    }

    /// Makes the next call to `address` open a new connection. Calls in flight keep the old one.
    pub fn forget(&self, address: &str) {
        self.open.lock().remove(address);
    }
}

/// A request that carries the caller's deadline to the server.
pub fn with_timeout<T>(message: T, deadline: Instant) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}

//! gRPC channels by address.

use parking_lot::Mutex;
use quarry_proto::protocol::Announce;
use quarry_trust::{Expect, Trust};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;
use tonic::{
    Request, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

/// The largest HTTP/2 frame that a server may send. Each frame of a page stream costs it a system call.
const FRAME_BYTES_MAX: u32 = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds the cache if a faulty node keeps hinting at new addresses.
const CHANNELS_MAX: usize = 1024;

/// A channel whose calls carry the protocol version.
pub type Link = InterceptedService<Channel, Announce>;

/// One channel per address.
#[derive(Debug)]
pub struct Channels {
    trust: Trust,
    connect_timeout: Duration,
    keepalive: bool,
    open: Mutex<BTreeMap<String, (Expect, Channel)>>,
}

impl Channels {
    /// Channels between nodes. Keepalive pings detect a dead peer.
    pub fn new(trust: Trust) -> Self {
        Self { trust, connect_timeout: CONNECT_TIMEOUT, keepalive: true, open: Mutex::default() }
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
        if let Some((_, channel)) = open.get(address).filter(|(expected, _)| *expected == expect) {
            return Ok(InterceptedService::new(channel.clone(), Announce));
        }
        let mut endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| Status::invalid_argument(format!("{address:?} is not host:port: {error}")))?
            .connect_timeout(self.connect_timeout)
            .max_frame_size(FRAME_BYTES_MAX)
            .tcp_nodelay(true);
        if self.keepalive {
            endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(KEEPALIVE_TIMEOUT);
        }
        let channel = endpoint.connect_with_connector_lazy(self.trust.connector(expect));
        if open.len() >= CHANNELS_MAX {
            open.clear();
        }
        open.insert(address.to_owned(), (expect, channel.clone()));
        Ok(InterceptedService::new(channel, Announce))
    }
}

/// A request that carries the caller's deadline to the server.
pub fn with_timeout<T>(message: T, deadline: Instant) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}

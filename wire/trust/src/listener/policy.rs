//! Builds the socket and the layers of a gRPC server. Meta nodes and data nodes call it when they start to listen.

use super::{
    accept::{self, Incoming},
    admission::{self, Admission},
    connections::{self, ConnectionLimiter},
};
use crate::{
    credentials::Credentials,
    guard::Guard,
    keepalive::detect_silence,
    limits::{BACKLOG, HEADER_BYTES_MAX, KEEPALIVE, Limits, STREAMS_MAX},
    multiplex::Multiplexer,
    scope::Scope,
};
use metrics::{Unit, describe_counter, describe_gauge};
use quarry_proto::{counters::Counters, multiplex::Services, telemetry::Telemetry};
use std::{io, net::SocketAddr, sync::Arc};
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

/// The access policy and limits of one listener. Created by [`crate::Trust::listener_policy`].
///
/// Build a server in this order: [`Self::server`], metrics layers, [`Self::guard`], [`Self::admission`], [`Scope`], the
/// services. Then serve [`Self::incoming`].
#[derive(Debug)]
pub struct ListenerPolicy {
    credentials: Option<Arc<Credentials>>,
    limiter: Arc<ConnectionLimiter>,
    admission: Admission,
}

impl ListenerPolicy {
    pub(crate) fn new(credentials: Option<Arc<Credentials>>, limits: Limits) -> Self {
        Self { credentials, limiter: ConnectionLimiter::new(limits), admission: Admission::new(limits) }
    }

    /// A server builder with the per-connection HTTP/2 limits.
    pub fn server(&self) -> Server {
        Server::builder()
            .max_concurrent_streams(STREAMS_MAX)
            .http2_max_header_list_size(HEADER_BYTES_MAX)
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
    }

    /// Authenticates `sockets` if TLS is on, and applies the connection limits.
    pub fn incoming<A, S: 'static>(&self, sockets: A) -> Incoming<A, S> {
        Incoming::new(sockets, self.credentials.clone(), Arc::clone(&self.limiter))
    }

    /// The layer that authorizes calls.
    #[must_use]
    pub fn guard(&self) -> Guard {
        Guard { mutual: self.credentials.is_some() }
    }

    /// The layer that enforces the call limits.
    #[must_use]
    pub fn admission(&self) -> Admission {
        self.admission.clone()
    }

    /// The service that carries multiplexed calls to `services`. It takes clones of the server's layers. Once `stop` is
    /// cancelled, each stream ends after its last reply.
    #[must_use]
    pub fn multiplexer(
        &self,
        services: Services,
        telemetry: Telemetry,
        counters: Counters,
        scope: Scope,
        stop: CancellationToken,
    ) -> Multiplexer {
        let services = Arc::new(services);
        let admission = self.admission();
        Multiplexer { services, telemetry, counters, admission, scope: Some(scope), stop }
    }
}

/// Binds `address` with a backlog large enough for connection bursts.
///
/// # Errors
/// Any error from creating, binding or listening on the socket.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Lets a restarted server rebind its port immediately.
    socket.set_reuseaddr(true)?;
    detect_silence(&socket)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

pub(crate) fn describe_metrics() {
    describe_counter!(accept::REFUSED, Unit::Count, "Connections closed because the TLS handshake failed, by reason.");
    describe_gauge!(accept::HANDSHAKES, Unit::Count, "TLS handshakes in progress.");
    describe_gauge!(connections::CONNECTIONS, Unit::Count, "Open connections, by listener and kind of peer.");
    describe_counter!(
        connections::CONNECTIONS_REFUSED,
        Unit::Count,
        "Connections refused because of a limit, by listener and resource."
    );
    describe_counter!(
        connections::CONNECTIONS_CUT,
        Unit::Count,
        "Connections closed because the client was too slow to send the HTTP/2 preface (hello) or to read a reply, or because its certificate expired."
    );
    describe_gauge!(
        admission::CALLS,
        Unit::Count,
        "Calls in flight, including those with an unsent reply, by kind of caller."
    );
    describe_gauge!(admission::BYTES, Unit::Bytes, "Bytes of client requests and unsent replies held in memory.");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{PREFACE_MAX, REPLY_MAX, REQUEST_MAX};
    use bytes::Bytes;
    use futures::{StreamExt as _, stream};
    use http_body::{Body, Frame};
    use std::{
        convert::Infallible,
        pin::Pin,
        task::{Context, Poll},
        time::Duration,
    };
    use tokio::{
        io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex},
        task::JoinHandle,
        time::{Instant, timeout},
    };
    use tonic::transport::server::{Connected, TcpConnectInfo};
    use tower::service_fn;

    const REPLY_BYTES: usize = 1 << 20;
    /// Socket buffer size in each direction.
    const BUFFER_BYTES: usize = 4 << 10;
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;

    /// An in-memory stream that reports TCP connection info.
    struct FakeSocket(DuplexStream);

    impl Connected for FakeSocket {
        type ConnectInfo = TcpConnectInfo;
        fn connect_info(&self) -> TcpConnectInfo {
            TcpConnectInfo { local_addr: None, remote_addr: Some(([10, 0, 0, 1], 9).into()) }
        }
    }
    impl AsyncRead for FakeSocket {
        fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(cx, to)
        }
    }
    impl AsyncWrite for FakeSocket {
        fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.0).poll_write(cx, bytes)
        }
        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(cx)
        }
        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }

    /// A gRPC reply body: one data frame, then trailers.
    #[derive(Default)]
    struct Reply(Vec<Frame<Bytes>>);

    impl Body for Reply {
        type Data = Bytes;
        type Error = Infallible;
        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.0.pop().map(Ok))
        }
        fn is_end_stream(&self) -> bool {
            self.0.is_empty()
        }
    }

    /// A raw HTTP/2 client and its server.
    struct Fixture {
        policy: ListenerPolicy,
        client: DuplexStream,
        server: JoinHandle<()>,
    }

    impl Drop for Fixture {
        fn drop(&mut self) {
            self.server.abort();
        }
    }

    /// Connects to a server that replies to each complete request with [`REPLY_BYTES`] bytes.
    fn connect(limits: Limits) -> Fixture {
        let policy = ListenerPolicy::new(None, limits);
        let (near, client) = duplex(BUFFER_BYTES);
        let service = service_fn(|request: http::Request<crate::RequestBody<tonic::body::Body>>| async {
            let mut body = request.into_body();
            while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                if let Err(error) = frame {
                    return Ok(tonic::Status::from_error(error).into_http());
                }
            }
            let end = Frame::trailers(http::HeaderMap::new());
            Ok::<_, Infallible>(http::Response::new(Reply(vec![end, Frame::data(vec![1; REPLY_BYTES].into())])))
        });
        let sockets = stream::iter([Ok(FakeSocket(near))]).chain(stream::pending());
        let incoming = policy.incoming(Box::pin(sockets));
        let server = policy.server().layer(policy.guard()).layer(policy.admission());
        let server =
            tokio::spawn(async move { server.serve_with_incoming(service, incoming).await.expect("the server runs") });
        Fixture { policy, client, server }
    }

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
        frame.extend_from_slice(&[kind, flags]);
        frame.extend_from_slice(&stream.to_be_bytes());
        frame.extend_from_slice(payload);
        frame
    }

    fn preface(window: u32) -> Vec<u8> {
        let settings = [&[0, 4][..], &window.to_be_bytes()].concat();
        [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &settings)].concat()
    }

    /// Encodes the headers of a call and, if `complete`, its message.
    fn call(stream: u32, complete: bool) -> Vec<u8> {
        let mut headers = Vec::new();
        for (name, value) in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/quarry.v1.Control/Resolve"),
            (":authority", "x"),
            ("content-type", "application/grpc"),
        ] {
            headers.push(0);
            for text in [name, value] {
                headers.push(u8::try_from(text.len()).unwrap());
                headers.extend_from_slice(text.as_bytes());
            }
        }
        let mut bytes = frame(HEADERS, 4, stream, &headers);
        if complete {
            bytes.extend(frame(DATA, 1, stream, &[0; 5]));
        }
        bytes
    }

    impl Fixture {
        async fn send(&mut self, bytes: &[u8]) {
            self.client.write_all(bytes).await.unwrap();
        }

        /// Returns the kind, flags and stream of the next frame, or `None` on close. Acknowledges pings.
        async fn receive(&mut self) -> Option<(u8, u8, u32)> {
            let mut head = [0; 9];
            self.client.read_exact(&mut head).await.ok()?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; usize::try_from(length).unwrap()];
            self.client.read_exact(&mut payload).await.ok()?;
            if head[3] == PING && head[4] == 0 {
                drop(self.client.write_all(&frame(PING, 1, 0, &payload)).await);
            }
            Some((head[3], head[4], u32::from_be_bytes([head[5], head[6], head[7], head[8]])))
        }

        /// Collects frames for up to `limit`. Also returns whether the connection was closed.
        async fn receive_for(&mut self, limit: Duration) -> (Vec<(u8, u8, u32)>, bool) {
            let mut frames = Vec::new();
            let closed = timeout(limit, async {
                while let Some(frame) = self.receive().await {
                    frames.push(frame);
                }
            });
            let closed = closed.await.is_ok();
            (frames, closed)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_with_a_zero_window_is_disconnected_and_its_budget_freed() {
        let mut fixture = connect(Limits::default());
        fixture.send(&[preface(0), call(1, true)].concat()).await;
        let (frames, closed) = fixture.receive_for(REPLY_MAX - Duration::from_secs(1)).await;
        assert!(!closed && frames.contains(&(HEADERS, 4, 1)), "{frames:?}");
        assert!(!frames.iter().any(|(kind, ..)| *kind == DATA), "the flow-control window is zero: {frames:?}");
        assert_eq!(fixture.policy.admission.held(), (1, REPLY_BYTES), "calls and bytes");
        let began = Instant::now();
        assert!(fixture.receive_for(REPLY_MAX).await.1, "the connection is closed");
        assert!(began.elapsed() < Duration::from_secs(10));
        assert_eq!(fixture.policy.admission.held(), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_reads_is_disconnected() {
        let mut fixture = connect(Limits::default());
        fixture.send(&[preface(1 << 30), call(1, true)].concat()).await;
        tokio::time::sleep(KEEPALIVE).await;
        assert_eq!(fixture.policy.admission.held(), (1, REPLY_BYTES));
        tokio::time::sleep(REPLY_MAX).await;
        assert_eq!(fixture.policy.admission.held(), (0, 0));
        // The client reads the buffered bytes, then EOF.
        assert!(fixture.receive_for(Duration::from_secs(1)).await.1);
    }

    #[tokio::test(start_paused = true)]
    async fn unread_replies_reach_the_byte_limit_before_the_call_limit() {
        let mut fixture = connect(Limits { bytes_per_client_max: 4 * REPLY_BYTES, ..Limits::default() });
        fixture.send(&preface(0)).await;
        for number in 0..50 {
            fixture.send(&call(1 + 2 * number, true)).await;
            // Keep the socket buffer from filling up.
            drop(timeout(Duration::from_millis(1), fixture.receive()).await);
        }
        drop(fixture.receive_for(Duration::from_secs(1)).await);
        assert_eq!(fixture.policy.admission.held(), (4, 4 * REPLY_BYTES));
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_request_is_refused_and_the_connection_survives() {
        let mut fixture = connect(Limits::default());
        fixture.send(&[preface(1 << 30), call(1, false)].concat()).await;
        let (frames, closed) = fixture.receive_for(REQUEST_MAX - Duration::from_secs(1)).await;
        assert!(!closed && !frames.iter().any(|(kind, ..)| *kind == HEADERS), "{frames:?}");
        let (frames, closed) = fixture.receive_for(Duration::from_secs(2)).await;
        // HEADERS with END_STREAM is a trailers-only reply: the refusal.
        assert!(!closed && frames.contains(&(HEADERS, 5, 1)), "{frames:?}");
        assert_eq!(fixture.policy.admission.held(), (0, 0));
        fixture.send(&call(3, true)).await;
        let (frames, closed) = fixture.receive_for(REPLY_MAX / 2).await;
        assert!(!closed && frames.iter().any(|(kind, _, stream)| (*kind, *stream) == (DATA, 3)), "{frames:?}");
        assert!(!frames.iter().any(|(kind, _, stream)| (*kind, *stream) == (RESET, 3)), "{frames:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_stays_connected_only_after_its_preface() {
        let mut fixture = connect(Limits::default());
        fixture.send(&preface(0)).await;
        assert!(!fixture.receive_for(Duration::from_secs(3600)).await.1);
        let mut silent = connect(Limits::default());
        assert!(silent.receive_for(PREFACE_MAX + Duration::from_secs(1)).await.1);
    }
}

//! Accepts connections. TLS handshakes run concurrently, each with a deadline, so a slow client blocks no other.
//!
//! At the handshake limit, a new connection evicts the oldest handshake. A normal handshake takes milliseconds, so
//! stalled connections are evicted first and cannot lock out cluster members.

use super::connections::{ConnectionLimiter, register_gauge};
use crate::{
    credentials::Credentials,
    limits::{ACCEPT_PAUSE, HANDSHAKE_GRACE, HANDSHAKE_MAX, HANDSHAKES_MAX},
    revoked::Issued,
    stream::{Inner, Stream, Watchdog},
    validity::ValidityError,
};
use futures::Stream as Sequence;
use metrics::{Gauge, counter, gauge};
use parking_lot::Mutex;
use rustls::{CertificateError, Error};
use std::{
    any::Any,
    collections::VecDeque,
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    task::{AbortHandle, JoinSet},
    time::{Instant, Sleep, sleep_until, timeout},
};
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::{Connected, TcpConnectInfo};

/// Time and byte limits for draining a socket after a failed handshake.
const LINGER_MAX: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 64 << 10;
/// A handshake costs about a millisecond of CPU, so the accept loop yields to other tasks after this many steps.
const ACCEPTS_PER_POLL: usize = 16;
/// Minimum interval between log lines about refused connections.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const REFUSED: &str = "quarry_tls_handshakes_refused_total";
pub(crate) const HANDSHAKES: &str = "quarry_tls_handshakes_in_flight";

/// Values of the `reason` label for failed handshakes.
const REASONS: [&str; 12] = [
    "broken",
    "certificate",
    "crowded_out",
    "expired",
    "late",
    "name",
    "no_certificate",
    "not_tls",
    "other_root",
    "protocol",
    "revoked",
    "turned_down_by_client",
];

/// A stream of authenticated and admitted connections.
#[derive(Debug)]
pub struct Incoming<A, S> {
    /// `None` once the underlying stream has ended.
    sockets: Option<A>,
    credentials: Option<Arc<Credentials>>,
    limiter: Arc<ConnectionLimiter>,
    handshakes: JoinSet<Option<(Inner<S>, Option<IpAddr>)>>,
    /// Start time and handle of each handshake, oldest first. Finished ones are pruned lazily.
    started: VecDeque<(Instant, AbortHandle)>,
    /// Accepting is paused until this timer fires.
    pause: Option<Pin<Box<Sleep>>>,
    last_logged: Arc<Mutex<Option<Instant>>>,
    handshakes_gauge: Gauge,
}

impl<A, S: 'static> Incoming<A, S> {
    pub(crate) fn new(sockets: A, credentials: Option<Arc<Credentials>>, limiter: Arc<ConnectionLimiter>) -> Self {
        // Register every series so that it is exported as zero.
        REASONS.into_iter().for_each(|reason| drop(counter!(REFUSED, "reason" => reason)));
        Self {
            sockets: Some(sockets),
            credentials,
            limiter,
            handshakes: JoinSet::new(),
            started: VecDeque::new(),
            pause: None,
            last_logged: Arc::default(),
            handshakes_gauge: register_gauge(gauge!(HANDSHAKES)),
        }
    }

    /// Makes room for a handshake, evicting the oldest if necessary. Returns false and pauses accepting if the oldest
    /// is still in its grace period.
    fn reserve_handshake(&mut self) -> bool {
        if self.started.len() < HANDSHAKES_MAX {
            return true;
        }
        self.started.retain(|(_, handshake)| !handshake.is_finished());
        if self.started.len() < HANDSHAKES_MAX {
            return true;
        }
        let Some((since, _)) = self.started.front() else { return true };
        let grace_end = *since + HANDSHAKE_GRACE;
        if grace_end > Instant::now() {
            self.pause = Some(Box::pin(sleep_until(grace_end)));
            return false;
        }
        if let Some((_, oldest)) = self.started.pop_front() {
            oldest.abort();
            record_refusal(&self.last_logged, "crowded_out", "evicted by a newer handshake");
        }
        true
    }
}

impl<A, S> Incoming<A, S>
where
    A: Sequence<Item = io::Result<S>> + Unpin,
    S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    /// Polls for the next socket, subject to the handshake limit.
    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<Option<S>> {
        loop {
            if let Some(pause) = &mut self.pause {
                if pause.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }
                self.pause = None;
            }
            if !self.reserve_handshake() {
                continue;
            }
            let Some(sockets) = &mut self.sockets else { return Poll::Ready(None) };
            match Pin::new(sockets).poll_next(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => {
                    self.sockets = None;
                    return Poll::Ready(None);
                }
                Poll::Ready(Some(Ok(socket))) => return Poll::Ready(Some(socket)),
                Poll::Ready(Some(Err(error))) => {
                    // Usually the process is out of file descriptors, and an immediate retry would spin.
                    record_refusal(&self.last_logged, "broken", &error.to_string());
                    self.pause = Some(Box::pin(sleep_until(Instant::now() + ACCEPT_PAUSE)));
                }
            }
        }
    }

    /// Applies the connection limits. Returns `None` if the connection must be closed.
    fn admit(&self, inner: Inner<S>, address: Option<IpAddr>) -> Option<Stream<S>> {
        let permit = self.limiter.admit(inner.peer().map(Arc::as_ref), address)?;
        Some(Stream { inner, watchdog: Some(Box::new(Watchdog::new(permit))) })
    }
}

impl<A, S> Sequence for Incoming<A, S>
where
    A: Sequence<Item = io::Result<S>> + Unpin,
    S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    type Item = io::Result<Stream<S>>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        for _ in 0..ACCEPTS_PER_POLL {
            // Finished handshakes take priority over starting new ones.
            let done = this.handshakes.poll_join_next(cx);
            if let Poll::Ready(Some(result)) = done {
                #[expect(clippy::cast_precision_loss, reason = "there are few handshakes")]
                this.handshakes_gauge.set(this.handshakes.len() as f64);
                // Evicted handshakes have already been counted.
                if let Ok(Some((inner, address))) = result
                    && let Some(stream) = this.admit(inner, address)
                {
                    return Poll::Ready(Some(Ok(stream)));
                }
                continue;
            }
            let socket = match this.poll_accept(cx) {
                Poll::Ready(Some(socket)) => socket,
                // The sockets have ended, and no handshake is left.
                Poll::Ready(None) if done.is_ready() => return Poll::Ready(None),
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            };
            let address = address(&socket);
            let Some(credentials) = &this.credentials else {
                match this.admit(Inner::Plain { socket, expects_http: None }, address) {
                    Some(stream) => return Poll::Ready(Some(Ok(stream))),
                    None => continue,
                }
            };
            let credentials = Arc::clone(credentials);
            let last_logged = Arc::clone(&this.last_logged);
            let handshake = this
                .handshakes
                .spawn(async move { Some((handshake(credentials, socket, last_logged).await?, address)) });
            this.started.push_back((Instant::now(), handshake));
            #[expect(clippy::cast_precision_loss, reason = "there are few handshakes")]
            this.handshakes_gauge.set(this.handshakes.len() as f64);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// The remote address of a TCP socket.
fn address<S: Connected>(socket: &S) -> Option<IpAddr> {
    let info = socket.connect_info();
    (&info as &dyn Any).downcast_ref::<TcpConnectInfo>()?.remote_addr().map(|address| address.ip())
}

async fn handshake<S>(
    credentials: Arc<Credentials>,
    socket: S,
    last_logged: Arc<Mutex<Option<Instant>>>,
) -> Option<Inner<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let own = credentials.current();
    let accept = TlsAcceptor::from(Arc::clone(&own.server)).accept(socket).into_fallible();
    let mut refused_socket = None;
    let (reason, why) = match timeout(HANDSHAKE_MAX, accept).await {
        Ok(Ok(stream)) => {
            let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            match certificate.map(Issued::of) {
                Some(Ok(peer)) => {
                    // Nodes keep their connections: their certificates tend to expire together, and a forgotten
                    // renewal must not stop the running clients too.
                    let expiry =
                        if peer.identity.is_node() { None } else { certificate.map(|it| credentials.expiry_of(it)) };
                    let cutoff = credentials.revoked.watch(peer);
                    return Some(Inner::Tls { stream: Box::new(stream.into()), cutoff, expiry });
                }
                Some(Err(error)) => ("name", error.to_string()),
                None => ("no_certificate", "no certificate".to_owned()),
            }
        }
        Ok(Err((error, socket))) => {
            refused_socket = Some(socket);
            (reason(&error), describe(&error))
        }
        Err(_) => ("late", format!("handshake timed out after {HANDSHAKE_MAX:?}")),
    };
    record_refusal(&last_logged, reason, &why);
    if let Some(socket) = refused_socket {
        linger(socket).await;
    }
    None
}

/// Counts a refused connection and logs it, rate-limited.
fn record_refusal(last_logged: &Mutex<Option<Instant>>, reason: &'static str, why: &str) {
    counter!(REFUSED, "reason" => reason).increment(1);
    let mut last_logged = last_logged.lock();
    if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *last_logged = Some(Instant::now());
        tracing::warn!(reason, why, "client connection refused");
    }
}

/// Drains the socket so that the TLS alert reaches the client. Closing with unread data would reset the connection.
async fn linger<S: AsyncRead + AsyncWrite + Unpin>(mut socket: S) {
    let drain = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket.take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
    };
    // Best effort: the client may already be gone.
    drop(timeout(LINGER_MAX, drain).await);
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes a handshake error for the log.
fn describe(error: &io::Error) -> String {
    let validity = match tls_error(error) {
        Some(Error::InvalidCertificate(cause)) => ValidityError::from_rustls(cause),
        Some(_) | None => None,
    };
    validity.map_or_else(|| error.to_string(), |validity| format!("its certificate {validity}"))
}

/// The metric label for a handshake error.
fn reason(error: &io::Error) -> &'static str {
    let Some(tls) = tls_error(error) else { return "broken" };
    match tls {
        Error::NoCertificatesPresented => "no_certificate",
        Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => "expired",
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => "other_root",
        Error::InvalidCertificate(CertificateError::Revoked) => "revoked",
        Error::InvalidCertificate(_) => "certificate",
        Error::InvalidMessage(_) => "not_tls",
        Error::AlertReceived(_) => "turned_down_by_client",
        _ => "protocol",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{Limits, PREFACE_MAX, REFUSED_LINGER, REPLY_MAX};
    use futures::{StreamExt as _, stream};
    use tokio::io::{DuplexStream, duplex};

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";

    type Sockets = stream::Iter<std::vec::IntoIter<io::Result<DuplexStream>>>;

    /// Creates plaintext connections and returns their client ends as well.
    fn connect(count: usize, limits: Limits) -> (Incoming<Sockets, DuplexStream>, Vec<DuplexStream>) {
        let (servers, clients): (Vec<_>, Vec<_>) =
            (0..count).map(|_| duplex(1024)).map(|(server, client)| (Ok(server), client)).unzip();
        (Incoming::new(stream::iter(servers), None, ConnectionLimiter::new(limits)), clients)
    }

    async fn read_until_error(stream: &mut Stream<DuplexStream>) -> io::ErrorKind {
        let mut sink = Vec::new();
        let ended = timeout(Duration::from_secs(24 * 3600), stream.read_to_end(&mut sink)).await;
        ended.expect("the read ends within a simulated day").expect_err("the read fails").kind()
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_preface_times_out_but_an_idle_connection_stays_open() {
        let (mut incoming, mut clients) = connect(3, Limits::default());
        let began = Instant::now();
        for sent in [&b""[..], &PREFACE[..PREFACE.len() - 1]] {
            let mut client = clients.remove(0);
            let mut stream = incoming.next().await.unwrap().unwrap();
            client.write_all(sent).await.unwrap();
            assert_eq!(read_until_error(&mut stream).await, io::ErrorKind::TimedOut);
        }
        assert!(began.elapsed() < 3 * PREFACE_MAX);
        let mut stream = incoming.next().await.unwrap().unwrap();
        clients[0].write_all(PREFACE).await.unwrap();
        assert!(
            timeout(100 * PREFACE_MAX, read_until_error(&mut stream)).await.is_err(),
            "an idle connection stays open"
        );
        assert!(incoming.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_reply_closes_the_connection() {
        let (mut incoming, mut clients) = connect(1, Limits::default());
        let mut stream = incoming.next().await.unwrap().unwrap();
        clients[0].write_all(PREFACE).await.unwrap();
        let state = stream.connect_info().state.unwrap();
        let taken = state.reply_begins();
        assert!(timeout(REPLY_MAX / 2, read_until_error(&mut stream)).await.is_err());
        state.reply_ends(taken);
        assert!(
            timeout(10 * REPLY_MAX, read_until_error(&mut stream)).await.is_err(),
            "a sent reply does not time out"
        );
        state.reply_begins();
        let began = Instant::now();
        assert_eq!(read_until_error(&mut stream).await, io::ErrorKind::TimedOut);
        assert!(began.elapsed() > REPLY_MAX && began.elapsed() < 2 * REPLY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn an_over_limit_connection_gets_a_refusal_and_is_closed() {
        let limits = Limits { connections_max: 1, connections_per_client_max: 1, ..Limits::default() };
        let (mut incoming, _clients) = connect(3, limits);
        let first = incoming.next().await.unwrap().unwrap();
        let mut second = incoming.next().await.unwrap().unwrap();
        assert!(second.connect_info().state.unwrap().refusal.is_some());
        let began = Instant::now();
        assert_eq!(read_until_error(&mut second).await, io::ErrorKind::ConnectionRefused);
        assert!(began.elapsed() <= REFUSED_LINGER + Duration::from_millis(10));
        drop(first);
        assert!(incoming.next().await.unwrap().unwrap().connect_info().state.unwrap().refusal.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn accept_errors_pause_the_listener_without_ending_it() {
        let broken = || Err(io::Error::from_raw_os_error(24));
        let sockets = stream::iter(vec![broken(), broken(), Ok(duplex(64).0)]);
        let mut incoming = Incoming::new(sockets, None, ConnectionLimiter::new(Limits::default()));
        let began = Instant::now();
        assert!(incoming.next().await.unwrap().is_ok());
        assert!(began.elapsed() >= 2 * ACCEPT_PAUSE);
    }
}

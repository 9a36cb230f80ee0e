//! A TLS or plaintext connection and the identity of its peer.
//!
//! A watchdog closes an accepted connection if the client is too slow to send the HTTP/2 preface or to read a reply,
//! or if its certificate expires. Any connection ends when the peer's credentials are revoked.

use crate::{
    dial::TrustFailures,
    identity::Identity,
    limits::{PREFACE_MAX, REFUSED_LINGER, REPLY_CHECK_INTERVAL, REPLY_MAX},
    listener::connections::{CONNECTIONS_CUT, ConnectionPermit, ConnectionState},
    revoked::Cutoff,
};
use metrics::counter;
use rustls::pki_types::UnixTime;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

/// The type of a TLS record that carries an alert.
const ALERT: u8 = 0x15;

/// Size of the HTTP/2 client preface plus the header of its SETTINGS frame.
const PREFACE_BYTES: usize = 24 + 9;

/// A connection to another process.
#[derive(Debug)]
pub struct Stream<S> {
    pub(crate) inner: Inner<S>,
    /// Present on accepted connections only.
    pub(crate) watchdog: Option<Box<Watchdog>>,
}

/// Enforces the timeouts of an accepted connection.
#[derive(Debug)]
pub(crate) struct Watchdog {
    permit: ConnectionPermit,
    next_check: Pin<Box<Sleep>>,
    /// Used to detect a missing preface.
    received_bytes: usize,
}

impl Watchdog {
    pub(crate) fn new(permit: ConnectionPermit) -> Self {
        let first = if permit.state.refusal.is_some() { REFUSED_LINGER } else { PREFACE_MAX };
        Self { permit, next_check: Box::pin(sleep(first)), received_bytes: 0 }
    }

    /// Fails when the client is too slow, after `expiry`, or when an over-limit connection is due to be closed.
    fn poll(&mut self, cx: &mut Context<'_>, expiry: Option<UnixTime>) -> io::Result<()> {
        while self.next_check.as_mut().poll(cx).is_ready() {
            if self.permit.state.refusal.is_some() {
                return Err(io::Error::new(io::ErrorKind::ConnectionRefused, "connection limit exceeded"));
            }
            let cut = |why, what| {
                counter!(CONNECTIONS_CUT, "why" => why).increment(1);
                Err(io::Error::new(io::ErrorKind::TimedOut, what))
            };
            if self.received_bytes < PREFACE_BYTES {
                return cut("hello", "the client did not send the HTTP/2 preface in time");
            }
            if self.permit.state.is_slow(REPLY_MAX) {
                return cut("reply", "the client did not read a reply in time");
            }
            if expiry.is_some_and(|expiry| UnixTime::now() > expiry) {
                return cut("expired", "the client's certificate has expired");
            }
            self.next_check.as_mut().reset(Instant::now() + REPLY_CHECK_INTERVAL);
        }
        Ok(())
    }
}

impl<S> Stream<S> {
    fn watchdog(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let expiry = match &self.inner {
            Inner::Tls { cutoff, .. } if cutoff.is_cut(cx) => {
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the peer's credentials are revoked"));
            }
            Inner::Tls { expiry, .. } => *expiry,
            Inner::Plain { .. } => None,
        };
        self.watchdog.as_mut().map_or(Ok(()), |watchdog| watchdog.poll(cx, expiry))
    }
}

/// A server that was dialled without TLS.
#[derive(Debug)]
pub(crate) struct PlainDial {
    /// The log that records a failure if the server answers with TLS.
    pub(crate) failures: Arc<TrustFailures>,
    pub(crate) address: String,
}

#[derive(Debug)]
pub(crate) enum Inner<S> {
    Plain {
        socket: S,
        /// A dialled connection has this until its first read, which shows whether the server uses TLS.
        expects_http: Option<PlainDial>,
    },
    Tls {
        stream: Box<TlsStream<S>>,
        cutoff: Arc<Cutoff>,
        /// On a connection from a client: when its certificate expires.
        expiry: Option<UnixTime>,
    },
}

impl<S> Inner<S> {
    /// The authenticated peer, if any.
    pub(crate) fn peer(&self) -> Option<&Arc<Identity>> {
        match self {
            Self::Plain { .. } => None,
            Self::Tls { cutoff, .. } => Some(&cutoff.peer.identity),
        }
    }
}

/// Connection details, available in the extensions of each request.
#[derive(Clone, Debug)]
pub struct Connection<I> {
    /// The authenticated peer, if any.
    pub peer: Option<Arc<Identity>>,
    /// The connection info of the underlying socket.
    pub socket: I,
    pub(crate) state: Option<Arc<ConnectionState>>,
}

impl<S: Connected> Connected for Stream<S> {
    type ConnectInfo = Connection<S::ConnectInfo>;

    fn connect_info(&self) -> Self::ConnectInfo {
        let socket = match &self.inner {
            Inner::Plain { socket, .. } => socket.connect_info(),
            Inner::Tls { stream, .. } => stream.get_ref().0.connect_info(),
        };
        let state = self.watchdog.as_ref().map(|watchdog| Arc::clone(&watchdog.permit.state));
        Connection { peer: self.inner.peer().cloned(), socket, state }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Inner<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain { socket, expects_http: None } => Pin::new(socket).poll_read(cx, buf),
            Self::Plain { socket, expects_http } => {
                let before = buf.filled().len();
                ready!(Pin::new(socket).poll_read(cx, buf))?;
                let first = buf.filled().get(before).copied();
                if let Some(PlainDial { failures, address }) = expects_http.take()
                    && first == Some(ALERT)
                {
                    let why = format!(
                        "{address} speaks TLS and this side does not: configure credentials created with quarry keys"
                    );
                    failures.record(&address, Some(&why));
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, why)));
                }
                Poll::Ready(Ok(()))
            }
            Self::Tls { stream, .. } => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Stream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.watchdog(cx)?;
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.inner).poll_read(cx, buf))?;
        if let Some(watchdog) = &mut this.watchdog {
            watchdog.received_bytes = watchdog.received_bytes.saturating_add(buf.filled().len() - before);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.watchdog(cx)?;
        match &mut this.inner {
            Inner::Plain { socket, .. } => Pin::new(socket).poll_write(cx, buf),
            Inner::Tls { stream, .. } => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.watchdog(cx)?;
        match &mut this.inner {
            Inner::Plain { socket, .. } => Pin::new(socket).poll_write_vectored(cx, bufs),
            Inner::Tls { stream, .. } => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.inner {
            Inner::Plain { socket, .. } => socket.is_write_vectored(),
            Inner::Tls { stream, .. } => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.watchdog(cx)?;
        match &mut this.inner {
            Inner::Plain { socket, .. } => Pin::new(socket).poll_flush(cx),
            Inner::Tls { stream, .. } => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match &mut this.inner {
            Inner::Plain { socket, .. } => Pin::new(socket).poll_shutdown(cx),
            Inner::Tls { stream, .. } => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

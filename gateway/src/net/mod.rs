//! Accepts connections, serves HTTP/1.1 on them, and stops gracefully.

mod link;
mod tls;
mod unix;

use crate::{
    front::Front,
    metrics::{CONNECTIONS, CONNECTIONS_REFUSED},
    settings::Settings,
    watched::Watched,
};
use futures::future::BoxFuture;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::{GracefulShutdown, Watcher},
};
use link::Link;
use metrics::{Gauge, counter, gauge};
use quarry_client::Client;
use rustix::net::SendFlags;
use rustls::ServerConfig;
use std::{convert::Infallible, future::pending, io, net::SocketAddr, os::fd::AsFd, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};
use unix::{Passed, PassingStream, Socket};

/// Leaves room for a few thousand names in `x-quarry-after`.
const HEAD_BYTES_MAX: usize = BUFFER_BYTES_MAX - (16 << 10);
const HEADERS_MAX: usize = 100;
/// The read buffer of a connection grows to this size during a put.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
const OVERLOADED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\n\
    x-quarry-error: SlowDown\r\ncontent-length: 75\r\n\r\n\
    <Error><Code>SlowDown</Code><Message>too many connections</Message></Error>";

/// Why a gateway did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A listener could not be opened.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address or path.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// A setting or a file that it names is unusable.
    #[error("{0}")]
    Setting(String),
}

/// An S3 server with open listeners.
pub struct Gateway {
    tcp: TcpListener,
    address: SocketAddr,
    tls: Option<Watched<ServerConfig>>,
    socket: Option<Socket>,
    connections: usize,
    server: Server,
}

impl Gateway {
    /// Loads the keys and opens the listeners.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn bind(client: Client, settings: &Settings) -> Result<Self, StartError> {
        let front = Arc::new(Front::new(client, settings).map_err(StartError::Setting)?);
        let tls = settings.tls.clone().map(tls::watch).transpose().map_err(StartError::Setting)?;
        let failed = |source| StartError::Listen { address: settings.listen.to_string(), source };
        let tcp = TcpListener::bind(settings.listen).await.map_err(failed)?;
        let address = tcp.local_addr().map_err(failed)?;
        let socket = match &settings.socket {
            Some(it) => {
                let failed = |source| StartError::Listen { address: it.path.display().to_string(), source };
                Some(Socket::bind(&it.path, it.mode).await.map_err(failed)?)
            }
            None => None,
        };
        let server = Server { front, timeout: settings.client_timeout };
        Ok(Self { tcp, address, tls, socket, connections: settings.connections, server })
    }

    /// The URL for S3 clients.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.address)
    }

    /// Serves until `stop` completes. Then closes the listeners, and gives running requests `grace` to finish.
    pub async fn serve(self, stop: impl Future<Output = ()> + Send, grace: Duration) {
        self.serve_boxed(Box::pin(stop), grace).await;
    }

    /// Boxed, so that the server is compiled here and with this crate's optimisation, not in the caller's crate.
    fn serve_boxed(self, stop: BoxFuture<'_, ()>, grace: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.accept_until(stop, grace))
    }

    async fn accept_until(self, mut stop: BoxFuture<'_, ()>, grace: Duration) {
        let Self { tcp, tls, socket, connections, server, .. } = self;
        let remote = ConnectionLimit::new("tcp", connections);
        let local = ConnectionLimit::new("unix", connections);
        let graceful = GracefulShutdown::new();
        let mut tasks = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                () = &mut stop => break,
                Some(_) = tasks.join_next() => continue,
                accepted = tcp.accept() => accepted.map(|(stream, _)| Accepted::Tcp(stream)),
                accepted = accept_local(socket.as_ref()) => accepted.map(Accepted::Unix),
            };
            match accepted {
                Ok(Accepted::Tcp(stream)) => match remote.take() {
                    Some(permit) => {
                        let tls = tls.as_ref().map(|tls| TlsAcceptor::from(tls.last_valid()));
                        tasks.spawn(server.clone().serve_tcp(stream, tls, graceful.watcher(), permit));
                    }
                    None if tls.is_none() => reply_overloaded(stream),
                    None => {}
                },
                Ok(Accepted::Unix(stream)) => match local.take() {
                    Some(permit) => {
                        let passed = Passed::default();
                        let stream = PassingStream::new(stream, passed.clone());
                        tasks.spawn(server.clone().serve(stream, Some(passed), graceful.watcher(), permit));
                    }
                    None => reply_overloaded(stream),
                },
                Err(error) => {
                    warn!(%error, "failed to accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop((tcp, socket));
        if timeout(grace, graceful.shutdown()).await.is_err() {
            warn!("closing the connections whose requests outlasted the stop");
        }
        tasks.shutdown().await;
    }
}

enum Accepted {
    Tcp(TcpStream),
    Unix(UnixStream),
}

async fn accept_local(socket: Option<&Socket>) -> io::Result<UnixStream> {
    match socket {
        Some(socket) => socket.accept().await,
        None => pending().await,
    }
}

/// Replies without waiting: the socket's buffer is empty.
fn reply_overloaded(stream: impl AsFd) {
    let _: rustix::io::Result<usize> = rustix::net::send(stream, OVERLOADED, SendFlags::NOSIGNAL);
}

/// The connections that one listener may still accept.
struct ConnectionLimit {
    listener: &'static str,
    free: Arc<Semaphore>,
}

struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    open: Gauge,
}

impl ConnectionLimit {
    fn new(listener: &'static str, count: usize) -> Self {
        Self { listener, free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))) }
    }

    fn take(&self) -> Option<ConnectionPermit> {
        let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() else {
            counter!(CONNECTIONS_REFUSED, "listener" => self.listener).increment(1);
            return None;
        };
        let open = gauge!(CONNECTIONS, "listener" => self.listener);
        open.increment(1.0);
        Some(ConnectionPermit { _permit: permit, open })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.open.decrement(1.0);
    }
}

/// Serves single connections.
#[derive(Clone)]
struct Server {
    front: Arc<Front>,
    timeout: Duration,
}

impl Server {
    async fn serve_tcp(self, stream: TcpStream, tls: Option<TlsAcceptor>, watcher: Watcher, permit: ConnectionPermit) {
        // A failure shows in the first read.
        let _: io::Result<()> = stream.set_nodelay(true);
        let Some(tls) = tls else { return Box::pin(self.serve(stream, None, watcher, permit)).await };
        match timeout(self.timeout, tls.accept(stream)).await {
            Ok(Ok(stream)) => Box::pin(self.serve(stream, None, watcher, permit)).await,
            Ok(Err(error)) => debug!(%error, "TLS handshake failed"),
            Err(_) => debug!("TLS handshake timed out"),
        }
    }

    /// `passed` marks a connection to the Unix socket.
    async fn serve<S>(self, stream: S, passed: Option<Passed>, watcher: Watcher, _permit: ConnectionPermit)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Self { front, timeout } = self;
        let service = service_fn(move |request| {
            let front = Arc::clone(&front);
            let files = passed.as_ref().map(Passed::take);
            Box::pin(async move { Ok::<_, Infallible>(front.serve(request, files).await) })
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(timeout)
            .max_header_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(Link::new(stream, timeout)), service);
        if let Err(error) = watcher.watch(connection).await {
            debug!(%error, "connection failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reply_to_an_excess_connection_states_its_length() {
        let (head, body) = str::from_utf8(OVERLOADED).unwrap().split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("content-length: {}", body.len())), "{}", body.len());
    }
}

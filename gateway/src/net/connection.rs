//! Serves HTTP/1.1 on one connection that `listeners` has accepted, and passes each request to `Front`.

use super::{limit::ConnectionPermit, link::Link, unix::Passed};
use crate::front::Front;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::Watcher,
};
use std::{convert::Infallible, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tracing::debug;

/// Leaves room for a few thousand names in `x-quarry-after`.
const HEAD_BYTES_MAX: usize = BUFFER_BYTES_MAX - (16 << 10);
const HEADERS_MAX: usize = 100;
/// The read buffer of a connection grows to this size during a put.
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// Serves single connections.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) front: Arc<Front>,
    pub(super) timeout: Duration,
}

impl Server {
    pub(super) async fn serve_tcp(
        self,
        stream: TcpStream,
        tls: Option<TlsAcceptor>,
        watcher: Watcher,
        permit: ConnectionPermit,
    ) {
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
    pub(super) async fn serve<S>(self, stream: S, passed: Option<Passed>, watcher: Watcher, _permit: ConnectionPermit)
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

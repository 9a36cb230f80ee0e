//! `Gateway`, the crate's entry point. It opens the TCP port and the Unix socket, starts a task for each connection,
//! and stops gracefully.

use super::{
    connection::Server,
    limit::{ConnectionLimit, reply_overloaded},
    tls,
    unix::{Passed, PassingStream, Socket},
};
use crate::{front::Front, settings::Settings, watched::Watched};
use futures::future::BoxFuture;
use hyper_util::server::graceful::GracefulShutdown;
use quarry_client::Client;
use rustls::ServerConfig;
use std::{future::pending, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream, UnixStream},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tracing::warn;

const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

tokio::task_local! {
    /// Marks the task of a connection.
    static CONNECTION: ();
}

/// Whether the current task serves a client's connection. The gateway loses only that connection if the task panics.
#[must_use]
pub fn is_serving_connection() -> bool {
    CONNECTION.try_with(|()| ()).is_ok()
}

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
    /// A gateway without keys serves one host's programs. Each host may have one, so these do not search for work.
    stores_md5s: bool,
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
        Ok(Self {
            tcp,
            address,
            tls,
            socket,
            connections: settings.connections,
            stores_md5s: settings.keys.is_some(),
            server,
        })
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
        let Self { tcp, tls, socket, connections, stores_md5s, server, .. } = self;
        let remote = ConnectionLimit::new("tcp", connections);
        let local = ConnectionLimit::new("unix", connections);
        let graceful = GracefulShutdown::new();
        let mut tasks = JoinSet::new();
        if stores_md5s {
            tasks.spawn(server.front.store.clone().store_md5s_forever());
        }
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
                        let connection = server.clone().serve_tcp(stream, tls, graceful.watcher(), permit);
                        tasks.spawn(CONNECTION.scope((), connection));
                    }
                    None if tls.is_none() => reply_overloaded(stream),
                    None => {}
                },
                Ok(Accepted::Unix(stream)) => match local.take() {
                    Some(permit) => {
                        let passed = Passed::default();
                        let stream = PassingStream::new(stream, passed.clone());
                        let connection = server.clone().serve(stream, Some(passed), graceful.watcher(), permit);
                        tasks.spawn(CONNECTION.scope((), connection));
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

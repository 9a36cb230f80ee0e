//! Connects to a server, verifies its identity and confirms that it accepts the local credentials.
//!
//! In TLS 1.3 the client finishes its handshake before the server has verified the client certificate. The connector
//! therefore waits for the server's first bytes: either the HTTP/2 SETTINGS frame or a TLS alert. A rejected
//! certificate then fails the connection attempt instead of the first call.

use crate::{
    credentials::Credentials,
    identity::Identity,
    keepalive::detect_silence,
    names::{NameError, Names},
    revoked::Issued,
    stream::{Inner, PlainDial, Stream},
    validity::ValidityError,
};
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quarry_wire::{certificate::Role, ids::NodeId};
use rustls::{AlertDescription, CertificateError, pki_types::ServerName};
use std::{
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{io::AsyncBufReadExt as _, net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;
use tonic::{Code, Status};

/// Timeout for the TCP connect and TLS handshake, unless the endpoint sets a shorter one.
const DIAL_MAX: Duration = Duration::from_secs(5);
/// Maximum number of addresses with a recorded failure. Exceeds the number of servers in a cluster.
const FAILURES_MAX: usize = 4096;

/// The identity that a server must present.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expect {
    /// `None` accepts both node roles.
    role: Option<Role>,
    node: Option<NodeId>,
}

impl Expect {
    /// Any meta node.
    pub const META: Self = Self { role: Some(Role::Meta), node: None };
    /// Any data node.
    pub const DATA_NODE: Self = Self { role: Some(Role::DataNode), node: None };
    /// Any node of the cluster.
    pub const ANY: Self = Self { role: None, node: None };

    /// A specific meta node.
    #[must_use]
    pub const fn meta(node: NodeId) -> Self {
        Self { role: Some(Role::Meta), node: Some(node) }
    }

    /// A specific data node.
    #[must_use]
    pub const fn data_node(node: NodeId) -> Self {
        Self { role: Some(Role::DataNode), node: Some(node) }
    }

    fn is_met_by(self, identity: &Identity) -> bool {
        let Some(role) = self.role else { return true };
        identity.is(role) && self.node.is_none_or(|node| identity.node_as(role) == Some(node))
    }
}

impl fmt::Display for Expect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.role, self.node) {
            (None, _) => f.write_str("a node"),
            (Some(role), None) => write!(f, "a {role}"),
            (Some(role), Some(node)) => write!(f, "the {role} {}", node.0),
        }
    }
}

/// A failed connection attempt.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The server is unreachable.
    #[error("{0}")]
    Unreachable(#[from] io::Error),
    /// The server's name has no address.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The attempt timed out.
    #[error("no connection within {0:?}")]
    Late(Duration),
    /// One side does not trust the other.
    #[error("not trusted: {0}")]
    Untrusted(String),
}

/// The trust failure of the latest connection attempt, by server address.
#[derive(Debug, Default)]
pub(crate) struct TrustFailures(Mutex<BTreeMap<String, String>>);

impl TrustFailures {
    pub(crate) fn record(&self, address: &str, why: Option<&str>) {
        let mut failures = self.0.lock();
        let Some(why) = why else {
            failures.remove(address);
            return;
        };
        if failures.len() >= FAILURES_MAX {
            failures.clear();
        }
        failures.insert(address.to_owned(), why.to_owned());
    }

    /// Returns the recorded failure for `address` if it caused `status`. In that case the call was never sent.
    pub(crate) fn trust_failure(&self, address: &str, status: &Status) -> Option<String> {
        let is_transport_error =
            matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled);
        if !is_transport_error || !status.details().is_empty() {
            return None;
        }
        // A call on an older connection may have been sent and failed for another reason, so the status must mention
        // the recorded failure.
        let why = self.0.lock().get(address).cloned()?;
        let mut matches = status.message().contains(&why);
        let mut source = std::error::Error::source(status);
        while !matches && let Some(error) = source {
            matches = error.to_string().contains(&why);
            source = error.source();
        }
        matches.then_some(why)
    }
}

/// The connector for a tonic endpoint.
#[derive(Clone)]
pub struct Connector {
    pub(crate) credentials: Option<Arc<Credentials>>,
    pub(crate) failures: Arc<TrustFailures>,
    pub(crate) names: Arc<Names>,
    pub(crate) expect: Expect,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("expect", &self.expect).finish_non_exhaustive()
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Stream<TcpStream>>;
    type Error = DialError;
    type Future = BoxFuture<'static, Result<Self::Response, DialError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), DialError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let dial = self.clone();
        Box::pin(async move {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let dialled = dial.connect(&address).await;
            let why = match &dialled {
                Err(DialError::Untrusted(why)) => Some(why.as_str()),
                Ok(_) | Err(_) => None,
            };
            dial.failures.record(&address, why);
            dialled.map(TokioIo::new)
        })
    }
}

impl Connector {
    /// Connects to `host:port`, without HTTP/2.
    ///
    /// # Errors
    /// [`DialError`].
    pub async fn connect(&self, address: &str) -> Result<Stream<TcpStream>, DialError> {
        let resolved = self.names.resolve(address).await?;
        timeout(DIAL_MAX, self.connect_to(address, &resolved)).await.unwrap_or(Err(DialError::Late(DIAL_MAX)))
    }

    async fn connect_to(&self, address: &str, resolved: &[SocketAddr]) -> Result<Stream<TcpStream>, DialError> {
        let socket = TcpStream::connect(resolved).await?;
        socket.set_nodelay(true)?;
        detect_silence(&socket)?;
        let Some(credentials) = &self.credentials else {
            let expects_http = Some(PlainDial { failures: Arc::clone(&self.failures), address: address.to_owned() });
            return Ok(Stream { inner: Inner::Plain { socket, expects_http }, watchdog: None });
        };
        let own = credentials.current();
        // A placeholder: servers are verified by identity, not by name.
        let server_name = ServerName::try_from("quarry").expect("a single label is a valid name");
        let explain = |error: io::Error| self.explain(address, credentials, error);
        let mut stream =
            TlsConnector::from(Arc::clone(&own.client)).connect(server_name, socket).await.map_err(explain)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let peer = certificate.map(Issued::of);
        let Some(Ok(peer)) = peer else {
            return Err(DialError::Untrusted(format!("{address} presented no certificate with a valid identity")));
        };
        if !self.expect.is_met_by(&peer.identity) {
            let peer = peer.identity;
            return Err(DialError::Untrusted(format!("at {address} {} was expected, found {peer}", self.expect)));
        }
        let first = stream.fill_buf().await.map_err(explain)?;
        if first.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the server closed the connection after the handshake",
            )
            .into());
        }
        let cutoff = credentials.revoked.watch(peer);
        Ok(Stream { inner: Inner::Tls { stream: Box::new(stream.into()), cutoff, expiry: None }, watchdog: None })
    }

    /// Converts a handshake error into an actionable message.
    fn explain(&self, address: &str, credentials: &Credentials, error: io::Error) -> DialError {
        let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
            return DialError::Unreachable(error);
        };
        let cluster = credentials.cluster();
        let file = credentials.path().display();
        let why = match tls {
            rustls::Error::InvalidCertificate(cause) => {
                let what = match cause {
                    _ if let Some(validity) = ValidityError::from_rustls(cause) => validity.to_string(),
                    CertificateError::UnknownIssuer => {
                        format!("was issued for another root, or for a cluster other than {cluster}")
                    }
                    CertificateError::Revoked => "is revoked".to_owned(),
                    CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                        "is a client's, not a node's".to_owned()
                    }
                    other => format!("failed verification: {other}"),
                };
                format!("the certificate of {address} {what}")
            }
            // This alert is also sent for a certificate that is not yet valid.
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired)
                if credentials.ends_within(Duration::ZERO).is_none() =>
            {
                format!(
                    "{address} rejected the credentials {file}: they are valid by the local clock but not by the server's; correct the wrong clock"
                )
            }
            rustls::Error::AlertReceived(AlertDescription::CertificateUnknown)
                if credentials.current().issued.identity.is_limited() =>
            {
                format!(
                    "{address} rejected the credentials {file}: its build cannot enforce their roles in namespaces; update all nodes"
                )
            }
            rustls::Error::AlertReceived(AlertDescription::CertificateRevoked) => {
                format!(
                    "{address} rejected the credentials {file}: they are revoked; create new ones with quarry keys, under another name if their name is revoked"
                )
            }
            rustls::Error::AlertReceived(alert) => {
                let what = match alert {
                    AlertDescription::CertificateExpired => "they have expired".to_owned(),
                    AlertDescription::CertificateRequired => "they contain no certificate".to_owned(),
                    AlertDescription::UnknownCA => "they were issued for another root or cluster".to_owned(),
                    other => format!("{other:?}"),
                };
                format!("{address} rejected the credentials {file}: {what}; create new ones with quarry keys")
            }
            rustls::Error::InvalidMessage(_) => {
                format!("{address} does not speak TLS: it runs with tls.mode = \"off\", or is not a Quarry process")
            }
            other => format!("TLS handshake with {address} failed: {other}"),
        };
        DialError::Untrusted(why)
    }
}

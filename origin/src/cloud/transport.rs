//! The HTTP client. It follows no redirect, and never repeats a commit, a delete or a part.

use super::{Response, Skew, tls};
use crate::{Change, FailureKind, OriginError, Settings, common::CheckedPart};
use bytes::Bytes;
use futures::{TryFutureExt as _, future::BoxFuture, stream};
use http::{
    HeaderValue, StatusCode, Uri,
    header::{CONTENT_LENGTH, USER_AGENT},
    request::Parts,
};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::{
        legacy::{
            Client,
            connect::{HttpConnector, capture_connection, proxy::Tunnel},
        },
        proxy::matcher::Matcher,
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use parking_lot::Mutex;
use std::{
    error::Error,
    path::PathBuf,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{net::TcpStream, sync::OnceCell, task::spawn_blocking, time::Instant};
use tower::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// S3 closes idle connections after a few seconds. A commit sent at that moment would count as unanswered.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

type Body = UnsyncBoxBody<Bytes, OriginError>;
type HttpClient = Client<HttpsConnector<Connector>, Body>;
type BoxError = Box<dyn Error + Send + Sync>;

#[derive(Debug)]
pub(crate) struct Transport {
    settings: Settings,
    default_ca_bundle: OnceLock<PathBuf>,
    clients: OnceCell<Clients>,
    skew: Mutex<Skew>,
}

#[derive(Debug)]
struct Clients {
    pooled: HttpClient,
    /// Opens a connection for each request.
    fresh: HttpClient,
}

/// How often a request may reach the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Once,
    /// If the connection ends without a reply, the request is repeated once on a new one. A server can close a pooled
    /// connection at any time.
    Repeatable,
}

/// A request without a reply.
pub(crate) struct NoReply {
    error: OriginError,
    pub(crate) maybe_sent: bool,
}

impl From<OriginError> for NoReply {
    fn from(error: OriginError) -> Self {
        Self { error, maybe_sent: false }
    }
}

impl From<NoReply> for OriginError {
    fn from(no_reply: NoReply) -> Self {
        no_reply.error
    }
}

impl From<NoReply> for Change {
    fn from(no_reply: NoReply) -> Self {
        if no_reply.maybe_sent { Self::Unanswered(no_reply.error) } else { Self::Failed(no_reply.error) }
    }
}

impl Transport {
    pub(crate) fn new(settings: &Settings) -> Arc<Self> {
        Arc::new(Self {
            settings: settings.clone(),
            default_ca_bundle: OnceLock::new(),
            clients: OnceCell::new(),
            skew: Mutex::default(),
        })
    }

    /// Names the file that stands in for an unset `AWS_CA_BUNDLE`. It has no effect after the first request.
    pub(crate) fn set_default_ca_bundle(&self, path: &str) {
        self.default_ca_bundle.get_or_init(|| path.into());
    }

    /// The skew that the origin's last reply showed.
    pub(crate) fn skew(&self) -> Skew {
        *self.skew.lock()
    }

    pub(crate) async fn send(&self, head: Parts, body: Bytes, delivery: Delivery) -> Result<Response, NoReply> {
        let start = Instant::now();
        let response = self.exchange_bytes(head, body, delivery).await?;
        Ok(self.receive(response, start).await)
    }

    /// Streams a part, and shows each chunk to `observe`. The head must have the length.
    pub(crate) async fn send_part(
        &self,
        head: Parts,
        part: CheckedPart,
        observe: impl FnMut(&[u8]) + Send + 'static,
    ) -> Result<Response, NoReply> {
        let frames = stream::try_unfold((part, observe), |(mut part, mut observe)| async move {
            let chunk = part.next().await?;
            if let Some(chunk) = &chunk {
                observe(chunk);
            }
            Ok(chunk.map(|chunk| (Frame::data(chunk), (part, observe))))
        });
        let start = Instant::now();
        let response = exchange(&self.clients().await?.pooled, head, StreamBody::new(frames).boxed_unsync()).await?;
        Ok(self.receive(response, start).await)
    }

    pub(super) async fn exchange_bytes(
        &self,
        mut head: Parts,
        body: Bytes,
        delivery: Delivery,
    ) -> Result<http::Response<Incoming>, NoReply> {
        if matches!(head.method.as_str(), "PUT" | "POST") {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let body = || Full::new(body.clone()).map_err(|never| match never {}).boxed_unsync();
        let clients = self.clients().await?;
        match exchange(&clients.pooled, head.clone(), body()).await {
            Err(no_reply) if no_reply.maybe_sent && delivery == Delivery::Repeatable => {
                exchange(&clients.fresh, head, body()).await.map_err(|again| NoReply { maybe_sent: true, ..again })
            }
            result => result,
        }
    }

    async fn receive(&self, response: http::Response<Incoming>, start: Instant) -> Response {
        let response = Response::new(response, start.elapsed()).await;
        *self.skew.lock() = response.skew;
        response
    }

    async fn clients(&self) -> Result<&Clients, OriginError> {
        self.clients.get_or_try_init(|| connect_with(&self.settings, self.default_ca_bundle.get().cloned())).await
    }
}

async fn exchange(client: &HttpClient, mut head: Parts, body: Body) -> Result<http::Response<Incoming>, NoReply> {
    head.headers.insert(USER_AGENT, HeaderValue::from_static(concat!("quarry/", env!("CARGO_PKG_VERSION"))));
    // The rest of the URL may hold a signature.
    let port = head.uri.port().map(|port| format!(":{port}")).unwrap_or_default();
    let host = format!("{}{port}", head.uri.host().unwrap_or_default());
    let mut request = http::Request::from_parts(head, body);
    let connection = capture_connection(&mut request);
    let response = client.request(request).await.map_err(|error| NoReply {
        maybe_sent: !error.is_connect(),
        error: FailureKind::Unavailable.because(format!("no reply from {host}: {}", causes(&error))),
    })?;
    // MinIO closes the connection after this status without notice, and the next request may not be repeatable.
    if response.status() == StatusCode::PRECONDITION_FAILED
        && let Some(connection) = &*connection.connection_metadata()
    {
        connection.poison();
    }
    Ok(response)
}

pub(super) fn causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

async fn connect_with(settings: &Settings, default_ca_bundle: Option<PathBuf>) -> Result<Clients, OriginError> {
    let file = settings.variable(&["SSL_CERT_FILE"]).map(PathBuf::from);
    let extra = settings.variable(&["AWS_CA_BUNDLE"]).map(PathBuf::from).or(default_ca_bundle);
    let tls = spawn_blocking(move || tls::config(file.as_deref(), extra.as_deref())).await;
    let tls = tls.map_err(|_| FailureKind::Unavailable.because("the data node is stopping"))??;

    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(Duration::from_secs(30)));
    let variable = |names| settings.variable(names).unwrap_or_default();
    let proxies = Matcher::builder().https(variable(&["HTTPS_PROXY", "https_proxy"]));
    let proxies = Arc::new(proxies.no(variable(&["NO_PROXY", "no_proxy"])).build_lossy());

    let connector = HttpsConnector::from((Connector { tcp, proxies }, tls));
    let mut builder = Client::builder(TokioExecutor::new());
    let pooled = builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).build(connector.clone());
    Ok(Clients { pooled, fresh: builder.pool_max_idle_per_host(0).build(connector) })
}

/// Opens a TCP connection, for HTTPS through the proxy if there is one.
#[derive(Clone, Debug)]
struct Connector {
    tcp: HttpConnector,
    proxies: Arc<Matcher>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let Some(proxy) = self.proxies.intercept(&target) else { return Box::pin(self.tcp.call(target).err_into()) };
        if proxy.uri().scheme_str() != Some("http") {
            return Box::pin(async { Err("HTTPS_PROXY must start with http://".into()) });
        }
        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.tcp.clone());
        if let Some(authorization) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(authorization.clone());
        }
        Box::pin(tunnel.call(target).err_into())
    }
}

//! An HTTP proxy between the data nodes and an emulator. It counts requests, simulates outages, and hands chosen
//! requests to a test, which delivers them when it likes.

use bytes::Bytes;
use http::{
    Method, Request, Response, StatusCode,
    header::{CONNECTION, IF_MATCH, IF_NONE_MATCH},
};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
    sync::oneshot,
    time::{Instant, timeout},
};

type Fault = Box<dyn Error + Send + Sync>;

/// The kind of a request, on Azure or S3.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Step {
    Look,
    Read,
    List,
    /// Starts an upload on S3, or lists the staged parts.
    Begin,
    Stage,
    Commit,
    Abort,
    Delete,
}

impl Step {
    pub(crate) const ALL: [Self; 8] =
        [Self::Look, Self::Read, Self::List, Self::Begin, Self::Stage, Self::Commit, Self::Abort, Self::Delete];

    fn of(request: &Request<Bytes>) -> Self {
        let query: Vec<&str> = request.uri().query().unwrap_or_default().split('&').collect();
        let has = |wanted: &str| query.iter().any(|it| *it == wanted || it.split('=').next() == Some(wanted));
        match *request.method() {
            Method::HEAD => Self::Look,
            Method::PUT if has("comp=block") || has("partNumber") => Self::Stage,
            Method::POST if has("uploads") => Self::Begin,
            Method::PUT | Method::POST => Self::Commit,
            Method::DELETE if has("uploadId") => Self::Abort,
            Method::DELETE => Self::Delete,
            _ if has("comp=blocklist") || has("uploadId") => Self::Begin,
            _ if has("restype") || has("list-type") => Self::List,
            // A look on S3 asks for the first byte.
            _ if !request.headers().contains_key(IF_MATCH) => Self::Look,
            _ => Self::Read,
        }
    }
}

/// Errors for the requests of one container. For each kind and path, the first request fails, and so do those that
/// follow it within `duration`.
pub(crate) struct Injection {
    steps: Vec<Step>,
    /// Statuses and codes, which take turns.
    errors: Vec<(u16, &'static str)>,
    duration: Duration,
    began: BTreeMap<(Step, String), Instant>,
}

impl Injection {
    pub(crate) fn new(steps: &[Step], errors: &[(u16, &'static str)], duration: Duration) -> Self {
        Self { steps: steps.to_vec(), errors: errors.to_vec(), duration, began: BTreeMap::new() }
    }

    fn reply_to(&mut self, step: Step, path: &str) -> Option<Response<Bytes>> {
        let request = (step, path.to_owned());
        if !self.steps.contains(&step) || self.began.get(&request).is_some_and(|at| at.elapsed() >= self.duration) {
            return None;
        }
        self.began.entry(request).or_insert_with(Instant::now);
        let (status, code) = self.errors[0];
        self.errors.rotate_left(1);
        Some(error_reply(status, code))
    }
}

fn error_reply(status: u16, code: &str) -> Response<Bytes> {
    let body = format!("<Error><Code>{code}</Code></Error>");
    Response::builder().status(status).header("x-ms-error-code", code).body(body.into()).unwrap()
}

/// The proxy has its own runtime, so that tests can share it.
pub(crate) struct Proxy {
    address: SocketAddr,
    rules: Arc<Mutex<Rules>>,
    runtime: Option<Runtime>,
}

#[derive(Default)]
struct Rules {
    /// The containers whose requests get a 503.
    down: BTreeSet<String>,
    /// The containers whose requests lose their `If-None-Match`.
    unconditional: BTreeSet<String>,
    /// How much longer the requests of a container take.
    latencies: BTreeMap<String, Duration>,
    /// By container.
    injections: BTreeMap<String, Injection>,
    traps: Vec<(Step, String, oneshot::Sender<Held>)>,
    /// The kind and path of every request so far.
    seen: Vec<(Step, String)>,
}

impl Proxy {
    pub(crate) fn start(emulator: SocketAddr) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (address, rules) = (listener.local_addr().unwrap(), Arc::default());
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.spawn(serve(listener, emulator, Arc::clone(&rules)));
        Self { address, rules, runtime: Some(runtime) }
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The paths that have had a request of this kind.
    pub(crate) fn paths(&self, step: Step) -> BTreeSet<String> {
        self.rules.lock().unwrap().seen.iter().filter(|seen| seen.0 == step).map(|seen| seen.1.clone()).collect()
    }

    pub(crate) fn set_down(&self, container: &str, is_down: bool) {
        let down = &mut self.rules.lock().unwrap().down;
        if is_down {
            down.insert(container.to_owned());
        } else {
            down.remove(container);
        }
    }

    pub(crate) fn inject(&self, container: &str, injection: Injection) {
        self.rules.lock().unwrap().injections.insert(container.to_owned(), injection);
    }

    /// Returns the kinds of request that have failed.
    pub(crate) fn end_injection(&self, container: &str) -> BTreeSet<Step> {
        let injection = self.rules.lock().unwrap().injections.remove(container).unwrap();
        injection.began.into_keys().map(|(step, _)| step).collect()
    }

    pub(crate) fn add_latency(&self, container: &str, latency: Duration) {
        self.rules.lock().unwrap().latencies.insert(container.to_owned(), latency);
    }

    pub(crate) fn ignore_conditions(&self, container: &str) {
        self.rules.lock().unwrap().unconditional.insert(container.to_owned());
    }

    /// Holds the next request of this kind whose path ends with `path`.
    pub(crate) fn trap(&self, step: Step, path: String) -> Trap {
        let (sender, held) = oneshot::channel();
        self.rules.lock().unwrap().traps.push((step, path.clone(), sender));
        Trap { step, path, held }
    }

    /// The number of requests of this kind whose path ends with `path`, including those that were refused or held.
    pub(crate) fn count(&self, step: Step, path: &str) -> usize {
        self.rules.lock().unwrap().seen.iter().filter(|seen| seen.0 == step && seen.1.ends_with(path)).count()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

pub(crate) struct Trap {
    step: Step,
    path: String,
    held: oneshot::Receiver<Held>,
}

impl Trap {
    /// Waits for the request.
    pub(crate) async fn sprung(self) -> Held {
        let Self { step, path, held } = self;
        timeout(Duration::from_secs(90), held).await.unwrap_or_else(|_| panic!("no {step:?} of {path} came")).unwrap()
    }
}

/// A complete request that has not reached the emulator. Dropping it closes the sender's connection.
pub(crate) struct Held {
    /// The sender's end of the connection.
    pub(crate) peer: SocketAddr,
    emulator: SocketAddr,
    request: Request<Bytes>,
    reply: Option<oneshot::Sender<Response<Bytes>>>,
}

impl Held {
    /// Closes the sender's connection. The request can still be delivered.
    pub(crate) fn cut(&mut self) {
        self.reply = None;
    }

    /// Sends the sender an error.
    pub(crate) fn fail(self, status: u16, code: &str) {
        self.reply.unwrap().send(error_reply(status, code)).unwrap();
    }

    /// Delivers the request, and keeps the reply from its sender.
    pub(crate) async fn deliver(&self) -> StatusCode {
        forward(self.emulator, self.request.clone()).await.unwrap().status()
    }

    /// Delivers the request, and passes the reply on if the sender still waits.
    pub(crate) async fn release(self) -> StatusCode {
        let response = forward(self.emulator, self.request).await.unwrap();
        let status = response.status();
        if let Some(reply) = self.reply {
            let _ = reply.send(response);
        }
        status
    }
}

async fn serve(listener: std::net::TcpListener, emulator: SocketAddr, rules: Arc<Mutex<Rules>>) {
    let listener = TcpListener::from_std(listener).unwrap();
    while let Ok((stream, peer)) = listener.accept().await {
        let _ = stream.set_nodelay(true);
        let rules = Arc::clone(&rules);
        let service = service_fn(move |request| handle(request, peer, emulator, Arc::clone(&rules)));
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// An error closes the connection without a reply.
async fn handle(
    request: Request<Incoming>,
    peer: SocketAddr,
    emulator: SocketAddr,
    rules: Arc<Mutex<Rules>>,
) -> Result<Response<Full<Bytes>>, Fault> {
    let (head, body) = request.into_parts();
    let mut request = Request::from_parts(head, body.collect().await?.to_bytes());
    let (step, path) = (Step::of(&request), request.uri().path().to_owned());
    let latency = path.split('/').find_map(|segment| rules.lock().unwrap().latencies.get(segment).copied());
    if let Some(latency) = latency {
        tokio::time::sleep(latency).await;
    }
    let trap = {
        let mut rules = rules.lock().unwrap();
        rules.seen.push((step, path.clone()));
        if path.split('/').any(|segment| rules.down.contains(segment)) {
            return Ok(Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).body(Full::default())?);
        }
        if let Some(error) = path.split('/').find_map(|it| rules.injections.get_mut(it)?.reply_to(step, &path)) {
            return Ok(error.map(Full::new));
        }
        if path.split('/').any(|segment| rules.unconditional.contains(segment)) {
            request.headers_mut().remove(IF_NONE_MATCH);
        }
        rules.traps.retain(|(_, _, sender)| !sender.is_closed());
        let at = rules.traps.iter().position(|trap| trap.0 == step && path.ends_with(&trap.1));
        at.map(|at| rules.traps.remove(at).2)
    };
    let response = if let Some(trap) = trap {
        let (reply, response) = oneshot::channel();
        let _ = trap.send(Held { peer, emulator, request, reply: Some(reply) });
        response.await?
    } else {
        forward(emulator, request).await?
    };
    Ok(response.map(Full::new))
}

/// Keeps all headers, also `Host`, because the signature covers them.
pub(crate) async fn forward(emulator: SocketAddr, request: Request<Bytes>) -> Result<Response<Bytes>, Fault> {
    let stream = TcpStream::connect(emulator).await?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (mut head, body) = sender.send_request(request.map(Full::new)).await?.into_parts();
    head.headers.remove(CONNECTION);
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

//! gRPC proxies, one per cluster process, that drop or modify replies under a test's control.
//!
//! A client that uses [`Relays::cluster_file`] reaches only the relays: they replace each process address in a reply
//! with the relay's address, which has the same length. To drop a reply, a relay waits for it and then closes all its
//! inbound connections. It forwards each call of a multiplexed stream as a unary call, and only the first message of a
//! streamed reply, which suffices for a small page.

use crate::{bare, calls::CALL_TIMEOUT};
use bytes::Bytes;
use quarry_local::{LocalCluster, Member};
use quarry_proto::{multiplex::Dispatch, protocol, rpc::Verbatim};
use quarry_trust::Multiplexer;
use quarry_wire::limits::PROTOCOL_MAX;
use std::{
    convert::Infallible,
    marker::PhantomData,
    net::Shutdown,
    path::PathBuf,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::JoinHandle,
};
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{BoxFuture, Service, http, tokio_stream},
    server::{Grpc, NamedService, UnaryService},
    transport::{Channel, Endpoint, Server},
};

/// What a relay does with a reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// Forwards the reply unchanged.
    Passed,
    /// Drops the reply after the server has sent it.
    Lost,
    /// Replaces the body of the reply.
    Changed(Bytes),
}

/// Chooses the delivery of a reply from its method name (such as `Arm`) and its body.
pub type ReplyFilter = dyn Fn(&str, &Bytes) -> Delivery + Send + Sync;

/// A relay in front of each process of a cluster.
pub struct Relays {
    shared: Arc<RelayState>,
    listeners: Vec<TcpListener>,
    servers: Vec<JoinHandle<()>>,
    file: PathBuf,
}

#[derive(Default)]
struct RelayState {
    filter: Mutex<Option<Arc<ReplyFilter>>>,
    /// Pairs of process address and relay address.
    addresses: Mutex<Vec<(String, String)>>,
    /// The address of the process that receives no requests.
    cut: Mutex<Option<String>>,
}

impl Relays {
    /// Reserves one port per process, before the cluster exists.
    ///
    /// # Panics
    /// If no port is available.
    pub async fn reserve(processes: usize) -> Self {
        let mut listeners = Vec::new();
        let mut short = Vec::new();
        while listeners.len() < processes {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is available");
            let five_digits = listener.local_addr().expect("the listener is bound").port() >= 10_000;
            // Shorter ports stay bound until the loop ends, so that the kernel does not return them again.
            if five_digits { listeners.push(listener) } else { short.push(listener) }
        }
        Self { shared: Arc::default(), listeners, servers: Vec::new(), file: PathBuf::new() }
    }

    /// Starts the relays and configures the data nodes to use them for all calls. Must run before the cluster starts.
    ///
    /// # Panics
    /// If the cluster's files are not as expected.
    pub fn start(&mut self, cluster: &LocalCluster) {
        let members = cluster.members();
        let listeners = std::mem::take(&mut self.listeners);
        assert_eq!(members.len(), listeners.len(), "a relay per process");
        let addresses: Vec<(String, String)> = members
            .iter()
            .zip(&listeners)
            .map(|(member, listener)| {
                let own = listener.local_addr().expect("the listener is bound").to_string();
                (cluster.address(*member), own)
            })
            .collect();
        assert!(
            addresses.iter().all(|(real, own)| real.len() == own.len()),
            "addresses are replaced in place: {addresses:?}"
        );
        let file = std::fs::read_to_string(cluster.cluster_file()).expect("the cluster file exists");
        let behind = addresses.iter().fold(file, |text, (real, own)| text.replace(real, own));
        self.file = cluster.dir().join("relayed.toml");
        std::fs::write(&self.file, behind).expect("the cluster's folder can be written");
        for member in members.iter().filter(|member| matches!(member, Member::Data(_))) {
            let path = cluster.member_dir(*member).join("config.toml");
            let config = std::fs::read_to_string(&path).expect("the configuration exists");
            let changed = config.replace("cluster.toml", "relayed.toml");
            assert_ne!(config, changed, "a configuration names the cluster file");
            std::fs::write(&path, changed).expect("the configuration can be written");
        }
        for ((real, _), listener) in addresses.iter().zip(listeners) {
            self.servers.push(tokio::spawn(serve(Arc::clone(&self.shared), real.clone(), listener)));
        }
        *self.shared.addresses.lock().expect("the lock is not poisoned") = addresses;
    }

    /// The path of a cluster file that lists the relays' addresses.
    #[must_use]
    pub fn cluster_file(&self) -> PathBuf {
        self.file.clone()
    }

    /// Applies `filter` to all later replies.
    ///
    /// # Panics
    /// If the lock is poisoned.
    pub fn set_filter(&self, filter: impl Fn(&str, &Bytes) -> Delivery + Send + Sync + 'static) {
        *self.shared.filter.lock().expect("the lock is not poisoned") = Some(Arc::new(filter));
    }

    /// Drops all later requests to the process at `address`, so that their callers wait in vain.
    ///
    /// # Panics
    /// If the lock is poisoned.
    pub fn cut(&self, address: &str) {
        *self.shared.cut.lock().expect("the lock is not poisoned") = Some(address.to_owned());
    }

    /// Forwards all later replies unchanged.
    ///
    /// # Panics
    /// If the lock is poisoned.
    pub fn clear_filter(&self) {
        *self.shared.filter.lock().expect("the lock is not poisoned") = None;
    }
}

impl Drop for Relays {
    fn drop(&mut self) {
        for server in &self.servers {
            server.abort();
        }
    }
}

impl RelayState {
    fn rewrite_addresses(&self, bytes: &Bytes) -> Bytes {
        let mut bytes = bytes.to_vec();
        for (real, own) in &*self.addresses.lock().expect("the lock is not poisoned") {
            let mut from = 0;
            while let Some(at) = bytes[from..].windows(real.len()).position(|it| it == real.as_bytes()) {
                bytes[from + at..from + at + real.len()].copy_from_slice(own.as_bytes());
                from += at + real.len();
            }
        }
        bytes.into()
    }
}

async fn serve(shared: Arc<RelayState>, real: String, listener: TcpListener) {
    let (arrived, incoming) = mpsc::channel::<std::io::Result<TcpStream>>(64);
    let open: Arc<Mutex<Vec<std::net::TcpStream>>> = Arc::default();
    let endpoint = Endpoint::from_shared(format!("http://{real}")).expect("addresses of a cluster are host:port");
    let relay =
        Relay { shared, real, backend: endpoint.connect_timeout(CALL_TIMEOUT).connect_lazy(), open: Arc::clone(&open) };
    let accept = async move {
        while let Ok((stream, _)) = listener.accept().await {
            // Nagle's algorithm would delay small replies.
            drop(stream.set_nodelay(true));
            let Ok(stream) = stream.into_std() else { continue };
            let Ok(handle) = stream.try_clone() else { continue };
            let Ok(stream) = TcpStream::from_std(stream) else { continue };
            {
                let mut open = open.lock().expect("the lock is not poisoned");
                open.retain(|it| it.peer_addr().is_ok());
                open.push(handle);
            }
            if arrived.send(Ok(stream)).await.is_err() {
                return;
            }
        }
    };
    let server = Server::builder()
        .add_service(Multiplexer::for_fake(Arc::new(relay.clone())))
        .add_service(RelayService::<Control>(relay.clone(), PhantomData))
        .add_service(RelayService::<Registry>(relay.clone(), PhantomData))
        .add_service(RelayService::<Admin>(relay.clone(), PhantomData))
        .add_service(RelayService::<Objects>(relay.clone(), PhantomData))
        .add_service(RelayService::<Durability>(relay.clone(), PhantomData))
        .add_service(RelayService::<Journal>(relay.clone(), PhantomData))
        .add_service(RelayService::<DataNode>(relay, PhantomData))
        .serve_with_incoming(tokio_stream::StreamExt::map(Incoming(incoming), |it| it));
    tokio::join!(accept, async { server.await.expect("a relay serves until it is dropped") });
}

/// The stream of accepted connections.
struct Incoming(mpsc::Receiver<std::io::Result<TcpStream>>);

impl tokio_stream::Stream for Incoming {
    type Item = std::io::Result<TcpStream>;
    fn poll_next(mut self: std::pin::Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(context)
    }
}

#[derive(Clone)]
struct Relay {
    shared: Arc<RelayState>,
    /// The address of the process.
    real: String,
    backend: Channel,
    open: Arc<Mutex<Vec<std::net::TcpStream>>>,
}

impl Relay {
    async fn forward(
        self,
        method: http::uri::PathAndQuery,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Status> {
        let is_cut = self.shared.cut.lock().expect("the lock is not poisoned").as_ref() == Some(&self.real);
        if is_cut {
            return std::future::pending().await;
        }
        let name = method.path().rsplit('/').next().unwrap_or_default().to_owned();
        let reply = match bare::forward(self.backend.clone(), method, request).await {
            Ok(reply) => reply.map(|body| self.shared.rewrite_addresses(&body)),
            Err(status) => {
                let details = self.shared.rewrite_addresses(&Bytes::copy_from_slice(status.details()));
                return Err(Status::with_details(status.code(), status.message(), details));
            }
        };
        let filter = self.shared.filter.lock().expect("the lock is not poisoned").clone();
        match filter.map_or(Delivery::Passed, |filter| filter(&name, reply.get_ref())) {
            Delivery::Passed => Ok(reply),
            Delivery::Changed(body) => Ok(reply.map(|_| body)),
            Delivery::Lost => {
                for stream in self.open.lock().expect("the lock is not poisoned").drain(..) {
                    // The connection may already be closed.
                    drop(stream.shutdown(Shutdown::Both));
                }
                Err(Status::unavailable("the reply was lost"))
            }
        }
    }
}

#[tonic::async_trait]
impl Dispatch for Relay {
    async fn dispatch(&self, path: &'static str, mut request: Request<Bytes>) -> Result<Bytes, Status> {
        request.metadata_mut().insert(protocol::HEADER, PROTOCOL_MAX.into());
        Ok(self.clone().forward(http::uri::PathAndQuery::from_static(path), request).await?.into_inner())
    }
}

/// Serves a relay under the gRPC service name of `N`.
struct RelayService<N>(Relay, PhantomData<fn() -> N>);

impl<N> Clone for RelayService<N> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

trait Named {
    const NAME: &'static str;
}

macro_rules! named {
    ($($name:ident $text:literal),*) => {
        $(struct $name;
        impl Named for $name {
            const NAME: &'static str = $text;
        })*
    };
}
named!(Control "quarry.v1.Control", Registry "quarry.v1.Registry", Admin "quarry.v1.Admin", DataNode "quarry.v1.DataNode");
named!(Objects "quarry.v1.Objects", Durability "quarry.v1.Durability", Journal "quarry.v1.Journal");

impl<N: Named> NamedService for RelayService<N> {
    const NAME: &'static str = N::NAME;
}

impl<N: Named> Service<http::Request<Body>> for RelayService<N> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = http::uri::PathAndQuery::try_from(request.uri().path()).expect("the path comes from a valid URI");
        let relay = self.0.clone();
        Box::pin(async move { Ok(Grpc::new(Verbatim).unary(ForwardCall { relay, method }, request).await) })
    }
}

struct ForwardCall {
    relay: Relay,
    method: http::uri::PathAndQuery,
}

impl UnaryService<Bytes> for ForwardCall {
    type Response = Bytes;
    type Future = BoxFuture<Response<Bytes>, Status>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        Box::pin(self.relay.clone().forward(self.method.clone(), request))
    }
}

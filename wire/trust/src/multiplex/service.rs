//! The gRPC service that accepts multiplexed streams, each of which carries many calls. A node's server calls it once
//! per stream, and it starts a `Session` for that stream.
//!
//! Small calls share a stream because a message on it costs about a third of the CPU time of a separate gRPC call. The
//! listener checks and counts only the call that opens the stream. So this service has the means to do that for each
//! call on it.

use super::{peer::Peer, session::Session};
use crate::{guard::Caller, limits::Limits, listener::admission::Admission, scope::Scope, stream::Connection};
use quarry_proto::{
    counters::Counters,
    multiplex::{self, Dispatch},
    telemetry::Telemetry,
};
use std::{
    convert::Infallible,
    future::{Ready, ready},
    sync::Arc,
    task::{Context, Poll},
};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body, metadata::GRPC_CONTENT_TYPE, server::NamedService, transport::server::TcpConnectInfo};
use tower::Service;

/// The `Multiplex` service. Created by [`crate::ListenerPolicy::multiplexer`].
#[derive(Clone)]
pub struct Multiplexer {
    /// The handlers of the calls.
    pub(crate) services: Arc<dyn Dispatch>,
    pub(crate) telemetry: Telemetry,
    pub(crate) counters: Counters,
    /// Limits the number, duration and buffered bytes of the calls in flight.
    pub(crate) admission: Admission,
    /// Confines a client to the namespaces that its certificate lists. `None` in a fake, which authenticates no caller.
    pub(crate) scope: Option<Scope>,
    pub(crate) stop: CancellationToken,
}

impl Multiplexer {
    /// The service for a test double without a [`crate::ListenerPolicy`]. It has the default limits.
    #[must_use]
    pub fn for_fake(services: Arc<dyn Dispatch>) -> Self {
        let first_call_id = 0;
        Self {
            services,
            telemetry: Telemetry::new(first_call_id),
            counters: Counters::default(),
            admission: Admission::new(Limits::default()),
            scope: None,
            stop: CancellationToken::new(),
        }
    }
}

impl NamedService for Multiplexer {
    const NAME: &'static str = multiplex::SERVICE;
}

impl Service<http::Request<Body>> for Multiplexer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != multiplex::PATH {
            return ready(Ok(Status::unimplemented("unknown method").into_http()));
        }
        let connection = self.admission.state_of(request.extensions().get::<Connection<TcpConnectInfo>>());
        let limited = self.scope.as_ref().and_then(|scope| scope.limited(&request));
        let socket = request.extensions().get().cloned();
        let peer = Peer { server: self.clone(), caller: Caller::of(request.extensions()), socket, limited, connection };
        let mut response = http::Response::new(Body::new(Session::new(peer, request.into_body())));
        response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        ready(Ok(response))
    }
}

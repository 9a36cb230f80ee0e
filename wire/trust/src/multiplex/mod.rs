//! The server of multiplexed streams. Keeps *Known callers* and *Namespaces stay apart* for each message.
//!
//! The listener's layers see only the call that opens a stream. This module applies their checks to each call on it, in
//! the same order and with the same functions. `session` reads and writes one stream.

mod session;
#[cfg(test)]
mod tests;

use crate::{
    guard::Caller,
    limits::{CALL_MAX, Limits},
    listener::{
        admission::{Admission, CallPermit, call_timed_out},
        connections::ConnectionState,
    },
    scope::Scope,
    stream::Connection,
};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use quarry_proto::{
    confirmation::Confirmation,
    counters::Counters,
    multiplex::{self, Dispatch, PREFIX_BYTES},
    telemetry::Telemetry,
    v1,
};
use session::Session;
use std::{
    convert::Infallible,
    future::{Ready, ready},
    panic::AssertUnwindSafe,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{
    Request, Status, body::Body, metadata::GRPC_CONTENT_TYPE, server::NamedService, transport::server::TcpConnectInfo,
};
use tower::Service;
use tracing::Instrument as _;

/// The `Multiplex` service. Created by [`crate::ListenerPolicy::multiplexer`].
#[derive(Clone)]
pub struct Multiplexer {
    pub(crate) services: Arc<dyn Dispatch>,
    pub(crate) telemetry: Telemetry,
    pub(crate) counters: Counters,
    pub(crate) admission: Admission,
    /// `None` in a fake, which authenticates no caller.
    pub(crate) scope: Option<Scope>,
    pub(crate) stop: CancellationToken,
}

impl Multiplexer {
    /// The service for a test double without a [`crate::ListenerPolicy`]. It has the default limits.
    #[must_use]
    pub fn for_fake(services: Arc<dyn Dispatch>) -> Self {
        Self {
            services,
            telemetry: Telemetry::new(0),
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
        let peer = Peer { server: self.clone(), caller: Caller::of(request.extensions()), connection };
        let mut response = http::Response::new(Body::new(Session::new(peer, request.into_body())));
        response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        ready(Ok(response))
    }
}

/// The caller of one stream.
struct Peer {
    server: Multiplexer,
    caller: Caller,
    connection: Arc<ConnectionState>,
}

/// A reply that has not been sent.
struct Reply {
    id: u64,
    code: i32,
    body: Bytes,
    /// Charges the reply to the caller, and times how long it stays unread.
    permit: Option<CallPermit>,
}

impl Reply {
    fn new(id: u64, result: Result<Bytes, Status>, permit: Option<CallPermit>) -> Self {
        let (code, body) = multiplex::encode_result(result);
        Self { id, code, body, permit }
    }
}

impl Peer {
    /// Runs one call, in its span and until its deadline.
    fn run(self: Arc<Self>, path: &'static str, call: v1::MultiplexRequest) -> BoxFuture<'static, Reply> {
        let began = Instant::now();
        let (call_id, span) = self.server.telemetry.begin(path, &call.call_id);
        let work = async move {
            let id = call.id;
            let mut permit = None;
            let counter = self.server.counters.begin(path);
            counter.add_received(PREFIX_BYTES + call.body.len());
            let mut request = Request::new(call.body);
            let requested = call.timeout_us.map(Duration::from_micros).map(|it| it.min(CALL_MAX));
            if let Some(requested) = requested {
                request.set_timeout(requested);
            }
            if call.leader_lease {
                Confirmation::LeaderLease.attach(request.metadata_mut());
            }
            let limit = requested.unwrap_or(CALL_MAX);
            // A panic ends only its own call.
            let handled = AssertUnwindSafe(self.handle(path, request, &mut permit)).catch_unwind();
            let outcome = timeout(limit, handled).await;
            let result = match outcome {
                Ok(Ok(result)) => result,
                Err(_) if limit == CALL_MAX => Err(call_timed_out().into()),
                // As for a unary call, telemetry records neither the caller's own timeout nor a panic.
                Err(_) => return Reply::new(id, Err(multiplex::timed_out()), None),
                Ok(Err(_)) => return Reply::new(id, Err(Status::internal("the handler panicked")), None),
            };
            self.server.telemetry.record(path, result.as_ref().err(), began);
            if let Ok(reply) = &result {
                counter.add_sent(PREFIX_BYTES + reply.len());
            }
            if let Some(permit) = &permit {
                permit.begin_reply(Arc::clone(&self.connection));
            }
            Reply::new(id, result, permit)
        };
        Box::pin(call_id.scope(work).instrument(span))
    }

    async fn handle(
        &self,
        path: &'static str,
        mut request: Request<Bytes>,
        permit: &mut Option<CallPermit>,
    ) -> Result<Bytes, Status> {
        self.caller.may_call(path)?;
        let permit = permit.insert(self.server.admission.admit(path, &self.connection)?);
        permit.reserve_request(request.get_ref().len())?;
        request.extensions_mut().insert(self.caller.clone());
        let services = &*self.server.services;
        let limited = self.server.scope.as_ref().and_then(|scope| scope.limited(&self.caller));
        let reply = match limited {
            Some(client) => client.dispatch(services, path, request).await?,
            None => services.dispatch(path, request).await?,
        };
        permit.reserve_reply(PREFIX_BYTES + reply.len())?;
        Ok(reply)
    }
}

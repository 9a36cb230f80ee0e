//! Runs one call of a multiplexed stream, with the permission checks, limits and metrics of a unary call. The stream's
//! `Session` calls it for each request.

use super::service::Multiplexer;
use crate::{
    guard::Caller,
    limits::CALL_MAX,
    listener::{
        admission::{CallPermit, call_timed_out},
        connections::ConnectionState,
    },
    scope::Limited,
};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use quarry_proto::{
    confirmation::Confirmation,
    multiplex::{self, PREFIX_BYTES},
    v1,
};
use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};
use tonic::{Request, Status, transport::server::TcpConnectInfo};
use tracing::Instrument as _;

/// The caller of one stream.
pub(super) struct Peer {
    pub(super) server: Multiplexer,
    pub(super) caller: Caller,
    pub(super) socket: Option<TcpConnectInfo>,
    /// Checks the requests and filters the replies, unless the caller may read everything.
    pub(super) limited: Option<Limited>,
    pub(super) connection: Arc<ConnectionState>,
}

/// A reply that has not been sent.
pub(super) struct Reply {
    pub(super) id: u64,
    pub(super) code: i32,
    pub(super) body: Bytes,
    /// Charges the reply to the caller, and times how long it stays unread.
    pub(super) permit: Option<CallPermit>,
}

impl Reply {
    pub(super) fn new(id: u64, result: Result<Bytes, Status>, permit: Option<CallPermit>) -> Self {
        let (code, body) = multiplex::encode_result(result);
        Self { id, code, body, permit }
    }
}

impl Peer {
    /// Runs one call, in its span and until its deadline.
    pub(super) fn run(self: Arc<Self>, path: &'static str, call: v1::MultiplexRequest) -> BoxFuture<'static, Reply> {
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
        if let Some(socket) = &self.socket {
            request.extensions_mut().insert(socket.clone());
        }
        let services = &*self.server.services;
        let reply = match &self.limited {
            Some(client) => client.dispatch(services, path, request).await?,
            None => services.dispatch(path, request).await?,
        };
        permit.reserve_reply(PREFIX_BYTES + reply.len())?;
        Ok(reply)
    }
}

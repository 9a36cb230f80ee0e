//! Server-side call telemetry: a log span with the call id, and metrics for calls, durations and refusals.
//!
//! Label cardinality is bounded. Unknown methods count as `other`, and refusals are labelled by kind and resource,
//! never by key.

use crate::{
    call_id::{self, CallId},
    refusal::Refusal,
    v1::commit_outcome,
};
use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};
use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};
use tokio::time::Instant;
use tonic::{Code, Status};
use tower::{Layer, Service};
use tracing::{Instrument as _, Span, error_span, field::Empty};

const REQUESTS: &str = "quarry_rpc_requests_total";
const DURATION: &str = "quarry_rpc_request_duration_seconds";
const REFUSALS: &str = "quarry_rpc_refusals_total";

/// Maximum number of distinct method labels. Exceeds the number of methods of any server.
const METHODS_MAX: usize = 128;
/// The method label for unknown methods.
const OTHER: &str = "other";

/// Registers this crate's metric descriptions with the installed recorder.
pub fn describe_metrics() {
    describe_counter!(REQUESTS, Unit::Count, "Completed calls, by method and gRPC code.");
    describe_histogram!(
        DURATION,
        Unit::Seconds,
        "Time from a call's arrival to its reply headers, by method. Covers all work of a unary call."
    );
    describe_counter!(REFUSALS, Unit::Count, "Refused calls, by kind of refusal and resource.");
}

/// A layer that traces and measures all calls of one server. Clones share the counters.
#[derive(Clone)]
pub struct Telemetry(Arc<Inner>);

struct Inner {
    /// The id for the next call that arrives without a valid one.
    next: AtomicU64,
    methods: Mutex<BTreeMap<String, Arc<Method>>>,
}

struct Method {
    name: String,
    succeeded: Counter,
    duration: Histogram,
}

impl std::fmt::Debug for Telemetry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Telemetry").finish_non_exhaustive()
    }
}

impl Telemetry {
    /// Creates the layer. Generated call ids start at `first`, which should differ between processes and restarts.
    #[must_use]
    pub fn new(first: u64) -> Self {
        Self(Arc::new(Inner { next: AtomicU64::new(first), methods: Mutex::default() }))
    }

    /// The metrics for `path`, which must be a served method.
    fn method(&self, path: &str) -> Arc<Method> {
        let mut methods = self.0.methods.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(method) = methods.get(path) {
            return Arc::clone(method);
        }
        let name = if methods.len() < METHODS_MAX { path } else { OTHER }.to_owned();
        let method = Arc::new(Method {
            succeeded: counter!(REQUESTS, "method" => name.clone(), "code" => code_name(Code::Ok)),
            duration: histogram!(DURATION, "method" => name.clone()),
            name,
        });
        methods.insert(method.name.clone(), Arc::clone(&method));
        method
    }

    /// The id and the log span of a call. A missing or malformed `id` is replaced.
    #[must_use]
    pub fn begin(&self, path: &str, id: &[u8]) -> (CallId, Span) {
        let id = CallId::parse(id).unwrap_or_else(|| CallId::new(self.0.next.fetch_add(1, Ordering::Relaxed)));
        // Error level keeps the span, and thus the id, enabled under every log filter.
        let span = error_span!("call", request = %id, method = path, shard = Empty);
        (id, span)
    }

    /// Logs and counts the end of a call. `status` is `None` if it succeeded.
    pub fn record(&self, path: &str, status: Option<&Status>, began: Instant) {
        let code = status.map_or(Code::Ok, Status::code);
        let elapsed = began.elapsed();
        tracing::debug!(code = code_name(code), why = status.map(Status::message), ?elapsed, "answered");
        let Some(status) = status else {
            let method = self.method(path);
            method.succeeded.increment(1);
            method.duration.record(elapsed);
            return;
        };
        // Callers can send arbitrary paths, so unknown ones must not become labels.
        let name = if code == Code::Unimplemented {
            OTHER.to_owned()
        } else {
            let method = self.method(path);
            method.duration.record(elapsed);
            method.name.clone()
        };
        counter!(REQUESTS, "method" => name, "code" => code_name(code)).increment(1);
        if let Some(refusal) = Refusal::from_status(status) {
            refused(&refusal);
        }
    }
}

/// Counts a refusal. The layer already does this for refusals of whole calls.
pub fn refused(refusal: &Refusal) {
    let resource = refusal.resource().to_owned();
    counter!(REFUSALS, "kind" => refusal.name(), "resource" => resource).increment(1);
}

impl<S> Layer<S> for Telemetry {
    type Service = TelemetryService<S>;
    fn layer(&self, inner: S) -> TelemetryService<S> {
        TelemetryService { inner, telemetry: self.clone() }
    }
}

/// A service wrapped by [`Telemetry`].
#[derive(Clone, Debug)]
pub struct TelemetryService<S> {
    inner: S,
    telemetry: Telemetry,
}

impl<S, In, Out> Service<http::Request<In>> for TelemetryService<S>
where
    S: Service<http::Request<In>, Response = http::Response<Out>>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Out>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<In>) -> Self::Future {
        let began = Instant::now();
        let path = request.uri().path().to_owned();
        let id = request.headers().get(call_id::HEADER).map(http::HeaderValue::as_bytes);
        let (id, span) = self.telemetry.begin(&path, id.unwrap_or_default());
        let response = span.in_scope(|| self.inner.call(request));
        let telemetry = self.telemetry.clone();
        let recorded = async move {
            let response = response.await?;
            // A successful reply has its status in the trailers; a failed one has it in the headers.
            let status = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok);
            telemetry.record(&path, status.as_ref(), began);
            Ok(response)
        };
        Box::pin(id.scope(recorded).instrument(span))
    }
}

/// The metric label for the outcome of a commit entry.
#[must_use]
pub const fn outcome_name(code: commit_outcome::Code) -> &'static str {
    use commit_outcome::Code;
    match code {
        Code::Unspecified => "unspecified",
        Code::Committed => "committed",
        Code::Exists => "exists",
        Code::StaleVersion => "stale_version",
        Code::CompareFailed => "compare_failed",
        Code::GrantExpired => "grant_expired",
        Code::Sealed => "sealed",
        Code::NotEnoughHolders => "not_enough_holders",
        Code::UnknownGrant => "unknown_grant",
        Code::SlotTaken => "slot_taken",
        Code::Malformed => "malformed",
        Code::NoSpace => "no_space",
    }
}

/// The name of a gRPC code in metrics and logs.
#[must_use]
pub const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;
    use tower::{ServiceExt as _, service_fn};

    type Seen = (Option<CallId>, Code);

    /// Sends a call with `header` through the layer and returns the id that the service saw.
    async fn send(header: Option<&'static [u8]>) -> CallId {
        let server = service_fn(|_: http::Request<()>| async {
            Ok::<_, std::convert::Infallible>(http::Response::new(CallId::current()))
        });
        let mut request = http::Request::new(());
        if let Some(header) = header {
            request.headers_mut().insert(call_id::HEADER, http::HeaderValue::from_bytes(header).unwrap());
        }
        let response = Telemetry::new(0x77).layer(server).oneshot(request).await.unwrap();
        response.into_body().expect("the server runs in the scope of an id")
    }

    #[tokio::test]
    async fn the_server_uses_the_callers_id_or_generates_one() {
        assert_eq!(send(Some(b"caller-1")).await.as_str(), "caller-1");
        let generated = CallId::new(0x77);
        assert_eq!(send(None).await, generated);
        for malformed in [&b""[..], b"a b", b"\xff\xfe", &[b'x'; 33]] {
            assert_eq!(send(Some(malformed)).await, generated);
        }
    }

    #[tokio::test]
    async fn a_refusal_passes_through_the_layer_unchanged() {
        let refusal = Refusal::NoSpace(v1::NoSpace { resource: "memory".into(), ..Default::default() });
        let sent = refusal.clone();
        let server = service_fn(move |_: http::Request<()>| {
            let response = sent.clone().into_status().into_http::<()>();
            async move { Ok::<_, std::convert::Infallible>(response) }
        });
        let response = Telemetry::new(1).layer(server).oneshot(http::Request::new(())).await.unwrap();
        let status = Status::from_header_map(response.headers()).unwrap();
        let seen: Seen = (None, status.code());
        assert_eq!(seen, (None, Code::ResourceExhausted));
        assert_eq!(Refusal::from_status(&status), Some(refusal));
    }
}

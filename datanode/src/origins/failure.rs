//! The two ways in which a call fails, and the deadline of a request to an origin.

use super::metrics::{self, Operation};
use quarry_origin::{FailureKind, OriginError};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, origin_failure::Kind},
};
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

/// Why a call has no result.
#[derive(Clone, Debug)]
pub(crate) enum OriginCallError {
    /// The origin failed. The reply carries the error.
    Origin(OriginError),
    /// This node refuses the call.
    Refused(Refusal),
}

impl From<OriginError> for OriginCallError {
    fn from(error: OriginError) -> Self {
        Self::Origin(error)
    }
}

impl From<Refusal> for OriginCallError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Converts the result of a call. `failed` makes the reply that carries an origin's error.
pub(crate) fn respond<T>(
    result: Result<T, OriginCallError>,
    failed: impl FnOnce(Option<v1::OriginFailure>) -> T,
) -> Result<Response<T>, Status> {
    match result {
        Ok(reply) => Ok(Response::new(reply)),
        Err(OriginCallError::Origin(error)) => Ok(Response::new(failed(Some(message(error))))),
        Err(OriginCallError::Refused(refusal)) => Err(refusal.into()),
    }
}

pub(crate) fn message(error: OriginError) -> v1::OriginFailure {
    let kind = match error.kind {
        FailureKind::Unavailable => Kind::Unavailable,
        FailureKind::Denied => Kind::Denied,
        FailureKind::NoContainer => Kind::NoContainer,
        FailureKind::Changed => Kind::Changed,
        FailureKind::PartsMissing => Kind::PartsMissing,
        FailureKind::Damaged => Kind::Damaged,
        FailureKind::Refused => Kind::Refused,
    };
    v1::OriginFailure { kind: kind.into(), why: error.why }
}

pub(crate) fn unavailable(why: impl Into<String>) -> OriginError {
    OriginError { kind: FailureKind::Unavailable, why: why.into() }
}

pub(crate) fn timed_out() -> OriginError {
    unavailable("the origin did not reply before the deadline")
}

/// Runs one request to an origin until `deadline`, and counts it.
pub(crate) async fn send<T>(
    operation: Operation,
    deadline: Instant,
    request: impl Future<Output = Result<T, OriginError>>,
) -> Result<T, OriginError> {
    let result = timeout_at(deadline, request).await.unwrap_or_else(|_| Err(timed_out()));
    metrics::requested(operation, result.as_ref().err());
    result
}

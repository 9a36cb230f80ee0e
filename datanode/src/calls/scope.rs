//! Lets work that moves to another task remain a part of its call.

use futures::future::Either;
use quarry_proto::call_id::CallId;
use tracing::Instrument as _;

/// Gives `work` the request id and the span of the current call. A panic in it then fails that call, and not the node.
pub(crate) fn in_current_call<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let work = Box::pin(work.in_current_span());
    match CallId::current() {
        Some(id) => Either::Left(id.scope(work)),
        None => Either::Right(work),
    }
}

//! Admits calls, assigns their deadlines and tracks them for shutdown.
//!
//! Every gRPC handler passes the gate. It is *closed* at shutdown. It is *fenced*, which has nothing to do with lanes,
//! once this node learns that the cluster has begun a newer generation without it.

use crate::calls::refusals;
use quarry_proto::refusal::Refusal;
use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};
use tonic::{Request, Response, Status};

/// Admits calls until shutdown and tracks those in progress.
pub(crate) struct Gate {
    default_timeout: Duration,
    closed: AtomicBool,
    /// Why this node refuses every call but `Status`.
    fenced: OnceLock<String>,
    calls: TaskTracker,
}

impl Gate {
    pub(crate) fn new(default_timeout: Duration) -> Self {
        Self { default_timeout, closed: AtomicBool::new(false), fenced: OnceLock::new(), calls: TaskTracker::new() }
    }

    /// The deadline of a call: from its `grpc-timeout` header, or the default.
    pub(crate) fn deadline<T>(&self, request: &Request<T>) -> Instant {
        refusals::deadline(request, self.default_timeout)
    }

    /// Refuses all further calls but `Status`.
    pub(crate) fn fence(&self, reason: String) {
        self.fenced.get_or_init(|| reason);
    }

    /// Runs a call unless the gate is closed or fenced.
    pub(crate) async fn call<T>(&self, work: impl Future<Output = Result<T, Refusal>>) -> Result<Response<T>, Status> {
        let _token = self.enter()?;
        if let Some(reason) = self.fenced.get() {
            return Err(refusals::not_ready(reason, refusals::RETRY).into());
        }
        Ok(Response::new(work.await?))
    }

    /// Admits a call, which counts as in progress until the token is dropped.
    pub(crate) fn enter(&self) -> Result<TaskTrackerToken, Refusal> {
        // Take the token before the check, so that a concurrent `close` waits for this call.
        let token = self.calls.token();
        if self.closed.load(Ordering::SeqCst) {
            return Err(refusals::not_ready("this node is shutting down", Duration::from_secs(1)));
        }
        Ok(token)
    }

    /// Rejects new calls and waits for those in progress. Returns false on timeout.
    pub(crate) async fn close(&self, deadline: Instant) -> bool {
        self.closed.store(true, Ordering::SeqCst);
        self.calls.close();
        tokio::time::timeout_at(deadline, self.calls.wait()).await.is_ok()
    }
}

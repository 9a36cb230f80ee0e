//! Admits calls, assigns their deadlines and tracks them for shutdown.

use crate::rpc;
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

/// Lets calls in until the node shuts down, and knows when the last one has ended.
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
    pub(super) fn deadline<T>(&self, request: &Request<T>) -> Instant {
        rpc::deadline(request, self.default_timeout)
    }

    /// Refuses all further calls but `Status`.
    pub(crate) fn fence(&self, reason: String) {
        self.fenced.get_or_init(|| reason);
    }

    /// Runs a call unless the gate is closed or fenced.
    pub(super) async fn call<T>(&self, work: impl Future<Output = Result<T, Refusal>>) -> Result<Response<T>, Status> {
        let _inside = self.enter()?;
        if let Some(reason) = self.fenced.get() {
            return Err(rpc::not_ready(reason, rpc::RETRY).into());
        }
        Ok(Response::new(work.await?))
    }

    /// Lets a call in; it is under way until the token is dropped.
    pub(crate) fn enter(&self) -> Result<TaskTrackerToken, Refusal> {
        // Counted before the look, so that whoever closes the gate waits for it.
        let token = self.calls.token();
        if self.closed.load(Ordering::SeqCst) {
            return Err(rpc::not_ready("this node is shutting down", Duration::from_secs(1)));
        }
        Ok(token)
    }

    /// Lets nobody in any more and waits for those inside; false if some were left at the deadline.
    pub(crate) async fn close(&self, deadline: Instant) -> bool {
        self.closed.store(true, Ordering::SeqCst);
        self.calls.close();
        tokio::time::timeout_at(deadline, self.calls.wait()).await.is_ok()
    }
}

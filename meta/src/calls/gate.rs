//! Admits calls, assigns their deadlines and tracks them for shutdown.
//!
//! Every gRPC handler passes the gate. It is *closed* at shutdown. It is *fenced*, which has nothing to do with lanes,
//! once this node learns that the cluster has begun a newer generation without it. It is *held* while a restored
//! cluster may lack revocations, and then admits only the calls that nodes need, and those that neither
//! reveal nor change anything for good.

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

/// Why a held gate refuses a call.
pub(crate) const HELD: &str = "the restored cluster waits for a data node, which knows the newest revocations: start one \
                               with its folder, or repeat the restore or recovery with --data-nodes-lost";

/// Admits calls until shutdown and tracks those in progress.
pub(crate) struct Gate {
    default_timeout: Duration,
    closed: AtomicBool,
    is_held: AtomicBool,
    /// Why this node refuses every call but `Status`.
    fenced: OnceLock<String>,
    calls: TaskTracker,
}

impl Gate {
    pub(crate) fn new(default_timeout: Duration) -> Self {
        let (closed, is_held) = Default::default();
        Self { default_timeout, closed, is_held, fenced: OnceLock::new(), calls: TaskTracker::new() }
    }

    /// The deadline of a call: from its `grpc-timeout` header, or the default.
    pub(crate) fn deadline<T>(&self, request: &Request<T>) -> Instant {
        refusals::deadline(request, self.default_timeout)
    }

    /// Refuses all further calls but `Status`.
    pub(crate) fn fence(&self, reason: String) {
        self.fenced.get_or_init(|| reason);
    }

    /// Begins or ends the hold.
    pub(crate) fn hold(&self, is_held: bool) {
        match (self.is_held.swap(is_held, Ordering::SeqCst), is_held) {
            (false, true) => tracing::info!("holding the calls of clients until a data node has registered"),
            (true, false) => tracing::info!("serving the calls of clients"),
            (false, false) | (true, true) => {}
        }
    }

    /// Runs a call unless the gate is closed, fenced or held.
    pub(crate) async fn call<T>(&self, work: impl Future<Output = Result<T, Refusal>>) -> Result<Response<T>, Status> {
        let _token = self.enter_unfenced()?;
        if self.is_held.load(Ordering::SeqCst) {
            return Err(refusals::not_ready(HELD, refusals::RETRY).into());
        }
        Ok(Response::new(work.await?))
    }

    /// Like [`Self::call`], but also while the gate is held.
    pub(crate) async fn call_unheld<T>(
        &self,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<Response<T>, Status> {
        let _token = self.enter_unfenced()?;
        Ok(Response::new(work.await?))
    }

    fn enter_unfenced(&self) -> Result<TaskTrackerToken, Refusal> {
        let token = self.enter()?;
        self.fenced.get().map_or(Ok(token), |reason| Err(refusals::not_ready(reason, refusals::RETRY)))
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

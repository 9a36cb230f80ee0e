//! Admits the uploads of parts within the limits of their namespace and of the node, and supervises them.
//!
//! A shard's leader calls `StagePart` for each part of an object. To *stage* a part is to send it to the origin without
//! completing the object. The staging area is not involved.
//!
//! A part takes the memory for one page before it starts, so it never waits for memory with a request open. At a low
//! rate a part outlasts a call: the call then replies that it should be repeated, and the repeat joins the part. A part
//! is cancelled when no call waits for it or is expected to.

use super::{
    background::Background,
    part::{Pace, PageSources, PartError, PartPlan, Progress},
    throttle::Throttle,
};
use crate::{
    calls::scope::in_current_call,
    durable::budget::ByteBudget,
    origins::{
        failure::{self, OriginCallError, unavailable},
        messages,
        metrics::{self, Operation, PartInFlight},
        namespaces::{Namespace, Namespaces, Scope},
    },
};
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use quarry_proto::v1::{
    self,
    stage_part_reply::{Outcome, PageUnavailable},
};
use quarry_wire::{
    object::{ObjectKey, PAGE_PAYLOAD_BYTES},
    version::Version,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// How long a part waits for its permits. A short queue keeps the connections busy between two calls.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_AFTER_MS: u64 = 100;
/// How long a part keeps running after its call has replied with a retry delay.
const REPEAT_WITHIN: Duration = Duration::from_secs(30);
/// A part fails if it sends nothing and gets no reply for one whole interval.
const STALL_INTERVAL: Duration = Duration::from_secs(60);

/// The object, upload ID and number of a part.
type PartId = (Scope, ObjectKey, Version, String, u32);
type Task = BoxFuture<'static, Outcome>;

/// Uploads parts.
pub(crate) struct Stager {
    pub(super) sources: Arc<PageSources>,
    pub(super) throttle: Arc<Throttle>,
    pub(super) background: Background,
    budget: ByteBudget,
    running: Mutex<BTreeMap<PartId, WeakShared<Task>>>,
    stop: CancellationToken,
}

impl Stager {
    /// `budget_bytes` limits the pages in memory.
    pub(crate) fn new(sources: PageSources, throttle: Throttle, budget_bytes: u32, stop: CancellationToken) -> Self {
        let sources = Arc::new(sources);
        let budget = ByteBudget::new(budget_bytes);
        Self {
            sources,
            throttle: Arc::new(throttle),
            background: Background::default(),
            budget,
            running: Mutex::default(),
            stop,
        }
    }

    pub(crate) async fn stage_part(
        self: &Arc<Self>,
        namespaces: &Namespaces,
        request: v1::StagePartRequest,
        deadline: Instant,
    ) -> Result<Outcome, OriginCallError> {
        let _lifted = if request.urgent { Some(self.throttle.lift()) } else { None };
        let target = messages::upload(request.target)?;
        let namespace = namespaces.get(target.0, deadline).await?;
        let mut plan = match self.sources.plan(target, request.number, request.pages)? {
            Ok(plan) => plan,
            Err(error) => return Ok(failed(error)),
        };
        plan.receipt = Some(request.receipt).filter(|receipt| !receipt.is_empty());
        let id = (namespace.scope, plan.upload.key.clone(), plan.upload.version, plan.upload.id.clone(), plan.number);
        let part = self.join(&id, namespace, plan);
        if let Ok(outcome) = timeout_at(deadline, part.clone()).await {
            self.running.lock().remove(&id);
            return Ok(outcome);
        }
        // The call is out of time. Holding `part` keeps it running until the leader repeats the call.
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            sleep(REPEAT_WITHIN).await;
            drop(part);
        }));
        Ok(Outcome::RetryAfterMs(0))
    }

    /// Starts the part unless it is running. It runs until the last clone of the result is dropped.
    fn join(self: &Arc<Self>, id: &PartId, namespace: Arc<Namespace>, plan: PartPlan) -> Shared<Task> {
        let mut running = self.running.lock();
        if let Some(part) = running.get(id).and_then(WeakShared::upgrade) {
            return part;
        }
        running.retain(|_, part| part.upgrade().is_some());
        let run = self.stop.clone().run_until_cancelled_owned(Arc::clone(self).run(namespace, plan));
        let interrupted = || failed(PartError::Origin(unavailable("the data node interrupted the part")));
        let task = AbortOnDropHandle::new(tokio::spawn(in_current_call(run)));
        let part = task.map(move |outcome| outcome.ok().flatten().unwrap_or_else(interrupted)).boxed().shared();
        running.insert(id.clone(), part.downgrade().expect("the task was not polled"));
        part
    }

    /// Acquires the permits to upload a part of `bytes` and to hold one page in memory. Gives up at `until`.
    pub(super) async fn admit(&self, namespace: &Namespace, bytes: u64, until: Instant) -> Option<impl Sized> {
        let slot = timeout_at(until, namespace.parts.acquire()).await.ok()?.ok()?;
        let share = namespace.upload_share.take(bytes.min(PAGE_PAYLOAD_BYTES), until).await.ok()?;
        Some((slot, share, self.budget.take(bytes.min(PAGE_PAYLOAD_BYTES), until).await.ok()?))
    }

    async fn run(self: Arc<Self>, namespace: Arc<Namespace>, plan: PartPlan) -> Outcome {
        let is_staged = plan.receipt.is_some();
        let bytes = plan.bytes();
        let Some(_permits) = self.admit(&namespace, bytes, Instant::now() + QUEUE_TIMEOUT).await else {
            metrics::deferred();
            return Outcome::RetryAfterMs(RETRY_AFTER_MS);
        };
        let _in_flight = PartInFlight::new();
        let staged = tokio::select! {
            biased;
            never = self.throttle.watch() => never,
            staged = self.supervise(&namespace, plan) => staged,
        };
        match staged {
            Ok(part) if is_staged => Outcome::Staged(part),
            Ok(part) => {
                metrics::requested(Operation::Stage, None);
                metrics::uploaded(bytes);
                Outcome::Staged(part)
            }
            Err(error) => {
                if let PartError::Origin(error) = &error {
                    metrics::requested(Operation::Stage, Some(error));
                }
                failed(error)
            }
        }
    }

    /// Runs the part on the background threads for as long as it makes progress.
    async fn supervise(&self, namespace: &Namespace, plan: PartPlan) -> Result<v1::StagedPart, PartError> {
        let fault = |why: String| PartError::Origin(unavailable(why));
        let origin = namespace.upload_client.get(Instant::now() + STALL_INTERVAL).await.map_err(PartError::Origin)?;
        let pace = Pace { namespace: Arc::clone(&namespace.limiter), node: Arc::clone(&self.throttle) };
        let progress = Arc::<Progress>::default();
        let stage = Arc::clone(&self.sources).stage(Arc::clone(origin), plan, pace, Arc::clone(&progress));
        let task = self.background.spawn(stage);
        let mut task = task.map_err(|error| fault(format!("cannot start the upload threads: {error}")))?;
        loop {
            let sent_bytes = progress.sent_bytes();
            match timeout(STALL_INTERVAL, &mut task).await {
                Ok(result) => return result.map_err(|error| fault(format!("the part was interrupted: {error}")))?,
                Err(_) if progress.sent_bytes() > sent_bytes => {}
                Err(_) => return Err(fault(format!("the part made no progress for {STALL_INTERVAL:?}"))),
            }
        }
    }
}

fn failed(error: PartError) -> Outcome {
    match error {
        PartError::Origin(error) => Outcome::Failure(failure::message(error)),
        PartError::PageUnavailable(index) => Outcome::Unavailable(PageUnavailable { index }),
    }
}

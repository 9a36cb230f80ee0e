//! Lets the read of a page wait for as long as its queue advances, and reports that progress to the reader.
//!
//! A reader cannot tell a long queue from a hung disk or origin. If it gave up, it would lose its place, and the node
//! would read pages that no longer have a reader. So it asks for *notices*: empty parts ahead of the reply.

use crate::calls::refusals;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use quarry_fabric::{Activity, Wait};
use quarry_proto::v1;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// Bounds a read whose queue advances. Its reader then asks again.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(3600);
const NOTICE_PERIOD_MIN: Duration = Duration::from_millis(50);

type Parts<T> = BoxStream<'static, Result<T, Status>>;

/// The time limits of one read.
#[derive(Clone)]
pub(crate) struct QueuedRead {
    /// The progress of the queue in which the read waits.
    pub(crate) activity: Arc<Activity>,
    /// The end of the read and its stream, whatever their progress.
    pub(crate) end: Instant,
    wait: Wait,
    /// `None` if the reader wants no notices. The call's deadline is then final.
    notice_period: Option<Duration>,
}

impl QueuedRead {
    pub(crate) fn new(activity: Arc<Activity>, options: &v1::ReadOptions, deadline: Instant) -> Self {
        if options.notice_ms == 0 {
            return Self { activity, end: deadline, wait: deadline.into(), notice_period: None };
        }

        let now = Instant::now();
        let end = now + WAIT_MAX;
        let period = Duration::from_millis(options.notice_ms.into()).max(NOTICE_PERIOD_MIN);
        Self { activity, end, wait: Wait::until(end).or_stalled_for(deadline - now), notice_period: Some(period) }
    }

    /// Returns the parts of `read`, after notices if it has to wait, or `stalled` if the queue stands still. `failed`
    /// converts an error that comes after the reply has begun.
    pub(crate) async fn reply<T: Clone + Send + 'static, E: Send + 'static>(
        self,
        read: impl Future<Output = Result<Parts<T>, E>> + Send + 'static,
        notice: T,
        stalled: fn() -> E,
        failed: fn(E) -> Result<T, Status>,
    ) -> Result<Parts<T>, E> {
        let Self { activity, wait, notice_period, .. } = self;
        let reported = activity.last_completion();
        let watched = Arc::clone(&activity);
        let mut read = Box::pin(async move { wait.run(&watched, read).await.unwrap_or_else(|| Err(stalled())) });
        let Some(period) = notice_period else { return read.await };
        if let Ok(result) = timeout(period, &mut read).await {
            return result;
        }

        // A congested stream is not polled, and must not hold up the queue. So a task continues the read.
        let task = AbortOnDropHandle::new(tokio::spawn(read));
        let waiting = Waiting { task, activity, reported, period, pause: Duration::ZERO, notice, failed };
        Ok(stream::unfold(Some(waiting), |waiting| async { Some(waiting?.next().await) }).flatten().boxed())
    }
}

/// A read whose reply has begun before its result.
struct Waiting<T, E> {
    task: AbortOnDropHandle<Result<Parts<T>, E>>,
    activity: Arc<Activity>,
    /// The last progress that the reader knows of.
    reported: Option<Instant>,
    period: Duration,
    /// The time until the next check for progress.
    pause: Duration,
    notice: T,
    failed: fn(E) -> Result<T, Status>,
}

impl<T: Clone + Send + 'static, E> Waiting<T, E> {
    /// Returns a notice and the read, or else the rest of the reply.
    async fn next(mut self) -> (Parts<T>, Option<Self>) {
        let only = |part| stream::iter([part]).boxed();
        loop {
            match timeout(self.pause, &mut self.task).await {
                Ok(Ok(Ok(parts))) => return (parts, None),
                Ok(Ok(Err(error))) => return (only((self.failed)(error)), None),
                Ok(Err(_)) => return (only(Err(refusals::not_ready("the read was interrupted", 100).into())), None),
                Err(_) => self.pause = self.period,
            }

            let advanced = self.activity.last_completion();
            if advanced != self.reported {
                self.reported = advanced;
                return (only(Ok(self.notice.clone())), Some(self));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    /// The reply to a read that takes 5.7 s under a timeout of 3 s, if its queue advances in the first `seconds`.
    async fn reply(notice_ms: u32, seconds: u32) -> String {
        let activity = Arc::new(Activity::default());
        let options = v1::ReadOptions { notice_ms, ..Default::default() };
        let queued = QueuedRead::new(Arc::clone(&activity), &options, Instant::now() + 3 * SECOND);
        tokio::spawn(async move {
            for _ in 0..seconds {
                sleep(SECOND * 9 / 10).await;
                activity.record();
            }
        });
        let read = async {
            sleep(SECOND * 57 / 10).await;
            Ok(stream::iter([Ok("page")]).boxed())
        };
        match queued.reply(read, ".", || "stalled", Ok).await {
            Ok(parts) => parts.map(Result::unwrap).collect().await,
            Err(error) => error.to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_outlasts_its_timeout_only_with_notices_and_while_its_queue_advances() {
        assert_eq!(reply(1_000, 9).await, ".....page");
        assert_eq!(reply(1_000, 2).await, "..stalled");
        assert_eq!(reply(1_000, 0).await, "stalled");
        assert_eq!(reply(0, 9).await, "stalled");
    }
}

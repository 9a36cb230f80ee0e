//! Runs the check of a store's conditional writes, which the meta nodes request before they upload to it.
//!
//! On a slow store, the check takes longer than a call may last. It therefore outlives the call, and the meta node's
//! next call joins it or collects its verdict.

use super::{
    failure::{OriginCallError, send},
    metrics::Operation,
    namespaces::Namespaces,
    read_through::flights::Flights,
};
use parking_lot::Mutex;
use quarry_origin::OriginError;
use quarry_proto::{objects, v1};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Exceeds the deadlines of all steps of a check together, so that a check removes the object that it writes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a verdict waits for a call. A meta node that needs it calls again within a minute.
const VERDICT_KEPT: Duration = Duration::from_secs(300);

/// The checks of this node, by the URL of their origin.
#[derive(Default)]
pub(crate) struct CreateOnceChecks {
    running: Flights<String, bool>,
    /// The verdicts that no call has received. Each is handed out once, so a later call checks the store again.
    uncollected: Arc<Mutex<BTreeMap<String, Verdict>>>,
}

struct Verdict {
    passed: bool,
    at: Instant,
}

impl CreateOnceChecks {
    /// Tests whether the origin refuses a conditional create of an object that exists.
    pub(crate) async fn check(
        &self,
        namespaces: &Namespaces,
        request: v1::CheckCreateOnceRequest,
        deadline: Instant,
    ) -> Result<v1::CheckCreateOnceReply, OriginCallError> {
        let url = objects::origin(&request.origin)?;
        let name = url.to_string();
        let origin = namespaces.client_of(url, deadline).await?;
        let passed = self.verdict(name, async move { origin.check_create_once().await }, deadline).await?;
        Ok(v1::CheckCreateOnceReply { failure: None, passed })
    }

    /// Starts `check`, unless an earlier one is running or has left its verdict.
    async fn verdict(
        &self,
        url: String,
        check: impl Future<Output = Result<bool, OriginError>> + Send + 'static,
        deadline: Instant,
    ) -> Result<bool, OriginCallError> {
        if let Some(passed) = self.collect(&url) {
            return Ok(passed);
        }

        let (uncollected, key) = (Arc::clone(&self.uncollected), url.clone());
        let flight = async move {
            let passed = send(Operation::Check, Instant::now() + CHECK_TIMEOUT, check).await?;
            uncollected.lock().insert(key, Verdict { passed, at: Instant::now() });
            Ok(passed)
        };
        let passed = self.running.join(url.clone(), |running| *running == url, flight, deadline).await.0?;

        self.uncollected.lock().remove(&url);
        Ok(passed)
    }

    fn collect(&self, url: &str) -> Option<bool> {
        let mut uncollected = self.uncollected.lock();
        uncollected.retain(|_, verdict| verdict.at.elapsed() < VERDICT_KEPT);
        uncollected.remove(url).map(|verdict| verdict.passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    /// A call of 30 s. If it starts a check, that takes `seconds` and has the verdict `passes`.
    async fn call(checks: &CreateOnceChecks, url: &str, seconds: u32, passes: bool) -> Option<bool> {
        let check = async move {
            sleep(seconds * SECOND).await;
            Ok(passes)
        };
        checks.verdict(url.to_owned(), check, Instant::now() + 30 * SECOND).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_call_gets_the_verdict_of_a_slow_check_whether_it_is_running_or_has_ended() {
        for seconds in [35, 50] {
            let checks = CreateOnceChecks::default();
            assert_eq!(call(&checks, "s3://slow", seconds, true).await, None);
            sleep(16 * SECOND).await;

            assert_eq!(call(&checks, "s3://other", 1, false).await, Some(false));
            assert_eq!(call(&checks, "s3://slow", 1, false).await, Some(true), "{seconds} s");
            assert_eq!(call(&checks, "s3://slow", 1, false).await, Some(false), "a verdict is handed out once");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_verdict_is_not_handed_out() {
        let checks = CreateOnceChecks::default();
        assert_eq!(call(&checks, "s3://slow", 35, true).await, None);
        sleep(VERDICT_KEPT + 10 * SECOND).await;
        assert_eq!(call(&checks, "s3://slow", 1, false).await, Some(false));
    }
}

//! Shares one request to an origin among concurrent callers. Such a running request is a *flight*.

use crate::{
    calls::{refusals, scope::in_current_call},
    origins::failure::{OriginCallError, timed_out},
};
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, panic::AssertUnwindSafe, sync::Arc};
use tokio::time::{Instant, timeout_at};

/// Flights outlive their callers, so the limits on calls do not bound them. Most only wait in a queue, which
/// must have room for eight pages of each rank.
const FLIGHTS_MAX: usize = 16_384;

type Flight<T> = Shared<BoxFuture<'static, Result<T, OriginCallError>>>;

/// The running requests. Each is a task that ends by its own deadline, and its result is not kept.
pub(crate) struct Flights<K, T>(Arc<Mutex<BTreeMap<K, Flight<T>>>>);

impl<K, T> Default for Flights<K, T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord + Clone + Send + 'static, T: Clone + Send + Sync + 'static> Flights<K, T> {
    /// Waits for the first flight at or after `key` if it `fits`, and otherwise starts `request` under `key`. Also
    /// returns whether the flight was running already.
    pub(crate) async fn join(
        &self,
        key: K,
        fits: impl FnOnce(&K) -> bool,
        request: impl Future<Output = Result<T, OriginCallError>> + Send + 'static,
        deadline: Instant,
    ) -> (Result<T, OriginCallError>, bool) {
        let (flight, is_shared) = {
            let mut flights = self.0.lock();
            match flights.range(&key..).next().filter(|(running, _)| fits(running)) {
                Some((_, flight)) => (flight.clone(), true),
                None if flights.len() >= FLIGHTS_MAX => {
                    return (Err(refusals::not_ready("too many requests to origins are running", 100).into()), false);
                }
                None => {
                    let flight = self.spawn(key.clone(), request);
                    flights.insert(key, flight.clone());
                    (flight, false)
                }
            }
        };
        (timeout_at(deadline, flight).await.unwrap_or_else(|_| Err(timed_out().into())), is_shared)
    }

    /// Whether a caller still waits for the flight under `key`.
    pub(crate) fn is_awaited(&self, key: &K) -> bool {
        self.0.lock().get(key).and_then(Shared::strong_count).is_some_and(|handles| handles > 1)
    }

    fn spawn(&self, key: K, request: impl Future<Output = Result<T, OriginCallError>> + Send + 'static) -> Flight<T> {
        let flights = Arc::clone(&self.0);
        let request = in_current_call(request);
        let task = tokio::spawn(async move {
            let result = AssertUnwindSafe(request).catch_unwind().await;
            flights.lock().remove(&key);
            result.ok()
        });
        let interrupted = || Err(refusals::not_ready("the request to the origin was interrupted", 100).into());
        task.map(move |result| result.ok().flatten().unwrap_or_else(interrupted)).boxed().shared()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::origins::failure::unavailable;
    use std::time::Duration;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    async fn slowly(result: Result<u8, OriginCallError>) -> Result<u8, OriginCallError> {
        sleep(2 * SECOND).await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn a_flight_outlives_its_first_caller_and_serves_only_callers_that_it_fits() {
        let (flights, start) = (Flights::default(), Instant::now());
        assert!(matches!(flights.join(5, |_| true, slowly(Ok(1)), start + SECOND).await, (Err(_), false)));
        assert!(!flights.is_awaited(&5));
        let join = |key, value| flights.join(key, |_| true, slowly(Ok(value)), start + 9 * SECOND);
        let results = tokio::join!(join(5, 2), join(4, 3), join(6, 4));
        assert!(matches!(results, ((Ok(1), true), (Ok(1), true), (Ok(4), false))));
        assert!(flights.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_is_shared_but_not_kept() {
        let (flights, deadline) = (Flights::default(), Instant::now() + 9 * SECOND);
        let join = |result| flights.join((), |()| true, slowly(result), deadline);
        let results = tokio::join!(join(Err(unavailable("down").into())), join(Ok(1)));
        assert!(matches!(results, ((Err(_), false), (Err(_), true))));
        assert!(matches!(join(Ok(2)).await, (Ok(2), false)));
    }
}

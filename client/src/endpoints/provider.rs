//! Lazy selection of the libfabric provider.
//!
//! Loading libfabric takes up to a third of a second and metadata calls do not need it, so the first transfer loads it.

use crate::error::{GetError, PutError};
use parking_lot::Mutex;
use quarry_fabric::{CongestionControl, FabricError, Provider};
use tokio::{
    sync::OnceCell,
    time::{Instant, timeout_at},
};

/// Why the provider cannot be used.
#[derive(Clone, Debug)]
pub(crate) enum NotReady {
    Fabric(FabricError),
    /// The deadline passed while libfabric was loading.
    TimedOut,
}

impl NotReady {
    pub(crate) const TIMEOUT_REASON: &str = "loading libfabric";
}

impl From<NotReady> for PutError {
    fn from(error: NotReady) -> Self {
        match error {
            NotReady::Fabric(error) => Self::Fabric(error),
            NotReady::TimedOut => Self::Deadline { last: NotReady::TIMEOUT_REASON.to_owned() },
        }
    }
}

impl From<NotReady> for GetError {
    fn from(error: NotReady) -> Self {
        match error {
            NotReady::Fabric(error) => Self::Fabric(error),
            NotReady::TimedOut => Self::Deadline { last: NotReady::TIMEOUT_REASON.to_owned() },
        }
    }
}

#[derive(Default, Debug)]
pub(crate) struct LazyProvider {
    /// The configured provider name.
    named: Option<String>,
    found: OnceCell<Provider>,
    /// Overrides the provider's algorithm in new endpoints.
    pub(crate) congestion_control: Mutex<Option<CongestionControl>>,
}

impl LazyProvider {
    pub(crate) fn new(named: Option<String>) -> Self {
        Self { named, ..Self::default() }
    }

    /// Waits until the provider is loaded. An error is not cached: later callers try again.
    pub(crate) async fn ready(&self, deadline: Instant) -> Result<(), NotReady> {
        if self.is_ready() {
            return Ok(());
        }
        let search = || {
            let named = self.named.clone();
            async {
                match tokio::task::spawn_blocking(move || find(named.as_deref())).await {
                    Ok(found) => found,
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_) => Err(FabricError::Closed { what: "runtime" }),
                }
            }
        };
        match timeout_at(deadline, self.found.get_or_try_init(search)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(NotReady::Fabric(error)),
            Err(_) => Err(NotReady::TimedOut),
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.found.initialized()
    }

    /// Returns the provider. May block unless [`ready`](Self::ready) has succeeded.
    pub(crate) fn get(&self) -> Result<Provider, FabricError> {
        self.found.get().cloned().map_or_else(|| find(self.named.as_deref()), Ok)
    }
}

fn find(named: Option<&str>) -> Result<Provider, FabricError> {
    named.map_or_else(Provider::detect, Provider::named)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn an_unknown_provider_fails_on_first_use() {
        let provider = LazyProvider::new(Some("nonesuch".to_owned()));
        let deadline = Instant::now() + Duration::from_secs(60);
        let Err(NotReady::Fabric(error)) = provider.ready(deadline).await else { panic!("provider was found") };
        assert!(matches!(error, FabricError::NoProvider { .. }), "{error}");
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_provider() {
        let provider = LazyProvider::default();
        let deadline = Instant::now() + Duration::from_secs(60);
        let waiting = (0..100).map(|_| provider.ready(deadline));
        assert!(futures::future::join_all(waiting).await.iter().all(Result::is_ok));
        assert_eq!(provider.get(), Provider::detect());
    }
}

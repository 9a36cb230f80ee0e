//! The settings of a block client.

use crate::{CongestionControl, ConnectError, Locality, Options};
use std::time::Duration;

/// The longest budget or lock.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The settings of a [`BlockClient`](super::BlockClient). Start with [`new`](Self::new), and assign the fields to change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BlockOptions {
    /// An existing namespace of class cache.
    pub namespace: String,
    /// The time for each 2,048 blocks of a lookup, and for each 32 MiB of a transfer. The default is 1 s.
    pub budget: Duration,
    /// The time after a block's last lookup at which its locks end. The default is 60 s.
    pub lock_ttl: Duration,
    /// Whether a hit is leased for 2 s, and pinned only if it still waits after half a second. The default is false.
    ///
    /// A lookup then writes no log entry, and is about twice as fast. A block that vanishes before its pin can be loaded
    /// only within the lease, so turn this on for an engine that recomputes after a failed load.
    pub lease_hits: bool,
    /// The options of the connection. Their default [`idle`](Options::idle) is 5 s here, which spans an engine's pauses.
    pub client: Options,
    /// The client's host and zone. By default they come from the environment.
    pub locality: Option<Locality>,
    /// See [`Client::set_congestion_control`](crate::Client::set_congestion_control).
    pub congestion_control: Option<CongestionControl>,
}

impl BlockOptions {
    /// The default settings for `namespace`.
    pub fn new(namespace: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            budget: Duration::from_secs(1),
            lock_ttl: Duration::from_secs(60),
            lease_hits: false,
            client: Options { idle: Duration::from_secs(5), ..Options::default() },
            locality: None,
            congestion_control: None,
        }
    }

    pub(super) fn check(&self) -> Result<(), ConnectError> {
        for (option, found) in [("budget", self.budget), ("lock_ttl", self.lock_ttl)] {
            if found.is_zero() || found > DURATION_MAX {
                let expected = "above 0 and at most a year".to_owned();
                return Err(ConnectError::Option { option, expected, found: format!("{found:?}") });
            }
        }
        Ok(())
    }
}

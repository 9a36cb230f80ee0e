//! Client options. Every option has a default, and `Client::connect` validates them.

use crate::{
    config::host::{Clock, Entropy, SystemClock, SystemEntropy},
    error::ConnectError,
};
use quarry_wire::limits::{EXTENT_BYTES, GRANT_TTL_MAX, LEASE_MAX};
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Options of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// Timeout of each public call, unless it runs in [`with_deadline`].
    pub timeout: Duration,
    /// Overall deadline for all calls including `connect`, for programs such as command-line tools. A graceful close
    /// may take 2 s longer.
    pub until: Option<Instant>,
    /// Timeout of one RPC attempt or one-sided operation, excluding transfer time. After it the client fails over.
    pub attempt_timeout: Duration,
    /// Maximum bytes in flight per direction, at least 64 MiB. Each direction reserves this much address space and uses
    /// memory on demand. Up to four more pools of this size back large values that gets return, until the caller drops
    /// them. Three of these are freed when idle. When all are full, values are allocated on the heap.
    pub window_bytes: usize,
    /// Maximum slab size to request, in bytes; at most one extent (64 MiB).
    pub slab_bytes_max: u64,
    /// Lifetime to request for each grant; at most 30 s.
    pub grant_ttl: Duration,
    /// A slab is sealed after this long without a write to its namespace, shard and slot size.
    pub idle: Duration,
    /// Lease to request with each resolve; at most 5 s.
    pub lease: Duration,
    /// Capacity of the cache of leased descriptors.
    pub cache_entries: usize,
    /// Local address of the fabric endpoints. By default the route to each data node determines it.
    pub fabric_bind: Option<IpAddr>,
    /// The libfabric provider. Detected from the installed library by default.
    pub provider: Option<String>,
    /// The time source.
    #[doc(hidden)]
    pub clock: Arc<dyn Clock>,
    /// The source of randomness.
    #[doc(hidden)]
    pub entropy: Arc<dyn Entropy>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            until: None,
            attempt_timeout: Duration::from_secs(3),
            window_bytes: 128 << 20,
            slab_bytes_max: EXTENT_BYTES,
            grant_ttl: GRANT_TTL_MAX,
            idle: Duration::from_secs(1),
            lease: LEASE_MAX,
            cache_entries: 64 << 10,
            fabric_bind: None,
            provider: None,
            clock: Arc::new(SystemClock),
            entropy: Arc::new(SystemEntropy),
        }
    }
}

tokio::task_local! {
    static DEADLINE: Instant;
}

/// Runs `calls` with one `deadline` in place of [`Options::timeout`].
///
/// Unlike a cancelled call, one that reaches its deadline reports which items failed, and why.
pub fn with_deadline<F: Future>(deadline: Instant, calls: F) -> impl Future<Output = F::Output> {
    DEADLINE.scope(deadline, calls)
}

/// The deadline of the enclosing [`with_deadline`], if any.
pub(crate) fn scoped_deadline() -> Option<Instant> {
    DEADLINE.try_with(|deadline| *deadline).ok()
}

/// Shortest lifetime of a grant that leaves time to write.
const GRANT_TTL_MIN: Duration = Duration::from_secs(1);

impl Options {
    /// The deadline of a public call that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        let own = scoped_deadline().unwrap_or_else(|| Instant::now() + self.timeout);
        self.until.map_or(own, |until| until.min(own))
    }

    pub(crate) fn check(&self) -> Result<(), ConnectError> {
        let invalid = |option: &'static str, expected: &str, found: String| {
            Err(ConnectError::Option { option, expected: expected.to_owned(), found })
        };
        if self.timeout.is_zero() || self.attempt_timeout.is_zero() || self.idle.is_zero() {
            return invalid("timeout, attempt_timeout and idle", "more than zero", "zero".to_owned());
        }
        if (self.window_bytes as u64) < EXTENT_BYTES {
            return invalid(
                "window_bytes",
                "at least 64 MiB (a slot's largest size)",
                format!("{}", self.window_bytes),
            );
        }
        if self.slab_bytes_max == 0 || self.slab_bytes_max > EXTENT_BYTES {
            return invalid("slab_bytes_max", "1 to 67108864 (an extent)", format!("{}", self.slab_bytes_max));
        }
        if self.grant_ttl < GRANT_TTL_MIN || self.grant_ttl > GRANT_TTL_MAX {
            return invalid("grant_ttl", "1 s to 30 s", format!("{:?}", self.grant_ttl));
        }
        if self.lease.is_zero() || self.lease > LEASE_MAX {
            return invalid("lease", "above 0 and at most 5 s", format!("{:?}", self.lease));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_deadline_is_the_earlier_of_timeout_and_until() {
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let until = |until| Options { timeout: 3 * second, until, ..Options::default() }.deadline() - now;
        assert_eq!(
            [until(None), until(Some(now + second)), until(Some(now + 9 * second))],
            [3, 1, 3].map(Duration::from_secs)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn with_deadline_shortens_or_extends_the_timeout() {
        for deadline in [1, 100].map(|seconds| Instant::now() + Duration::from_secs(seconds)) {
            assert_eq!(with_deadline(deadline, async { Options::default().deadline() }).await, deadline);
        }
    }

    #[test]
    fn defaults_are_valid_and_errors_name_the_invalid_option() {
        assert!(Options::default().check().is_ok());
        let bad = [
            ("window_bytes", Options { window_bytes: 1 << 20, ..Options::default() }),
            ("slab_bytes_max", Options { slab_bytes_max: EXTENT_BYTES + 1, ..Options::default() }),
            ("grant_ttl", Options { grant_ttl: Duration::from_secs(31), ..Options::default() }),
            ("lease", Options { lease: Duration::ZERO, ..Options::default() }),
        ];
        for (name, options) in bad {
            let Err(ConnectError::Option { option, .. }) = options.check() else {
                panic!("invalid {name} was accepted")
            };
            assert_eq!(option, name);
        }
    }
}

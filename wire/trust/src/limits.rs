//! The resource limits of a listener, enforced by [`crate::ListenerPolicy`].
//!
//! Operators can configure those in [`Limits`]. The others are constants.

use quarry_wire::limits::MESSAGE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Timeout of a TLS handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes. At the limit, a new connection evicts the oldest one.
pub(crate) const HANDSHAKES_MAX: usize = 1024;
/// A handshake younger than this is never evicted. New connections wait in the listen backlog instead.
pub(crate) const HANDSHAKE_GRACE: Duration = Duration::from_millis(250);
/// Time allowed for the HTTP/2 preface after a connection is admitted.
pub(crate) const PREFACE_MAX: Duration = Duration::from_secs(5);
/// The listen backlog, capped by `net.core.somaxconn`. When it is full, TCP retries after a second.
pub(crate) const BACKLOG: u32 = 4096;
/// Backoff after a failed accept, usually caused by file descriptor exhaustion.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Maximum connections from data nodes. Connections from meta nodes are counted but never refused.
pub(crate) const DATA_NODE_CONNECTIONS_MAX: usize = 1024;
/// Connections reserved for administrators, so that they can connect while clients are at their limit.
pub(crate) const ADMIN_CONNECTIONS_MAX: usize = 64;
/// Maximum over-limit connections kept open to deliver a refusal. Further ones are closed immediately.
pub(crate) const REFUSED_CONNECTIONS_MAX: usize = 64;
/// How long an over-limit connection stays open.
pub(crate) const REFUSED_LINGER: Duration = Duration::from_millis(900);

/// Maximum concurrent calls per connection. Further calls queue at the client.
pub(crate) const STREAMS_MAX: u32 = 1024;
/// Maximum multiplexed streams per connection: one in use, and one that is ending.
pub(crate) const MULTIPLEXED_STREAMS_MAX: usize = 2;
/// A multiplexed stream ends after one to two such periods without a whole request or an open call.
pub(crate) const STREAM_IDLE: Duration = REQUEST_MAX;
/// Maximum in-flight calls between nodes, excluding Raft.
pub(crate) const NODE_CALLS_MAX: usize = 4096;
/// Maximum in-flight calls from administrators.
pub(crate) const ADMIN_CALLS_MAX: usize = 64;
/// Maximum in-flight health checks, including watches, which have no time limit.
pub(crate) const HEALTH_CALLS_MAX: usize = 256;
/// Maximum header size of a call.
pub(crate) const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Upper bounds for receiving a request and for handling a call. The caller's deadline cannot extend them.
pub(crate) const REQUEST_MAX: Duration = Duration::from_secs(10);
pub(crate) const CALL_MAX: Duration = Duration::from_secs(65);
/// Replies up to this size are sent even if the byte budget is exhausted.
pub(crate) const SMALL_REPLY_BYTES: usize = 64 << 10;
/// A connection is closed if the client leaves a reply unread for this long.
pub(crate) const REPLY_MAX: Duration = Duration::from_secs(30);
/// Interval between checks of [`REPLY_MAX`], and of the expiry of a client's certificate.
pub(crate) const REPLY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval and timeout of HTTP/2 keepalive pings.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(10);

/// Retry delays suggested to a caller that exceeds the connection, call or byte limit.
pub(crate) const CONNECTION_RETRY_AFTER: Duration = Duration::from_secs(1);
pub(crate) const CALL_RETRY_AFTER: Duration = Duration::from_millis(50);
pub(crate) const BYTES_RETRY_AFTER: Duration = Duration::from_millis(200);

// A refused connection must be closed before its client retries.
const _: () = assert!(REFUSED_LINGER.as_millis() < CONNECTION_RETRY_AFTER.as_millis());
// Services time out after at most 60 s. Their error must come before the listener's timeout.
const _: () = assert!(CALL_MAX.as_secs() > 60 && REQUEST_MAX.as_secs() < CALL_MAX.as_secs());
// The grace period must end before the handshake times out.
const _: () = assert!(HANDSHAKE_GRACE.as_millis() < HANDSHAKE_MAX.as_millis());

/// Upper bound for the configurable connection and call limits.
const COUNT_LIMIT_MAX: usize = 1 << 20;

/// Resource limits for the clients of one listener. Clients are identified by certificate, or by IP address without
/// TLS.
///
/// Nodes and administrators have separate budgets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "GivenLimits")]
pub struct Limits {
    /// Maximum connections across all clients.
    pub connections_max: usize,
    /// Maximum connections per client; by default half of the total. Processes with one certificate are one client.
    pub connections_per_client_max: usize,
    /// Maximum in-flight calls across all clients. A call counts until its reply has been sent.
    pub calls_max: usize,
    /// Maximum in-flight calls per client; by default half of the total.
    pub calls_per_client_max: usize,
    /// Maximum buffered request and reply bytes across all clients. At the limit, new calls are refused.
    pub bytes_max: usize,
    /// Maximum buffered request and reply bytes per client; by default half of the total.
    pub bytes_per_client_max: usize,
}

/// The settings as written.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct GivenLimits {
    connections_max: Option<usize>,
    connections_per_client_max: Option<usize>,
    calls_max: Option<usize>,
    calls_per_client_max: Option<usize>,
    bytes_max: Option<usize>,
    bytes_per_client_max: Option<usize>,
}

impl From<GivenLimits> for Limits {
    /// The defaults carry 1,024 processes with one certificate, each with four connections and 16 calls.
    fn from(given: GivenLimits) -> Self {
        // One client gets half of the total, but no less than `least`. It gets all of a total below `least`, because it
        // may be the only client.
        let share = |total: usize, least: usize| (total / 2).max(least.min(total));
        let connections_max = given.connections_max.unwrap_or(8192);
        let calls_max = given.calls_max.unwrap_or(32_768);
        let bytes_max = given.bytes_max.unwrap_or(512 << 20);
        Self {
            connections_max,
            connections_per_client_max: given
                .connections_per_client_max
                .unwrap_or_else(|| share(connections_max, 2048)),
            calls_max,
            calls_per_client_max: given.calls_per_client_max.unwrap_or_else(|| share(calls_max, 1024)),
            bytes_max,
            bytes_per_client_max: given.bytes_per_client_max.unwrap_or_else(|| share(bytes_max, 128 << 20)),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        GivenLimits::default().into()
    }
}

/// A configured limit is out of range.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{name} must be {expected}, found {found}")]
pub struct LimitError {
    /// The configuration key.
    pub name: &'static str,
    /// The valid range.
    pub expected: String,
    /// The configured value.
    pub found: usize,
}

impl Limits {
    /// Checks that the limits admit at least one call and that no per-client limit exceeds its total.
    ///
    /// # Errors
    /// [`LimitError`].
    pub fn check(&self) -> Result<(), LimitError> {
        let within = |name, found, min: usize, max: usize| {
            if (min..=max).contains(&found) {
                Ok(())
            } else {
                Err(LimitError { name, expected: format!("{min} to {max}"), found })
            }
        };
        let positive = |name, found, max| within(name, found, 1, max);
        positive("limits.connections_max", self.connections_max, COUNT_LIMIT_MAX)?;
        positive("limits.connections_per_client_max", self.connections_per_client_max, self.connections_max)?;
        positive("limits.calls_max", self.calls_max, COUNT_LIMIT_MAX)?;
        positive("limits.calls_per_client_max", self.calls_per_client_max, self.calls_max)?;
        // The byte budgets must fit a message of the maximum size.
        within("limits.bytes_max", self.bytes_max, MESSAGE_BYTES_MAX, usize::MAX)?;
        within("limits.bytes_per_client_max", self.bytes_per_client_max, MESSAGE_BYTES_MAX, self.bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clients_share_follows_a_configured_total() {
        let share = |total| Limits::from(GivenLimits { calls_max: Some(total), ..GivenLimits::default() });
        assert_eq!([100, 1500, 100_000].map(|total| share(total).calls_per_client_max), [100, 1024, 50_000]);
    }

    #[test]
    fn out_of_range_limits_are_rejected() {
        let defaults = Limits::default();
        assert_eq!(defaults.check(), Ok(()));
        for (invalid, name) in [
            (Limits { connections_max: 0, ..defaults }, "limits.connections_max"),
            (
                Limits { connections_per_client_max: defaults.connections_max + 1, ..defaults },
                "limits.connections_per_client_max",
            ),
            (Limits { calls_max: 0, ..defaults }, "limits.calls_max"),
            (Limits { calls_per_client_max: defaults.calls_max + 1, ..defaults }, "limits.calls_per_client_max"),
            (Limits { bytes_max: MESSAGE_BYTES_MAX - 1, ..defaults }, "limits.bytes_max"),
            (Limits { bytes_per_client_max: MESSAGE_BYTES_MAX - 1, ..defaults }, "limits.bytes_per_client_max"),
        ] {
            assert_eq!(invalid.check().map_err(|it| it.name), Err(name));
        }
    }
}

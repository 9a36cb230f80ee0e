//! Wait strategies for operations.

use std::time::Duration;
use tokio::time::Instant;

/// An operation's deadline, and whether its task spins before it sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    pub(crate) deadline: Instant,
    pub(crate) spins: bool,
    /// Ends the operation unstarted once its peer has been connecting for this long and the endpoint is idle.
    pub(crate) handshake: Option<Duration>,
}

impl Wait {
    /// Sleeps until the operation ends or `deadline` passes. An [`Instant`] converts to this.
    #[must_use]
    pub fn until(deadline: Instant) -> Self {
        Self { deadline, spins: false, handshake: None }
    }

    /// Polls for the completion for [`EndpointConfig::spin`](crate::EndpointConfig::spin), then sleeps. This saves two
    /// context switches, which dominate the latency of small operations.
    ///
    /// Spinning blocks the thread, so use it only for an operation that is awaited alone. In a join, the first
    /// operation would spin before the second is posted. The task does not spin if the endpoint has other operations in
    /// flight, and rarely spins after recent spins failed.
    #[must_use]
    pub fn spinning_until(deadline: Instant) -> Self {
        Self { deadline, spins: true, handshake: None }
    }
}

impl From<Instant> for Wait {
    fn from(deadline: Instant) -> Self {
        Self::until(deadline)
    }
}

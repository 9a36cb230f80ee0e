//! The errors of origin requests, and the delay after each.

use crate::datanodes::holders::CallError;
use quarry_proto::v1::{self, origin_failure::Kind};
use quarry_wire::{backoff::Backoff, ids::NodeId};
use std::time::Duration;

pub(super) const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(16));
/// The delay after a failure that needs an operator.
pub(super) const RETRY_SLOW: Duration = Duration::from_secs(60);
/// The delays after a refusal of one key. Its cause may be a file or folder of that name, whose delete is under way.
const RETRY_REFUSED: Backoff = Backoff::new(Duration::from_secs(1), RETRY_SLOW);

/// A failed step of an upload, a delete or a HEAD.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OriginError {
    pub(crate) cause: Cause,
    /// Free of secrets.
    pub(crate) why: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// A data node relayed this failure.
    Origin(Kind),
    /// No data node took the call.
    Unreachable,
    /// The holders of a page are down, recovering or do not answer.
    PageWaiting,
    /// No journal holds a page.
    PageLost,
}

impl OriginError {
    pub(super) fn new(cause: Cause, why: impl Into<String>) -> Self {
        Self { cause, why: why.into() }
    }

    pub(super) fn unreachable(node: NodeId, error: &CallError) -> Self {
        Self::new(Cause::Unreachable, format!("the call to {node} failed: {}", error.summary()))
    }

    /// The origin's reply, if it is a refusal that needs an operator.
    pub(super) fn refusal(&self) -> Option<v1::OriginFailure> {
        let Cause::Origin(kind) = self.cause else { return None };
        if !self.cause.is_lasting() {
            return None;
        }
        Some(v1::OriginFailure { kind: kind.into(), why: format!("{:.512}", self.why) })
    }

    /// Turns a denial into an outage if the origin has accepted an upload before.
    pub(crate) fn excused_if(self, is_proven: bool) -> Self {
        if is_proven && self.cause == Cause::Origin(Kind::Denied) {
            return Self::new(Cause::Origin(Kind::Unavailable), self.why);
        }
        self
    }

    /// Fails if a reply has a failure.
    pub(super) fn check(failure: Option<v1::OriginFailure>) -> Result<(), Self> {
        failure.map_or(Ok(()), |failure| Err(failure.into()))
    }
}

impl From<v1::OriginFailure> for OriginError {
    fn from(failure: v1::OriginFailure) -> Self {
        Self::new(Cause::Origin(failure.kind()), failure.why)
    }
}

impl Cause {
    /// Whether a retry is unlikely to help before an operator acts. An upload is then `failed` instead of `pending`.
    pub(super) const fn is_lasting(self) -> bool {
        matches!(self, Self::Origin(Kind::Denied | Kind::NoContainer | Kind::Refused) | Self::PageLost)
    }

    /// Whether the other objects of the namespace would probably fail in the same way.
    pub(super) const fn is_outage(self) -> bool {
        matches!(self, Self::Origin(Kind::Unavailable | Kind::Denied | Kind::NoContainer) | Self::Unreachable)
    }

    /// The delay until the next attempt, after `failures` earlier ones.
    pub(super) fn delay(self, failures: u32) -> Duration {
        match self {
            Self::Origin(Kind::Refused) => RETRY_REFUSED.delay(failures),
            _ if self.is_lasting() => RETRY_SLOW,
            _ => RETRY.delay(failures),
        }
    }
}

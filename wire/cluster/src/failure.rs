//! Classifies why one attempt to call a meta node failed. The search for a group's leader decides from this whether to
//! try again, and whether the call may have taken effect.

use quarry_proto::refusal::Refusal;

/// Why an attempt failed, classified for failover.
#[derive(Clone, Copy, Debug)]
pub enum AttemptFailure<'a> {
    /// The node refused the request.
    Refused(&'a Refusal),
    /// The TLS handshake failed, so the request was not sent.
    Untrusted,
    /// The connection failed or broke.
    Unreachable,
    /// No reply arrived in time.
    TimedOut,
    /// The caller rejected the reply. Another node may send a better one.
    BadReply,
    /// No retry can help.
    Fatal,
}

impl AttemptFailure<'_> {
    /// Whether the node failed to reply.
    pub fn is_unresponsive(self) -> bool {
        matches!(self, Self::Unreachable | Self::TimedOut)
    }

    /// Whether the attempt may have taken effect. Any refusal except `Indeterminate` means that it did not.
    pub fn is_ambiguous(self) -> bool {
        match self {
            Self::Refused(refusal) => matches!(refusal, Refusal::Indeterminate(_)),
            Self::Untrusted => false,
            Self::Unreachable | Self::TimedOut | Self::BadReply | Self::Fatal => true,
        }
    }
}

/// A caller's error for one attempt.
pub trait AttemptError {
    /// Classifies the error.
    fn failure(&self) -> AttemptFailure<'_>;
}

//! Why a meta node rejected a request ID.
//!
//! The cause travels as the `field` of a `Malformed` refusal. Released builds send and expect these exact values.

use crate::refusal::Refusal;

/// The cause of a `Malformed` refusal of a request ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidRequestId {
    /// The ID's timestamp is ahead of the group's log time, for example after a restore from a backup.
    StampAhead,
    /// The ID is missing, or belongs to a command of another kind.
    Unusable,
}

impl InvalidRequestId {
    /// Decodes the cause; `None` for any other refusal.
    #[must_use]
    pub fn of(refusal: &Refusal) -> Option<Self> {
        let Refusal::Malformed(malformed) = refusal else { return None };
        [Self::StampAhead, Self::Unusable].into_iter().find(|cause| cause.field() == malformed.field)
    }

    /// The `field` that encodes this cause.
    #[must_use]
    pub const fn field(self) -> &'static str {
        match self {
            Self::StampAhead => "request.applied_ms",
            Self::Unusable => "request",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fields_of_released_builds_are_decoded() {
        let cause = |field| InvalidRequestId::of(&Refusal::malformed(field, 1, 2));
        assert_eq!(cause("request.applied_ms"), Some(InvalidRequestId::StampAhead));
        assert_eq!(cause("request"), Some(InvalidRequestId::Unusable));
        assert_eq!(cause("requested_bytes"), None);
    }
}

//! The causes of `Malformed` refusals that callers act on.
//!
//! A cause travels as a number beside the refusal. [`Refusal`] is a released type that cannot gain a field, and
//! released builds know a cause only by the refusal's `field`, so each cause also has a fixed name there.

use crate::{refusal::Refusal, v1};
use std::fmt::Display;

pub use crate::v1::refusal::Cause;

const FIELDS: [(Cause, &str); 8] = [
    (Cause::StateVersion, "state version"),
    (Cause::Shard, "shard"),
    (Cause::Key, "key"),
    (Cause::StampAhead, "request.applied_ms"),
    (Cause::UnusableId, "request"),
    (Cause::UnknownMethod, "the method"),
    (Cause::MasterKey, "master key"),
    (Cause::DataKey, "data key"),
];

impl Cause {
    /// The cause of `refusal`; `Unspecified` if it has none of these.
    #[must_use]
    pub fn of(refusal: &Refusal) -> Self {
        let Refusal::Malformed(it) = refusal else { return Self::Unspecified };
        FIELDS.iter().find(|(_, field)| *field == it.field).map_or(Self::Unspecified, |(cause, _)| *cause)
    }

    /// Builds a refusal with this cause.
    #[must_use]
    pub fn refusal(self, expected: impl Display, found: impl Display) -> Refusal {
        Refusal::malformed(self.field().unwrap_or_default(), expected, found)
    }

    fn field(self) -> Option<&'static str> {
        FIELDS.iter().find(|(cause, _)| *cause == self).map(|(_, field)| *field)
    }
}

impl From<Refusal> for v1::Refusal {
    fn from(refusal: Refusal) -> Self {
        Self { cause: Cause::of(&refusal).into(), kind: Some(refusal) }
    }
}

impl v1::Refusal {
    /// The refusal in this message. A known cause takes precedence over the sender's text.
    #[must_use]
    pub fn into_kind(mut self) -> Option<Refusal> {
        if let (Some(field), Some(Refusal::Malformed(it))) = (self.cause().field(), &mut self.kind) {
            field.clone_into(&mut it.field);
        }
        self.kind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(field: &str, cause: i32) -> Cause {
        Cause::of(&v1::Refusal { kind: Some(Refusal::malformed(field, 1, 2)), cause }.into_kind().unwrap())
    }

    #[test]
    fn a_cause_survives_any_wording_of_its_field() {
        for (cause, _) in FIELDS {
            assert_eq!(received("reworded", v1::Refusal::from(cause.refusal(1, 2)).cause), cause);
        }
    }

    #[test]
    fn the_fields_of_released_builds_are_decoded() {
        assert_eq!(received("request.applied_ms", 0), Cause::StampAhead);
        assert_eq!(received("request", 0), Cause::UnusableId);
        assert_eq!(received("state version", 0), Cause::StateVersion);
        assert_eq!(received("shard", 99), Cause::Shard);
        assert_eq!(received("requested_bytes", 0), Cause::Unspecified);
    }
}

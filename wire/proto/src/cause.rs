//! The causes of `Malformed` refusals that callers act on.
//!
//! A cause travels as a number beside the refusal. Within a process, [`Refusal`] has no room for it, so each cause
//! also has a fixed name in the refusal's `field`.

use crate::{refusal::Refusal, v1};
use std::fmt::Display;

pub use crate::v1::refusal::Cause;

const FIELDS: [(Cause, &str); 7] = [
    (Cause::StateVersion, "state version"),
    (Cause::Shard, "shard"),
    (Cause::Key, "key"),
    (Cause::StampAhead, "request.applied_ms"),
    (Cause::UnusableId, "request"),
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
    fn an_unknown_cause_leaves_the_field_alone() {
        assert_eq!(received("requested_bytes", 99), Cause::Unspecified);
    }
}

//! Decides whether the origin lets a put use its key. `open.rs` does the I/O.
//!
//! A key that is free in the shard may be taken in the origin, so an open sends a HEAD. If the origin is unavailable
//! and the client allows it, the put goes on *unchecked*, and its upload finds any conflict later.
//!
//! The *terms* of a put say what it may replace (`overwrite.rs`). A put without terms creates its object once. A
//! `record` is the manifest or tombstone that the shard has for the key.

use super::overwrite;
use crate::{
    calls::refusals,
    objects::{Cause, OriginError},
};
use quarry_meta_state::shard::objects::{Condition, ObjectRecord, Overwrite};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, open_object_reply::Outcome as Opened, origin_failure::Kind},
};
use quarry_wire::{object::UploadMode, version::Version};

/// What is known about a put before its key is checked.
pub(super) struct KeyCheck {
    /// The terms that the client has asked for.
    pub(super) requested: Option<Overwrite>,
    pub(super) upload: UploadMode,
    /// The put fails if the origin is unavailable.
    pub(super) needs_check: bool,
    pub(super) listing: Listing,
}

/// What a listing of the origin, made for a batch during this call, says about the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Listing {
    Absent,
    /// There was no listing, or it has not ruled the key out.
    Unknown,
}

/// The result of the check.
#[derive(PartialEq, Debug)]
pub(super) enum Verdict {
    /// The session opens with these terms.
    Passed(Option<Overwrite>),
    /// The session opens with these terms, although the origin is unavailable.
    Unchecked(Option<Overwrite>),
    /// The call ends without a new session.
    Reply(Box<Opened>),
}

impl Verdict {
    pub(super) fn reply(outcome: Opened) -> Self {
        Self::Reply(Box::new(outcome))
    }
}

impl KeyCheck {
    /// Whether any existing object refuses the put.
    pub(super) fn needs_free_key(&self) -> bool {
        self.requested.is_none_or(|it| it.condition == Condition::Absent)
    }

    /// Whether the open ends if the origin cannot say that it still has the key's object. Otherwise the record counts.
    pub(super) const fn ends_at_failed_recheck(&self, cause: Cause) -> bool {
        self.needs_check && matches!(cause, Cause::Origin(Kind::Unavailable) | Cause::Unreachable)
    }

    /// The terms to check. Without a record, only the origin can have the version that the put expects.
    pub(super) fn terms(&self, record: Option<&ObjectRecord>) -> Option<Overwrite> {
        if record.is_none() { self.requested.map(overwrite::expecting_origin) } else { self.requested }
    }

    /// The verdict, if the listing makes a HEAD needless. A listing can let a put pass, but never refuses one.
    pub(super) fn without_head(&self, record: Option<&ObjectRecord>) -> Option<Verdict> {
        if self.listing == Listing::Unknown || record.is_some() {
            return None;
        }
        match self.after_head(record, None) {
            passed @ Verdict::Passed(_) => Some(passed),
            Verdict::Unchecked(_) | Verdict::Reply(_) => None,
        }
    }

    /// The verdict after a HEAD has `found` this in the origin.
    pub(super) fn after_head(&self, record: Option<&ObjectRecord>, found: Option<v1::OriginObject>) -> Verdict {
        match overwrite::after_head(self.terms(record), record, found) {
            Ok(terms) => Verdict::Passed(terms),
            Err(outcome) => Verdict::Reply(outcome),
        }
    }

    /// The verdict for the put of `version` after its HEAD has failed.
    pub(super) fn after_failed_head(
        &self,
        record: Option<&ObjectRecord>,
        version: Version,
        failure: OriginError,
    ) -> Result<Verdict, Refusal> {
        // An upload can wait for the end of an outage. The writer should learn of any other failure now.
        if self.needs_check || failure.cause != Cause::Origin(Kind::Unavailable) {
            return not_checked(failure).map(Verdict::reply);
        }

        let Some(terms) = self.terms(record) else { return Ok(Verdict::Unchecked(None)) };
        match overwrite::unchecked(terms, version) {
            Some(terms) => Ok(Verdict::Unchecked(Some(terms))),
            // Only the origin could confirm the version that the put expects.
            None => not_checked(failure).map(Verdict::reply),
        }
    }
}

/// Ends an open whose HEAD has failed. The client gets a failure of the origin as a reply, and retries after any other.
pub(super) fn not_checked(OriginError { cause, why }: OriginError) -> Result<Opened, Refusal> {
    match cause {
        Cause::Origin(kind) => Ok(Opened::OriginFailure(v1::OriginFailure { kind: kind.into(), why })),
        _ => Err(refusals::not_ready(format!("the origin was not checked: {why:.500}"), refusals::RETRY)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::version::HybridClock;

    const OUTAGE: Cause = Cause::Origin(Kind::Unavailable);
    const DENIAL: Cause = Cause::Origin(Kind::Denied);

    fn version(clock: u64) -> Version {
        Version { clock: HybridClock(clock), ..Version::default() }
    }

    fn terms(condition: Condition, in_origin: Option<u64>) -> Option<Overwrite> {
        Some(Overwrite { condition, in_origin: in_origin.map(HybridClock) })
    }

    fn check(condition: Option<Condition>) -> KeyCheck {
        let requested = condition.and_then(|it| terms(it, None));
        KeyCheck { requested, upload: UploadMode::Auto, needs_check: false, listing: Listing::Unknown }
    }

    fn failure(cause: Cause) -> OriginError {
        OriginError { cause, why: String::new() }
    }

    fn failed(kind: Kind) -> Verdict {
        Verdict::reply(Opened::OriginFailure(v1::OriginFailure { kind: kind.into(), why: String::new() }))
    }

    #[test]
    fn a_listing_spares_the_head_only_of_a_put_that_it_lets_pass() {
        for (condition, listing, expected) in [
            (None, Listing::Unknown, None),
            (None, Listing::Absent, Some(Verdict::Passed(None))),
            (Some(Condition::Any), Listing::Absent, Some(Verdict::Passed(terms(Condition::Any, None)))),
            (Some(Condition::Version(version(7))), Listing::Absent, None),
        ] {
            let check = KeyCheck { listing, ..check(condition) };
            assert_eq!(check.without_head(None), expected, "{condition:?}, {listing:?}");
        }
    }

    #[test]
    fn a_session_gets_the_version_that_the_head_has_found() {
        let seven = version(7);
        let found = v1::OriginObject { version: Some(seven.into()), ..Default::default() };
        for (condition, expected) in [
            (Some(Condition::Any), Verdict::Passed(terms(Condition::Any, Some(7)))),
            (Some(Condition::Version(seven)), Verdict::Passed(terms(Condition::Found(seven), Some(7)))),
            (None, Verdict::reply(Opened::InOrigin(found.clone()))),
        ] {
            assert_eq!(check(condition).after_head(None, Some(found.clone())), expected, "{condition:?}");
        }
    }

    #[test]
    fn a_put_goes_on_unchecked_only_in_an_outage_and_if_it_can_do_without_the_origin() {
        for (condition, needs_check, cause, expected) in [
            (None, false, OUTAGE, Verdict::Unchecked(None)),
            (Some(Condition::Absent), false, OUTAGE, Verdict::Unchecked(terms(Condition::Absent, None))),
            (Some(Condition::Any), false, OUTAGE, Verdict::Unchecked(terms(Condition::Any, Some(9)))),
            (Some(Condition::Version(version(7))), false, OUTAGE, failed(Kind::Unavailable)),
            (None, true, OUTAGE, failed(Kind::Unavailable)),
            (None, false, DENIAL, failed(Kind::Denied)),
        ] {
            let check = KeyCheck { needs_check, ..check(condition) };
            let verdict = check.after_failed_head(None, version(9), failure(cause)).unwrap();
            assert_eq!(verdict, expected, "{condition:?}, {needs_check}, {cause:?}");
        }
    }

    #[test]
    fn the_client_retries_if_no_data_node_has_sent_the_head() {
        let verdict = check(None).after_failed_head(None, version(9), failure(Cause::Unreachable));
        assert!(matches!(verdict, Err(Refusal::NotReady(_))), "{verdict:?}");
    }

    #[test]
    fn only_an_unanswered_recheck_ends_a_put_that_needs_the_check() {
        for (needs_check, cause, ends) in
            [(true, OUTAGE, true), (true, Cause::Unreachable, true), (true, DENIAL, false), (false, OUTAGE, false)]
        {
            let check = KeyCheck { needs_check, ..check(None) };
            assert_eq!(check.ends_at_failed_recheck(cause), ends, "{needs_check}, {cause:?}");
        }
    }
}

//! Decides whether a command with a refused request ID may be retried under a new ID, and with which stamp.
//!
//! A command gets a new ID only if no attempt under the old one executed, or if a duplicate is harmless (*Idempotent
//! commits*). `control.rs` sends the requests.
//!
//! A *request ID* lets a Raft group recognize a repeated command and return its first outcome. It has a random number
//! and a *stamp*, which is the latest log time that the client knows. The group keeps outcomes only for `OUTCOME_KEPT`.
//! It refuses an older stamp as *stale*, and names a *floor* that a new stamp must exceed.

use quarry_proto::{cause::Cause, refusal::Refusal, v1};
use quarry_wire::{limits::OUTCOME_KEPT, units::millis};
use std::time::Duration;

/// The attempts that were made under one request ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempts {
    /// Whether any attempt may have taken effect.
    pub(crate) is_ambiguous: bool,
    /// Time since the first attempt was sent, including suspend.
    pub(crate) elapsed: Duration,
}

/// Whether a command may be executed twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Duplicate {
    /// A second execution could change the result, as for a delete.
    Harmful,
    /// The first execution expires unused, as a grant does.
    Harmless,
}

/// What to do after a command was refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum IdStep {
    /// Send it under a new ID with this stamp, in milliseconds of log time.
    Restamp(u64),
    /// The cached log time is ahead of the group. Fetch it again and retry under a new ID.
    Relearn,
    /// An attempt may have executed, and the cluster no longer has its outcome.
    Unknown,
    /// The refusal is not about the ID.
    Report,
}

/// Chooses the next step after `refusal`.
pub(crate) fn after_refusal(refusal: &Refusal, attempts: Attempts) -> IdStep {
    let is_invalid_id = matches!(Cause::of(refusal), Cause::StampAhead | Cause::UnusableId);
    match refusal {
        Refusal::StaleRequest(it) if attempts.is_ambiguous && !was_stale_when_sent(it, attempts) => IdStep::Unknown,
        Refusal::StaleRequest(it) => IdStep::Restamp(it.floor_ms.saturating_add(1)),
        _ if is_invalid_id && attempts.is_ambiguous => IdStep::Unknown,
        // The group was restored from a backup and counts from an earlier log time.
        _ if is_invalid_id => IdStep::Relearn,
        _ => IdStep::Report,
    }
}

/// Why an ID was refused, for the user, who never sees request IDs.
pub(crate) fn explain(refusal: &Refusal) -> String {
    match Cause::of(refusal) {
        Cause::StampAhead => "the cluster was restored or recovered to an earlier state; try again".to_owned(),
        _ => refusal.to_string(),
    }
}

/// Whether the ID was already stale at its first attempt, so that no attempt executed. Log time never runs faster than
/// real time; the check allows one percent of clock drift.
fn was_stale_when_sent(refusal: &v1::StaleRequest, attempts: Attempts) -> bool {
    let elapsed = attempts.elapsed + attempts.elapsed / 100;
    let when_sent = refusal.floor_ms.saturating_sub(millis(elapsed).saturating_add(1));
    when_sent >= refusal.found_ms.saturating_add(millis(OUTCOME_KEPT))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const KEPT_MS: u64 = 120_000;
    const UNAMBIGUOUS: Attempts = Attempts { is_ambiguous: false, elapsed: Duration::ZERO };

    fn stale(floor_ms: u64, found_ms: u64) -> Refusal {
        Refusal::StaleRequest(v1::StaleRequest { floor_ms, found_ms })
    }

    #[test]
    fn a_new_stamp_lies_just_above_the_floor() {
        assert_eq!(after_refusal(&stale(HOUR_MS - 1, 7), UNAMBIGUOUS), IdStep::Restamp(HOUR_MS));
    }

    #[test]
    fn a_command_gets_no_new_id_if_it_may_have_been_executed_under_the_old_one() {
        let attempts = |elapsed| Attempts { is_ambiguous: true, elapsed };
        let second = Duration::from_secs(1);
        // The ID became stale 500 ms before the refusal: it was valid 1 s earlier, but not 100 ms earlier.
        let refusal = stale(7 + KEPT_MS + 500, 7);
        assert_eq!(after_refusal(&refusal, attempts(second)), IdStep::Unknown);
        assert_eq!(after_refusal(&refusal, attempts(second / 10)), IdStep::Restamp(7 + KEPT_MS + 501));
        // The client's clock may be one percent slow.
        let refusal = stale(7 + KEPT_MS + 60_001, 7);
        assert_eq!(after_refusal(&refusal, attempts(60 * second)), IdStep::Unknown);
        assert!(matches!(after_refusal(&refusal, attempts(59 * second)), IdStep::Restamp(_)));
        let ahead = Refusal::malformed("request.applied_ms", 1, 2);
        assert_eq!(after_refusal(&ahead, attempts(second)), IdStep::Unknown);
    }

    #[test]
    fn a_stamp_ahead_of_the_group_is_relearned_and_other_refusals_are_reported() {
        assert_eq!(after_refusal(&Refusal::malformed("request.applied_ms", 1, 2), UNAMBIGUOUS), IdStep::Relearn);
        assert_eq!(after_refusal(&Refusal::malformed("name", 1, 2), UNAMBIGUOUS), IdStep::Report);
    }
}

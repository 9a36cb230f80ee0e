//! The retry policy, as pure functions. `control.rs`, `write/` and `read/` act on its decisions.
//!
//! These rules keep puts *Linearizable*:
//! - Once a Commit may have reached the log, a put moves to another slot only after an applied outcome.
//! - All attempts of a put use one version, unless an applied `StaleVersion` has permanently rejected it.
//! - A put succeeds if its own version is the current one.
//! - After `UnknownGrant`, any other result is `Indeterminate`. The value is never rewritten automatically.
//!
//! A Commit has one *entry* for each written slot. An outcome is *applied* if the shard's state machine has produced
//! it, which makes it final for that slot.

use crate::error::{CallError, PutError};
use quarry_cluster::{AttemptError, AttemptFailure, BACKOFF};
use quarry_proto::{cause::Cause, refusal::Refusal, v1};
use quarry_wire::{ids::NamespaceId, version::Version};
use std::{fmt, time::Duration};

/// Rewrites after `StaleVersion` before it is reported.
const STALE_MAX: u32 = 8;

/// With less time, a put on full links would only time out on its new grant, and blame the holders.
const SLOW_RETRY_MIN: Duration = Duration::from_secs(2);

/// The pause before a retry that follows `earlier` pauses.
pub(crate) fn pause(earlier: u32) -> Duration {
    BACKOFF.delay(earlier)
}

/// Why an RPC attempt failed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// A typed refusal.
    Refused(Box<Refusal>),
    /// The call was never sent: one side of the connection does not trust the other.
    Untrusted(String),
    /// The connection or the server failed.
    Transport(String),
    /// The attempt timed out.
    TimedOut,
}

impl Fault {
    pub(crate) fn of(status: &tonic::Status) -> Self {
        Refusal::from_status(status).map_or_else(
            || Self::Transport(format!("{:?}: {}", status.code(), status.message())),
            |refusal| Self::Refused(Box::new(refusal)),
        )
    }

    /// The retry delay that an overloaded server requested.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused(refusal) => match &**refusal {
                Refusal::TooManyRequests(it) => Some(Duration::from_millis(it.retry_after_ms).max(BACKOFF.first)),
                _ => None,
            },
            Self::Untrusted(_) | Self::Transport(_) | Self::TimedOut => None,
        }
    }

    /// Whether the attempt may have taken effect.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.failure().is_ambiguous()
    }
}

impl AttemptError for Fault {
    fn failure(&self) -> AttemptFailure<'_> {
        match self {
            Self::Refused(refusal) => AttemptFailure::Refused(refusal),
            Self::Untrusted(_) => AttemptFailure::Untrusted,
            Self::Transport(_) => AttemptFailure::Unreachable,
            Self::TimedOut => AttemptFailure::TimedOut,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => refusal.fmt(f),
            Self::Untrusted(text) | Self::Transport(text) => f.write_str(text),
            Self::TimedOut => f.write_str("no answer in time"),
        }
    }
}

impl Fault {
    /// Converts the last fault of a call to `what` into the public error.
    pub(crate) fn into_error(self, what: &str) -> CallError {
        match self {
            Self::Refused(refusal) => match *refusal {
                Refusal::Indeterminate(it) => CallError::Indeterminate { why: it.why },
                Refusal::UnknownNamespace(it) if it.is_deleted() => {
                    CallError::NamespaceDeleted { name: it.name, id: NamespaceId(it.id) }
                }
                Refusal::UnknownNamespace(it) => CallError::UnknownNamespace {
                    what: if it.name.is_empty() { format!("ns-{}", it.id) } else { it.name },
                },
                Refusal::Untrusted(it) => CallError::Untrusted { why: it.why },
                other => CallError::Refused(Box::new(other)),
            },
            Self::Untrusted(why) => CallError::Untrusted { why },
            Self::Transport(last) => CallError::Unreachable { what: what.to_owned(), last },
            Self::TimedOut => CallError::Unreachable { what: what.to_owned(), last: "no answer in time".to_owned() },
        }
    }
}

/// Whether a request was refused because it assumes another shard count.
pub(crate) fn is_misrouted(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::WrongShard(_)) || Cause::of(refusal) == Cause::Shard
}

/// What to do after a Commit call failed as a whole. The entries stay in their slots in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitStep {
    /// Resend the same request after this pause, through the next holder that has the frames.
    SameSlot { after: Duration },
    /// No holder accepts the request. Decide for each entry separately.
    Stop,
}

/// Chooses the next step after Commit attempt `attempt` (from 0) failed. Any of `holders` holders can coordinate.
pub(crate) fn after_commit(fault: &Fault, attempt: u32, holders: usize) -> CommitStep {
    // Fail over immediately, and back off only once every holder was tried.
    let round = usize::try_from(attempt).unwrap_or(usize::MAX) / holders.max(1);
    let all_tried = usize::try_from(attempt).unwrap_or(usize::MAX) + 1 >= holders;
    let after = if all_tried { pause(u32::try_from(round).unwrap_or(u32::MAX)) } else { Duration::ZERO };
    match fault {
        Fault::Transport(_) | Fault::TimedOut => CommitStep::SameSlot { after },
        Fault::Untrusted(_) if !all_tried => CommitStep::SameSlot { after },
        Fault::Untrusted(_) => CommitStep::Stop,
        Fault::Refused(refusal) => match &**refusal {
            Refusal::NotLeader(_) | Refusal::NotReady(_) | Refusal::Indeterminate(_) => CommitStep::SameSlot { after },
            // The limit is per holder, so the delay applies only once every holder was tried.
            Refusal::TooManyRequests(it) if all_tried => {
                CommitStep::SameSlot { after: after.max(Duration::from_millis(it.retry_after_ms)) }
            }
            Refusal::TooManyRequests(_) => CommitStep::SameSlot { after },
            Refusal::VersionAhead(_) | Refusal::UnsupportedProtocol(_) | Refusal::WrongCluster(_) => CommitStep::Stop,
            // One holder may have lost its memory while the others have not.
            _ if !all_tried => CommitStep::SameSlot { after },
            _ => CommitStep::Stop,
        },
    }
}

/// The outcome of one commit entry, as its server reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    Exists(Option<Version>),
    StaleVersion(Option<Version>),
    CompareFailed(Option<Version>),
    GrantExpired,
    Sealed,
    NotEnoughHolders {
        needed: u64,
        attested: u64,
    },
    UnknownGrant(Option<Version>),
    SlotTaken(Option<Version>),
    NoSpace,
    /// The coordinator excluded the entry, so this call did not propose it to the log.
    NotConfirmed(String),
}

impl Outcome {
    pub(crate) fn of(message: v1::CommitOutcome) -> Self {
        use v1::commit_outcome::Code;
        let code = message.code();
        let version = message.version.and_then(|version| Version::try_from(version).ok());
        match code {
            Code::Committed => Self::Committed,
            Code::Exists => Self::Exists(version),
            Code::StaleVersion => Self::StaleVersion(version),
            Code::CompareFailed => Self::CompareFailed(version),
            Code::GrantExpired => Self::GrantExpired,
            Code::Sealed => Self::Sealed,
            Code::NotEnoughHolders => Self::NotEnoughHolders { needed: message.a, attested: message.b },
            Code::UnknownGrant => Self::UnknownGrant(version),
            Code::SlotTaken => Self::SlotTaken(version),
            Code::NoSpace => Self::NoSpace,
            Code::Malformed => Self::NotConfirmed(message.detail),
            Code::Unspecified => Self::NotConfirmed("unknown commit outcome code".to_owned()),
        }
    }
}

/// The result of one put attempt.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum AttemptResult {
    /// The entry has an outcome. `maybe_logged` means that an earlier Commit of this slot may have reached the log.
    Outcome { outcome: Outcome, maybe_logged: bool },
    /// The Commit returned no outcomes. `maybe_logged` is as above.
    NoReply { fault: Fault, maybe_logged: bool },
    /// The frame did not reach enough holders; no Commit was sent.
    TooFewWritten { written: usize, needed: usize, last: String },
    /// The holders work, but the frame could not arrive before the deadline or the end of the grant. No Commit was sent.
    TooSlow,
    /// The current version, resolved after a Commit with an unknown outcome.
    Resolved(Option<Version>),
}

impl AttemptResult {
    /// The leader's refusal of a version of the Commit, if no attempt can have reached the log.
    pub(crate) fn version_ahead(&self) -> Option<&v1::VersionAhead> {
        let Self::NoReply { fault: Fault::Refused(refusal), maybe_logged: false } = self else { return None };
        if let Refusal::VersionAhead(it) = &**refusal { Some(it) } else { None }
    }

    /// Whether other slots of the same slab would probably fail too.
    pub(crate) const fn condemns_slab(&self) -> bool {
        match self {
            Self::Outcome { outcome, .. } => matches!(
                outcome,
                Outcome::GrantExpired
                    | Outcome::Sealed
                    | Outcome::NotEnoughHolders { .. }
                    | Outcome::UnknownGrant(_)
                    | Outcome::NotConfirmed(_)
            ),
            Self::NoReply { .. } | Self::TooFewWritten { .. } | Self::TooSlow => true,
            Self::Resolved(_) => false,
        }
    }
}

/// The retry state of a put.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PutProgress {
    /// The version of the current attempt.
    pub(crate) own: Version,
    /// Slots used so far.
    pub(crate) slots: u32,
    /// Rewrites after `StaleVersion` so far.
    pub(crate) stale: u32,
    /// Time left until its deadline.
    pub(crate) left: Duration,
}

/// What to do next with a put.
#[derive(Clone, Debug)]
pub(crate) enum PutStep {
    /// The put succeeded.
    Done,
    /// Retry after this pause.
    Retry { after: Duration, action: RetryAction },
    /// The put failed.
    GiveUp(PutError),
}

/// How to retry a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryAction {
    /// Use a new slot and a version above this one. The old version was permanently rejected.
    NewVersion(Version),
    /// Write the same version to a slot of another grant.
    NewGrant,
    /// Resolve the key to learn its current version.
    Resolve,
}

/// Describes a Commit that returned no outcome. A bare timeout would not say whom the client called.
fn unconfirmed(fault: &Fault) -> String {
    format!("the holders did not confirm the commit: {fault}")
}

/// Chooses the next step of a put after an attempt.
pub(crate) fn after_put(attempt: &AttemptResult, progress: &PutProgress) -> PutStep {
    let own = progress.own;
    let indeterminate = |why: String| PutStep::GiveUp(PutError::Indeterminate { version: own, why });
    let retry = |after: Duration, action: RetryAction, last: String| {
        if after >= progress.left {
            return PutStep::GiveUp(PutError::Deadline { last });
        }
        PutStep::Retry { after, action }
    };
    let another_grant = |last: String| {
        // The backoff limits the slots that a put wastes. It shrinks towards the deadline, which alone ends the put.
        let after = pause(progress.slots.saturating_sub(1)).min(progress.left / 2).max(BACKOFF.first);
        retry(after, RetryAction::NewGrant, last)
    };
    let resolve = |why: String| {
        if progress.left.is_zero() {
            indeterminate(why)
        } else {
            PutStep::Retry { after: Duration::ZERO, action: RetryAction::Resolve }
        }
    };
    match attempt {
        AttemptResult::Outcome { outcome, maybe_logged } => match outcome {
            Outcome::Committed => PutStep::Done,
            Outcome::Exists(Some(current))
            | Outcome::StaleVersion(Some(current))
            | Outcome::CompareFailed(Some(current))
            | Outcome::UnknownGrant(Some(current))
            | Outcome::SlotTaken(Some(current))
                if *current == own =>
            {
                PutStep::Done
            }
            Outcome::Exists(Some(current)) => PutStep::GiveUp(PutError::Exists { current: *current }),
            Outcome::CompareFailed(current) => PutStep::GiveUp(PutError::CompareFailed { current: *current }),
            Outcome::StaleVersion(Some(current)) if progress.stale >= STALE_MAX => {
                PutStep::GiveUp(PutError::StaleVersion { current: *current })
            }
            Outcome::StaleVersion(Some(current)) => {
                retry(Duration::ZERO, RetryAction::NewVersion(*current), format!("version {current} is newer"))
            }
            Outcome::GrantExpired => another_grant("the grant had expired".to_owned()),
            Outcome::Sealed => another_grant("the slab was sealed".to_owned()),
            Outcome::NotEnoughHolders { needed, attested } => {
                another_grant(format!("{attested} of {needed} holders confirmed"))
            }
            Outcome::SlotTaken(_) => another_grant("the slot holds another version".to_owned()),
            Outcome::NoSpace => {
                PutStep::GiveUp(PutError::NoSpace { resource: "the namespace".to_owned(), retry_after: None })
            }
            Outcome::UnknownGrant(Some(_)) => indeterminate("the cluster no longer knows the grant".to_owned()),
            Outcome::UnknownGrant(None) => resolve("the cluster no longer knows the grant".to_owned()),
            Outcome::NotConfirmed(why) if *maybe_logged => resolve(why.clone()),
            Outcome::NotConfirmed(why) => another_grant(why.clone()),
            Outcome::Exists(None) | Outcome::StaleVersion(None) => {
                indeterminate("an outcome came without the current version".to_owned())
            }
        },
        AttemptResult::NoReply { fault, maybe_logged: true } => resolve(unconfirmed(fault)),
        AttemptResult::NoReply { fault, maybe_logged: false } => match fault {
            Fault::Refused(refusal)
                if matches!(
                    **refusal,
                    Refusal::VersionAhead(_)
                        | Refusal::UnsupportedProtocol(_)
                        | Refusal::WrongCluster(_)
                        | Refusal::UnknownNamespace(_)
                        | Refusal::TooLarge(_)
                ) =>
            {
                PutStep::GiveUp(fault.clone().into_error("the coordinating holder").into())
            }
            fault => another_grant(unconfirmed(fault)),
        },
        AttemptResult::TooFewWritten { written, needed, last } => {
            match another_grant(format!("{written} of {needed} holders stored the frame: {last}")) {
                PutStep::GiveUp(_) => {
                    PutStep::GiveUp(PutError::TooFewHolders { needed: *needed, reached: *written, last: last.clone() })
                }
                step => step,
            }
        }
        AttemptResult::TooSlow => {
            let last = "the links are too slow for this timeout, or for one value within its grant".to_owned();
            if progress.left < SLOW_RETRY_MIN {
                PutStep::GiveUp(PutError::Deadline { last })
            } else {
                another_grant(last)
            }
        }
        AttemptResult::Resolved(Some(current)) if *current == own => PutStep::Done,
        AttemptResult::Resolved(_) => {
            indeterminate("the commit returned no outcome, and this version is not current".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{ids::WriterId, version::HybridClock};

    const LONG: Duration = Duration::from_secs(5);

    fn version(clock: u64, writer: u8) -> Version {
        Version { clock: HybridClock(clock), writer: WriterId([writer; 16]) }
    }
    fn own() -> Version {
        version(10, 1)
    }
    fn other() -> Version {
        version(20, 2)
    }
    fn progress() -> PutProgress {
        PutProgress { own: own(), slots: 1, stale: 0, left: LONG }
    }
    fn applied(outcome: Outcome) -> AttemptResult {
        AttemptResult::Outcome { outcome, maybe_logged: true }
    }
    fn refused(refusal: Refusal) -> Fault {
        Fault::Refused(Box::new(refusal))
    }
    fn unknown_grant() -> Fault {
        refused(Refusal::UnknownGrant(v1::UnknownGrant { grant: None }))
    }
    fn indeterminate() -> Fault {
        refused(Refusal::Indeterminate(v1::Indeterminate { why: "leader lost".into() }))
    }

    #[test]
    fn any_outcome_that_reports_the_own_version_is_success() {
        let mine = Some(own());
        for outcome in [
            Outcome::Committed,
            Outcome::Exists(mine),
            Outcome::StaleVersion(mine),
            Outcome::CompareFailed(mine),
            Outcome::UnknownGrant(mine),
            Outcome::SlotTaken(mine),
        ] {
            assert!(matches!(after_put(&applied(outcome), &progress()), PutStep::Done));
        }
        assert!(matches!(after_put(&AttemptResult::Resolved(mine), &progress()), PutStep::Done));
    }

    #[test]
    fn grant_failures_retry_the_same_version_under_a_new_grant() {
        for outcome in [
            Outcome::GrantExpired,
            Outcome::Sealed,
            Outcome::NotEnoughHolders { needed: 2, attested: 1 },
            Outcome::SlotTaken(Some(other())),
        ] {
            let step = after_put(&applied(outcome), &progress());
            assert!(matches!(step, PutStep::Retry { action: RetryAction::NewGrant, .. }), "{step:?}");
        }
    }

    #[test]
    fn refusals_about_the_key_are_reported() {
        let step = after_put(&applied(Outcome::Exists(Some(other()))), &progress());
        assert!(matches!(step, PutStep::GiveUp(PutError::Exists { current }) if current == other()));
        let step = after_put(&applied(Outcome::CompareFailed(None)), &progress());
        assert!(matches!(step, PutStep::GiveUp(PutError::CompareFailed { current: None })));
    }

    #[test]
    fn a_stale_version_is_retried_with_a_higher_one_up_to_the_limit() {
        let stale = applied(Outcome::StaleVersion(Some(other())));
        let step = after_put(&stale, &progress());
        assert!(matches!(step, PutStep::Retry { action: RetryAction::NewVersion(above), .. } if above == other()));
        let step = after_put(&stale, &PutProgress { stale: STALE_MAX, ..progress() });
        assert!(matches!(step, PutStep::GiveUp(PutError::StaleVersion { .. })));
    }

    #[test]
    fn after_unknown_grant_nothing_is_rewritten() {
        for maybe_logged in [false, true] {
            let attempt = |current| AttemptResult::Outcome { outcome: Outcome::UnknownGrant(current), maybe_logged };
            let step = after_put(&attempt(Some(other())), &progress());
            assert!(matches!(step, PutStep::GiveUp(PutError::Indeterminate { .. })), "{step:?}");
            let step = after_put(&attempt(None), &progress());
            assert!(matches!(step, PutStep::Retry { action: RetryAction::Resolve, .. }), "{step:?}");
            let step = after_put(&attempt(None), &PutProgress { left: Duration::ZERO, ..progress() });
            assert!(matches!(step, PutStep::GiveUp(PutError::Indeterminate { .. })), "{step:?}");
        }
    }

    #[test]
    fn once_a_commit_may_be_logged_no_unapplied_refusal_leads_to_a_rewrite() {
        let faults = [Fault::TimedOut, Fault::Transport("reset".into()), unknown_grant(), indeterminate()];
        for fault in faults {
            let step = after_put(&AttemptResult::NoReply { fault, maybe_logged: true }, &progress());
            assert!(matches!(step, PutStep::Retry { action: RetryAction::Resolve, .. }), "{step:?}");
        }
        let left_out = applied(Outcome::NotConfirmed("superseded".into()));
        assert!(matches!(after_put(&left_out, &progress()), PutStep::Retry { action: RetryAction::Resolve, .. }));
        let step = after_put(&left_out, &PutProgress { left: Duration::ZERO, ..progress() });
        assert!(matches!(step, PutStep::GiveUp(PutError::Indeterminate { .. })));
        for current in [None, Some(other())] {
            let step = after_put(&AttemptResult::Resolved(current), &progress());
            assert!(matches!(step, PutStep::GiveUp(PutError::Indeterminate { .. })));
        }
    }

    #[test]
    fn a_commit_that_never_reached_the_log_may_be_written_elsewhere() {
        let step = after_put(&AttemptResult::NoReply { fault: unknown_grant(), maybe_logged: false }, &progress());
        assert!(matches!(step, PutStep::Retry { action: RetryAction::NewGrant, .. }));
        let left_out =
            AttemptResult::Outcome { outcome: Outcome::NotConfirmed("not armed".into()), maybe_logged: false };
        assert!(matches!(after_put(&left_out, &progress()), PutStep::Retry { action: RetryAction::NewGrant, .. }));
        let ahead = refused(Refusal::VersionAhead(v1::VersionAhead { version_ms: 9_000, wall_ms: 1_000, limit_ms: 5 }));
        let step = after_put(&AttemptResult::NoReply { fault: ahead, maybe_logged: false }, &progress());
        assert!(matches!(step, PutStep::GiveUp(PutError::ClockAhead { ahead }) if ahead == Duration::from_secs(8)));
    }

    #[test]
    fn a_put_whose_commit_times_out_names_the_holders() {
        for maybe_logged in [true, false] {
            let silent = AttemptResult::NoReply { fault: Fault::TimedOut, maybe_logged };
            let step = after_put(&silent, &PutProgress { left: Duration::ZERO, ..progress() });
            let PutStep::GiveUp(error) = step else { panic!("{step:?}") };
            assert!(error.to_string().contains("the holders did not confirm the commit: no answer in time"), "{error}");
        }
    }

    #[test]
    fn too_few_holders_lead_to_a_new_grant_within_the_retry_limits() {
        let attempt = AttemptResult::TooFewWritten { written: 1, needed: 2, last: "reset".into() };
        assert!(matches!(after_put(&attempt, &progress()), PutStep::Retry { action: RetryAction::NewGrant, .. }));
        let step = after_put(&attempt, &PutProgress { left: Duration::ZERO, ..progress() });
        assert!(matches!(step, PutStep::GiveUp(PutError::TooFewHolders { needed: 2, reached: 1, .. })));
    }

    #[test]
    fn a_put_backs_off_but_retries_until_its_deadline() {
        let mut progress = PutProgress { left: Duration::from_secs(60), ..progress() };
        while let PutStep::Retry { after, .. } = after_put(&applied(Outcome::GrantExpired), &progress) {
            progress.left -= after;
            progress.slots += 1;
        }
        assert!(progress.left <= BACKOFF.first && progress.slots < 170, "{progress:?}");
    }

    #[test]
    fn a_commit_backs_off_only_after_all_holders_were_tried() {
        assert_eq!(after_commit(&Fault::TimedOut, 0, 2), CommitStep::SameSlot { after: Duration::ZERO });
        assert!(matches!(after_commit(&Fault::TimedOut, 1, 2), CommitStep::SameSlot { after } if !after.is_zero()));
        assert_eq!(after_commit(&unknown_grant(), 0, 2), CommitStep::SameSlot { after: Duration::ZERO });
        assert_eq!(after_commit(&unknown_grant(), 1, 2), CommitStep::Stop);
        assert!(matches!(after_commit(&indeterminate(), 7, 2), CommitStep::SameSlot { .. }));
    }

    #[test]
    fn a_commit_honours_the_requested_retry_delay() {
        let full = v1::TooManyRequests { retry_after_ms: 900, ..v1::TooManyRequests::default() };
        let full = refused(Refusal::TooManyRequests(full));
        let again = Duration::from_millis(900);
        assert_eq!(
            after_commit(&full, 0, 2),
            CommitStep::SameSlot { after: Duration::ZERO },
            "another holder has room"
        );
        assert_eq!(after_commit(&full, 1, 2), CommitStep::SameSlot { after: again });
    }

    #[test]
    fn only_lost_replies_and_indeterminate_refusals_are_ambiguous() {
        for ambiguous in [Fault::TimedOut, Fault::Transport("reset".into()), indeterminate()] {
            assert!(ambiguous.is_ambiguous());
        }
        for definite in [unknown_grant(), refused(Refusal::NotReady(v1::NotReady::default()))] {
            assert!(!definite.is_ambiguous());
        }
    }
}

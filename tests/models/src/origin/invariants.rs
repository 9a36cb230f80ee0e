//! What must hold in every state.

use super::{
    leader::Step,
    scenario::{Mutant, Scenario},
    shard::Record,
    store::Blob,
    system::{Action, Fill, State},
};

pub(super) const MIXED: &str = "the origin holds the bytes of another life under this version";
pub(super) const RESURRECTED: &str = "a deleted object is in the origin although its tombstone is gone";
pub(super) const OVERTAKEN: &str = "an earlier version is in the origin after the upload of a later one";
pub(super) const FOREIGN_DELETED: &str = "a stranger's blob was deleted";
pub(super) const NOT_UPLOADED: &str = "an object is uploaded, but the origin lacks it and no stranger took it";
pub(super) const UNPINNED: &str = "an object lost its pages before its upload or its hold ended";
pub(super) const LAPSED: &str = "a hold ended an upload that was due";
pub(super) const STALE_READ: &str = "a read returns a deleted object";
pub(super) const FALSE_MISS: &str = "a read misses an object that is in the origin";
pub(super) const STUCK: &str = "an object does not reach its final state after the faults end";

pub(super) fn violation(rules: &Scenario, state: &State) -> Option<&'static str> {
    let State { shard, store, .. } = state;
    let stored = if let Some(Blob::Ours { version, bytes }) = store.blob { Some((version, bytes)) } else { None };
    let is_stored = stored.is_some_and(|(version, _)| version == shard.life);
    let needs_pages =
        shard.is_due() || shard.record == Record::Manual || shard.record == Record::Conflict && shard.is_held;
    let is_deleted =
        |blob: Blob| matches!(blob, Blob::Ours { .. }) && !(shard.is_live() && blob.has_version(shard.life));
    let checks = [
        (stored.is_some_and(|(version, bytes)| version != bytes), MIXED),
        (stored.is_some() && (!is_stored && !rules.has_overwrites || shard.record == Record::Absent), RESURRECTED),
        (stored.is_some() && !is_stored && shard.record == Record::Uploaded, OVERTAKEN),
        (store.has_deleted_foreign, FOREIGN_DELETED),
        (shard.record == Record::Uploaded && !is_stored && !state.is_robbed, NOT_UPLOADED),
        (needs_pages && !shard.has_pages, UNPINNED),
        (shard.has_lapsed && !rules.expires_pending, LAPSED),
        (read_through(rules, state).any(is_deleted), STALE_READ),
        (shard.is_live() && is_stored && !shard.has_pages && read_through(rules, state).next().is_none(), FALSE_MISS),
    ];
    let violated = checks.into_iter().find_map(|(is_violated, violation)| is_violated.then_some(violation));
    violated.or_else(|| (!settles(rules, *state)).then_some(STUCK))
}

/// The blobs that a read which starts now may get from the origin, from a shared request or from the cache.
fn read_through(rules: &Scenario, state: &State) -> impl Iterator<Item = Blob> {
    let shard = state.shard;
    let is_blind = shard.record == Record::Expired && rules.has(Mutant::ExpiredReadSkipsOrigin);
    let asks_origin = !shard.has_pages && shard.record != Record::Tombstone && !is_blind;
    let usable = |fill: Option<Fill>, mutant| fill.filter(|fill| fill.removals >= shard.removals || rules.has(mutant));
    let fills = [
        usable(state.fetched, Mutant::SharedRequestIgnoresRemovals),
        usable(state.cached, Mutant::CacheIgnoresRemovals),
    ];
    // The client compares the origin's version with that of the manifest.
    let compares = rules.has_overwrites && shard.is_live() && !rules.has(Mutant::ReadAcceptsEarlierVersion);
    let is_accepted = move |blob: &Blob| asks_origin && (!compares || blob.has_version(shard.life));
    fills.into_iter().flatten().map(|fill| fill.blob).chain(state.store.blob).filter(is_accepted)
}

/// Ends all faults, lets one leader work, and tells whether the record is final then.
fn settles(rules: &Scenario, mut state: State) -> bool {
    use Step::*;
    let has_vanished = |state: &State| rules.has_rechecks && state.store.blob.is_none();
    let steps: &[Step] = match state.shard.record {
        Record::Uploaded if has_vanished(&state) => {
            &[HeadUploaded, ReportVanished, Begin, Start, Stage, Head, TakeLease, Send, GiveBack, Head, Report]
        }
        Record::Absent | Record::Manual | Record::Uploaded => return true,
        Record::Pending | Record::Uploading => {
            &[WaitOut, Begin, Start, Stage, Head, TakeLease, Send, GiveBack, Head, Report]
        }
        Record::Expired | Record::Conflict => &[Recheck, Head, Report],
        Record::Tombstone => &[Abort, Head, TakeLease, Send, GiveBack, Abort, Head, EndTombstone],
    };
    let had_successors = state.shard.successors > 0;
    let calm = [Action::Link, Action::Leader(0, Stop), Action::LeasesEnd];
    for action in calm.into_iter().chain(steps.iter().map(|step| Action::Leader(0, *step))) {
        let mut next = state;
        if next.apply(rules, action).is_some() {
            state = next;
        }
    }
    if had_successors {
        return state.shard.successors == 0 && settles(rules, state);
    }
    match state.shard.record {
        Record::Absent => true,
        Record::Conflict if rules.strangers.is_empty() => false,
        Record::Uploaded => !has_vanished(&state),
        Record::Expired | Record::Conflict => !state.store.blob.is_some_and(|blob| blob.has_version(state.shard.life)),
        Record::Manual | Record::Pending | Record::Uploading | Record::Tombstone => false,
    }
}

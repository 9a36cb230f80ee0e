//! Each test checks the protocol in one scenario, and then the mutants that the scenario must expose.

use super::{
    Life,
    invariants::{
        FALSE_MISS, FOREIGN_DELETED, LAPSED, MIXED, NOT_UPLOADED, OVERTAKEN, RESURRECTED, STALE_READ, STUCK, UNPINNED,
    },
    leader::Step::*,
    scenario::{Backend, Mutant, Mutant::*, Scenario},
    store::Blob,
    system::Action,
};
use crate::{Model, check, is_long_form};

const AZURE: Scenario = Scenario {
    backend: Backend::Azure,
    lives: 2,
    uploads: 2,
    strangers: &[],
    has_holds: false,
    expires_pending: false,
    has_reads: false,
    has_restores: false,
    has_rechecks: false,
    has_found: false,
    has_overwrites: false,
    has_successors: false,
    has_singles: false,
    has_throttling: false,
    mutant: None,
};
const S3: Scenario = Scenario { backend: Backend::S3, ..AZURE };
const FOLDER: Scenario = Scenario { backend: Backend::Folder, ..AZURE };
const STRANGERS: &[Blob] = &[Blob::Foreign, Blob::Twin];

#[track_caller]
fn verify(scenario: Scenario, mutants: &[(Mutant, &str)]) {
    let states = check(&scenario).unwrap();
    eprintln!("{states} states");
    assert!(states > 500, "only {states} states were reached");
    expose(scenario, mutants);
}

/// Checks only the mutants. Visiting all states of such a scenario takes too long for the short form.
#[track_caller]
fn expose(scenario: Scenario, mutants: &[(Mutant, &str)]) {
    for &(mutant, expected) in mutants {
        let found = check(&Scenario { mutant: Some(mutant), ..scenario });
        assert!(found.as_ref().is_err_and(|it| it.violation == expected), "{mutant:?}: {found:?}");
    }
}

#[test]
fn on_azure_a_tombstone_outlasts_every_unanswered_commit() {
    let mutants = [
        (CommitsWithoutLease, RESURRECTED),
        (GivesBackUnansweredLease, RESURRECTED),
        (GivingBackClearsAllLeases, RESURRECTED),
        (UploadedForgetsLeases, RESURRECTED),
        (RetryForgetsThatUploadBegan, RESURRECTED),
        (TombstoneIgnoresCommits, RESURRECTED),
        (HeadMayPrecedeEndOfLeases, RESURRECTED),
        (BlockIdsLackVersion, MIXED),
        (CommitUnpinsPages, UNPINNED),
    ];
    verify(AZURE, &mutants);
}

#[test]
fn on_s3_a_tombstone_outlasts_every_unanswered_commit_and_delete() {
    let mutants = [
        (TombstoneIgnoresCommits, RESURRECTED),
        (TombstoneIgnoresDeletes, NOT_UPLOADED),
        (TombstoneIgnoresLaterLeases, NOT_UPLOADED),
    ];
    verify(Scenario { strangers: &[Blob::Foreign], ..S3 }, &mutants);
}

#[test]
fn in_a_folder_a_head_waits_for_a_commit_that_has_checked_its_deadline() {
    verify(FOLDER, &[(HeadIgnoresFolderLock, RESURRECTED), (TombstoneIgnoresCommits, RESURRECTED)]);
}

#[test]
fn a_strangers_blob_is_neither_deleted_nor_taken_for_ours() {
    let mutants = [
        (AnyExistingObjectIsSuccess, NOT_UPLOADED),
        (DeleteIsUnconditional, FOREIGN_DELETED),
        (DeletesEqualBytes, FOREIGN_DELETED),
    ];
    verify(Scenario { strangers: STRANGERS, ..AZURE }, &mutants);
}

/// A known limit: the condition of the delete is an ETag, which equal bytes share. With versioning, the stranger's
/// object stays behind the delete marker.
#[test]
fn on_s3_a_stranger_who_puts_equal_bytes_during_a_delete_loses_them() {
    assert_eq!(check(&Scenario { strangers: STRANGERS, ..S3 }).unwrap_err().violation, FOREIGN_DELETED);
}

#[test]
fn a_hold_waits_for_a_running_upload_and_a_late_commit_is_noticed() {
    let mutants =
        [(HoldCutsUpload, UNPINNED), (ExpiredAndConflictAreFinal, STUCK), (ExpiredReadSkipsOrigin, FALSE_MISS)];
    verify(Scenario { has_holds: true, expires_pending: true, strangers: &[Blob::Foreign], ..AZURE }, &mutants);
}

#[test]
fn a_due_upload_outlives_its_hold() {
    verify(
        Scenario { has_holds: true, lives: 1, strangers: &[Blob::Foreign], ..AZURE },
        &[(HoldEndsPendingUpload, LAPSED)],
    );
}

#[test]
fn a_fill_never_serves_a_deleted_object() {
    let mutants =
        [CacheIgnoresRemovals, SharedRequestIgnoresRemovals, FillTakesNewestRemovals].map(|it| (it, STALE_READ));
    verify(Scenario { lives: 1, has_reads: true, ..AZURE }, &mutants);
}

#[test]
fn a_restored_shard_assumes_an_upload_with_an_unanswered_commit() {
    let mutants = [(RestoreForgetsThatUploadBegan, RESURRECTED), (RestoreForgetsLeases, RESURRECTED)];
    for scenario in [AZURE, S3] {
        verify(Scenario { has_restores: true, ..scenario }, &mutants);
    }
}

#[test]
fn an_object_that_vanished_is_uploaded_again_or_frees_its_key() {
    let mutants =
        [(UploadedIsFinal, STUCK), (VanishedIgnoresLeases, RESURRECTED), (VanishedIgnoresRevision, RESURRECTED)];
    for scenario in [AZURE, S3, FOLDER] {
        let lives = if is_long_form() { 2 } else { 1 };
        verify(Scenario { lives, has_rechecks: true, strangers: &[Blob::Foreign], ..scenario }, &mutants);
    }
}

#[test]
fn a_late_delete_of_an_object_that_only_the_origin_had_spares_the_next_life() {
    verify(Scenario { has_found: true, ..S3 }, &[(FoundDeleteLeavesNoTombstone, NOT_UPLOADED)]);
}

#[test]
fn an_overwrite_replaces_or_deletes_the_earlier_version_whenever_its_leader_stops() {
    let mutants = [
        (OverwriteForgetsLeases, RESURRECTED),
        (UnsentSuccessorLeavesNoTombstone, RESURRECTED),
        (TombstoneSparesEarlierVersions, RESURRECTED),
        (EarlierVersionIsConflict, STUCK),
    ];
    verify(Scenario { has_overwrites: true, ..AZURE }, &mutants);
    expose(Scenario { has_overwrites: true, lives: 3, ..AZURE }, &[(OverwriteForgetsInheritance, STUCK)]);
}

#[test]
fn an_overwrite_waits_for_the_late_requests_of_earlier_versions_and_spares_a_stranger() {
    verify(Scenario { has_overwrites: true, ..S3 }, &[(UploadIgnoresEarlierRequests, NOT_UPLOADED)]);
    let mutants = [(ReplaceIsUnconditional, FOREIGN_DELETED), (UploadIgnoresEarlierRequests, OVERTAKEN)];
    expose(Scenario { has_overwrites: true, strangers: &[Blob::Foreign], ..AZURE }, &mutants);
}

#[test]
fn a_replaced_upload_that_finishes_neither_overtakes_its_successor_nor_outlives_a_delete() {
    let mutants = [
        (SuccessorDoesNotWait, RESURRECTED),
        (ReplacedUploadCountsForSuccessor, OVERTAKEN),
        (DeleteForgetsReplacedUpload, RESURRECTED),
    ];
    let scenario = Scenario { has_overwrites: true, has_successors: true, ..AZURE };
    verify(scenario, &mutants);
    expose(Scenario { strangers: &[Blob::Foreign], ..scenario }, &[(FailedReplacedUploadBlocks, STUCK)]);
    verify(Scenario { has_singles: true, uploads: 0, backend: Backend::S3, ..scenario }, &[]);
    if is_long_form() {
        verify(Scenario { backend: Backend::S3, ..scenario }, &[]);
        verify(Scenario { backend: Backend::Folder, ..scenario }, &[]);
        verify(Scenario { has_restores: true, ..scenario }, &[]);
        verify(Scenario { strangers: &[Blob::Foreign], ..scenario }, &[]);
    }
}

#[test]
fn a_key_that_is_overwritten_after_every_step_of_its_upload_reaches_the_origin() {
    let upload = [Begin, Start, Stage, Head, TakeLease, Send, GiveBack, Head, Report];
    let round = upload.map(|it| [Action::OverwriteAndFinish, Action::Leader(0, it)]).concat();
    let scenario = Scenario { has_overwrites: true, has_successors: true, lives: Life::MAX, ..S3 };
    let step = |state, action: &Action| scenario.step(&state, *action).unwrap_or_else(|| panic!("{action:?}"));
    let first = round.iter().fold(step(scenario.initial(), &Action::Put), step);
    let second = round.iter().fold(first, step);
    assert_eq!([first.store.blob, second.store.blob], [1, 10].map(|it| Some(Blob::Ours { version: it, bytes: it })));
}

#[test]
fn a_read_never_returns_an_overwritten_version() {
    let scenario = Scenario { has_overwrites: true, has_holds: true, ..AZURE };
    expose(scenario, &[(ReadAcceptsEarlierVersion, STALE_READ)]);
}

#[test]
fn a_single_request_is_replicated_first_and_holds_a_tombstone_until_its_reply_or_the_end_of_its_lease() {
    let mutants = [
        (PutWithoutLease, RESURRECTED),
        (PutPrecedesBegin, RESURRECTED),
        (AbortFencesPut, RESURRECTED),
        (PutIsUnconditional, FOREIGN_DELETED),
    ];
    // S3 has no upload IDs here, so its objects take single requests only.
    let single = Scenario { has_singles: true, strangers: &[Blob::Foreign], uploads: 0, ..S3 };
    verify(single, &[&mutants[..], &[(AnyExistingObjectIsSuccess, NOT_UPLOADED)]].concat());
    verify(Scenario { has_overwrites: true, ..single }, &[(OverwriteForgetsLeases, RESURRECTED)]);
    for backend in [Backend::S3, Backend::Azure, Backend::Folder] {
        verify(
            Scenario { backend, lives: if is_long_form() { 2 } else { 1 }, uploads: 1, strangers: &[], ..single },
            &[],
        );
    }
}

#[test]
fn a_throttled_request_needs_no_lease_unless_the_store_acts_after_its_reply() {
    let single = Scenario { has_singles: true, has_overwrites: true, uploads: 0, ..S3 };
    let scenarios = if is_long_form() { vec![single, AZURE, S3] } else { vec![single] };
    for scenario in scenarios {
        verify(Scenario { has_throttling: true, ..scenario }, &[(StoreActsAfterThrottling, RESURRECTED)]);
    }
}

#[test]
fn a_delete_does_not_wait_for_the_clock_if_every_request_was_answered() {
    let upload = [Begin, Start, Stage, Head, TakeLease, Send, GiveBack, Head, Report];
    let removal = [Abort, Head, TakeLease, Send, GiveBack, Abort, Head, EndTombstone];
    let (upload, removal) = (upload.map(|it| Action::Leader(0, it)), removal.map(|it| Action::Leader(0, it)));
    let path = [&[Action::Put], &upload[..], &[Action::Delete], &removal, &[Action::Put]].concat();
    for scenario in [AZURE, S3, FOLDER] {
        let step = |state, action: &Action| scenario.step(&state, *action).unwrap_or_else(|| panic!("{action:?}"));
        let end = path.iter().fold(scenario.initial(), step);
        assert_eq!((end.shard.life, end.store.blob), (2, None));
    }
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn the_protocol_holds_within_wider_bounds() {
    for scenario in [AZURE, S3, FOLDER] {
        let strangers = if scenario.backend == Backend::S3 { &[Blob::Foreign] } else { STRANGERS };
        verify(Scenario { lives: 3, uploads: 3, strangers, has_holds: true, has_restores: true, ..scenario }, &[]);
    }
    verify(Scenario { has_overwrites: true, ..FOLDER }, &[]);
    verify(Scenario { has_overwrites: true, has_holds: true, ..AZURE }, &[]);
    verify(Scenario { has_overwrites: true, strangers: &[Blob::Foreign], ..AZURE }, &[]);
    verify(Scenario { has_reads: true, has_holds: true, ..AZURE }, &[]);
}

//! The bounds of one run, and the guards that a run can omit.

use super::{Life, UploadId, store::Blob};

#[derive(Clone, Copy)]
pub(super) struct Scenario {
    pub(super) backend: Backend,
    pub(super) lives: Life,
    /// The upload IDs that S3 hands out before the faults end.
    pub(super) uploads: UploadId,
    /// What a stranger may put under the name. With any such blob, the stranger also deletes whatever is there.
    pub(super) strangers: &'static [Blob],
    /// Objects may be manual, and their holds may end.
    pub(super) has_holds: bool,
    /// A hold also ends a pending upload, as before state version 13.
    pub(super) expires_pending: bool,
    /// Uploaded objects may be evicted, and a data node reads through to the origin.
    pub(super) has_reads: bool,
    /// The shard may return to a backup from just after the publish.
    pub(super) has_restores: bool,
    /// Uploaded objects may be evicted, and a put or a persist has the leader check that the origin still has them.
    pub(super) has_rechecks: bool,
    /// The first life may be an object that only the origin has, which a client deletes.
    pub(super) has_found: bool,
    /// A put may replace a manifest or a tombstone.
    pub(super) has_overwrites: bool,
    /// An overwrite may let the replaced upload finish.
    pub(super) has_successors: bool,
    /// A leader may upload by one request, with or without a HEAD before it.
    pub(super) has_singles: bool,
    /// The origin may throttle a request, and the leader then gives its lease back.
    pub(super) has_throttling: bool,
    pub(super) mutant: Option<Mutant>,
}

impl Scenario {
    pub(super) fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(super) fn is_s3(&self) -> bool {
        self.backend == Backend::S3
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Backend {
    /// Nothing but its clock fences a commit. ETags are unique.
    Azure,
    /// An abort refuses later parts, but stops no commit. An ETag derives from the bytes, and in the worst case all
    /// lives have the same bytes.
    S3,
    /// The deadline check and the link of a commit are separate steps, under a lock.
    Folder,
}

/// The protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Mutant {
    AnyExistingObjectIsSuccess,
    BlockIdsLackVersion,
    CommitsWithoutLease,
    GivesBackUnansweredLease,
    GivingBackClearsAllLeases,
    UploadedForgetsLeases,
    RetryForgetsThatUploadBegan,
    TombstoneIgnoresCommits,
    TombstoneIgnoresDeletes,
    HeadMayPrecedeEndOfLeases,
    TombstoneIgnoresLaterLeases,
    DeleteIsUnconditional,
    DeletesEqualBytes,
    HeadIgnoresFolderLock,
    ExpiredAndConflictAreFinal,
    ExpiredReadSkipsOrigin,
    HoldCutsUpload,
    HoldEndsPendingUpload,
    CommitUnpinsPages,
    CacheIgnoresRemovals,
    SharedRequestIgnoresRemovals,
    FillTakesNewestRemovals,
    RestoreForgetsThatUploadBegan,
    RestoreForgetsLeases,
    PutWithoutLease,
    PutPrecedesBegin,
    AbortFencesPut,
    PutIsUnconditional,
    UploadedIsFinal,
    VanishedIgnoresLeases,
    VanishedIgnoresRevision,
    FoundDeleteLeavesNoTombstone,
    OverwriteForgetsLeases,
    OverwriteForgetsInheritance,
    UploadIgnoresEarlierRequests,
    EarlierVersionIsConflict,
    ReplaceIsUnconditional,
    UnsentSuccessorLeavesNoTombstone,
    TombstoneSparesEarlierVersions,
    ReadAcceptsEarlierVersion,
    SuccessorDoesNotWait,
    ReplacedUploadCountsForSuccessor,
    DeleteForgetsReplacedUpload,
    FailedReplacedUploadBlocks,
    /// Breaks the assumption of decision 0029.
    StoreActsAfterThrottling,
}

//! The replicated record of the key: its manifest or tombstone, and the request leases.

use super::{
    LEADERS, Life, Request, UploadId,
    scenario::{Backend, Mutant, Scenario},
    store::Blob,
};
use crate::require;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum Record {
    #[default]
    Absent,
    Manual,
    Pending,
    Uploading,
    Uploaded,
    Conflict,
    Expired,
    Tombstone,
}

/// The kinds of leases whose end the origin's clock has not passed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Leases {
    commit: bool,
    delete: bool,
    /// Stands for any request that a restore has forgotten.
    unknown: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Shard {
    pub(super) life: Life,
    pub(super) record: Record,
    pub(super) has_pages: bool,
    pub(super) is_held: bool,
    /// This life expired while its upload was due.
    pub(super) has_lapsed: bool,
    /// An upload of this life has begun, so a delete needs a tombstone.
    has_begun: bool,
    pub(super) upload: Option<UploadId>,
    /// The lease that each leader may still give back.
    leased: [Leases; LEADERS],
    unanswered: Leases,
    /// Rises when a record is removed.
    pub(super) removals: u8,
    /// The origin may hold an earlier life up to this one; 0 if it holds none.
    inherited: Life,
    /// The leases are those of earlier lives, so no upload may begin.
    is_unsettled: bool,
    /// The lives that were published after this one, and wait for the end of its upload.
    pub(super) successors: Life,
}

impl Shard {
    pub(super) fn is_live(&self) -> bool {
        !matches!(self.record, Record::Absent | Record::Tombstone)
    }

    pub(super) fn is_due(&self) -> bool {
        matches!(self.record, Record::Pending | Record::Uploading)
    }

    pub(super) fn publish(&mut self, record: Record) -> Option<()> {
        require(self.record == Record::Absent)?;
        *self = Self { life: self.life + 1, record, has_pages: true, is_held: true, has_lapsed: false, ..*self };
        Some(())
    }

    /// Publishes the next life in the place of a manifest or a tombstone.
    pub(super) fn overwrite(&mut self, rules: &Scenario, record: Record) -> Option<()> {
        require(self.is_live() || self.record == Record::Tombstone && record == Record::Pending)?;
        if rules.has(Mutant::OverwriteForgetsLeases) {
            self.forget_leases();
        }
        let earlier = if rules.has(Mutant::OverwriteForgetsInheritance) { 0 } else { self.inherited };
        self.inherited = if self.has_begun { self.life } else { earlier };
        self.is_unsettled = self.must_wait(rules) && !rules.has(Mutant::UploadIgnoresEarlierRequests);
        (self.record, self.has_begun, self.upload) = (Record::Absent, false, None);
        self.removals += 1;
        self.publish(record)
    }

    /// Publishes the next life, and lets the upload of this one go on. A replaced life has no hold.
    pub(super) fn overwrite_and_finish(&mut self, rules: &Scenario) -> Option<()> {
        require(self.is_due())?;
        (self.successors, self.is_held) = (self.successors + 1, true);
        if rules.has(Mutant::SuccessorDoesNotWait) {
            self.take_over(rules);
        }
        Some(())
    }

    /// Ends the upload of a replaced life, if there is one, as an overwrite by the last of its successors would.
    pub(super) fn take_over(&mut self, rules: &Scenario) {
        let Some(skipped) = std::mem::take(&mut self.successors).checked_sub(1) else { return };
        let (replaced, is_uploaded) = (self.life, self.record == Record::Uploaded);
        self.overwrite(rules, Record::Pending).expect("a replaced life has a manifest");
        (self.life, self.inherited) = (self.life + skipped, replaced);
        if is_uploaded && rules.has(Mutant::ReplacedUploadCountsForSuccessor) {
            self.record = Record::Uploaded;
        }
    }

    /// The earlier life that `blob` is, if `life` is the current one and has inherited it.
    pub(super) fn earlier(&self, life: Life, blob: Blob) -> Option<Life> {
        let Blob::Ours { version, .. } = blob else { return None };
        (life == self.life && version <= self.inherited).then_some(version)
    }

    /// Records that no request of an earlier life can take effect any more.
    pub(super) fn wait_out(&mut self, rules: &Scenario) -> Option<()> {
        require(self.is_unsettled && self.is_due() && !self.must_wait(rules))?;
        self.is_unsettled = false;
        Some(())
    }

    pub(super) fn end_hold(&mut self, rules: &Scenario) -> Option<()> {
        require(self.is_held && self.successors == 0)?;
        self.is_held = false;
        self.has_pages &= !rules.has(Mutant::HoldCutsUpload);
        self.expire(rules);
        Some(())
    }

    /// Frees the pages if the hold has ended and waits for no upload.
    fn expire(&mut self, rules: &Scenario) {
        let expires_pending = rules.expires_pending || rules.has(Mutant::HoldEndsPendingUpload);
        if self.is_held || self.record == Record::Uploading || self.record == Record::Pending && !expires_pending {
            return;
        }
        self.has_pages = false;
        self.has_lapsed |= self.record == Record::Pending;
        if matches!(self.record, Record::Manual | Record::Pending) {
            self.record = Record::Expired;
        }
    }

    /// Records the upload ID, if the leader knew the one that it replaces.
    pub(super) fn start_upload(&mut self, life: Life, upload: UploadId, replaces: Option<UploadId>) -> Option<()> {
        require(life == self.life && self.is_due())?;
        require(self.upload == replaces && !self.is_unsettled)?;
        *self = Self { record: Record::Uploading, has_begun: true, upload: Some(upload), ..*self };
        Some(())
    }

    /// Records an upload without an ID. The leader may have read the record before another one began in parts.
    pub(super) fn start_single(&mut self, rules: &Scenario, life: Life) -> Option<()> {
        require(life == self.life && self.is_due() && !self.is_unsettled)?;
        (self.record, self.upload) = (Record::Uploading, None);
        self.has_begun |= !rules.has(Mutant::PutPrecedesBegin);
        Some(())
    }

    /// Ends an attempt without a result.
    pub(super) fn postpone(&mut self, rules: &Scenario) -> Option<()> {
        require(self.record == Record::Uploading)?;
        self.record = Record::Pending;
        self.has_begun &= !rules.has(Mutant::RetryForgetsThatUploadBegan);
        self.expire(rules);
        self.take_over(rules);
        Some(())
    }

    /// Records what a HEAD has found.
    pub(super) fn report(&mut self, rules: &Scenario, life: Life, is_ours: bool) -> Option<()> {
        let is_revisable = matches!(self.record, Record::Expired | Record::Conflict)
            && is_ours
            && !rules.has(Mutant::ExpiredAndConflictAreFinal);
        require(life == self.life && (self.is_due() || is_revisable))?;
        self.record = if is_ours { Record::Uploaded } else { Record::Conflict };
        if is_ours {
            self.inherited = 0;
        }
        if is_ours && rules.has(Mutant::UploadedForgetsLeases) {
            self.forget_leases();
        }
        self.expire(rules);
        if is_ours || !rules.has(Mutant::FailedReplacedUploadBlocks) {
            self.take_over(rules);
        }
        Some(())
    }

    /// Records that a HEAD has missed an uploaded object. With pages it is due again, and without it frees its key.
    pub(super) fn vanish(&mut self, rules: &Scenario, life: Life) -> Option<()> {
        require(life == self.life && self.record == Record::Uploaded && !rules.has(Mutant::UploadedIsFinal))?;
        if self.has_pages {
            self.record = Record::Pending;
        } else {
            self.remove();
        }
        Some(())
    }

    pub(super) fn take_lease(&mut self, rules: &Scenario, leader: usize, request: Request) -> Option<()> {
        match request {
            Request::Commit { life, .. } if life == self.inherited && rules.has(Mutant::SuccessorDoesNotWait) => {
                self.leased[leader].commit = true;
            }
            Request::Commit { life, upload, .. } => {
                require(life == self.life && self.record == Record::Uploading && self.upload == Some(upload))?;
                self.leased[leader].commit = !rules.has(Mutant::CommitsWithoutLease);
            }
            Request::Put { life, .. } => {
                require(life == self.life && self.record == Record::Uploading && self.upload.is_none())?;
                self.leased[leader].commit = !rules.has(Mutant::PutWithoutLease);
            }
            Request::Delete { life, .. } => {
                require(life == self.life && self.record == Record::Tombstone)?;
                self.leased[leader].delete = true;
            }
        }
        Some(())
    }

    pub(super) fn give_back(&mut self, rules: &Scenario, leader: usize) {
        self.leased[leader] = Leases::default();
        if rules.has(Mutant::GivingBackClearsAllLeases) {
            self.forget_leases();
        }
        self.has_pages &= !rules.has(Mutant::CommitUnpinsPages);
    }

    /// Not a command: the leader has stopped, so its lease will never be given back.
    pub(super) fn abandon_lease(&mut self, leader: usize) {
        let lease = std::mem::take(&mut self.leased[leader]);
        self.unanswered.commit |= lease.commit;
        self.unanswered.delete |= lease.delete;
    }

    pub(super) fn forget_leases(&mut self) {
        (self.leased, self.unanswered) = Default::default();
    }

    /// Whether a request that the origin does not fence otherwise may still take effect.
    pub(super) fn must_wait(&self, rules: &Scenario) -> bool {
        let for_commits = !rules.has(Mutant::TombstoneIgnoresCommits);
        let for_deletes =
            matches!(rules.backend, Backend::S3 | Backend::Folder) && !rules.has(Mutant::TombstoneIgnoresDeletes);
        let mut leases = self.leased.iter().chain([&self.unanswered]);
        leases.any(|lease| lease.commit && for_commits || lease.delete && for_deletes || lease.unknown)
    }

    pub(super) fn delete(&mut self, rules: &Scenario) -> Option<()> {
        require(self.is_live())?;
        if self.successors > 0 && rules.has(Mutant::DeleteForgetsReplacedUpload) {
            self.life += self.successors;
            self.remove();
            return Some(());
        }
        self.take_over(rules);
        *self = Self { record: Record::Tombstone, has_pages: false, is_held: false, ..*self };
        self.has_begun |= self.inherited > 0 && !rules.has(Mutant::UnsentSuccessorLeavesNoTombstone);
        if !self.has_begun {
            self.remove();
        }
        Some(())
    }

    /// Starts the delete of an object that only the origin has.
    pub(super) fn delete_found(&mut self, rules: &Scenario) -> Option<()> {
        require(self.life == 0)?;
        *self = Self { life: 1, record: Record::Tombstone, has_begun: true, ..*self };
        if rules.has(Mutant::FoundDeleteLeavesNoTombstone) {
            self.remove();
        }
        Some(())
    }

    pub(super) fn end_tombstone(&mut self, rules: &Scenario, life: Life) -> Option<()> {
        require(life == self.life && self.record == Record::Tombstone)?;
        require(!self.must_wait(rules) || rules.has(Mutant::TombstoneIgnoresLaterLeases))?;
        self.remove();
        Some(())
    }

    fn remove(&mut self) {
        *self = Self { life: self.life, removals: self.removals + 1, ..Self::default() };
    }

    /// Returns to a backup from just after the publish. Anything may have happened since, and the shard assumes so.
    pub(super) fn restore(&mut self, rules: &Scenario) -> Option<()> {
        require(self.has_pages && self.is_held)?;
        self.take_over(rules);
        self.forget_leases();
        (self.record, self.upload) = (Record::Pending, None);
        self.has_begun = !rules.has(Mutant::RestoreForgetsThatUploadBegan);
        self.unanswered.unknown = !rules.has(Mutant::RestoreForgetsLeases);
        Some(())
    }
}

//! One name in the origin, and the unanswered requests that are still on their way to it.

use super::{
    Life, Request, UPLOADS, UploadId,
    scenario::{Backend, Mutant, Scenario},
};
use crate::{require, set::Set};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Blob {
    /// `version` is in its metadata, and `bytes` names the life whose part it was made from.
    Ours {
        version: Life,
        bytes: Life,
    },
    Foreign,
    /// A stranger's blob with the same bytes as ours.
    Twin,
}

impl Blob {
    pub(super) fn has_version(self, life: Life) -> bool {
        matches!(self, Self::Ours { version, .. } if version == life)
    }

    /// Whether the tombstone of `life` takes this blob for its own.
    pub(super) fn is_to_delete(self, rules: &Scenario, life: Life) -> bool {
        self.has_version(life) || self == Self::Twin && rules.has(Mutant::DeletesEqualBytes)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Store {
    pub(super) blob: Option<Blob>,
    /// By upload ID, the life whose part is staged.
    staged: [Option<Life>; UPLOADS],
    /// S3: the number of upload IDs handed out, and those that are neither completed nor aborted.
    pub(super) begun: UploadId,
    open: Set,
    /// The lives whose part may arrive again. Parts have no deadline.
    pub(super) late_parts: Set,
    /// By upload ID, the life of an unanswered commit. A late request stays here, because there may be several.
    pub(super) late_commits: [Option<Life>; UPLOADS],
    /// By upload ID, the conditions of those commits.
    pub(super) late_conditions: [Set; UPLOADS],
    /// The lives whose ETags they name.
    pub(super) late_deletes: Set,
    /// By life, the conditions of its unanswered single requests.
    late_puts: [Set; UPLOADS],
    /// Folder: a commit that has checked its deadline and holds the lock.
    pub(super) linking: Option<Request>,
    pub(super) has_deleted_foreign: bool,
}

/// The index in `staged`.
fn area(rules: &Scenario, upload: UploadId) -> usize {
    if rules.has(Mutant::BlockIdsLackVersion) { 0 } else { upload.into() }
}

impl Store {
    pub(super) fn begin(&mut self, rules: &Scenario, life: Life) -> UploadId {
        if !rules.is_s3() {
            return life;
        }
        self.open |= Set::of(self.begun.into());
        self.begun += 1;
        self.begun - 1
    }

    pub(super) fn is_open(&self, rules: &Scenario, upload: UploadId) -> bool {
        !rules.is_s3() || self.open.contains(upload.into())
    }

    pub(super) fn stage(&mut self, rules: &Scenario, life: Life, upload: UploadId) -> Option<()> {
        require(self.is_open(rules, upload))?;
        self.staged[area(rules, upload)] = Some(life);
        if !rules.is_s3() {
            self.late_parts |= Set::of(life.into());
        }
        Some(())
    }

    /// Azure cannot discard staged blocks, and a commit that S3 has begun keeps its parts.
    pub(super) fn abort(&mut self, rules: &Scenario, upload: UploadId) {
        if rules.backend == Backend::Folder {
            self.staged[area(rules, upload)] = None;
        }
        let _ = self.open.take(upload.into());
    }

    /// Disables an action while a commit holds the folder's lock.
    pub(super) fn lock(&self) -> Option<()> {
        require(self.linking.is_none())
    }

    /// Carries out a request. Returns whether it found an object under the name.
    pub(super) fn apply(&mut self, rules: &Scenario, request: Request) -> bool {
        let found = self.blob;
        let has_etag = |blob: Blob, life| blob.has_version(life) || rules.is_s3() && blob != Blob::Foreign;
        let may_commit = |replaces: Life| {
            let is_expected = |blob| has_etag(blob, replaces) || rules.has(Mutant::ReplaceIsUnconditional);
            if replaces == 0 { found.is_none() } else { found.is_some_and(is_expected) }
        };
        match (request, found) {
            (Request::Commit { life, upload, replaces }, _) if may_commit(replaces) => {
                let Some(bytes) = self.staged[area(rules, upload)] else { return found.is_some() };
                self.has_deleted_foreign |= matches!(found, Some(Blob::Foreign | Blob::Twin));
                self.blob = Some(Blob::Ours { version: life, bytes });
                if rules.backend == Backend::Azure {
                    self.staged = [None; UPLOADS];
                }
                self.abort(rules, upload);
            }
            (Request::Delete { found: life, .. }, Some(blob)) => {
                if blob.is_to_delete(rules, life) || has_etag(blob, life) || rules.has(Mutant::DeleteIsUnconditional) {
                    self.has_deleted_foreign |= matches!(blob, Blob::Foreign | Blob::Twin);
                    self.blob = None;
                }
            }
            (Request::Put { life, replaces }, _) if may_commit(replaces) || rules.has(Mutant::PutIsUnconditional) => {
                self.has_deleted_foreign |= matches!(found, Some(Blob::Foreign | Blob::Twin));
                self.blob = Some(Blob::Ours { version: life, bytes: life });
            }
            (Request::Commit { .. } | Request::Put { .. }, _) | (Request::Delete { .. }, None) => {}
        }
        found.is_some()
    }

    /// A folder stages the object of a single request, and then commits it like any other.
    pub(super) fn receive_late_put(&mut self, rules: &Scenario, life: Life, replaces: Life) -> Option<()> {
        require(self.late_puts[usize::from(life)].contains(replaces.into()))?;
        self.lock()?;
        if rules.backend == Backend::Folder {
            self.staged[area(rules, life)] = Some(life);
            self.linking = Some(Request::Commit { life, upload: life, replaces });
        } else {
            self.apply(rules, Request::Put { life, replaces });
        }
        Some(())
    }

    /// Records a request whose sender has stopped waiting for it.
    pub(super) fn delay(&mut self, request: Request) {
        match request {
            Request::Commit { life, upload, replaces } => {
                self.late_commits[usize::from(upload)] = Some(life);
                self.late_conditions[usize::from(upload)] |= Set::of(replaces.into());
            }
            Request::Delete { found, .. } => self.late_deletes |= Set::of(found.into()),
            Request::Put { life, replaces } => self.late_puts[usize::from(life)] |= Set::of(replaces.into()),
        }
    }

    pub(super) fn refuse_late_requests(&mut self) {
        self.late_commits = [None; UPLOADS];
        self.late_conditions = [Set::EMPTY; UPLOADS];
        self.late_deletes = Set::EMPTY;
        self.late_puts = [Set::EMPTY; UPLOADS];
    }
}

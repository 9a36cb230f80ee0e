//! Makes the changes of `sync --delete` reach the origin in a trainer's order: new files, overwrites, pointers, deletes.
//!
//! A *pointer* is a file whose name shows that it announces a checkpoint, such as `latest`. Any file that is overwritten
//! may be one under another name. `Transfers` runs each kind of job after the previous one, and calls [`Rotation`] before
//! it changes a key. A sync that only adds ordinary files waits for nothing.

use super::{
    compare,
    job::{Job, Target},
};
use crate::commands::objects::{
    input::{Input, Source},
    watches::judge_wait,
};
use quarry_client::{
    ObjectError, ObjectKey, ObjectStat, UploadState,
    rules::{UploadWait, is_pointer},
};
use quarry_tools_common::exit::{Code, Failure, Format};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};
use tokio::sync::OnceCell;

/// The waits of one sync for the uploads in its destination.
pub(in crate::commands::objects) struct SyncWait {
    pub(crate) uploads: UploadWait,
    /// The destination, which is empty or ends with a slash.
    pub(crate) folder: String,
    /// Whether a missing upload only causes a warning.
    pub(crate) no_wait: bool,
    pub(crate) format: Format,
}

impl SyncWait {
    pub(crate) async fn before_deletes(&self, keys: &[String]) -> Result<(), Failure> {
        self.judge(self.uploads.before_sync_deletes(&self.folder, keys).await)
    }

    fn judge(&self, waited: Result<(), ObjectError>) -> Result<(), Failure> {
        judge_wait(waited, self.no_wait, self.format)
    }
}

/// The order of the copies of one sync.
pub(in crate::commands::objects) struct Rotation {
    wait: SyncWait,
    /// The objects that the sync deletes afterwards.
    surplus: BTreeSet<ObjectKey>,
    /// The jobs whose targets exist.
    pub(super) existing: BTreeSet<usize>,
    /// The sources of those jobs, by their targets.
    sources: BTreeMap<ObjectKey, Source>,
    pub(super) pointers: BTreeSet<usize>,
    /// Whether a copy has failed, so that a pointer might name missing files.
    pub(super) has_failure: Cell<bool>,
    before_overwrites: OnceCell<Result<(), Failure>>,
    before_pointers: OnceCell<Result<(), Failure>>,
}

impl Rotation {
    /// The destination lacks the targets of the first `new` jobs.
    pub(crate) fn new(wait: SyncWait, jobs: &[Job], new: usize, surplus: BTreeSet<ObjectKey>) -> Self {
        let mut sources = BTreeMap::new();
        let mut pointers = BTreeSet::new();
        for (index, job) in jobs.iter().enumerate() {
            let Ok((source, Target::Object(_, key))) = &job.plan else { continue };
            if is_pointer(key.as_str()) {
                pointers.insert(index);
            }
            if index >= new
                && let Some(source) = source.again()
            {
                sources.insert(key.clone(), source);
            }
        }

        Self {
            wait,
            surplus,
            existing: (new..jobs.len()).collect(),
            sources,
            pointers,
            has_failure: Cell::new(false),
            before_overwrites: OnceCell::new(),
            before_pointers: OnceCell::new(),
        }
    }

    /// Holds back a new pointer. An existing one waits only if its bytes turn out to differ.
    pub(super) async fn before_start(&self, job: usize) -> Result<(), Failure> {
        if self.pointers.contains(&job) && !self.existing.contains(&job) {
            self.before_change(job).await
        } else {
            Ok(())
        }
    }

    /// Waits for the uploads that must precede the put of `job`. All jobs of a kind share one wait.
    pub(super) async fn before_change(&self, job: usize) -> Result<(), Failure> {
        let is_pointer = self.pointers.contains(&job);
        if is_pointer && self.has_failure.get() {
            return Err(Failure::new(Code::Conflict, "it is not copied, because a file that it may name is not"));
        }

        let shared = if is_pointer { &self.before_pointers } else { &self.before_overwrites };
        let wait = async || self.wait.judge(Box::pin(self.await_uploads(is_pointer)).await);
        let result = shared.get_or_init(wait).await.clone();
        result.map_err(|failure| failure.about(|why| format!("it is not copied: {why}")))
    }

    /// Waits for the due uploads, except those of the objects that this sync has yet to replace or delete.
    async fn await_uploads(&self, are_only_pointers_left: bool) -> Result<(), ObjectError> {
        let mut staying = Vec::new();
        for stat in self.wait.uploads.due_in(&self.wait.folder).await? {
            let may_be_replaced = !are_only_pointers_left || is_pointer(stat.key.as_str());
            if self.surplus.contains(&stat.key) || (may_be_replaced && self.will_replace(&stat).await) {
                continue;
            }
            staying.push(stat);
        }
        self.wait.uploads.for_uploads(staying).await
    }

    /// In doubt an object stays, and so its upload is awaited.
    async fn will_replace(&self, stat: &ObjectStat) -> bool {
        let Some(source) = self.sources.get(&stat.key).and_then(Source::again) else { return false };
        // A marker that names replaced parts is put again with the same bytes.
        if stat.is_marker && stat.state == Some(UploadState::Failed) {
            return true;
        }
        let Ok(mut input) = Input::open(source, None).await else { return false };
        matches!(compare::by_record(&mut input, stat).await, Ok(Some(false)))
    }
}

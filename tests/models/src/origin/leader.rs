//! The steps of a shard leader that uploads an object or ends a tombstone. Data nodes only relay its requests.

use super::{
    Life, Request, UploadId,
    scenario::{Mutant, Scenario},
    shard::{Record, Shard},
    store::Store,
};
use crate::require;

/// What a leader has done last.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum Task {
    #[default]
    Idle,
    Begun {
        life: Life,
        upload: UploadId,
        replaces: Option<UploadId>,
    },
    Started {
        life: Life,
        upload: UploadId,
    },
    Staged {
        life: Life,
        upload: UploadId,
    },
    Planned {
        life: Life,
        replaces: Life,
    },
    NeedsLease(Request),
    Leased(Request),
    /// The origin has answered the request, or will refuse it because its lease has ended.
    Answered(Request),
    /// The origin has replied that a single request has created the object.
    Created(Life),
    Verifying(Life),
    Found {
        life: Life,
        is_ours: bool,
    },
    Aborted(Life),
    FoundNothing(Life),
    /// A HEAD has not found an uploaded object, and the record has not changed since.
    Missed(Life),
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Step {
    /// States that the requests of earlier lives have ended.
    WaitOut,
    /// Resumes the recorded upload, or begins one.
    Begin,
    /// Replaces the recorded upload, as after a reply that parts are missing.
    BeginAgain,
    /// A HEAD finds an earlier life, which a single request is to replace.
    PlanSingle,
    /// Records the start of an upload by one request. It needs no HEAD to create the object.
    BeginSingle,
    Start,
    Stage,
    Head,
    TakeLease,
    Send,
    /// The origin sends its throttling reply, and has not carried the request out.
    Throttled,
    /// It sends that reply although it has.
    AppliedAndThrottled,
    GiveBack,
    Report,
    /// A persist asks for another HEAD for an object that is expired or in conflict.
    Recheck,
    /// A put or a persist asks for a HEAD for an uploaded object.
    HeadUploaded,
    ReportVanished,
    Abort,
    EndTombstone,
    /// The leader crashes or stops waiting.
    Stop,
}

pub(super) struct Leader<'a> {
    pub(super) rules: &'a Scenario,
    pub(super) index: usize,
    pub(super) shard: &'a mut Shard,
    pub(super) store: &'a mut Store,
}

impl Leader<'_> {
    pub(super) fn step(&mut self, task: Task, step: Step) -> Option<Task> {
        let (rules, record) = (self.rules, self.shard.record);
        match (step, task) {
            (Step::WaitOut, Task::Idle) => self.shard.wait_out(rules).map(|()| Task::Idle),
            (Step::Begin | Step::BeginAgain, Task::Idle) => self.begin(step == Step::BeginAgain),
            (Step::PlanSingle, Task::Idle) if self.shard.is_due() => {
                let life = self.shard.life;
                Some(Task::Planned { life, replaces: self.shard.earlier(life, self.store.blob?)? })
            }
            (Step::BeginSingle, Task::Idle) => self.begin_single(self.shard.life, 0),
            (Step::BeginSingle, Task::Planned { life, replaces }) => self.begin_single(life, replaces),
            (Step::GiveBack, Task::Created(life)) => {
                self.shard.give_back(rules, self.index);
                Some(Task::Found { life, is_ours: true })
            }
            (Step::Start, Task::Begun { life, upload, replaces }) => {
                self.shard.start_upload(life, upload, replaces).map(|()| Task::Started { life, upload })
            }
            (Step::Stage, Task::Started { life, upload }) => {
                self.store.stage(rules, life, upload).map(|()| Task::Staged { life, upload })
            }
            (Step::Head, _) => self.head(task),
            (Step::TakeLease, Task::NeedsLease(request)) => {
                self.shard.take_lease(rules, self.index, request).map(|()| Task::Leased(request))
            }
            (Step::Send, Task::Leased(request)) => self.send(request),
            (Step::Throttled, Task::Leased(request)) => {
                if rules.has(Mutant::StoreActsAfterThrottling) {
                    self.store.delay(request);
                }
                Some(Task::Answered(request))
            }
            (Step::AppliedAndThrottled, Task::Leased(request)) => self.send(request).map(|_| Task::Answered(request)),
            (Step::GiveBack, Task::Answered(request)) => {
                self.shard.give_back(rules, self.index);
                Some(if let Request::Commit { life, .. } | Request::Put { life, .. } = request {
                    Task::Verifying(life)
                } else {
                    Task::Idle
                })
            }
            (Step::Report, Task::Found { life, is_ours }) => {
                self.shard.report(rules, life, is_ours).map(|()| Task::Idle)
            }
            (Step::Recheck, Task::Idle) if matches!(record, Record::Expired | Record::Conflict) => {
                Some(Task::Verifying(self.shard.life))
            }
            (Step::HeadUploaded, Task::Idle) if record == Record::Uploaded => {
                self.store.lock()?;
                let keeps_record = self.shard.has_pages;
                require(keeps_record || !self.shard.must_wait(rules) || rules.has(Mutant::VanishedIgnoresLeases))?;
                self.store.blob.is_none().then_some(Task::Missed(self.shard.life))
            }
            (Step::ReportVanished, Task::Missed(life)) => self.shard.vanish(rules, life).map(|()| Task::Idle),
            (Step::Abort, Task::Idle) if record == Record::Tombstone => {
                if let Some(upload) = self.shard.upload {
                    self.store.abort(rules, upload);
                } else if rules.has(Mutant::AbortFencesPut) {
                    self.shard.forget_leases();
                }
                Some(Task::Aborted(self.shard.life))
            }
            (Step::EndTombstone, Task::FoundNothing(life)) => {
                self.shard.end_tombstone(rules, life).map(|()| Task::Idle)
            }
            (Step::Stop, _) => Some(self.stop(task)),
            _ => None,
        }
    }

    fn begin(&mut self, is_again: bool) -> Option<Task> {
        require(self.shard.is_due())?;
        let (rules, life, replaces) = (self.rules, self.shard.life, self.shard.upload);
        match replaces {
            Some(upload) if !is_again && self.store.is_open(rules, upload) => {
                return Some(Task::Begun { life, upload, replaces });
            }
            Some(upload) => self.store.abort(rules, upload),
            None => {}
        }
        Some(Task::Begun { life, upload: self.store.begin(rules, life), replaces })
    }

    fn begin_single(&mut self, life: Life, replaces: Life) -> Option<Task> {
        self.shard.start_single(self.rules, life).map(|()| Task::NeedsLease(Request::Put { life, replaces }))
    }

    fn head(&self, task: Task) -> Option<Task> {
        let rules = self.rules;
        if !rules.has(Mutant::HeadIgnoresFolderLock) {
            self.store.lock()?;
        }
        let earlier = |life, mutant| if rules.has(mutant) { None } else { self.shard.earlier(life, self.store.blob?) };
        match (task, self.store.blob) {
            (Task::Staged { life, upload }, None) => {
                Some(Task::NeedsLease(Request::Commit { life, upload, replaces: 0 }))
            }
            (Task::Staged { life, upload }, _)
                if let Some(replaces) = earlier(life, Mutant::EarlierVersionIsConflict) =>
            {
                Some(Task::NeedsLease(Request::Commit { life, upload, replaces }))
            }
            (Task::Verifying(life), _) if earlier(life, Mutant::EarlierVersionIsConflict).is_some() => None,
            (Task::Aborted(life), _) if let Some(found) = earlier(life, Mutant::TombstoneSparesEarlierVersions) => {
                Some(Task::NeedsLease(Request::Delete { life, found }))
            }
            (Task::Staged { life, .. } | Task::Verifying(life), Some(blob)) => {
                Some(Task::Found { life, is_ours: blob.has_version(life) })
            }
            (Task::Aborted(life), Some(blob)) if blob.is_to_delete(rules, life) => {
                Some(Task::NeedsLease(Request::Delete { life, found: life }))
            }
            // The leader reads the leases before the HEAD. A commit may land, and give its lease back, just after it.
            (Task::Aborted(life), _) => {
                let is_last_word = !self.shard.must_wait(rules) || rules.has(Mutant::HeadMayPrecedeEndOfLeases);
                is_last_word.then_some(Task::FoundNothing(life))
            }
            _ => None,
        }
    }

    fn send(&mut self, request: Request) -> Option<Task> {
        self.store.lock()?;
        let before = self.store.blob;
        let has_found_object = self.store.apply(self.rules, request);
        match request {
            Request::Commit { life, .. } if has_found_object && self.rules.has(Mutant::AnyExistingObjectIsSuccess) => {
                Some(Task::Found { life, is_ours: true })
            }
            Request::Put { life, .. }
                if self.store.blob != before || self.rules.has(Mutant::AnyExistingObjectIsSuccess) =>
            {
                Some(Task::Created(life))
            }
            _ => Some(Task::Answered(request)),
        }
    }

    fn stop(&mut self, task: Task) -> Task {
        if let Task::Leased(request) = task {
            self.store.delay(request);
        }
        if self.rules.has(Mutant::GivesBackUnansweredLease) {
            self.shard.give_back(self.rules, self.index);
        }
        self.shard.abandon_lease(self.index);
        Task::Idle
    }
}

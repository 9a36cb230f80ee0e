//! The whole system and its actions.

use super::{
    LEADERS, Life, Request, UploadId, invariants,
    leader::{Leader, Step, Task},
    scenario::{Backend, Mutant, Scenario},
    shard::{Record, Shard},
    store::{Blob, Store},
};
use crate::{Model, require};

/// A reply of the origin, with the shard's count of removals from the miss that asked for it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Fill {
    pub(super) removals: u8,
    pub(super) blob: Blob,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct State {
    pub(super) shard: Shard,
    pub(super) store: Store,
    pub(super) tasks: [Task; LEADERS],
    /// The count of removals in the miss of a reader that the shard has sent to the origin.
    missed: Option<u8>,
    /// A reply on its way to the data node, which later readers may share.
    pub(super) fetched: Option<Fill>,
    pub(super) cached: Option<Fill>,
    /// A stranger has deleted the current life from the origin.
    pub(super) is_robbed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Put,
    PutManual,
    Overwrite,
    OverwriteManual,
    /// An overwrite that lets the replaced upload finish.
    OverwriteAndFinish,
    Persist,
    Delete,
    /// The origin has an object that the shard does not know, and a client deletes it.
    DeleteFound,
    EndHold,
    Postpone,
    Evict,
    Restore,
    Leader(usize, Step),
    LatePart(Life),
    /// With the life that it replaces, or 0.
    LateCommit(UploadId, Life),
    LateDelete(Life),
    LatePut(Life, Life),
    /// A commit that holds the folder's lock completes.
    Link,
    /// The origin's clock passes the end of every lease, and the margin after it.
    LeasesEnd,
    StrangerPuts(Blob),
    StrangerDeletes,
    Miss,
    Fetch,
    Fill,
}

impl State {
    /// Applies `action` regardless of the scenario's bounds. A disabled action may leave the state half changed.
    pub(super) fn apply(&mut self, rules: &Scenario, action: Action) -> Option<()> {
        let Self { shard, store, tasks, .. } = self;
        let before = (shard.record, shard.has_pages);
        match action {
            Action::Put => shard.publish(Record::Pending)?,
            Action::PutManual => shard.publish(Record::Manual)?,
            Action::Overwrite | Action::OverwriteManual => {
                shard.take_over(rules);
                shard.overwrite(
                    rules,
                    if matches!(action, Action::Overwrite) { Record::Pending } else { Record::Manual },
                )?;
                self.is_robbed = false;
            }
            Action::OverwriteAndFinish => shard.overwrite_and_finish(rules)?,
            Action::Persist => shard.record = (shard.record == Record::Manual).then_some(Record::Pending)?,
            Action::Delete => shard.delete(rules)?,
            Action::DeleteFound => {
                require(store.blob.is_none())?;
                shard.delete_found(rules)?;
                if shard.record == Record::Tombstone {
                    store.blob = Some(Blob::Ours { version: shard.life, bytes: shard.life });
                } else {
                    // The first request has removed it, and an unanswered second one is still on its way.
                    store.delay(Request::Delete { life: shard.life, found: shard.life });
                }
            }
            Action::EndHold => shard.end_hold(rules)?,
            Action::Postpone => shard.postpone(rules)?,
            Action::Evict => shard.has_pages &= shard.record != Record::Uploaded,
            Action::Restore => {
                require(*tasks == [Task::Idle; LEADERS])?;
                shard.restore(rules)?;
            }
            Action::Leader(index, step) => {
                tasks[index] = Leader { rules, index, shard, store }.step(tasks[index], step)?;
            }
            Action::LatePart(life) => {
                require(store.late_parts.contains(life.into()))?;
                store.stage(rules, life, life)?;
            }
            Action::LateCommit(upload, replaces) => {
                require(store.late_conditions[usize::from(upload)].contains(replaces.into()))?;
                let request = Request::Commit { life: store.late_commits[usize::from(upload)]?, upload, replaces };
                store.lock()?;
                if rules.backend == Backend::Folder {
                    store.linking = Some(request);
                } else {
                    store.apply(rules, request);
                }
            }
            Action::LateDelete(life) => {
                require(store.late_deletes.contains(life.into()))?;
                store.lock()?;
                store.apply(rules, Request::Delete { life, found: life });
            }
            Action::LatePut(life, replaces) => store.receive_late_put(rules, life, replaces)?,
            Action::Link => {
                let request = store.linking.take()?;
                store.apply(rules, request);
            }
            Action::LeasesEnd => {
                shard.forget_leases();
                store.refuse_late_requests();
                for task in tasks {
                    if let Task::Leased(request) = *task {
                        *task = Task::Answered(request);
                    }
                }
            }
            Action::StrangerPuts(blob) => require(store.blob.replace(blob).is_none())?,
            Action::StrangerDeletes => self.is_robbed |= store.blob.take()?.has_version(shard.life),
            Action::Miss => {
                require(!shard.has_pages && shard.record != Record::Tombstone)?;
                self.missed = Some(shard.removals);
            }
            Action::Fetch => self.fetched = Some(Fill { removals: self.missed.take()?, blob: store.blob? }),
            Action::Fill => {
                let fill = self.fetched.take()?;
                let removals = if rules.has(Mutant::FillTakesNewestRemovals) { shard.removals } else { fill.removals };
                self.cached = Some(Fill { removals, ..fill });
            }
        }
        // The shard refuses the report of a HEAD that preceded a change of the record.
        if before != (self.shard.record, self.shard.has_pages) && !rules.has(Mutant::VanishedIgnoresRevision) {
            self.tasks = self.tasks.map(|task| if matches!(task, Task::Missed(_)) { Task::Idle } else { task });
        }
        self.is_robbed &= self.shard.is_live();
        Some(())
    }
}

impl Model for Scenario {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Step::*;
        let mut actions = vec![Action::Put, Action::Delete, Action::Postpone, Action::Link, Action::LeasesEnd];
        let upload = [Begin, BeginAgain, Start, Stage, Head, TakeLease, Send, GiveBack, Report, Recheck];
        for step in upload.into_iter().chain([Abort, EndTombstone, Stop]) {
            actions.extend((0..LEADERS).map(|index| Action::Leader(index, step)));
        }
        actions.extend((1..=self.lives).flat_map(|life| [Action::LatePart(life), Action::LateDelete(life)]));
        for replaces in 0..if self.has_overwrites { self.lives } else { 1 } {
            actions.extend((0..=self.uploads.max(self.lives)).map(|upload| Action::LateCommit(upload, replaces)));
        }
        actions.extend(self.strangers.iter().copied().map(Action::StrangerPuts));
        if self.has_singles {
            actions
                .extend((0..LEADERS).flat_map(|index| [PlanSingle, BeginSingle].map(|it| Action::Leader(index, it))));
            actions.extend((1..=self.lives).flat_map(|life| (0..life).map(move |it| Action::LatePut(life, it))));
        }
        if self.has_throttling {
            for step in [Throttled, AppliedAndThrottled] {
                actions.extend((0..LEADERS).map(|index| Action::Leader(index, step)));
            }
        }
        let rechecks =
            (0..LEADERS).flat_map(|index| [HeadUploaded, ReportVanished].map(|it| Action::Leader(index, it)));
        let rechecks: Vec<Action> = rechecks.chain([Action::Evict]).collect();
        let optional: [(bool, &[Action]); 9] = [
            (!self.strangers.is_empty(), &[Action::StrangerDeletes]),
            (self.has_holds, &[Action::PutManual, Action::Persist, Action::EndHold]),
            (self.has_reads, &[Action::Evict, Action::Miss, Action::Fetch, Action::Fill]),
            (self.has_restores, &[Action::Restore]),
            (self.has_rechecks, &rechecks),
            (self.has_overwrites, &[Action::Overwrite, Action::Leader(0, WaitOut)]),
            (self.has_overwrites && self.has_holds, &[Action::OverwriteManual]),
            (self.has_successors, &[Action::OverwriteAndFinish]),
            (self.has_found, &[Action::DeleteFound]),
        ];
        actions.extend(optional.into_iter().filter(|(is_on, _)| *is_on).flat_map(|(_, more)| more));
        actions
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        state.apply(self, action)?;
        let lives = state.shard.life + state.shard.successors;
        (state != *before && lives <= self.lives && state.store.begun <= self.uploads).then_some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        invariants::violation(self, state)
    }
}

//! *Tagged versions stay*, and *Whole versions* although a copy brings a retired ID back. `weights.rs` has the holds.
//!
//! Two clients copy the same version into a model, and either may stall at any step. A trainer of this release or of 0.5.0
//! publishes other versions, a user tags and removes, and anyone collects. The head keeps one version and the tagged one.
//! Attempts are numbered as they begin, and that number stands for their revision.

use crate::{Model, check, require};

const COPIERS: usize = 2;
const ATTEMPTS: usize = 4;

const PARTIAL: &str = "the head names a version that lacks its values";
const UNTAGGED: &str = "a version was retired while it had a tag";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    HeadNamesTheAttemptByItsId,
    FoldersLackTheRevision,
    TagsAnyVersion,
    PublishIgnoresTags,
    OldTrainerSwaps,
    OldClientRemoves,
    TagsBeforeTheUpgrade,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Head {
    attempt: Option<usize>,
    current: Option<usize>,
    tagged: Option<usize>,
    has_write_format: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Copier {
    #[default]
    Idle,
    Began(usize),
    Wrote(usize),
    /// It has found all its values.
    Checked(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    head: Head,
    begun: usize,
    is_copy: [bool; ATTEMPTS],
    /// By folder.
    stored: [bool; ATTEMPTS],
    copiers: [Copier; COPIERS],
    /// The folders that a collector has listed, and then the head that it has read.
    listed: Option<([bool; ATTEMPTS], Option<Head>)>,
    is_upgraded: bool,
    /// What the user has tagged and not untagged.
    promised: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    /// The copier's next step.
    Copy(usize),
    Publish,
    OldPublish,
    OldRemove,
    Tag(usize),
    Untag,
    /// The collector's next read.
    Look,
    /// A collector of 0.5.0 compares only IDs.
    Delete {
        folder: usize,
        is_old: bool,
    },
    EndCollection,
    FinishUpgrade,
}

impl State {
    fn begin(&mut self, is_copy: bool) -> Option<usize> {
        *self.is_copy.get_mut(self.begun)? = is_copy;
        self.head.attempt = Some(self.begun);
        self.begun += 1;
        self.head.attempt
    }

    fn has_same_id(&self, one: usize, other: usize) -> bool {
        one == other || self.is_copy[one] && self.is_copy[other]
    }

    const fn refuses_old_clients(&self) -> bool {
        self.head.has_write_format && self.is_upgraded
    }
}

impl Rules {
    fn folder(self, state: &State, attempt: usize) -> usize {
        let first = (0..attempt).find(|other| state.has_same_id(*other, attempt));
        if self == Self::FoldersLackTheRevision { first.unwrap_or(attempt) } else { attempt }
    }

    fn copy(self, state: &mut State, copier: Copier) -> Option<Copier> {
        Some(match copier {
            Copier::Idle => {
                require(state.is_upgraded)?;
                state.head.has_write_format = true;
                Copier::Began(state.begin(true)?)
            }
            Copier::Began(attempt) => {
                state.stored[self.folder(state, attempt)] = true;
                Copier::Wrote(attempt)
            }
            Copier::Wrote(attempt) if state.stored[self.folder(state, attempt)] => Copier::Checked(attempt),
            Copier::Checked(attempt) if self.is_running(state, attempt) => {
                // It replaces a kept version with its ID.
                let replace = |kept: usize| if state.is_copy[kept] { attempt } else { kept };
                (state.head.tagged, state.promised) = (state.head.tagged.map(replace), state.promised.map(replace));
                (state.head.attempt, state.head.current) = (None, Some(attempt));
                Copier::Idle
            }
            Copier::Wrote(_) | Copier::Checked(_) => Copier::Idle,
        })
    }

    fn is_running(self, state: &State, attempt: usize) -> bool {
        let by_id = self == Self::HeadNamesTheAttemptByItsId;
        state.head.attempt.is_some_and(|running| running == attempt || by_id && state.has_same_id(running, attempt))
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Copy, Delete, EndCollection, FinishUpgrade, Look, OldPublish, OldRemove, Publish, Tag, Untag};
        let mut actions = vec![Publish, OldPublish, OldRemove, Untag, Look, EndCollection, FinishUpgrade];
        actions.extend((0..COPIERS).map(Copy).chain((0..ATTEMPTS).map(Tag)));
        actions.extend((0..ATTEMPTS).flat_map(|folder| [false, true].map(|is_old| Delete { folder, is_old })));
        actions
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::Copy(index) => state.copiers[index] = self.copy(&mut state, before.copiers[index])?,
            Action::Publish | Action::OldPublish => {
                let is_old = matches!(action, Action::OldPublish);
                require(!is_old || !before.refuses_old_clients() || *self == Self::OldTrainerSwaps)?;
                let attempt = state.begin(false)?;
                state.stored[attempt] = true;
                (state.head.attempt, state.head.current) = (None, Some(attempt));
                if is_old || *self == Self::PublishIgnoresTags {
                    state.head.tagged = None;
                }
            }
            Action::OldRemove => {
                require(!before.refuses_old_clients() || *self == Self::OldClientRemoves)?;
                state.head = Head::default();
            }
            Action::Tag(attempt) => {
                require(before.is_upgraded || *self == Self::TagsBeforeTheUpgrade)?;
                require(
                    before.head.current == Some(attempt) || *self == Self::TagsAnyVersion && before.stored[attempt],
                )?;
                (state.head.tagged, state.head.has_write_format, state.promised) = (Some(attempt), true, Some(attempt));
            }
            Action::Untag => (state.head.tagged, state.promised) = (None, None),
            Action::Look => {
                state.listed = Some(match before.listed {
                    None => (before.stored, None),
                    Some((folders, head)) => (folders, head.or(Some(before.head))),
                });
            }
            Action::Delete { folder, is_old } => {
                let (folders, Some(head)) = before.listed? else { return None };
                let mut named = [head.attempt, head.current, head.tagged].into_iter().flatten();
                let needs = |it| self.folder(before, it) == folder || is_old && before.has_same_id(it, folder);
                require(folders[folder] && !named.any(needs))?;
                state.stored[folder] = false;
            }
            Action::EndCollection => state.listed = None,
            Action::FinishUpgrade => state.is_upgraded = true,
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.head.tagged != state.promised {
            return Some(UNTAGGED);
        }
        let mut kept = [state.head.current, state.head.tagged].into_iter().flatten();
        kept.find(|attempt| !state.stored[self.folder(state, *attempt)]).map(|_| PARTIAL)
    }
}

#[test]
fn tagged_versions_stay_and_copies_are_whole_whatever_races_them() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 10_000, "only {states} states were reached");
}

#[test]
fn each_guard_of_tags_and_copies_is_needed() {
    for (rules, violation) in [
        (Rules::HeadNamesTheAttemptByItsId, PARTIAL),
        (Rules::FoldersLackTheRevision, PARTIAL),
        (Rules::TagsAnyVersion, PARTIAL),
        (Rules::PublishIgnoresTags, UNTAGGED),
        (Rules::OldTrainerSwaps, UNTAGGED),
        (Rules::OldClientRemoves, UNTAGGED),
        (Rules::TagsBeforeTheUpgrade, UNTAGGED),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}

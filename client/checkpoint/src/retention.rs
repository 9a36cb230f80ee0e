//! Chooses the checkpoints that a prune keeps.
//!
//! A prune passes all folders of a run. They are ranked twice, by step and by the time of their save, because the two
//! orders differ after a trainer has gone back to an earlier step. A folder stays if either order needs it.

use crate::{
    File,
    folder::{CheckpointState, Folder},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

/// Why a folder stays that is neither a checkpoint nor provably a leftover.
pub const NOT_OURS: &str = "it has no .metadata, and files that another program may have saved";

/// The rules of a prune.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct Retention {
    #[doc(hidden)]
    pub count: usize,
    every: Option<u64>,
    grace: Duration,
    #[doc(hidden)]
    pub dry_run: bool,
}

impl Retention {
    /// Keeps the complete checkpoints of the `count` highest steps, and these others:
    ///
    /// - The `count` that were saved last, which have lower steps after a rollback.
    /// - The newest one in the origin, the newest without a TTL, and the newest whose `.metadata` names its parts.
    /// - Of the newer ones whose upload is due, the first and the last, so that uploads finish even if saves are faster.
    /// - The milestones, even broken ones; see [`keep_every`](Self::keep_every).
    /// - Any folder from the newest complete step on, and any that holds a part or the best model of a kept checkpoint.
    /// - Any folder without `.metadata` that has other files than a failed save or an interrupted delete leaves.
    pub const fn last(count: usize) -> Self {
        Self { count, every: None, grace: Duration::from_secs(3600), dry_run: false }
    }

    /// Makes the multiples of `steps` the milestones, or no step if it is 0. By default the milestones are the
    /// checkpoints that Python's `persist_every` or a persist has marked, by the user metadata `milestone=true` of
    /// `.metadata` or by a file `.milestone` beside it.
    pub const fn keep_every(mut self, steps: u64) -> Self {
        self.every = Some(steps);
        self
    }

    /// Sets how long a folder without `.metadata` counts as a save in progress after its last put: an hour by default.
    pub const fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Only reports what would be deleted.
    pub const fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Returns the reason to keep each of `folders`, which ascend by step, or `None` if it is to be deleted.
    #[doc(hidden)]
    pub fn reasons(self, folders: &[Folder], now: SystemTime) -> Vec<Option<&'static str>> {
        let by_step = Newest::of(folders, self.count, |it| Place { saved: None, step: it.checkpoint.step });
        let by_time = Newest::of(folders, self.count, Folder::place_in_time);
        let highest = folders.iter().filter(|it| it.is_complete()).map(|it| it.checkpoint.step).max();
        let is_quiet =
            |stat: &File| stat.modified.is_some_and(|at| now.duration_since(at).unwrap_or_default() >= self.grace);
        let reason = |folder: &Folder| match folder.checkpoint.state {
            CheckpointState::Complete if by_step.has(folder) => Some("it is among the newest"),
            CheckpointState::Complete if by_time.has(folder) => Some("it was saved after a later step"),
            CheckpointState::Complete if self.is_milestone(folder) => Some("it is a milestone"),
            CheckpointState::Complete => by_step.need_for(folder).or_else(|| by_time.need_for(folder)),
            _ if Some(folder.checkpoint.step) >= highest => Some("no later step is complete"),
            CheckpointState::Unavailable if folder.is_archived => Some("the origin has archived it"),
            CheckpointState::Unavailable if folder.has_replaced_part => Some("it is whole in the origin"),
            CheckpointState::Unavailable => Some("only the origin can show whether it is complete"),
            _ if !folder.is_ours => Some(NOT_OURS),
            // Most of it may be intact, and no later step replaces it.
            CheckpointState::Broken if self.is_milestone(folder) => {
                Some("it is a milestone, though broken; repair it, or delete it by its step")
            }
            CheckpointState::Broken if !by_step.has(folder) && !by_time.has(folder) => None,
            CheckpointState::Broken | CheckpointState::Incomplete => {
                if folder.files.iter().all(is_quiet) {
                    None
                } else {
                    Some("it was written recently")
                }
            }
        };
        let mut reasons: Vec<_> = folders.iter().map(reason).collect();
        keep_dependencies(folders, &mut reasons);
        reasons
    }

    fn is_milestone(self, folder: &Folder) -> bool {
        self.every.map_or(folder.is_milestone, |every| folder.checkpoint.step.checked_rem(every) == Some(0))
    }
}

/// The position of a checkpoint in one order, from old to new.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The time of the save, which is compared first. The order by step leaves it out.
    saved: Option<SystemTime>,
    step: u64,
}

impl Folder {
    pub const fn place_in_time(&self) -> Place {
        Place { saved: self.saved, step: self.checkpoint.step }
    }
}

/// The newest complete checkpoints of each kind, in one order.
struct Newest {
    place: fn(&Folder) -> Place,
    oldest_kept: Option<Place>,
    /// The checkpoints that stay however old they are, each with its reason. `None` if the run has none of that kind.
    needed: [(Option<Place>, &'static str); 5],
}

impl Newest {
    fn of(folders: &[Folder], count: usize, place: fn(&Folder) -> Place) -> Self {
        let places = |is_wanted: fn(&Folder) -> bool| -> BTreeSet<Place> {
            folders.iter().filter(|it| it.is_complete() && is_wanted(it)).map(place).collect()
        };
        // Only a copy that is known to load counts, so the cluster's own stays while the origin is down.
        let uploaded = places(|it| it.checkpoint.in_origin).pop_last();
        let mut due = places(|it| it.is_uploading);
        due.retain(|it| Some(*it) > uploaded);
        let needed = [
            (uploaded, "it is the newest in the origin"),
            (due.first().copied(), "it is being uploaded"),
            (due.last().copied(), "it is being uploaded"),
            (places(|it| !it.is_held).pop_last(), "it is the newest without a TTL"),
            (places(|it| it.is_verified).pop_last(), "it is the newest whose .metadata names its files"),
        ];
        Self { place, oldest_kept: places(|_| true).into_iter().rev().take(count).min(), needed }
    }

    /// Whether `folder` is at least as new as the oldest of the `count` newest complete checkpoints.
    fn has(&self, folder: &Folder) -> bool {
        Some((self.place)(folder)) >= self.oldest_kept
    }

    /// Why the newer checkpoints do not replace `folder`.
    fn need_for(&self, folder: &Folder) -> Option<&'static str> {
        self.needed.iter().find(|(place, _)| *place == Some((self.place)(folder))).map(|(_, reason)| *reason)
    }
}

/// Adds the folders that the kept ones need.
fn keep_dependencies(folders: &[Folder], reasons: &mut [Option<&'static str>]) {
    let by_key: BTreeMap<&str, usize> = folders.iter().map(|it| it.checkpoint.key.as_str()).zip(0..).collect();
    let complete = folders.iter().zip(0..).filter(|(it, _)| it.is_complete());
    let by_step: BTreeMap<u64, usize> = complete.map(|(it, index)| (it.checkpoint.step, index)).collect();
    let mut unvisited: Vec<usize> = (0..folders.len()).filter(|index| reasons[*index].is_some()).collect();
    while let Some(kept) = unvisited.pop() {
        let with_parts =
            folders[kept].other_part_folders().map(|key| (by_key.get(key), "it holds a file of a kept checkpoint"));
        let best = folders[kept].best_step.map(|step| (by_step.get(&step), "it has the best model"));
        for (index, reason) in with_parts.chain(best) {
            if let Some(&index) = index.filter(|index| reasons[**index].is_none()) {
                reasons[index] = Some(reason);
                unvisited.push(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::{Checkpoint, Part};
    use quarry_wire::object::ObjectKey;

    const DAY: Duration = Duration::from_secs(86_400);

    /// A letter per step: complete in the `c`luster, in the `o`rigin, `p`ending, with a `h`old, a `m`ilestone, or with
    /// parts that are only `g`uessed; `i`ncomplete, `f`oreign, `b`roken or `u`navailable. A capital was written just now.
    fn run(letters: &str) -> Vec<Folder> {
        let folder = |(step, letter): (u64, char)| {
            let kind = letter.to_ascii_lowercase();
            let state = match kind {
                'i' | 'f' => CheckpointState::Incomplete,
                'b' => CheckpointState::Broken,
                'u' => CheckpointState::Unavailable,
                _ => CheckpointState::Complete,
            };
            let (key, in_origin, detail) = (step.to_string(), matches!(kind, 'o' | 'u'), String::new());
            let mut file = File::listed(ObjectKey::new("a").unwrap());
            file.modified = Some(SystemTime::UNIX_EPOCH + DAY * u32::from(letter != kind));
            let checkpoint = Checkpoint { step, key, state, in_cluster: true, in_origin, bytes: 0, detail };
            Folder {
                checkpoint,
                saved: file.modified,
                files: vec![file],
                note: None,
                parts: Vec::new(),
                best_step: None,
                taken_in_origin: None,
                other_layout: None,
                has_broken_marker: false,
                is_uploading: kind == 'p',
                is_cluster_only: false,
                is_archived: false,
                has_replaced_part: false,
                is_held: kind == 'h',
                is_milestone: kind == 'm',
                is_verified: kind != 'g',
                is_ours: kind != 'f',
            }
        };
        (0..).zip(letters.chars()).map(folder).collect()
    }

    fn kept(count: usize, folders: &[Folder]) -> String {
        kept_by(Retention::last(count), folders)
    }

    fn kept_by(retention: Retention, folders: &[Folder]) -> String {
        let reasons = retention.reasons(folders, SystemTime::UNIX_EPOCH + DAY);
        reasons.iter().map(|reason| if reason.is_some() { 'k' } else { '-' }).collect()
    }

    #[test]
    fn the_newest_complete_uploaded_and_uploading_checkpoints_stay() {
        assert_eq!(kept(2, &run("oooo")), "--kk");
        assert_eq!(kept(1, &run("ooccc")), "-k--k");
        assert_eq!(kept(1, &run("popppcc")), "-kk-k-k");
        assert_eq!(kept(1, &run("cbib")), "kkkk");
        assert_eq!(kept(1, &run("ouc")), "kkk");
    }

    #[test]
    fn leftovers_go_only_below_a_complete_step_and_after_the_grace() {
        assert_eq!(kept(1, &run("ibi")), "kkk");
        assert_eq!(kept(2, &run("iIBcbBci")), "-kkk-kkk");
        assert_eq!(kept(1, &run("BC")), "-k");
        assert_eq!(kept(1, &run("fic")), "k-k");
        let mut undated = run("ic");
        undated[0].files[0].modified = None;
        assert_eq!(kept(1, &undated), "kk");
    }

    #[test]
    fn a_folder_stays_while_a_kept_checkpoint_has_a_part_in_it() {
        let mut folders = run("cccc");
        folders[3].parts.push(Part::any(ObjectKey::new("1/frozen").unwrap()));
        folders[1].parts.push(Part::any(ObjectKey::new("0/frozen").unwrap()));
        assert_eq!(kept(1, &folders), "kk-k");
    }

    #[test]
    fn the_best_model_of_a_kept_checkpoint_stays() {
        let mut folders = run("cccc");
        (folders[2].best_step, folders[3].best_step) = (Some(0), Some(1));
        assert_eq!(kept(1, &folders), "-k-k");
    }

    #[test]
    fn after_a_rollback_the_last_saves_stay_beside_the_highest_steps() {
        assert_eq!(kept(1, &run("cCccc")), "-k--k");
        assert_eq!(kept(2, &run("cCCCccc")), "--kk-kk");
        assert_eq!(kept(1, &run("oOCoo")), "-kk-k");
    }

    #[test]
    fn a_checkpoint_that_expires_or_may_be_half_a_copy_does_not_replace_the_last_sure_one() {
        assert_eq!(kept(1, &run("cchh")), "-k-k");
        assert_eq!(kept(1, &run("ccgg")), "-k-k");
        assert_eq!(kept(1, &run("hhgg")), "-k-k");
        assert_eq!(kept(1, &run("hhh")), "--k");
    }

    #[test]
    fn milestones_stay_unless_another_interval_is_given() {
        let folders = run("cmcmcc");
        assert_eq!(kept(1, &folders), "-k-k-k");
        assert_eq!(kept_by(Retention::last(1).keep_every(4), &folders), "k---kk");
        assert_eq!(kept_by(Retention::last(1).keep_every(0), &folders), "-----k");
        let mut broken = run("bbbcc");
        broken[1].is_milestone = true;
        assert_eq!(kept(1, &broken), "-k--k");
        assert_eq!(kept_by(Retention::last(1).keep_every(2), &broken), "k-k-k");
    }
}

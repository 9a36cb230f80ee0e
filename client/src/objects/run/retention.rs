//! Chooses the checkpoints that a prune keeps. No I/O.

use super::folder::{CheckpointState, Folder};
use crate::objects::types::ObjectStat;
use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

/// The rules of a [prune](super::Run::prune).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct Retention {
    pub(super) count: usize,
    grace: Duration,
    pub(super) dry_run: bool,
}

impl Retention {
    /// Keeps the complete checkpoints of the `count` highest steps, and these others:
    ///
    /// - The newest one in the origin.
    /// - Of the newer ones whose upload is due, the first and the last, so that uploads finish even if saves are faster.
    /// - Any folder from the newest complete step on, and any that holds a part of a kept checkpoint.
    pub const fn last(count: usize) -> Self {
        Self { count, grace: Duration::from_secs(3600), dry_run: false }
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

    /// For each of `folders`, which ascend by step, the reason to keep it.
    pub(super) fn reasons(self, folders: &[Folder], now: SystemTime) -> Vec<Option<&'static str>> {
        let complete = || folders.iter().filter(|it| it.checkpoint.state == CheckpointState::Complete);
        let steps: BTreeSet<u64> = complete().map(|it| it.checkpoint.step).collect();
        let oldest_kept = steps.iter().rev().take(self.count).min().copied();
        // Only a copy that is known to load counts, so the cluster's own stays while the origin is down.
        let uploaded = complete().filter(|it| it.checkpoint.in_origin).map(|it| it.checkpoint.step).max();
        let due =
            || complete().filter(|it| it.is_uploading).map(|it| it.checkpoint.step).filter(|it| Some(*it) > uploaded);
        let uploading = [due().min(), due().max()];
        let is_quiet = |stat: &ObjectStat| {
            stat.modified.is_some_and(|at| now.duration_since(at).unwrap_or_default() >= self.grace)
        };
        let reason = |folder: &Folder| {
            let step = Some(folder.checkpoint.step);
            match folder.checkpoint.state {
                CheckpointState::Complete if step >= oldest_kept => Some("it is among the newest"),
                CheckpointState::Complete if step == uploaded => Some("it is the newest in the origin"),
                CheckpointState::Complete if uploading.contains(&step) => Some("it is being uploaded"),
                CheckpointState::Complete => None,
                _ if step >= steps.last().copied() => Some("no later step is complete"),
                CheckpointState::Unavailable => Some("only the origin can show whether it is complete"),
                CheckpointState::Broken if step < oldest_kept => None,
                CheckpointState::Broken | CheckpointState::Incomplete => {
                    (!folder.files.iter().all(is_quiet)).then_some("it was written recently")
                }
            }
        };
        let mut reasons: Vec<_> = folders.iter().map(reason).collect();
        let mut unvisited: Vec<usize> = (0..folders.len()).filter(|index| reasons[*index].is_some()).collect();
        while let Some(kept) = unvisited.pop() {
            for (index, folder) in folders.iter().enumerate().filter(|_| !folders[kept].borrowed.is_empty()) {
                let start = format!("{}/", folder.checkpoint.key);
                let lends = || folders[kept].borrowed.iter().any(|key| key.as_str().starts_with(&start));
                if reasons[index].is_none() && lends() {
                    reasons[index] = Some("it holds a part of a kept checkpoint");
                    unvisited.push(index);
                }
            }
        }
        reasons
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Checkpoint;
    use quarry_proto::v1;
    use quarry_wire::object::ObjectKey;

    const DAY: Duration = Duration::from_secs(86_400);

    /// A letter per step: complete in the `c`luster, in the `o`rigin, or `p`ending; `i`ncomplete, `b`roken or
    /// `u`navailable. A capital was written just now.
    fn run(letters: &str) -> Vec<Folder> {
        let folder = |(step, letter): (u64, char)| {
            let kind = letter.to_ascii_lowercase();
            let state = match kind {
                'i' => CheckpointState::Incomplete,
                'b' => CheckpointState::Broken,
                'u' => CheckpointState::Unavailable,
                _ => CheckpointState::Complete,
            };
            let (key, in_origin, detail) = (step.to_string(), matches!(kind, 'o' | 'u'), String::new());
            let mut file = ObjectStat::of_origin(ObjectKey::new("a").unwrap(), v1::OriginObject::default());
            file.modified = Some(SystemTime::UNIX_EPOCH + DAY * u32::from(letter != kind));
            let checkpoint = Checkpoint { step, key, state, in_cluster: true, in_origin, bytes: 0, detail };
            Folder { checkpoint, files: vec![file], borrowed: Vec::new(), is_uploading: kind == 'p' }
        };
        (0..).zip(letters.chars()).map(folder).collect()
    }

    fn kept(count: usize, folders: &[Folder]) -> String {
        let reasons = Retention::last(count).reasons(folders, SystemTime::UNIX_EPOCH + DAY);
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
        assert_eq!(kept(2, &run("iIBcbBci")), "-k-k-kkk");
        let mut undated = run("ic");
        undated[0].files[0].modified = None;
        assert_eq!(kept(1, &undated), "kk");
    }

    #[test]
    fn a_folder_stays_while_a_kept_checkpoint_has_a_part_in_it() {
        let mut folders = run("cccc");
        folders[3].borrowed.push(ObjectKey::new("1/frozen").unwrap());
        folders[1].borrowed.push(ObjectKey::new("0/frozen").unwrap());
        assert_eq!(kept(1, &folders), "kk-k");
    }
}

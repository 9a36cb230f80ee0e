//! Keeps a delete by key from taking the origin's last checkpoint while a later one is on its way there.
//!
//! A step's *successors* are the later steps that are not being deleted and whose upload is due or has failed. A
//! *marker* here is a checkpoint's `.metadata`.

use super::{
    durability::Durability,
    folder::Folder,
    names::{is_marker, split, step_folder_of},
    pause_after,
    scanner::RunScanner,
};
use crate::objects::{Objects, error::ObjectError};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// Waits until `keys` can be deleted without taking a checkpoint that the origin still needs.
///
/// While a later step's upload is due, the origin's newest checkpoint stays, and so does the oldest upload after it.
/// An origin that is slower than the saves would otherwise never have one. Steps among `keys` are no successors, so a
/// whole run goes at once.
///
/// # Errors
/// [`ObjectError::AwaitsSuccessor`] after `timeout`, or at once if the origin is down or has refused the later steps.
pub async fn await_successors(objects: &Objects, keys: &[String], timeout: Duration) -> Result<(), ObjectError> {
    if objects.policy().origin.is_none() {
        return Ok(());
    }
    let removed = removed_steps(keys);
    let runs: BTreeSet<&str> = removed.iter().map(|folder| split(folder).0).collect();
    let scanner = RunScanner::new(objects.clone());
    let began = Instant::now();
    for run in runs {
        loop {
            let steps = Box::pin(newest_steps(&scanner, run, &removed)).await?;
            let Some((needed, successors)) = find_needed(&steps) else { break };
            let left = timeout.saturating_sub(began.elapsed());
            let may_arrive = successors.iter().any(|it| it.upload == Upload::Due) && scanner.origin_failure().is_none();
            if left.is_zero() || !may_arrive {
                return Err(ObjectError::AwaitsSuccessor { folder: needed.key.clone(), step: successors[0].number });
            }
            sleep(pause_after(began.elapsed()).min(left)).await;
        }
    }
    Ok(())
}

/// The folders that lose a marker and another file. A marker alone is no removal: torch deletes it to put the next.
pub(super) fn removed_steps(keys: &[String]) -> BTreeSet<&str> {
    let (markers, others): (Vec<&str>, Vec<&str>) = keys.iter().map(String::as_str).partition(|key| is_marker(key));
    let with_marker: BTreeSet<&str> = markers.into_iter().filter_map(step_folder_of).collect();
    others.into_iter().filter_map(step_folder_of).filter(|folder| with_marker.contains(folder)).collect()
}

/// A checkpoint that is in the origin or on its way there.
struct Step {
    number: u64,
    key: String,
    upload: Upload,
    is_removed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Upload {
    Due,
    Failed,
    Done,
}

impl Upload {
    fn of(folder: &Folder) -> Option<Self> {
        match folder.durability() {
            Durability::InOrigin => Some(Self::Done),
            Durability::Uploading => Some(Self::Due),
            _ if folder.has_failed_upload() => Some(Self::Failed),
            _ => None,
        }
    }
}

/// The steps after the newest one that stays in the origin, in ascending order.
async fn newest_steps(scanner: &RunScanner, run: &str, removed: &BTreeSet<&str>) -> Result<Vec<Step>, ObjectError> {
    let mut steps = Vec::new();
    for (number, key) in scanner.folders(run).await?.into_iter().rev() {
        let is_removed = removed.contains(key.as_str());
        // Without a later upload, it has nothing to wait for.
        if is_removed && steps.is_empty() {
            continue;
        }
        match Upload::of(&scanner.folder(number, key.clone()).await?) {
            Some(Upload::Done) if !is_removed => break,
            Some(upload) => steps.push(Step { number, key, upload, is_removed }),
            None => {}
        }
    }
    steps.reverse();
    Ok(steps)
}

/// A removed step that must stay, and the later ones of which one must be uploaded first.
fn find_needed(steps: &[Step]) -> Option<(&Step, Vec<&Step>)> {
    // A step that is to be removed is needed if the origin has it, or if it is the oldest upload.
    let is_needed = |(index, step): &(usize, &Step)| step.is_removed && (*index == 0 || step.upload == Upload::Done);
    let (index, needed) = steps.iter().enumerate().find(is_needed)?;
    let successors: Vec<&Step> = steps[index..].iter().filter(|step| !step.is_removed).collect();
    if successors.is_empty() { None } else { Some((needed, successors)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter per step: in the `o`rigin or `p`ending. A capital is removed.
    fn awaited(letters: &str) -> Option<(u64, Vec<u64>)> {
        let step = |(number, letter): (u64, char)| {
            let upload = if letter.eq_ignore_ascii_case(&'o') { Upload::Done } else { Upload::Due };
            Step { number, key: String::new(), upload, is_removed: letter.is_uppercase() }
        };
        let steps = Vec::from_iter((0..).zip(letters.chars()).map(step));
        find_needed(&steps).map(|(needed, later)| (needed.number, later.iter().map(|it| it.number).collect()))
    }

    #[test]
    fn the_newest_checkpoint_of_the_origin_and_the_next_upload_await_a_later_one() {
        assert_eq!(awaited("Oppp"), Some((0, vec![1, 2, 3])));
        assert_eq!(awaited("PPp"), Some((0, vec![2])));
        assert_eq!(awaited("pOp"), Some((1, vec![2])));
        assert_eq!(["pPp", "OPP", "pO"].map(awaited), [None, None, None]);
    }

    #[test]
    fn a_step_is_removed_if_a_marker_and_another_file_go() {
        let keys = ["a/1/.metadata", "b/step-2/model/.metadata", "b/step-2/model/x", "zarr/0/1", "c/3/a.distcp"];
        let keys = keys.map(String::from);
        assert_eq!(removed_steps(&keys), ["b/step-2"].into());
    }
}

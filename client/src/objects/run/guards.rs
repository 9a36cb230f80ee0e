//! Guards the runs that a copy or a delete changes by key, without a [`Run`](super::Run).

use super::{
    durability::Durability,
    folder::Folder,
    names::{METADATA, PART_SUFFIX, is_marker, is_written_by_save, split, step_folder_of},
    pause_after,
    survey::Survey,
    url_of,
};
use crate::objects::{Objects, error::ObjectError};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Compares runs before and after a change, and warns of one that has lost its last lasting checkpoint.
///
/// It sends no request unless a key lies in the folder of a step. A run that cannot be read causes a
/// warning and no error, because a damaged run must remain deletable.
#[derive(Clone)]
#[must_use]
pub struct RunWatch {
    survey: Survey,
    /// The durability before the change, by the run's prefix.
    before: BTreeMap<String, Result<Durability, ObjectError>>,
    /// The runs in which the keys cover whole steps, and not only single files.
    with_whole_steps: BTreeSet<String>,
}

impl RunWatch {
    /// Examines the runs in which `keys` are about to be replaced or deleted.
    pub async fn begin(objects: &Objects, keys: &[String]) -> Self {
        let survey = Survey::new(objects.clone());
        let mut before = BTreeMap::new();
        for (run, keys) in by_run(keys) {
            // A save that is written file by file must not list its run for each file.
            if keys.iter().any(|key| is_marker(key)) || survey.may_have_any(markers_above(&keys)).await {
                before.insert(run.to_owned(), Box::pin(durability(&survey, run)).await);
            }
        }
        let with_whole_steps = removed_steps(keys).into_iter().map(|step| split(step).0.to_owned()).collect();
        Self { survey, before, with_whole_steps }
    }

    /// Returns the warnings after a copy or a sync.
    pub async fn after_copy(&self) -> Vec<String> {
        self.warnings(&BTreeSet::new()).await
    }

    /// Returns the warnings after a delete or a move. Removing all steps of a run causes none.
    pub async fn after_removal(&self) -> Vec<String> {
        self.warnings(&self.with_whole_steps).await
    }

    async fn warnings(&self, may_be_emptied: &BTreeSet<String>) -> Vec<String> {
        let mut warnings = Vec::new();
        for (run, before) in &self.before {
            if before.as_ref().is_ok_and(|before| *before < Durability::InCluster) {
                continue;
            }
            let url = url_of(self.survey.objects(), run);
            match (before, &Box::pin(durability(&self.survey, run)).await) {
                (_, Ok(Durability::Missing)) if may_be_emptied.contains(run) => {}
                (Ok(before), Ok(after)) => warnings.extend(before.warning(*after, &url)),
                (Err(error), _) | (_, Err(error)) => {
                    warnings.push(format!("cannot check that the run {url} keeps a checkpoint: {error}"));
                }
            }
        }
        warnings
    }
}

/// The keys that may be files of checkpoints, by the prefix of their run. A folder's number alone does not make a run,
/// because data sets have such folders by the thousand.
fn by_run(keys: &[String]) -> BTreeMap<&str, Vec<&str>> {
    let mut runs: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for key in keys {
        let Some(folder) = step_folder_of(key) else { continue };
        let (run, step) = split(folder);
        let name = &key[folder.len() + 1..];
        let is_only_a_number = step.starts_with(|it: char| it.is_ascii_digit());
        if !is_only_a_number || is_marker(name) || name.ends_with(PART_SUFFIX) || is_written_by_save(name) {
            runs.entry(run).or_default().push(key);
        }
    }
    runs
}

/// The markers of which one exists if one of `keys` belongs to a finished save.
fn markers_above(keys: &[&str]) -> Vec<String> {
    let mut markers = BTreeSet::new();
    for key in keys {
        markers.extend(step_folder_of(key).map(|step| format!("{step}/{METADATA}")));
        if key.ends_with(PART_SUFFIX) {
            let folder = split(key).0;
            markers.extend([format!("{folder}{METADATA}"), format!("{folder}__0{METADATA}")]);
        }
    }
    markers.into_iter().collect()
}

/// Examines the steps from the highest down, until one is as durable as the namespace allows.
async fn durability(survey: &Survey, run: &str) -> Result<Durability, ObjectError> {
    let has_origin = survey.objects().policy().origin.is_some();
    let highest = if has_origin { Durability::InOrigin } else { Durability::InCluster };
    let mut found = Durability::Missing;
    for (step, key) in survey.folders(run).await?.into_iter().rev() {
        found = found.max(survey.folder(step, key).await?.durability());
        if found >= highest {
            break;
        }
    }
    Ok(found)
}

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
    let survey = Survey::new(objects.clone());
    let began = Instant::now();
    for run in runs {
        loop {
            let steps = Box::pin(newest_steps(&survey, run, &removed)).await?;
            let Some((needed, successors)) = find_needed(&steps) else { break };
            let left = timeout.saturating_sub(began.elapsed());
            let may_arrive = successors.iter().any(|it| it.upload == Upload::Due) && survey.origin_failure().is_none();
            if left.is_zero() || !may_arrive {
                return Err(ObjectError::AwaitsSuccessor { folder: needed.key.clone(), step: successors[0].number });
            }
            sleep(pause_after(began.elapsed()).min(left)).await;
        }
    }
    Ok(())
}

/// The folders that lose a marker and another file. A marker alone is no removal: torch deletes it to put the next.
fn removed_steps(keys: &[String]) -> BTreeSet<&str> {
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
async fn newest_steps(survey: &Survey, run: &str, removed: &BTreeSet<&str>) -> Result<Vec<Step>, ObjectError> {
    let mut steps = Vec::new();
    for (number, key) in survey.folders(run).await?.into_iter().rev() {
        let is_removed = removed.contains(key.as_str());
        // Without a later upload, it has nothing to wait for.
        if is_removed && steps.is_empty() {
            continue;
        }
        match Upload::of(&survey.folder(number, key.clone()).await?) {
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
    fn keys_show_their_runs_and_the_steps_that_go_whole() {
        let keys = ["a/1/.metadata", "b/step-2/model/.metadata", "b/step-2/model/x", "zarr/0/1", "c/3/a.distcp"];
        let keys = keys.map(String::from);
        assert_eq!(Vec::from_iter(by_run(&keys).into_keys()), ["a/", "b/", "c/"]);
        assert_eq!(removed_steps(&keys), ["b/step-2"].into());
    }
}

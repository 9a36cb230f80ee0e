//! Deletes the steps that the caller names: one, or all after one.
//!
//! This implements `Run::delete` and `Run::rewind`.
//!
//! Both scan the run, refuse a delete that would break a checkpoint that stays, and pass a plan to `Pruner`. The plan
//! has each folder with the reason to keep it, or with `None` to delete it. A checkpoint's *parts* are the files that
//! it needs to load, and some may lie in the folder of another step.

use super::{
    prune::{Pruned, Pruner, Pruning},
    scanner::RunScanner,
    url_of,
};
use crate::{
    boxed,
    objects::{ObjectError, Objects},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quarry_checkpoint::{
    durability::loss_warning,
    folder::{Checkpoint, Folder},
    names::STAGE_SUFFIX,
    retention::NOT_OURS,
};
use quarry_wire::object::ObjectKey;
use std::collections::BTreeSet;

const READS_AT_ONCE: usize = 8;

/// The options of [`Run::delete`](super::Run::delete) and [`Run::rewind`](super::Run::rewind).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[must_use]
pub struct Removal {
    dry_run: bool,
}

impl Removal {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Only reports what would be deleted.
    pub const fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }
}

/// Deletes the whole folder of `step`, whichever program wrote its files.
#[boxed]
pub(super) async fn delete(
    objects: &Objects,
    prefix: &str,
    step: u64,
    removal: Removal,
) -> Result<Vec<Pruned>, ObjectError> {
    let scanner = RunScanner::new(objects.clone());
    let folders = scanner.all(prefix).await?;
    let has_step = |folder: &Folder| folder.checkpoint.step == step;
    if !folders.iter().any(has_step) {
        // Nothing is left to delete, unless the origin has not answered: it may have the step.
        return scanner.origin_failure().map_or(Ok(Vec::new()), Err);
    }
    // An interrupted persist of release 0.4.0 left `step-N.persisting` beside `step-N`. The two count as one, and both are deleted.
    // Different names with one number, such as `step-1` and `step_1`, are ambiguous.
    let final_keys: BTreeSet<&str> =
        folders.iter().filter(|it| has_step(it)).map(|it| it.checkpoint.key.trim_end_matches(STAGE_SUFFIX)).collect();
    if final_keys.len() > 1 {
        let found =
            format!("{step} in {}; delete the one you mean by its path", Vec::from_iter(final_keys).join(" and "));
        return Err(ObjectError::invalid("the step", "that of one folder", found));
    }
    check_not_needed(&folders, has_step)?;

    let warning = loss_warning(&folders, has_step, &url_of(objects, prefix));
    let plan = folders.into_iter().filter(has_step).map(|folder| (folder, None));
    let pruner = Pruner::on_request(objects, &scanner, removal.dry_run).with_foreign_files();
    let results = with_warning(pruner.run(plan.collect()).await, warning);

    // The origin may have files in the folder even if the cluster has uploaded none, up to a whole older save.
    let unseen = |error| format!("the origin did not answer, and keeps any files that it has of step {step}: {error}");
    Ok(with_warning(results, scanner.origin_failure().map(unseen)))
}

/// Deletes the folders after `step`. One that is neither a checkpoint nor the leftover of a save or delete (not
/// `is_ours`) may be another program's, and stays with a warning.
#[boxed]
pub(super) async fn rewind(
    objects: &Objects,
    prefix: &str,
    step: u64,
    removal: Removal,
) -> Result<Vec<Pruned>, ObjectError> {
    // A later step that only the origin has would be the next one to resume from.
    let objects = &objects.with_options((*objects.options).clone().cluster_only(false));
    let scanner = RunScanner::new(objects.clone());
    let folders = scanner.all(prefix).await?;
    if let Some(error) = scanner.origin_failure() {
        return Err(error);
    }
    // A mistyped step must not cost the run all its checkpoints.
    let kept = complete(&folders, step)?;
    let is_later = |folder: &Folder| folder.checkpoint.step > step;
    check_not_needed(&folders, is_later)?;
    if !kept.checkpoint.in_cluster && folders.iter().any(is_later) {
        check_readable(objects, kept).await?;
    }
    let warning = loss_warning(&folders, |it| is_later(it) && it.is_ours, &url_of(objects, prefix));
    let plan = folders.into_iter().filter(is_later).map(|folder| {
        let reason = if folder.is_ours { None } else { Some(NOT_OURS) };
        (folder, reason)
    });
    let mut results = Pruner::on_request(objects, &scanner, removal.dry_run).run(plan.collect()).await;
    for pruned in &mut results {
        if let Ok(Pruning::Kept(why)) = pruned.result {
            pruned.warn(format!("{} stays: {why}", pruned.checkpoint.key));
        }
    }
    Ok(with_warning(results, warning))
}

/// Reads a byte of each part. No listing shows the archives of S3's Intelligent-Tiering, or a disabled encryption key.
#[boxed]
async fn check_readable(objects: &Objects, folder: &Folder) -> Result<(), ObjectError> {
    let mut reads = Vec::new();
    for part in &folder.parts {
        reads.push(read_first_byte(objects, &part.key));
    }
    stream::iter(reads).buffer_unordered(READS_AT_ONCE).try_collect().await
}

#[boxed]
async fn read_first_byte(objects: &Objects, key: &ObjectKey) -> Result<(), ObjectError> {
    let object = objects.open(key).await?.ok_or_else(|| ObjectError::NotFound { key: key.clone() })?;
    object.read(0..1).await.map(drop)
}

/// Attaches a warning about the whole call to the first folder that is deleted.
fn with_warning(mut results: Vec<Pruned>, warning: Option<String>) -> Vec<Pruned> {
    if let Some(warning) = warning
        && let Some(deleted) = results.iter_mut().find(|it| matches!(it.result, Ok(Pruning::Deleted)))
    {
        deleted.warn(warning);
    }
    results
}

/// Returns the first complete checkpoint of `step`, or an error that names the nearest complete step.
pub(super) fn complete(folders: &[Folder], step: u64) -> Result<&Folder, ObjectError> {
    let complete = || folders.iter().filter(|it| it.is_complete());
    complete().find(|it| it.checkpoint.step == step).ok_or_else(|| {
        let nearest = complete().map(|it| it.checkpoint.step).min_by_key(|it| it.abs_diff(step));
        let hint = nearest.map_or_else(|| "the run has none".to_owned(), |it| format!("the nearest is {it}"));
        let found = folders.iter().map(|it| &it.checkpoint).find(|it| it.step == step);
        let why = found.map(|Checkpoint { state, detail, .. }| format!(", which is {} ({detail})", state.name()));
        let why = why.unwrap_or_default();
        ObjectError::invalid("the step", "that of a complete checkpoint", format_args!("{step}{why}; {hint}"))
    })
}

/// Fails if a folder that is to be deleted holds a part of a complete checkpoint that stays.
fn check_not_needed(folders: &[Folder], is_deleted: impl Fn(&Folder) -> bool) -> Result<(), ObjectError> {
    let deleted_keys: BTreeSet<&str> =
        folders.iter().filter(|it| is_deleted(it)).map(|it| it.checkpoint.key.as_str()).collect();
    for folder in folders.iter().filter(|it| !is_deleted(it) && it.is_complete()) {
        if let Some(needed) = folder.other_part_folders().find(|needed| deleted_keys.contains(needed)) {
            let found = format!("{needed}, which {} needs", folder.checkpoint.key);
            return Err(ObjectError::invalid("the folder", "free of files of other checkpoints", found));
        }
    }
    Ok(())
}

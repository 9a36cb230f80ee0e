//! Deletes the steps that the caller names: one, or all after one.
//!
//! This implements `Run::delete` and `Run::rewind`.

use super::{
    durability::Durability,
    folder::{Checkpoint, Folder},
    names::STAGE_SUFFIX,
    prune::{FOREIGN, Pruned, Pruner, Pruning},
    scanner::RunScanner,
    url_of,
};
use crate::{
    boxed,
    objects::{Objects, error::ObjectError},
};
use std::collections::BTreeSet;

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

#[boxed]
pub(super) async fn delete(
    objects: &Objects,
    prefix: &str,
    step: u64,
    removal: Removal,
) -> Result<Vec<Pruned>, ObjectError> {
    let scanner = RunScanner::new(objects.clone());
    let folders = scanner.all(prefix).await?;
    let is_named = |folder: &Folder| folder.checkpoint.step == step;
    if !folders.iter().any(is_named) {
        return scanner.origin_failure().map_or(Ok(Vec::new()), Err);
    }
    let homes: BTreeSet<&str> =
        folders.iter().filter(|it| is_named(it)).map(|it| it.checkpoint.key.trim_end_matches(STAGE_SUFFIX)).collect();
    if homes.len() > 1 {
        let found = format!("{step} in {}; delete the one you mean by its path", Vec::from_iter(homes).join(" and "));
        return Err(ObjectError::invalid("the step", "that of one folder", found));
    }
    refuse_lenders(&folders, is_named)?;
    let warning = loss_warning(&folders, is_named, &url_of(objects, prefix));
    let plan = folders.into_iter().filter(is_named).map(|folder| (folder, None));
    let pruner = Pruner::on_request(objects, &scanner, removal.dry_run).with_foreign_files();
    Ok(with_warning(pruner.run(plan.collect()).await, warning))
}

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
    scanner.origin_failure().map_or(Ok(()), Err)?;
    // A mistyped step must not cost the run all its checkpoints.
    complete(&folders, step)?;
    let is_later = |folder: &Folder| folder.checkpoint.step > step;
    refuse_lenders(&folders, is_later)?;
    let warning = loss_warning(&folders, |it| is_later(it) && it.is_ours, &url_of(objects, prefix));
    let plan = folders.into_iter().filter(is_later).map(|folder| {
        let reason = if folder.is_ours { None } else { Some(FOREIGN) };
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

/// A warning if the checkpoints that stay are less durable than one that `goes`. Deleting the only one causes none.
fn loss_warning(folders: &[Folder], goes: impl Fn(&Folder) -> bool, url: &str) -> Option<String> {
    match Durability::of_run(folders.iter().filter(|it| !goes(it))) {
        Durability::Missing => None,
        after => Durability::of_run(folders).warning(after, url),
    }
}

/// Attaches a warning about the whole run to the first folder that is deleted.
fn with_warning(mut results: Vec<Pruned>, warning: Option<String>) -> Vec<Pruned> {
    if let Some(warning) = warning
        && let Some(deleted) = results.iter_mut().find(|it| matches!(it.result, Ok(Pruning::Deleted)))
    {
        deleted.warn(warning);
    }
    results
}

/// The first complete checkpoint of `step`.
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

/// Fails if a folder that `goes` holds a part of a complete checkpoint that stays.
pub(super) fn refuse_lenders(folders: &[Folder], goes: impl Fn(&Folder) -> bool) -> Result<(), ObjectError> {
    let going: BTreeSet<&str> = folders.iter().filter(|it| goes(it)).map(|it| it.checkpoint.key.as_str()).collect();
    for folder in folders.iter().filter(|it| !goes(it) && it.is_complete()) {
        if let Some(lender) = folder.lenders().find(|lender| going.contains(lender)) {
            let found = format!("{lender}, which {} needs", folder.checkpoint.key);
            return Err(ObjectError::invalid("the folder", "free of parts of other checkpoints", found));
        }
    }
    Ok(())
}

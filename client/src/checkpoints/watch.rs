//! Notices when a copy or a delete by key has left a run without a checkpoint that lasts.
//!
//! The commands and Python call `begin` before the change, and show the warnings after it. A checkpoint *lasts* if it
//! loads and no TTL will end it. Its *parts* are its data files, and its marker is the `.metadata` that refers to them.

use super::{scanner::RunScanner, url_of};
use crate::objects::{ObjectError, ObjectStat, Objects};
use quarry_checkpoint::{
    durability::Durability,
    keys::{by_run, lone_parts, markers_above, removed_steps},
    names::{is_marker, split},
};
use quarry_wire::object::ObjectKey;
use std::collections::{BTreeMap, BTreeSet};

/// Compares runs before and after a change, and warns of one that has lost its last lasting checkpoint.
///
/// It sends no request unless a key lies in the folder of a step. A run that cannot be read causes a warning and no
/// error, because a damaged run must remain deletable.
#[derive(Clone)]
#[must_use]
pub struct RunWatch {
    scanner: RunScanner,
    /// The runs that had a lasting checkpoint or could not be read, by their prefixes.
    runs: BTreeMap<String, Result<Before, ObjectError>>,
    /// The runs in which the keys cover whole steps, and not only single files.
    with_whole_steps: BTreeSet<String>,
}

/// A run before the change.
#[derive(Clone)]
struct Before {
    durability: Durability,
    /// The parts that may change without their marker. A marker in the origin names no versions that would show it.
    lone_parts: Vec<ObjectStat>,
}

impl RunWatch {
    /// Examines the runs in which `keys` are about to be replaced or deleted.
    pub async fn begin(objects: &Objects, keys: &[String]) -> Self {
        let scanner = RunScanner::new(objects.clone());
        let mut runs = BTreeMap::new();
        for (run, keys) in by_run(keys) {
            if let Some(before) = Box::pin(examine(&scanner, run, &keys)).await.transpose() {
                runs.insert(run.to_owned(), before);
            }
        }
        let with_whole_steps = removed_steps(keys).into_iter().map(|step| split(step).0.to_owned()).collect();
        Self { scanner, runs, with_whole_steps }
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
        for (run, before) in &self.runs {
            let url = url_of(self.scanner.objects(), run);
            let parts = before.as_ref().map_or(&[][..], |before| &before.lone_parts);
            match (before, &Box::pin(self.durability_after(run, parts)).await) {
                (_, Ok(Durability::Missing)) if may_be_emptied.contains(run) => {}
                (Ok(before), Ok(after)) => warnings.extend(before.durability.warning(*after, &url)),
                (Err(error), _) | (_, Err(error)) => {
                    warnings.push(format!("cannot check that the run {url} keeps a checkpoint: {error}"));
                }
            }
        }
        warnings
    }

    async fn durability_after(&self, run: &str, parts: &[ObjectStat]) -> Result<Durability, ObjectError> {
        let versions: BTreeMap<_, _> = parts.iter().map(|part| (&part.key, part.version)).collect();
        let now = self.scanner.existing(versions.keys().map(ToString::to_string).collect()).await?;
        let replaced = now.into_iter().filter(|part| versions.get(&part.key) != Some(&part.version));
        let replaced = replaced.map(|part| part.key).collect();
        durability(&self.scanner, run, &replaced).await
    }
}

/// `None` if a change of `keys` cannot cost the run a checkpoint that lasts.
async fn examine(scanner: &RunScanner, run: &str, keys: &[&str]) -> Result<Option<Before>, ObjectError> {
    // A save that is written file by file must not list its run for each file.
    if !keys.iter().any(|key| is_marker(key)) && scanner.existing(markers_above(keys)).await?.is_empty() {
        return Ok(None);
    }
    let durability = durability(scanner, run, &BTreeSet::new()).await?;
    if durability < Durability::InCluster {
        return Ok(None);
    }
    Ok(Some(Before { durability, lone_parts: scanner.existing(lone_parts(keys)).await? }))
}

/// Examines the steps from the highest down, until one is as durable as the namespace allows.
async fn durability(
    scanner: &RunScanner,
    run: &str,
    replaced: &BTreeSet<ObjectKey>,
) -> Result<Durability, ObjectError> {
    let has_origin = scanner.objects().policy().origin.is_some();
    let highest = if has_origin { Durability::InOrigin } else { Durability::InCluster };
    let mut best = Durability::Missing;
    for (step, key) in scanner.folders(run).await?.into_iter().rev() {
        let folder = scanner.folder(step, key).await?;
        if !folder.parts.iter().any(|part| replaced.contains(&part.key)) {
            best = best.max(folder.durability());
        }
        if best >= highest {
            break;
        }
    }
    Ok(best)
}

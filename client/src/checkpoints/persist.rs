//! Uploads one checkpoint on request, for `Run::persist`.
//!
//! A checkpoint with upload mode never changes its mode in place. Its `.metadata` changes last, so a persist may be
//! interrupted anywhere, and the next one continues. The checkpoint's *parts* are the files that its `.metadata` refers to.

use super::{rewind::complete, scanner::RunScanner};
use crate::{
    boxed,
    objects::{ObjectError, ObjectOptions, Objects, requests::shards::Query},
};
use quarry_checkpoint::{
    folder::{Checkpoint, Folder, metadata_key},
    marks::MILESTONE,
};
use quarry_wire::object::{ObjectKey, UploadMode, UploadState};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

#[boxed]
pub(super) async fn persist(
    objects: &Objects,
    prefix: &str,
    step: u64,
    timeout: Duration,
) -> Result<Checkpoint, ObjectError> {
    if objects.policy().origin.is_none() {
        return Err(ObjectError::invalid("the namespace", "one with an origin to upload to", "none"));
    }
    let objects = &objects.with_options(ObjectOptions { timeout: objects.options.timeout, ..ObjectOptions::new() });
    let scanner = &RunScanner::new(objects.clone());
    let folders = scanner.all(prefix).await?;
    let folder = complete(&folders, step).map_err(|error| scanner.origin_failure().unwrap_or(error))?;
    let metadata = metadata_key(&folder.checkpoint.key)?;
    let mut files: BTreeSet<ObjectKey> = folder.parts.iter().map(|part| part.key.clone()).collect();
    let start = if folder.is_cluster_only { Query::PersistNever } else { Query::Persist };

    if folder.is_cluster_only {
        // The puts did not ask the origin whether their keys are free.
        if let Some(error) = scanner.origin_failure() {
            return Err(error);
        }
        if let Some(key) = folder.taken_in_origin.clone() {
            return Err(ObjectError::Exists { key, version: None });
        }
        let never = folder.files.iter().filter(|file| file.state == Some(UploadState::Never) && file.key != metadata);
        files.extend(never.map(|file| file.key.clone()));
        // A marker fails if one of its parts still has the mode never.
        for result in objects.persist_by(start, &Vec::from_iter(files.clone()), Duration::ZERO).await {
            match result {
                Ok(_) | Err(ObjectError::UploadTimeout { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if !folder.is_milestone {
            files.insert(Box::pin(mark_as_milestone(objects, folder)).await?);
        }
    }

    let began = Instant::now();
    let is_marker = folder.files.iter().any(|file| file.key == metadata && file.is_marker);
    let files = Vec::from_iter(files);
    // A marker goes first, so that the cluster finishes after a timeout. Any other `.metadata` would overtake its parts.
    for keys in if is_marker { [vec![metadata], files] } else { [files, vec![metadata]] } {
        for result in objects.persist_by(start, &keys, timeout.saturating_sub(began.elapsed())).await {
            result?;
        }
    }
    Ok(Box::pin(scanner.folder(step, folder.checkpoint.key.clone())).await?.checkpoint)
}

/// Puts the file of the mark, with as many copies as the checkpoint has, and returns its key.
async fn mark_as_milestone(objects: &Objects, folder: &Folder) -> Result<ObjectKey, ObjectError> {
    let copies = folder.files.iter().map(|file| file.copies).max().filter(|copies| *copies > 0);
    let objects = objects.with_options(ObjectOptions { copies, ..(*objects.options).clone() }.upload(UploadMode::Auto));
    Ok(objects.put(format!("{}/.{MILESTONE}", folder.checkpoint.key), "").await?.key)
}

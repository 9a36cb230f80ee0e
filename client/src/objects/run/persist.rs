//! Uploads one checkpoint on request, for `Run::persist`.
//!
//! An object's upload mode is fixed, and a checkpoint's bytes name its parts. A checkpoint with mode never is therefore
//! written again under the same keys. A copy in a second folder keeps the step complete meanwhile, so a persist may be
//! interrupted anywhere, and the next one continues.
//!
//! That second folder, `step-N.persisting`, is the *stage*. The checkpoint's *parts* are the files that its `.metadata`
//! refers to.

use super::{
    folder::{Checkpoint, Folder, metadata_key},
    marks::{MILESTONE, missing_marks},
    names::{SAVED_MS, STAGE_SUFFIX},
    prune::{Pruner, Pruning},
    rewind::{check_not_needed, complete},
    scanner::RunScanner,
};
use crate::{
    boxed,
    error::CallError,
    objects::{Objects, error::ObjectError, options::ObjectOptions, types::ObjectStat},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quarry_wire::{
    object::{Metadata, Named, ObjectKey, UploadMode},
    units::millis,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};
use tokio::time::Instant;

const COPIES_AT_ONCE: usize = 4;

struct FolderCopier<'a> {
    objects: &'a Objects,
    scanner: &'a RunScanner,
    step: u64,
}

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
    // A folder sorts before its stage.
    let mut folder = complete(&folders, step).map_err(|error| scanner.origin_failure().unwrap_or(error))?.clone();
    let final_key = folder.checkpoint.key.trim_end_matches(STAGE_SUFFIX).to_owned();
    let stage = format!("{final_key}{STAGE_SUFFIX}");
    let copier = FolderCopier { objects, scanner, step };
    if folder.checkpoint.key == final_key && folder.is_cluster_only {
        // The copy back from the stage deletes this folder first. So check now that the origin answers, that no other
        // checkpoint needs the folder, and that its keys are free in the origin.
        if let Some(error) = scanner.origin_failure() {
            return Err(error);
        }
        check_not_needed(&folders, |it| it.checkpoint.key == final_key)?;
        if let Some(key) = folder.taken_in_origin.clone() {
            return Err(ObjectError::Exists { key, version: None });
        }
        folder = Box::pin(copier.copy(&folder, &stage, UploadMode::Never)).await?;
    }
    if folder.checkpoint.key == stage {
        folder = Box::pin(copier.copy(&folder, &final_key, UploadMode::Auto)).await?;
    }
    Box::pin(copier.clear(&stage)).await?;
    let began = Instant::now();
    let metadata = metadata_key(&final_key)?;
    let is_marker = folder.files.iter().any(|file| file.key == metadata && file.is_marker);
    let parts = folder.parts.iter().map(|part| part.key.clone()).collect();
    // A marker goes first, so that the cluster finishes after a timeout. Any other `.metadata` would overtake its parts.
    for keys in if is_marker { [vec![metadata], parts] } else { [parts, vec![metadata]] } {
        for result in objects.persist(&keys, timeout.saturating_sub(began.elapsed())).await {
            result?;
        }
    }
    Ok(Box::pin(scanner.folder(step, final_key)).await?.checkpoint)
}

impl FolderCopier<'_> {
    async fn clear(&self, key: &str) -> Result<(), ObjectError> {
        let folder = Box::pin(self.scanner.folder(self.step, key.to_owned())).await?;
        if folder.files.is_empty() {
            return Ok(());
        }
        match Pruner::on_request(self.objects, self.scanner, false).delete(&folder).await? {
            Pruning::Deleted => Ok(()),
            other => Err(CallError::Deadline { last: format!("{key} is not deleted: {}", other.why()) }.into()),
        }
    }

    /// Replaces the folder `target` with a copy of `source`, which is complete when this returns.
    async fn copy(&self, source: &Folder, target: &str, upload: UploadMode) -> Result<Folder, ObjectError> {
        Box::pin(self.clear(target)).await?;
        if let Err(error) = Box::pin(self.copy_files(source, target, upload)).await {
            // Half a stage only takes room. If it stays, the next persist or prune deletes it.
            if upload == UploadMode::Never {
                Box::pin(self.clear(target)).await.ok();
            }
            return Err(error);
        }
        let copy = Box::pin(self.scanner.folder(self.step, target.to_owned())).await?;
        complete(std::slice::from_ref(&copy), self.step).cloned()
    }

    /// Copies the files of `source`, and last its `.metadata`, as a marker that names the copies and is a milestone.
    async fn copy_files(&self, source: &Folder, target: &str, upload: UploadMode) -> Result<(), ObjectError> {
        let metadata = metadata_key(&source.checkpoint.key)?;
        let parts: BTreeSet<&ObjectKey> = source.parts.iter().map(|part| &part.key).collect();
        let renamed = |key: &ObjectKey| format!("{target}{}", &key.as_str()[source.checkpoint.key.len()..]);
        // The marker starts the uploads of the parts, so an interrupted copy leaves none in the origin.
        let upload_of_parts = if upload == UploadMode::Auto { UploadMode::Manual } else { upload };
        let mut calls = Vec::new();
        for file in source.files.iter().filter(|file| file.key != metadata) {
            let mode = if parts.contains(&file.key) { upload_of_parts } else { upload };
            let options = self.options_like(file).upload(mode);
            calls.push(Box::pin(self.copy_file(file, renamed(&file.key), options)));
        }
        let copies: BTreeMap<ObjectKey, Named> =
            stream::iter(calls).buffer_unordered(COPIES_AT_ONCE).try_collect().await?;
        // The parts in other folders stay where they are.
        let mut named: Vec<Named> = source
            .parts
            .iter()
            .filter_map(|part| copies.get(&part.key).cloned().or_else(|| Some((part.key.clone(), part.version?))))
            .collect();
        let marker = source.files.iter().find(|file| file.key == metadata);
        let marker = marker.ok_or_else(|| ObjectError::NotFound { key: metadata.clone() })?;
        let saved = source.saved.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or_default();
        let saved = millis(saved).to_string();
        let mut pairs: BTreeMap<&str, &str> = marker.metadata.iter().collect();
        pairs.extend([(MILESTONE, "true"), (SAVED_MS, &saved)]);
        let pairs = Metadata::new(pairs).map_err(|error| ObjectError::invalid("the metadata", "shorter", error))?;
        let name_of = |file: &ObjectStat| file.key.as_str()[source.checkpoint.key.len() + 1..].to_owned();
        for name in missing_marks(&pairs, &Vec::from_iter(source.files.iter().map(name_of))) {
            let copies = Some(marker.copies).filter(|copies| *copies > 0);
            let options = ObjectOptions { copies, ..(*self.objects.options).clone() }.upload(upload_of_parts);
            let mark = Box::pin(self.objects.with_options(options).put(format!("{target}/{name}"), "")).await?;
            named.extend(mark.version.map(|version| (mark.key, version)));
        }
        let options = self.options_like(marker).upload(upload).metadata(pairs).after(named);
        Box::pin(self.copy_file(marker, renamed(&metadata), options)).await.map(drop)
    }

    fn options_like(&self, file: &ObjectStat) -> ObjectOptions {
        ObjectOptions {
            copies: Some(file.copies).filter(|copies| *copies > 0),
            content_type: file.content_type.clone().unwrap_or_default(),
            metadata: file.metadata.clone(),
            expected_length: Some(file.length),
            ..(*self.objects.options).clone()
        }
    }

    /// Returns the key of `file`, and the key and version of its copy.
    async fn copy_file(
        &self,
        file: &ObjectStat,
        target: String,
        options: ObjectOptions,
    ) -> Result<(ObjectKey, Named), ObjectError> {
        let source = self.objects.open(&file.key).await?.filter(|it| it.stat().version == file.version);
        let source = source.ok_or_else(|| ObjectError::Deleted { key: file.key.clone() })?;
        let mut writer = self.objects.with_options(options).create(target).await?;
        let mut chunks = source.stream(0..u64::MAX);
        while let Some(chunk) = chunks.try_next().await? {
            writer.write(&chunk).await?;
        }
        let copy = (writer.key().clone(), writer.version());
        writer.finish().await?;
        Ok((file.key.clone(), copy))
    }
}

//! Deletes checkpoints so that no reader of the origin finds a `.metadata` without its parts.
//!
//! This implements `Run::prune`. `rewind` and `persist` delete their folders through it too.
//!
//! The *parts* are the files that a checkpoint's `.metadata` refers to. A *foreign* file belongs to another program or
//! run. An object whose `state` is `None` is known only to the origin.

use super::{foreign::foreign_files, resume::rollback_warning, scanner::RunScanner};
use crate::{
    boxed,
    objects::{Deletion, ObjectError, ObjectOptions, Objects},
};
use futures::{StreamExt as _, stream};
use quarry_checkpoint::{
    File,
    folder::{Checkpoint, Folder, metadata_key},
    names::{DELETING, METADATA, is_marker},
    retention::{NOT_OURS, Retention},
};
use quarry_proto::{rpc, v1};
use quarry_wire::object::{ObjectKey, UploadMode, UploadState};
use std::time::{Duration, SystemTime};

const FOLDERS_AT_ONCE: usize = 4;

/// The result of a prune, rewind or delete for one checkpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Pruned {
    /// The checkpoint as it was before.
    pub checkpoint: Checkpoint,
    /// What became of it. [`ObjectError::OnlyInOrigin`] leaves the folder as it is.
    pub result: Result<Pruning, ObjectError>,
    /// What the user may not expect: that files stay, that the run is left without a checkpoint that lasts, or that it
    /// would not resume from its last save.
    pub warning: Option<String>,
}

impl Pruned {
    pub(super) fn warn(&mut self, warning: String) {
        self.warning = Some(match self.warning.take() {
            Some(earlier) => format!("{earlier}; {warning}"),
            None => warning,
        });
    }
}

/// What a prune did with a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Pruning {
    /// It stays, for this reason.
    Kept(&'static str),
    /// It is gone from the cluster and the origin, or would be after a dry run.
    Deleted,
    /// Its delete has to wait, usually for the origin, for this reason. The same call finishes it later.
    Postponed(String),
}

impl Pruning {
    /// The name in JSON and other machine-readable output.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Kept(_) => "kept",
            Self::Deleted => "deleted",
            Self::Postponed(_) => "postponed",
        }
    }

    /// The reason, or an empty text.
    #[must_use]
    pub fn why(&self) -> &str {
        match self {
            Self::Kept(why) => why,
            Self::Deleted => "",
            Self::Postponed(why) => why,
        }
    }
}

pub(super) struct Pruner<'a> {
    objects: &'a Objects,
    dry_run: bool,
    /// Whether the caller has named the folders, so that one that stays is work left undone.
    is_requested: bool,
    /// Whether the files that do not belong to a folder's checkpoint are deleted too.
    takes_foreign_files: bool,
    origin_failure: Option<ObjectError>,
}

#[boxed]
pub(super) async fn prune(objects: &Objects, prefix: &str, retention: Retention) -> Result<Vec<Pruned>, ObjectError> {
    if retention.count == 0 {
        return Err(ObjectError::invalid("the number of checkpoints to keep", "at least 1", 0));
    }
    let scanner = RunScanner::new(objects.clone());
    let folders = scanner.all(prefix).await?;
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(objects.shared.session.options.clock.wall_ms());
    let reasons = retention.reasons(&folders, now);
    let complete = || folders.iter().enumerate().filter(|(_, it)| it.is_complete());
    let highest = complete().map(|(_, it)| it.checkpoint.step).max().unwrap_or_default();
    let saved_last = complete().max_by_key(|(_, it)| it.place_in_time()).map(|(index, _)| index);
    let other_layout = folders.iter().enumerate().find_map(|(index, it)| Some((index, it.other_layout.clone()?)));
    let pruner = Pruner { is_requested: false, ..Pruner::on_request(objects, &scanner, retention.dry_run) };
    let mut results = pruner.run(folders.into_iter().zip(reasons).collect()).await;
    if let Some(last) = saved_last.map(|index| &mut results[index]).filter(|it| it.checkpoint.step < highest) {
        last.warn(rollback_warning(last.checkpoint.step, highest));
    }
    if let Some((index, key)) = other_layout {
        results[index]
            .warn(format!("{key} shows a save in a layout that a run does not understand; no such step is pruned"));
    }
    Ok(results)
}

impl<'a> Pruner<'a> {
    pub(super) fn on_request(objects: &'a Objects, scanner: &RunScanner, dry_run: bool) -> Self {
        Self {
            objects,
            dry_run,
            is_requested: true,
            takes_foreign_files: false,
            origin_failure: scanner.origin_failure(),
        }
    }

    pub(super) fn with_foreign_files(self) -> Self {
        Self { takes_foreign_files: true, ..self }
    }

    /// Deletes the folders that have no reason to stay.
    pub(super) async fn run(self, plan: Vec<(Folder, Option<&'static str>)>) -> Vec<Pruned> {
        let mut calls = Vec::new();
        for (folder, reason) in plan {
            calls.push(Box::pin(self.run_one(folder, reason)));
        }
        stream::iter(calls).buffered(FOLDERS_AT_ONCE).collect().await
    }

    async fn run_one(&self, mut folder: Folder, reason: Option<&'static str>) -> Pruned {
        let checkpoint = folder.checkpoint.clone();
        if let Some(reason) = reason {
            return Pruned { checkpoint, result: Ok(Pruning::Kept(reason)), warning: None };
        }
        match Box::pin(self.leave_out_foreign_files(&mut folder)).await {
            Ok(Some(_)) if folder.files.is_empty() && folder.note.is_none() => {
                Pruned { checkpoint, result: Ok(Pruning::Kept(NOT_OURS)), warning: None }
            }
            Ok(warning) => Pruned { checkpoint, result: self.delete(&folder).await, warning },
            Err(error) => Pruned { checkpoint, result: Err(error), warning: None },
        }
    }

    /// Takes the files that must stay off the folder's list, and returns a warning if there are any.
    async fn leave_out_foreign_files(&self, folder: &mut Folder) -> Result<Option<String>, ObjectError> {
        if self.takes_foreign_files {
            return Ok(None);
        }
        let foreign = foreign_files(self.objects, folder).await?;
        folder.files.retain(|file| !foreign.contains(&file.key));
        let Some(first) = foreign.first() else { return Ok(None) };
        let key = &folder.checkpoint.key;
        let count = foreign.len();
        Ok(Some(format!("the files of another program or run stay in {key}: {count} in all, such as {first}")))
    }

    /// The result for a folder that cannot be deleted now.
    fn spare(&self, reason: &'static str) -> Pruning {
        if self.is_requested { Pruning::Postponed(reason.to_owned()) } else { Pruning::Kept(reason) }
    }

    /// Deletes one folder: first its `.metadata`, and the other files only once the origin has none and can receive
    /// none.
    pub(super) async fn delete(&self, folder: &Folder) -> Result<Pruning, ObjectError> {
        let Folder { checkpoint, files, .. } = folder;
        let metadata = metadata_key(&checkpoint.key)?;
        if self.has_open_puts(&checkpoint.key).await? {
            return Ok(self.spare("a put in its folder is open"));
        }
        let may_delete = |it: &File| it.state.is_some() || self.objects.options.include_origin_only;
        if let Some(foreign) = files.iter().find(|it| !may_delete(it)) {
            return Err(ObjectError::OnlyInOrigin { key: foreign.key.clone() });
        }
        // It stays whole, since its delete could not finish.
        if let Some(failure) = &self.origin_failure
            && self.needs_origin(files)
        {
            return Ok(Pruning::Postponed(failure.to_string()));
        }
        if self.dry_run {
            return Ok(Pruning::Deleted);
        }
        let pending = |what: &str| Pruning::Postponed(format!("the cluster is still removing {what} from the origin"));
        let (own, parts): (Vec<&File>, Vec<&File>) = files.iter().partition(|it| it.key == metadata);
        let note = Box::pin(self.leave_note(folder)).await?;
        let is_gone = match own[..] {
            // The step may have been saved again since the scan. The delete therefore names the version,
            // which only a cluster that supports markers can check.
            [&File { is_marker: true, version: Some(version), .. }] => {
                let objects = self.objects.with_options(self.plain_options().if_version(version));
                match objects.delete(&metadata).await {
                    Err(ObjectError::VersionMismatch { .. }) => return Ok(self.spare("it was just saved again")),
                    deletion => deletion? != Deletion::Pending,
                }
            }
            _ => self.delete_all(own).await?,
        };
        if !is_gone {
            return Ok(pending(METADATA));
        }
        if let Some(pruning) = self.find_metadata(&metadata).await? {
            return Ok(pruning);
        }
        // The markers of ranks and subfolders also go before their parts.
        let (markers, parts): (Vec<_>, Vec<_>) = parts.into_iter().partition(|it| is_marker(it.key.as_str()));
        if !self.delete_all(markers).await? {
            return Ok(pending("its markers"));
        }
        let is_done = self.delete_all(parts).await? && self.delete_all(note.iter().collect()).await?;
        Box::pin(self.objects.delete_folders(format!("{}/", checkpoint.key))).await?;
        Ok(if is_done { Pruning::Deleted } else { pending("its files") })
    }

    /// Whether the delete of a folder with these files can finish only if the origin answers.
    fn needs_origin(&self, files: &[File]) -> bool {
        // The caller wants every file of the folder gone, and only the origin can list its own.
        if self.takes_foreign_files && self.objects.options.include_origin_only {
            return true;
        }
        files.iter().any(|it| matches!(it.state, None | Some(UploadState::Uploading | UploadState::Uploaded)))
    }

    /// Puts [`DELETING`] if only `.metadata` shows whose the files are, so that a later call can finish the delete.
    async fn leave_note(&self, folder: &Folder) -> Result<Option<File>, ObjectError> {
        if folder.has_only_leftovers() {
            return Ok(folder.note.clone());
        }
        self.delete_all(folder.note.iter().collect()).await?;
        let objects = self.objects.with_options(self.plain_options().upload(UploadMode::Never));
        // A full namespace must not prevent a delete. Without the note, an interrupted one leaves files, and says so.
        Ok(objects.put(format!("{}/{DELETING}", folder.checkpoint.key), "").await.ok().as_ref().map(File::from))
    }

    fn plain_options(&self) -> ObjectOptions {
        ObjectOptions { timeout: self.objects.options.timeout, ..ObjectOptions::new() }
    }

    /// Why the parts must stay, if the folder has a `.metadata` again or its origin may still have one.
    async fn find_metadata(&self, key: &ObjectKey) -> Result<Option<Pruning>, ObjectError> {
        let deadline = self.objects.limit()?.step();
        let lookup = self.objects.shards().stat(key, deadline).await?;
        if lookup.record.is_some() {
            return Ok(Some(Pruning::Postponed(format!("{METADATA} is being deleted, or was just written"))));
        }
        // During an outage, only the folders whose own `.metadata` never reached the origin come here.
        if self.origin_failure.is_some() || self.objects.policy().origin.is_none() {
            return Ok(None);
        }
        let found = self.objects.origin().stat_fresh(key, lookup.mark, deadline).await?;
        found.map_or(Ok(None), |stat| Err(ObjectError::OnlyInOrigin { key: stat.key }))
    }

    /// Returns whether all deletes are done in the origin too.
    pub(super) async fn delete_all(&self, files: Vec<&File>) -> Result<bool, ObjectError> {
        let mut is_done = true;
        // The cluster's objects are deleted without `include_origin_only`. With it, the delete would also remove
        // another program's object that has the same key in the origin.
        for is_origin_only in [false, true] {
            let keys: Vec<ObjectKey> =
                files.iter().filter(|it| it.state.is_none() == is_origin_only).map(|it| it.key.clone()).collect();
            let objects =
                self.objects.with_options((*self.objects.options).clone().include_origin_only(is_origin_only));
            for deletion in objects.delete_many(keys).await {
                is_done &= deletion? != Deletion::Pending;
            }
        }
        Ok(is_done)
    }

    async fn has_open_puts(&self, folder: &str) -> Result<bool, ObjectError> {
        let shards = self.objects.shards();
        let limit = self.objects.limit()?;
        for shard in 1..=shards.control().shards() {
            let namespace = shards.namespace.0;
            let prefix = format!("{folder}/").into();
            let request = v1::ListRequest { shard, namespace, prefix, seen: shards.seen(), ..Default::default() };
            if shards.control().call_leader(shard, rpc::count_puts(&request), limit.step()).await?.open > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

//! Deletes checkpoints so that no reader of the origin finds a `.metadata` without its parts.

use super::{
    folder::{Checkpoint, Folder, metadata_key},
    names::METADATA,
    retention::Retention,
    survey::Survey,
};
use crate::{
    objects::{
        Objects,
        error::{ObjectError, refuse_unimplemented},
        types::{Deletion, ObjectStat},
    },
    session::control,
};
use futures::{StreamExt as _, stream};
use quarry_proto::v1;
use quarry_wire::object::{ObjectKey, UploadState};
use std::time::{Duration, SystemTime};

const FOLDERS_AT_ONCE: usize = 4;

/// The result of a prune for one checkpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Pruned {
    /// The checkpoint as it was before.
    pub checkpoint: Checkpoint,
    /// What became of it. [`ObjectError::OnlyInOrigin`] leaves the folder as it is.
    pub result: Result<Pruning, ObjectError>,
}

/// What a prune did with a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Pruning {
    /// It stays, for this reason.
    Kept(&'static str),
    /// It is gone from the cluster and the origin, or would be after a dry run.
    Deleted,
    /// Its delete waits for the origin, for this reason. A later prune finishes it.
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

struct Pruner<'a> {
    objects: &'a Objects,
    dry_run: bool,
    origin_failure: Option<ObjectError>,
}

pub(super) async fn prune(objects: &Objects, prefix: &str, retention: Retention) -> Result<Vec<Pruned>, ObjectError> {
    if retention.count == 0 {
        return Err(ObjectError::invalid("the number of checkpoints to keep", "at least 1", 0));
    }
    let survey = Survey::new(objects.clone());
    let folders = survey.all(prefix).await?;
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(objects.shared.session.options.clock.wall_ms());
    let reasons = retention.reasons(&folders, now);
    let pruner = Pruner { objects, dry_run: retention.dry_run, origin_failure: survey.origin_failure() };
    let mut calls = Vec::new();
    for (folder, reason) in folders.into_iter().zip(reasons) {
        calls.push(Box::pin(pruner.run(folder, reason)));
    }
    Ok(stream::iter(calls).buffered(FOLDERS_AT_ONCE).collect().await)
}

impl Pruner<'_> {
    async fn run(&self, folder: Folder, reason: Option<&'static str>) -> Pruned {
        let result = match reason {
            Some(reason) => Ok(Pruning::Kept(reason)),
            None => self.delete(&folder).await,
        };
        Pruned { checkpoint: folder.checkpoint, result }
    }

    async fn delete(&self, Folder { checkpoint, files, .. }: &Folder) -> Result<Pruning, ObjectError> {
        let metadata = metadata_key(&checkpoint.key)?;
        if self.has_open_puts(&checkpoint.key).await? {
            return Ok(Pruning::Kept("a put in its folder is open"));
        }
        let may_delete = |it: &ObjectStat| it.state.is_some() || self.objects.options.include_origin_only;
        if let Some(foreign) = files.iter().find(|it| !may_delete(it)) {
            return Err(ObjectError::OnlyInOrigin { key: foreign.key.clone() });
        }
        // It stays whole, since its delete could not finish.
        if let Some(failure) = &self.origin_failure
            && files.iter().any(|it| matches!(it.state, None | Some(UploadState::Uploading | UploadState::Uploaded)))
        {
            return Ok(Pruning::Postponed(failure.to_string()));
        }
        if self.dry_run {
            return Ok(Pruning::Deleted);
        }
        let pending = |what: &str| Pruning::Postponed(format!("the cluster is still removing {what} from the origin"));
        let (own, parts): (Vec<&ObjectStat>, Vec<&ObjectStat>) = files.iter().partition(|it| it.key == metadata);
        if !self.delete_all(own).await? {
            return Ok(pending(METADATA));
        }
        match self.find_metadata(&metadata).await? {
            None => Ok(if self.delete_all(parts).await? { Pruning::Deleted } else { pending("its parts") }),
            Some(pruning) => Ok(pruning),
        }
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
    async fn delete_all(&self, files: Vec<&ObjectStat>) -> Result<bool, ObjectError> {
        let mut is_done = true;
        // The option would also delete another program's object that one of ours has hidden.
        for is_foreign in [false, true] {
            let keys: Vec<ObjectKey> =
                files.iter().filter(|it| it.state.is_none() == is_foreign).map(|it| it.key.clone()).collect();
            let objects = self.objects.with_options((*self.objects.options).clone().include_origin_only(is_foreign));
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
            let send = |link, request| async move {
                control::objects(link).count_puts(request).await.map_err(refuse_unimplemented)
            };
            if shards.control().call_leader_over(shard, "CountPuts", &request, limit.step(), send).await?.open > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

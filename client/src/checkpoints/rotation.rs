//! Makes a delete wait for the uploads beside its targets, so that the origin keeps a checkpoint of any trainer.
//!
//! A trainer writes a checkpoint, then a pointer to it, and then deletes the old one. Small puts and deletes reach the
//! origin long before large puts, and shards share no order, so the caller that deletes must keep that order.
//!
//! An upload is *due* while it is pending, running or to be retried. A wait covers the versions of one listing, so later
//! puts cannot prolong it. Steps with a `.metadata` have the more exact rule of `successors`.

use super::{pause_after, successors::await_successors};
use crate::{
    boxed,
    objects::{
        ObjectError, Objects,
        requests::shards::Query,
        types::{ObjectStat, Record},
    },
};
use quarry_checkpoint::{
    keys::{are_in_steps, parents, without_folders},
    names::step_folder_of,
};
use quarry_wire::{
    ids::ShardId,
    object::{OBJECTS_PER_CALL_MAX, ObjectKey, UploadState},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The default wait of a recursive `rm`. A trainer's other ranks time out if one of them waits much longer.
pub const REMOVAL_TIMEOUT: Duration = Duration::from_secs(600);
const NOTICE_AFTER: Duration = Duration::from_secs(2);

/// The waits for uploads that precede the deletes of one call.
pub struct UploadWait {
    objects: Objects,
    timeout: Duration,
    notify: Box<dyn Fn(&str) + Send + Sync>,
}

/// What the cluster has in some folders.
#[derive(Default)]
struct Survey {
    /// The due uploads of the objects that stay.
    due: Vec<ObjectStat>,
    /// The objects that stay, and that are only in the cluster because the origin has others of their names.
    conflicts: Vec<ObjectStat>,
    /// The number of removed objects whose upload mode keeps them out of the origin.
    removed_in_cluster: usize,
    /// The removed objects that are neither uploaded nor being uploaded.
    unsent: Vec<ObjectKey>,
}

impl UploadWait {
    /// Each wait lasts at most `timeout`. One that takes some seconds passes its reason to `notify`, once.
    pub fn new(objects: &Objects, timeout: Duration, notify: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { objects: objects.clone(), timeout, notify: Box::new(notify) }
    }

    /// Runs [`await_successors`].
    ///
    /// # Errors
    /// The same.
    #[boxed]
    pub async fn for_successors(&self, keys: &[String]) -> Result<(), ObjectError> {
        let began = Instant::now();
        match await_successors(&self.objects, keys, self.timeout.min(NOTICE_AFTER)).await {
            // An earlier failure means that no successor can arrive.
            Err(reason @ ObjectError::AwaitsSuccessor { .. })
                if (NOTICE_AFTER..self.timeout).contains(&began.elapsed()) =>
            {
                (self.notify)(&reason.to_string());
                await_successors(&self.objects, keys, self.timeout.saturating_sub(began.elapsed())).await
            }
            result => result,
        }
    }

    /// Waits before a recursive `rm` of the paths `targets`, which cover `keys`, for the uploads in their parents.
    ///
    /// # Errors
    /// As for [`for_uploads`](Self::for_uploads), unless the origin has none of `keys` and is receiving none. The keys
    /// must then stay.
    #[boxed]
    pub async fn before_removal(&self, targets: &[String], keys: &[String]) -> Result<(), ObjectError> {
        let removed = without_folders(keys);
        if self.objects.options.cluster_only || are_in_steps(&removed, keys) {
            return Ok(());
        }

        let parents = parents(targets);
        let survey = self.survey(&parents, &removed).await?;
        if survey.removed_in_cluster == removed.len() {
            return Ok(());
        }
        if let Err(error) = self.for_uploads([survey.due, survey.conflicts].concat()).await {
            // The saves that an origin refuses must still rotate, or they would fill the journals.
            let is_harmless = self.are_only_in_cluster(&parents, &removed).await.unwrap_or(false);
            return if is_harmless { Ok(()) } else { Err(error) };
        }
        Ok(())
    }

    /// Whether the origin has none of `removed`, which lie in `folders`, and is receiving none.
    #[boxed]
    async fn are_only_in_cluster(&self, folders: &[&str], removed: &BTreeSet<&str>) -> Result<bool, ObjectError> {
        let Survey { unsent, .. } = self.survey(folders, removed).await?;
        if unsent.len() < removed.len() {
            return Ok(false);
        }
        // The delete of an overwrite also removes the earlier version from the origin.
        if self.objects.overwrites() {
            let limit = self.objects.limit()?;
            for key in &unsent {
                let mark = self.objects.shards().stat(key, limit.step()).await?.mark;
                if self.objects.origin().stat_fresh(key, mark, limit.step()).await?.is_some() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Waits before a sync deletes `keys` from `folder`, which is empty or ends with a slash.
    ///
    /// # Errors
    /// As for [`for_successors`](Self::for_successors) and [`for_uploads`](Self::for_uploads). The keys must then stay.
    #[boxed]
    pub async fn before_sync_deletes(&self, folder: &str, keys: &[String]) -> Result<(), ObjectError> {
        if keys.is_empty() {
            return Ok(());
        }
        self.for_successors(keys).await?;

        let removed = keys.iter().map(String::as_str).collect();
        let Survey { mut due, removed_in_cluster, .. } = self.survey(&[folder], &removed).await?;
        if removed_in_cluster == removed.len() {
            return Ok(());
        }
        // The origin has a step that stays, but its pointer may still name a removed one. In a step that is replaced, the
        // origin's marker needs the removed parts until the new one arrives.
        if are_in_steps(&removed, keys) {
            let changed: BTreeSet<&str> = removed.iter().copied().filter_map(step_folder_of).collect();
            due.retain(|stat| step_folder_of(stat.key.as_str()).is_none_or(|step| changed.contains(step)));
        }
        self.for_uploads(due).await
    }

    /// Lists the objects below `folder` whose upload is due.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if a shard does not answer.
    pub async fn due_in(&self, folder: &str) -> Result<Vec<ObjectStat>, ObjectError> {
        Ok(self.survey(&[folder], &BTreeSet::new()).await?.due)
    }

    /// Waits until each of these versions is uploaded, replaced or deleted. It starts no upload.
    ///
    /// # Errors
    /// [`ObjectError::AwaitsUploads`] after the timeout, or as soon as an upload is refused, in conflict or expired.
    #[boxed]
    pub async fn for_uploads(&self, mut due: Vec<ObjectStat>) -> Result<(), ObjectError> {
        let began = Instant::now();
        let mut has_notified = false;
        loop {
            let poll_began = Instant::now();
            match self.unfinished(&due).await {
                Ok(unfinished) => due = unfinished,
                Err(error) if error.is_retryable() && began.elapsed() < self.timeout => {}
                Err(error) => return Err(error),
            }

            // The message names an upload that has failed, or else the largest.
            let Some(worst) = due.iter().max_by_key(|stat| (!may_arrive(stat), stat.length)) else { return Ok(()) };
            let reason = ObjectError::AwaitsUploads { stat: Box::new(worst.clone()), others: due.len() - 1 };
            let left = self.timeout.saturating_sub(began.elapsed());
            if left.is_zero() || !may_arrive(worst) {
                return Err(reason);
            }
            if !has_notified && began.elapsed() >= NOTICE_AFTER {
                (self.notify)(&reason.to_string());
                has_notified = true;
            }

            // Many keys make a poll slow. The pause grows with it, which limits the load on the shards.
            sleep(pause_after(began.elapsed()).max(poll_began.elapsed()).min(left)).await;
        }
    }

    /// The present state of those versions among `due` that still exist and are not uploaded.
    async fn unfinished(&self, due: &[ObjectStat]) -> Result<Vec<ObjectStat>, ObjectError> {
        let shards = self.objects.shards();
        let mut groups: BTreeMap<ShardId, Vec<&ObjectStat>> = BTreeMap::new();
        for stat in due {
            groups.entry(shards.shard_of(&stat.key)).or_default().push(stat);
        }

        let mut unfinished = Vec::new();
        for (shard, group) in groups {
            for batch in group.chunks(OBJECTS_PER_CALL_MAX) {
                let keys: Vec<&ObjectKey> = batch.iter().map(|stat| &stat.key).collect();
                let lookups = shards.look_up(shard, &keys, Query::Await, self.objects.limit()?.step()).await?;
                for (listed, lookup) in batch.iter().zip(lookups) {
                    if let Some(Record::Object(now)) = lookup.record
                        && now.version == listed.version
                        && now.state != Some(UploadState::Uploaded)
                    {
                        unfinished.push(now);
                    }
                }
            }
        }
        Ok(unfinished)
    }

    /// Lists `folders` in the cluster. Any of their objects may be the new checkpoint, so the listing has no limit.
    async fn survey(&self, folders: &[&str], removed: &BTreeSet<&str>) -> Result<Survey, ObjectError> {
        let mut survey = Survey::default();
        if self.objects.policy().origin.is_none() {
            return Ok(survey);
        }

        let cluster = self.objects.with_options((*self.objects.options).clone().cluster_only(true));
        for folder in folders {
            let mut after = None;
            loop {
                let page = cluster.list(*folder, after.as_ref(), usize::MAX).await?;
                survey.add(page.entries, removed);
                after = page.after;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(survey)
    }
}

impl Survey {
    fn add(&mut self, listed: Vec<ObjectStat>, removed: &BTreeSet<&str>) {
        for stat in listed {
            if !removed.contains(stat.key.as_str()) {
                if may_arrive(&stat) || stat.state == Some(UploadState::Failed) {
                    self.due.push(stat);
                } else if stat.state == Some(UploadState::Conflict) && stat.cached {
                    self.conflicts.push(stat);
                }
            } else if !matches!(stat.state, None | Some(UploadState::Uploading | UploadState::Uploaded)) {
                if matches!(stat.state, Some(UploadState::Manual | UploadState::Never)) {
                    self.removed_in_cluster += 1;
                }
                self.unsent.push(stat.key);
            }
        }
    }
}

const fn may_arrive(stat: &ObjectStat) -> bool {
    matches!(stat.state, Some(UploadState::Pending | UploadState::Uploading))
}

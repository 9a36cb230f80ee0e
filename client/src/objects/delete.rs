//! Deletes objects and waits for their tombstones to end.
//!
//! This implements `Objects::delete` and `Objects::delete_prefix`.
//!
//! A delete replaces the shard's object with a tombstone, which ends once the origin no longer has the object. An
//! object that only the origin has needs the option `include_origin_only`: the client finds it by a HEAD, and names it
//! to the shard.

use super::{
    Objects,
    error::ObjectError,
    options::ObjectOptions,
    overwrite::mismatch,
    requests::shards::Target,
    types::{Deletion, ObjectStat, PrefixDeletion, Record},
};
use crate::{
    boxed,
    error::CallError,
    limits::{deadline::Deadline, poll_pause},
};
use quarry_checkpoint::names::{is_marker, is_of_other_step};
use quarry_proto::v1;
use quarry_wire::object::{ObjectKey, UploadState};
use std::collections::BTreeMap;
use tokio::time::{Instant, sleep};

impl ObjectOptions {
    /// Makes a delete fail with [`ObjectError::VersionMismatch`] unless the key has the object that only the origin
    /// knows under this ETag. Puts ignore it.
    pub fn if_etag(mut self, etag: impl Into<String>) -> Self {
        self.if_version = None;
        self.if_etag = Some(etag.into());
        self
    }

    /// Makes a delete remove only the object that `stat` describes, by its version or else by its ETag.
    pub fn if_unchanged(self, stat: &ObjectStat) -> Self {
        match stat.version {
            Some(version) => self.if_version(version),
            None => self.if_etag(stat.etag.clone().unwrap_or_default()),
        }
    }
}

#[boxed]
pub(crate) async fn delete_prefix(objects: &Objects, prefix: &[u8]) -> Result<PrefixDeletion, ObjectError> {
    if prefix.is_empty() {
        return Err(ObjectError::invalid("the prefix", "at least one byte", "an empty one"));
    }
    let mut keys = Vec::new();
    let mut left_out = Vec::new();
    let mut after = None;
    loop {
        let page = objects.list(prefix, after.as_ref(), usize::MAX).await?;
        keys.extend(page.entries.into_iter().map(|stat| stat.key));
        left_out.extend(page.left_out);
        after = page.after;
        if after.is_none() {
            break;
        }
    }
    // The prefix `step-10` also matches `step-100/`, which is another checkpoint and must stay.
    let spared = keys.extract_if(.., |key| is_of_other_step(prefix, key.as_str())).collect();
    // Markers go first, so that an interrupted delete leaves no checkpoint that only looks complete.
    let (markers, others): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| is_marker(key.as_str()));
    let mut results = BTreeMap::new();
    for keys in [markers, others] {
        let deletions = objects.delete_many(keys.clone()).await;
        results.extend(keys.into_iter().zip(deletions));
    }
    Box::pin(objects.delete_folders_except(prefix, |key| is_of_other_step(prefix, key.as_str()))).await?;
    Ok(PrefixDeletion { results: results.into_iter().collect(), left_out, spared })
}

#[boxed]
pub(crate) async fn delete(objects: &Objects, key: ObjectKey) -> Result<Deletion, ObjectError> {
    if objects.options.if_version.is_some() || objects.options.if_etag.is_some() {
        return Box::pin(delete_if(objects, key)).await;
    }
    let own = delete_once(objects, key.clone(), Target::Any).await?;
    // The origin may have an object that the shard does not know, which reads would return from now on.
    let may_remain_in_origin =
        own == Deletion::NotFound || own == Deletion::Done && objects.options.include_origin_only;
    if !may_remain_in_origin || !asks_origin(objects, &key) {
        return Ok(own);
    }
    let deadline = objects.limit()?.step();
    let lookup = objects.shards().stat(&key, deadline).await?;
    if lookup.record.is_some() {
        return Ok(own);
    }
    let Some(stat) = objects.origin().stat_fresh(&key, lookup.mark, deadline).await? else { return Ok(own) };
    let found = check_origin_delete(objects, stat)?;
    delete_once(objects, key, Target::AnyOr(&found)).await
}

/// Deletes the object that the options name. Each command names a version, so no step can remove a later object.
async fn delete_if(objects: &Objects, key: ObjectKey) -> Result<Deletion, ObjectError> {
    let ObjectOptions { if_version, if_etag, .. } = &*objects.options;
    if let Some(version) = *if_version {
        match delete_once(objects, key.clone(), Target::Version(version)).await {
            // The shard does not have this version, but the origin may.
            Ok(Deletion::NotFound) | Err(ObjectError::VersionMismatch { .. }) => {}
            result => return result,
        }
    }
    let deadline = objects.limit()?.step();
    let lookup = objects.shards().stat(&key, deadline).await?;
    let own = match lookup.record {
        Some(Record::Tombstone { .. }) => return Ok(Deletion::NotFound),
        // Reads of an uploaded object without pages return whatever has replaced it in the origin.
        Some(Record::Object(own)) if own.cached || own.state != Some(UploadState::Uploaded) => {
            return Err(ObjectError::VersionMismatch { key, found: own.version });
        }
        Some(Record::Object(own)) => own.version,
        None => None,
    };
    let stat =
        if asks_origin(objects, &key) { objects.origin().stat_fresh(&key, lookup.mark, deadline).await? } else { None };
    let found = match stat {
        Some(stat) if stat.version == *if_version && (if_version.is_some() || stat.etag == *if_etag) => {
            check_origin_delete(objects, stat)?
        }
        Some(stat) => return Err(ObjectError::VersionMismatch { key, found: stat.version }),
        None if own.is_some() => return Err(ObjectError::VersionMismatch { key, found: own }),
        None => return Ok(Deletion::NotFound),
    };
    if let Some(own) = own {
        delete_once(objects, key.clone(), Target::Version(own)).await?;
    }
    delete_once(objects, key, Target::Found(&found)).await
}

fn asks_origin(objects: &Objects, key: &ObjectKey) -> bool {
    objects.may_be_in_origin(key) && !objects.options.cluster_only
}

/// Checks that the options allow the delete of an object that only the origin has.
fn check_origin_delete(objects: &Objects, stat: ObjectStat) -> Result<v1::OriginObject, ObjectError> {
    if !objects.options.include_origin_only {
        return Err(ObjectError::OnlyInOrigin { key: stat.key });
    }
    let etag = stat.etag.unwrap_or_default();
    let version = stat.version.map(Into::into);
    Ok(v1::OriginObject { etag, version, ..Default::default() })
}

/// Sends one delete, and waits for its tombstone to end.
async fn delete_once(objects: &Objects, key: ObjectKey, target: Target<'_>) -> Result<Deletion, ObjectError> {
    let shards = objects.shards();
    let deadline = Deadline::moving(objects.limit()?);
    let permit = shards.queues.changes.take(&deadline).await?;
    let deadline = deadline.at();
    let began = Instant::now();
    let result = permit.end(shards.delete(&key, target, deadline).await);
    let deleted = match result {
        Ok(Ok(Some(version))) => version,
        Ok(Ok(None)) => return Ok(Deletion::NotFound),
        Ok(Err(other)) => return Err(mismatch(&key, other)?),
        Err(CallError::Indeterminate { why }) => return Err(ObjectError::Indeterminate { key, why }),
        Err(error) => return Err(error.into()),
    };
    if !objects.may_be_in_origin(&key) {
        return Ok(Deletion::Done);
    }
    // The delete has taken effect, so a failed poll is not an error.
    while let Ok(lookup) = shards.stat(&key, deadline).await {
        if !matches!(lookup.record, Some(Record::Tombstone { version, .. }) if version == deleted) {
            return Ok(Deletion::Done);
        }
        if let Some(cause) = lookup.refusal {
            return Err(ObjectError::DeleteRefused { key, cause });
        }
        let pause = poll_pause(began.elapsed());
        if Instant::now() + pause >= deadline || shards.session.is_closing() {
            break;
        }
        sleep(pause).await;
    }
    Ok(Deletion::Pending)
}

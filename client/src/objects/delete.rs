//! Deletes objects and waits for their tombstones to end.

use super::{
    Objects,
    error::ObjectError,
    limit::poll_pause,
    types::{Deletion, PrefixDeletion, Record},
};
use crate::error::CallError;
use quarry_proto::v1;
use quarry_wire::object::ObjectKey;
use tokio::time::{Instant, sleep};

pub(crate) async fn delete_prefix(objects: &Objects, prefix: &[u8]) -> Result<PrefixDeletion, ObjectError> {
    if prefix.is_empty() {
        return Err(ObjectError::invalid("the prefix", "at least one byte", "an empty one"));
    }
    let (mut keys, mut left_out, mut after) = (Vec::new(), Vec::new(), None);
    loop {
        let page = objects.list(prefix, after.as_ref(), usize::MAX).await?;
        keys.extend(page.entries.into_iter().map(|stat| stat.key));
        left_out.extend(page.left_out);
        after = page.after;
        if after.is_none() {
            break;
        }
    }
    let results = objects.delete_many(keys.clone()).await;
    Ok(PrefixDeletion { results: keys.into_iter().zip(results).collect(), left_out })
}

pub(crate) async fn delete(objects: &Objects, key: ObjectKey) -> Result<Deletion, ObjectError> {
    let own = delete_once(objects, key.clone(), None).await?;
    let includes = objects.options.include_origin_only;
    // Reads would still return the origin's object, also one that the deleted object has hidden.
    let asks_origin = own == Deletion::NotFound || own == Deletion::Done && includes;
    if !asks_origin || objects.policy().origin.is_none() {
        return Ok(own);
    }
    let deadline = objects.limit()?.step();
    let lookup = objects.shards().stat(&key, deadline).await?;
    if lookup.record.is_some() {
        return Ok(own);
    }
    let Some(stat) = objects.origin().stat_fresh(&key, lookup.mark, deadline).await? else { return Ok(own) };
    if !includes {
        return Err(ObjectError::OnlyInOrigin { key });
    }
    let (etag, version) = (stat.etag.unwrap_or_default(), stat.version.map(Into::into));
    match delete_once(objects, key, Some(&v1::OriginObject { etag, version, ..Default::default() })).await? {
        // An older meta node has ignored the origin's object.
        Deletion::NotFound => Err(ObjectError::ClusterTooOld),
        deletion => Ok(deletion),
    }
}

/// Deletes the shard's object, or else the one that was `found` in the origin.
async fn delete_once(
    objects: &Objects,
    key: ObjectKey,
    found: Option<&v1::OriginObject>,
) -> Result<Deletion, ObjectError> {
    let shards = objects.shards();
    let began = Instant::now();
    let deadline = objects.limit()?.step();
    let deleted = match shards.delete(&key, found, deadline).await {
        Ok(Some(version)) => version,
        Ok(None) => return Ok(Deletion::NotFound),
        Err(CallError::Indeterminate { why }) => return Err(ObjectError::Indeterminate { key, why }),
        Err(error) => return Err(error.into()),
    };
    if objects.policy().origin.is_none() {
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

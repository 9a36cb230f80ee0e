//! Deletes an object and waits for its tombstone to end.

use super::{
    Objects,
    error::ObjectError,
    limit::poll_pause,
    types::{Deletion, Record},
};
use crate::error::CallError;
use quarry_wire::object::ObjectKey;
use tokio::time::{Instant, sleep};

pub(crate) async fn delete(objects: &Objects, key: ObjectKey) -> Result<Deletion, ObjectError> {
    let shards = objects.shards();
    let began = Instant::now();
    let deadline = objects.limit()?.step();
    let deleted = match shards.delete(&key, deadline).await {
        Ok(Some(version)) => version,
        Ok(None) => return not_in_cluster(objects, key, deadline).await,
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

/// "Not found" would be wrong for an object that reads still return from the origin.
async fn not_in_cluster(objects: &Objects, key: ObjectKey, deadline: Instant) -> Result<Deletion, ObjectError> {
    if objects.policy().origin.is_some() {
        let lookup = objects.shards().stat(&key, deadline).await?;
        if lookup.record.is_none() && objects.stat_origin(&key, lookup.mark, deadline).await?.is_some() {
            return Err(ObjectError::OnlyInOrigin { key });
        }
    }
    Ok(Deletion::NotFound)
}

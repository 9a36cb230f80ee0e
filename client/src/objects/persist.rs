//! Starts uploads and waits for them. Each round queries all unfinished keys, in batches by shard.
//!
//! This implements `Objects::persist`, and the wait of a put with `wait_for_origin`.

use super::{
    Objects,
    error::ObjectError,
    requests::shards::{Lookup, Query},
    types::{ObjectStat, Record},
};
use crate::{
    boxed,
    error::CallError,
    limits::{TimeLimit, poll_pause},
};
use futures::{StreamExt as _, future::join_all, stream};
use quarry_proto::v1;
use quarry_wire::{
    ids::ShardId,
    object::{OBJECTS_PER_CALL_MAX, ObjectKey, UploadState},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep_until};

const CALLS_AT_ONCE: usize = 4;

/// The wait for one key.
#[derive(Debug)]
struct Wait {
    key: ObjectKey,
    /// The query that starts the upload.
    start: Query,
    /// The object as last seen.
    seen: Option<ObjectStat>,
    /// The last error that a later round may get past.
    error: Option<ObjectError>,
    result: Option<Result<ObjectStat, ObjectError>>,
}

/// `start` is [`Query::Persist`] or [`Query::PersistNever`].
#[boxed]
pub(crate) async fn persist(
    objects: &Objects,
    keys: &[ObjectKey],
    start: Query,
    timeout: Duration,
) -> Vec<Result<ObjectStat, ObjectError>> {
    let limit = match objects.limit() {
        Ok(limit) => limit,
        Err(error) => return vec![Err(error); keys.len()],
    };
    let mut waits: Vec<Wait> = keys.iter().map(|key| Wait { start, ..Wait::new(key.clone(), None) }).collect();
    run(objects, &mut waits, timeout, limit).await;
    waits.into_iter().map(Wait::outcome).collect()
}

/// Waits for the upload of an object that was just published.
#[boxed]
pub(crate) async fn await_upload(
    objects: &Objects,
    stat: ObjectStat,
    timeout: Duration,
    limit: TimeLimit,
) -> Result<ObjectStat, ObjectError> {
    let mut waits = [Wait::new(stat.key.clone(), Some(stat.clone()))];
    run(objects, &mut waits, timeout, limit).await;
    let [wait] = waits;
    let stat = Box::new(wait.seen.clone().unwrap_or(stat));
    wait.outcome().map_err(|cause| ObjectError::Stored { stat, cause: Box::new(cause) })
}

async fn run(objects: &Objects, waits: &mut [Wait], timeout: Duration, limit: TimeLimit) {
    let session = &objects.shared.session;
    let shards = objects.shards();
    let began = Instant::now();
    let end = limit.after(timeout);
    loop {
        let round_began = Instant::now();
        // Even a zero timeout leaves time to start the uploads and to report their states.
        let cutoff = end.max(limit.after(session.options.attempt_timeout));
        let mut groups: BTreeMap<(ShardId, Query), Vec<&mut Wait>> = BTreeMap::new();
        for wait in waits.iter_mut().filter(|wait| wait.result.is_none()) {
            groups.entry((shards.shard_of(&wait.key), wait.query())).or_default().push(wait);
        }
        let mut calls = Vec::new();
        for ((shard, query), waits) in &mut groups {
            for batch in waits.chunks_mut(OBJECTS_PER_CALL_MAX) {
                calls.push(Box::pin(poll(objects, *shard, *query, batch, limit, cutoff)));
            }
        }
        stream::iter(calls).buffer_unordered(CALLS_AT_ONCE).count().await;
        if waits.iter().all(|wait| wait.result.is_some()) || Instant::now() >= end {
            return;
        }
        // Many keys make a round slow. The pause then grows with it, which limits the load on the shards.
        let pause = poll_pause(began.elapsed()).max(round_began.elapsed().min(Duration::from_secs(5)));
        tokio::select! {
            () = sleep_until(end.min(Instant::now() + pause)) => {}
            () = session.closing() => {
                for wait in waits {
                    wait.result.get_or_insert(Err(CallError::Closed.into()));
                }
                return;
            }
        }
    }
}

/// Queries `shard` for one batch, and the origin for the keys that are unknown or were uploaded before this call.
async fn poll(
    objects: &Objects,
    shard: ShardId,
    query: Query,
    batch: &mut [&mut Wait],
    limit: TimeLimit,
    cutoff: Instant,
) {
    let shards = objects.shards();
    let deadline = limit.step().min(cutoff);
    let keys: Vec<&ObjectKey> = batch.iter().map(|wait| &wait.key).collect();
    let lookups = match shards.look_up(shard, &keys, query, deadline).await {
        Ok(lookups) => lookups,
        Err(error) => {
            for wait in batch {
                let has_moved = shards.shard_of(&wait.key) != shard;
                wait.fail(error.clone().into(), has_moved);
            }
            return;
        }
    };
    let mut heads = Vec::new();
    for (wait, Lookup { record, mark, .. }) in batch.iter_mut().zip(lookups) {
        // At the first sight of a key, two cases need a HEAD: the shard does not know it (`None`), or calls it uploaded
        // (`Some`). The shard's record settles all other cases.
        let uploaded = match record {
            None if wait.seen.is_none() && objects.may_be_in_origin(&wait.key) => None,
            Some(Record::Object(stat)) if wait.seen.is_none() && stat.state == Some(UploadState::Uploaded) => {
                Some(stat)
            }
            Some(Record::Object(ObjectStat { key, version, .. }))
                if objects.overwrites() && wait.seen.as_ref().is_some_and(|seen| seen.version != version) =>
            {
                wait.result = Some(Err(ObjectError::VersionMismatch { key, found: version }));
                continue;
            }
            record => {
                wait.observe(record);
                continue;
            }
        };
        heads.push(async move {
            if let Err(error) = check_origin(objects, wait, uploaded, mark, limit.step().min(cutoff)).await {
                wait.fail(error, false);
            }
        });
    }
    join_all(heads).await;
}

/// Asks the origin for the key, and has the shard upload an object again that only the journals still have.
async fn check_origin(
    objects: &Objects,
    wait: &mut Wait,
    uploaded: Option<ObjectStat>,
    mark: Option<v1::MissMark>,
    deadline: Instant,
) -> Result<(), ObjectError> {
    let mut found = objects.origin().stat_fresh(&wait.key, mark, deadline).await?;
    if found.is_none() && uploaded.as_ref().is_some_and(|stat| stat.cached) {
        let shards = objects.shards();
        let keys = [&wait.key];
        let mut lookups = shards.look_up(shards.shard_of(&wait.key), &keys, Query::Recheck, deadline).await?;
        match lookups.pop().and_then(|lookup| lookup.record) {
            // The second upload has already ended, or the shard has not started one.
            Some(Record::Object(stat)) if stat.state == Some(UploadState::Uploaded) => {
                found = objects.origin().stat_fresh(&wait.key, mark, deadline).await?;
            }
            record => {
                wait.seen = uploaded;
                wait.observe(record);
                return Ok(());
            }
        }
    }
    wait.confirm(uploaded, found);
    Ok(())
}

impl Wait {
    const fn new(key: ObjectKey, seen: Option<ObjectStat>) -> Self {
        Self { key, start: Query::Persist, seen, error: None, result: None }
    }

    fn query(&self) -> Query {
        let needs_start = self.seen.as_ref().is_none_or(|stat| stat.state == Some(UploadState::Manual));
        if needs_start { self.start } else { Query::Await }
    }

    /// Takes in the shard's record. Sets the result unless the upload is still to come or in progress.
    fn observe(&mut self, record: Option<Record>) {
        let stat = match record {
            Some(Record::Object(stat)) if self.seen.as_ref().is_none_or(|seen| seen.version == stat.version) => stat,
            // The object was deleted, even if its key has a successor by now.
            _ => return self.result = Some(Err(self.not_found())),
        };
        self.result = match stat.state {
            Some(UploadState::Uploaded) => Some(Ok(stat.clone())),
            Some(UploadState::Pending | UploadState::Manual | UploadState::Uploading) => None,
            _ => Some(Err(ObjectError::NotUploaded { stat: Box::new(stat.clone()) })),
        };
        self.seen = Some(stat);
    }

    /// Compares the shard's uploaded object, if it has one, with what was `found` in the origin.
    fn confirm(&mut self, uploaded: Option<ObjectStat>, found: Option<ObjectStat>) {
        self.result = Some(match uploaded {
            None => found.ok_or_else(|| self.not_found()),
            Some(mut stat) if found.as_ref().is_some_and(|found| found.is_same_object(&stat)) => {
                stat.confirm_digests(found.as_ref());
                Ok(stat)
            }
            Some(stat) => Err(ObjectError::Changed { key: stat.key }),
        });
    }

    /// Ends the wait with `error`, unless another round may succeed. `has_moved` says that a restore has assigned the
    /// key to another shard.
    fn fail(&mut self, error: ObjectError, has_moved: bool) {
        if has_moved || error.is_retryable() {
            self.error = Some(error);
        } else {
            self.result = Some(Err(error));
        }
    }

    fn not_found(&self) -> ObjectError {
        ObjectError::NotFound { key: self.key.clone() }
    }

    fn outcome(self) -> Result<ObjectStat, ObjectError> {
        self.result.unwrap_or_else(|| match self.seen {
            Some(stat) => Err(ObjectError::UploadTimeout { stat: Box::new(stat) }),
            None => Err(self.error.expect("a round leaves a result, a state or an error")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::version::{HybridClock, Version};

    fn after(observed: &[(u64, UploadState)]) -> Result<ObjectStat, ObjectError> {
        let key = ObjectKey::new("a").unwrap();
        let mut wait = Wait::new(key.clone(), None);
        for (clock, state) in observed {
            let version = Some(Version { clock: HybridClock(*clock), ..Version::default() });
            let blank = ObjectStat::of_origin(key.clone(), v1::OriginObject::default());
            wait.observe(Some(Record::Object(ObjectStat { version, state: Some(*state), ..blank })));
        }
        wait.outcome()
    }

    #[test]
    fn only_the_upload_of_the_first_version_seen_is_success() {
        use UploadState::{Conflict, Expired, Failed, Never, Pending, Uploaded, Uploading};
        after(&[(1, Pending), (1, Uploaded)]).unwrap();
        assert!(matches!(after(&[(1, Pending), (2, Uploaded)]), Err(ObjectError::NotFound { .. })));
        let late = after(&[(1, Pending), (1, Uploading)]);
        assert!(matches!(late, Err(ObjectError::UploadTimeout { stat }) if stat.state == Some(Uploading)));
        for state in [Failed, Conflict, Never, Expired] {
            assert!(matches!(after(&[(1, state)]), Err(ObjectError::NotUploaded { .. })), "{state}");
        }
    }
}

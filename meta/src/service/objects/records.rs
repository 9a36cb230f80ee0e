//! Answers `StatObjects`, `PersistObjects`, `DeleteObjects` and `ListObjects` on a shard's leader. A *record* is an
//! object manifest or a tombstone. The reads share read-index rounds with `Resolve`. None accepts the leader lease,
//! because a leader whose clocks were paused would miss its successor's puts (decision 0017).

use super::{ObjectsService, keys::is_listed, mark::miss_mark, overwrite, pages::SmallPages, refused};
use crate::{
    calls::refusals::{self, unexpected_outcome},
    replica::overlaps,
    service::{
        control::resolve::add_directory_changes,
        messages,
        validate::{list_bounds, request_id},
    },
    shard::{HostedShard, objects::ObjectWork},
};
use futures::future::try_join_all;
use quarry_meta_state::{
    Shard,
    shard::objects::{
        ObjectCommand, ObjectCount, ObjectId, ObjectOutcome, ObjectRecord, ObjectRefusal, foreign_version,
    },
};
use quarry_proto::{
    convert::required,
    objects::named_digests,
    refusal::Refusal,
    v1::{self, delete_objects_reply, shard_objects::Count, stat_objects_reply::Item},
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::NamespaceId,
    limits::MESSAGE_BYTES_MAX,
    object::{OBJECTS_PER_CALL_MAX, ObjectKey, UploadState},
    units::{LogTime, millis},
    version::Version,
};
use std::time::Duration;
use tokio::time::Instant;

/// A listing ends once it has this many bytes. Its last entry has a few KiB at most.
const LIST_BYTES: usize = MESSAGE_BYTES_MAX / 2;
/// Maximum bytes of an entry besides its texts.
const LISTED_OVERHEAD: usize = 128;
/// The encoding of one pair of metadata, or of a digest and its name, takes at most this much beyond their bytes.
const PAIR_OVERHEAD: usize = 10;

/// The validated keys of a call.
struct Keys<'a> {
    shard: &'a HostedShard,
    namespace: NamespaceId,
    keys: Vec<ObjectKey>,
    seen: Option<v1::Ordinal>,
    revalidate_after: Duration,
}

impl Keys<'_> {
    /// Makes the shard's uploads urgent if one of these objects is due.
    fn record_awaited(&self) {
        let is_due = |state: &Shard, key| state.object(self.namespace, key).is_some_and(|it| it.wants_upload());
        if self.shard.hosted.read(|state| self.keys.iter().any(|key| is_due(state, key))) {
            self.shard.objects.record_awaited();
        }
    }
}

impl ObjectsService {
    pub(super) async fn stat_objects(
        &self,
        request: v1::ObjectKeys,
        deadline: Instant,
    ) -> Result<v1::StatObjectsReply, Refusal> {
        let is_awaited = request.awaited;
        let wanted_lease = Duration::from_millis(request.lease_ms.into());
        let keys = self.keys(request, deadline).await?;
        if is_awaited {
            keys.record_awaited();
        } else {
            self.revalidate(keys.shard, keys.namespace, &keys.keys, keys.revalidate_after, deadline).await?;
        }
        if wanted_lease.is_zero() {
            return self.stat_keys(&keys, None, deadline).await;
        }
        let pages = SmallPages { shard: keys.shard, namespace: keys.namespace, keys: &keys.keys, wanted_lease };
        // The caller may know of a restart or a revocation that has removed copies.
        keys.shard.catch_up(keys.seen, deadline).await?;
        pages.prepare(deadline).await?;
        self.stat_keys(&keys, Some(&pages), deadline).await
    }

    pub(super) async fn persist_objects(
        &self,
        request: v1::ObjectKeys,
        deadline: Instant,
    ) -> Result<v1::StatObjectsReply, Refusal> {
        use UploadState::{Conflict, Expired, Failed, Manual, Never, Pending};
        let rechecks = request.recheck;
        let includes_never = request.includes_never;
        let keys = self.keys(request, deadline).await?;

        if rechecks {
            let record = |key| keys.shard.hosted.read(|state| state.object(keys.namespace, key).cloned());
            let records: Vec<_> = keys.keys.iter().filter_map(record).collect();
            // After a failed HEAD the object stays uploaded, and the caller asks the origin itself.
            let checks: Vec<_> = records.iter().map(|record| self.recheck(keys.shard, record, deadline)).collect();
            try_join_all(checks).await?;
        }

        // A stopped upload needs a log entry to become due. A pending one is due already, and only needs an attempt.
        let read = |state: &Shard, _| {
            let in_states = |states: &[UploadState]| -> Vec<ObjectId> {
                let records = keys.keys.iter().filter_map(|key| state.object(keys.namespace, key));
                let records = records.filter(|record| record.state().is_some_and(|state| states.contains(&state)));
                records.map(|record| record.id.clone()).collect()
            };
            let never = if includes_never { in_states(&[Never]) } else { Vec::new() };
            (never, in_states(&[Manual, Failed, Conflict, Expired]), in_states(&[Pending]))
        };
        let (never, mut stopped, pending) = keys.shard.hosted.read_linearized(deadline, read).await?;
        if !never.is_empty() {
            let done = keys.shard.propose_object(ObjectCommand::AllowUpload(never.clone()), deadline).await?;
            done.outcome.map_err(|refusal| refused(refusal, done.at))?;
            stopped.extend(never);
        }
        if stopped.is_empty() {
            keys.record_awaited();
        } else {
            keys.shard.objects.record_awaited();
            let done = keys.shard.propose_object(ObjectCommand::Persist(stopped.clone()), deadline).await?;
            done.outcome.map_err(|refusal| refused(refusal, done.at))?;
        }

        let due = [stopped, pending].concat();
        keys.shard.objects.request(due.iter().cloned());
        // A marker's first round may wait in its queue, and the reply promises that no TTL ends the upload.
        Box::pin(self.keep_for_markers(&keys.shard.hosted, &due, deadline)).await?;
        self.stat_keys(&keys, None, deadline).await
    }

    pub(super) async fn delete_objects(
        &self,
        request: v1::DeleteObjectsRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::DeleteObjectsReply, Refusal> {
        let request_id = request_id(request.request, 0)?;
        let mut keys = required("keys", request.keys)?;
        keys.keys.extend(request.only.as_ref().map(|only| only.key.clone()));
        let Keys { shard, namespace, keys, .. } = self.keys(keys, deadline).await?;
        let found = request.found.map(|found| admit_found(found, &caller)).transpose()?;
        if let (Some(_), [key]) = (found, &keys[..]) {
            self.groups.directory.read(|directory| overlaps::check_delete(directory, namespace, key))?;
        }

        let id = |key: &ObjectKey, version| ObjectId { namespace, key: key.clone(), version };
        // `found` is the version of an object that only the origin has. `only` limits the delete to one version.
        let command = match (found, request.only, &keys[..]) {
            (None, None, _) => ObjectCommand::Delete { request: request_id, namespace, keys: keys.clone() },
            (Some(found), None, [key]) => ObjectCommand::DeleteFound { request: request_id, object: id(key, found) },
            (Some(found), Some(_), [key]) => {
                ObjectCommand::DeleteIf { request: request_id, object: id(key, found), is_found: true }
            }
            (None, Some(only), [key]) => {
                let version = Version::try_from(required("version", only.version)?)?;
                ObjectCommand::DeleteIf { request: request_id, object: id(key, version), is_found: false }
            }
            _ => return Err(Refusal::malformed("keys", "one key with `found` or `only`", keys.len())),
        };

        let done = shard.propose_object(command, deadline).await?;
        let (versions, mismatch) = match done.outcome {
            Ok(ObjectOutcome::Deleted(versions)) => (versions, None),
            Ok(other) => return Err(unexpected_outcome(&other)),
            Err(ObjectRefusal::VersionMismatch(found)) => (Vec::new(), Some(overwrite::mismatch(found))),
            Err(refusal) => return Err(refused(refusal, done.at)),
        };

        let deleted = |(key, version): (ObjectKey, &Option<_>)| Some(ObjectId { namespace, key, version: (*version)? });
        let deleted: Vec<ObjectId> = keys.into_iter().zip(&versions).filter_map(deleted).collect();
        // The cause of an earlier refusal may be gone. The requested attempt shows whether it is.
        for id in &deleted {
            shard.objects.refused_deletes.set(id, None);
        }
        shard.objects.request(deleted);

        let items = versions.into_iter().map(|version| delete_objects_reply::Item { version: version.map(Into::into) });
        Ok(v1::DeleteObjectsReply { items: items.collect(), applied_ms: done.at.0, mismatch })
    }

    pub(super) async fn list_objects(
        &self,
        request: v1::ListRequest,
        deadline: Instant,
    ) -> Result<v1::ListObjectsReply, Refusal> {
        let namespace = NamespaceId(request.namespace);
        let (after, limit) = list_bounds(&request)?;
        let (shard, _) = self.enter(request.shard, namespace, request.seen, deadline).await?;
        let read = |state: &Shard, now| {
            let found = state.list_objects(namespace, &request.prefix, after.as_ref());
            let mut found = found.filter(|record| is_listed(&record.id.key, &request));
            let mut entries = Vec::new();
            let mut bytes = 0;
            while entries.len() < limit
                && bytes < LIST_BYTES
                && let Some(record) = found.next()
            {
                let entry = info(&shard.objects, record, now);
                bytes += listed_bytes(&entry, record);
                entries.push(entry);
            }
            v1::ListObjectsReply { entries, more: found.next().is_some(), applied_ms: state.log_time().0 }
        };
        shard.hosted.read_linearized(deadline, read).await
    }

    async fn keys(&self, request: v1::ObjectKeys, deadline: Instant) -> Result<Keys<'_>, Refusal> {
        if request.keys.len() > OBJECTS_PER_CALL_MAX {
            return Err(refusals::too_large("keys", OBJECTS_PER_CALL_MAX, request.keys.len()));
        }
        let namespace = NamespaceId(request.namespace);
        let (shard, policy) = self.enter(request.shard, namespace, request.seen, deadline).await?;
        let keys = request.keys.iter().map(|key| self.key(shard.id, namespace, key)).collect::<Result<_, _>>()?;
        Ok(Keys { shard, namespace, keys, seen: request.seen, revalidate_after: policy.revalidate_after })
    }

    async fn stat_keys(
        &self,
        keys: &Keys<'_>,
        pages: Option<&SmallPages<'_>>,
        deadline: Instant,
    ) -> Result<v1::StatObjectsReply, Refusal> {
        let Keys { shard, namespace, ref keys, seen, .. } = *keys;
        let pages = pages.map(|pages| (pages, self.liveness.unusable_nodes(&self.groups.directory, &[])));
        let read = |state: &Shard, now| {
            let describe = |record: &ObjectRecord| v1::ObjectInfo {
                refusal: shard.objects.refused_deletes.get(&record.id),
                lost_page: state.lost_page(&record.id),
                ..info(&shard.objects, record, now)
            };
            let item = |key| Item { info: state.object(namespace, key).map(|it| describe(it)), ..Default::default() };
            let mut items: Vec<Item> = keys.iter().map(item).collect();
            let leased = pages.and_then(|(pages, silent)| pages.describe(state, now, &silent, &mut items));
            let mark = Some(miss_mark(&self.mark_secret, shard.id, state.removals().into()));
            v1::StatObjectsReply { items, mark, changes: None, applied_ms: state.log_time().0, leased }
        };
        let mut reply = shard.hosted.read_linearized(deadline, read).await?;
        reply.changes = match &mut reply.leased {
            Some(leased) => {
                add_directory_changes(&self.groups, leased, seen);
                leased.changes.take()
            }
            None => messages::changes_since(&self.groups, seen),
        };
        Ok(reply)
    }
}

/// An upper bound of the bytes that the `entry` for `record` adds to a listing.
fn listed_bytes(entry: &v1::ObjectInfo, record: &ObjectRecord) -> usize {
    let texts = entry.key.len() + entry.content_type.len() + entry.detail.len() + entry.etag.len();
    let metadata = record.extras.metadata.bytes() + PAIR_OVERHEAD * entry.metadata.len();
    let digests: usize = entry.digests.iter().map(|(name, it)| name.len() + it.len() + PAIR_OVERHEAD).sum();
    LISTED_OVERHEAD + texts + metadata + digests
}

/// Checks that `caller` may delete an object that only the origin has, and returns the version for its tombstone.
fn admit_found(found: v1::OriginObject, caller: &Caller) -> Result<Version, Refusal> {
    let version = found.version.map(Version::try_from).transpose()?.unwrap_or_else(|| foreign_version(&found.etag));
    // Another program's object gets a version with clock 0. The check uses that clock, so that a writer cannot evade it
    // by stating such a version itself.
    if version.clock.0 == 0 {
        caller.is_admin("DeleteObjects of another program's object")?;
    }
    Ok(version)
}

/// Describes a manifest or tombstone at the leader's clock `now`.
pub(crate) fn info(work: &ObjectWork, record: &ObjectRecord, now: LogTime) -> v1::ObjectInfo {
    let common = v1::ObjectInfo {
        key: record.id.key.to_string().into(),
        version: Some(record.id.version.into()),
        detail: record.detail.as_str().to_owned(),
        ..Default::default()
    };
    let Some(manifest) = &record.manifest else {
        return v1::ObjectInfo { deleted: true, deleted_for_ms: millis(now.since(record.since)), ..common };
    };
    v1::ObjectInfo {
        length: manifest.length,
        checksum: manifest.checksum,
        content_type: manifest.content_type.clone(),
        metadata: record.extras.metadata.clone().into(),
        digests: record.digests().map(named_digests).unwrap_or_default(),
        parts: record.stated.as_ref().and_then(|stated| stated.part_count),
        state: v1::UploadState::from(manifest.state).into(),
        copies: manifest.copies.into(),
        has_pages: manifest.has_pages,
        is_marker: record.is_marker(),
        has_part_table: record.extras.parts.is_some(),
        etag: manifest.etag.clone(),
        hold_left_ms: manifest.hold_end.map(|end| millis(end.since(now))),
        uploaded_bytes: match manifest.state {
            UploadState::Uploaded => manifest.length,
            UploadState::Uploading => work.staged_bytes(&record.id),
            _ => 0,
        },
        ..common
    }
}

/// Counts the objects of the local replica. `None` if the shard has no namespace of objects.
pub(crate) fn status(shard: &HostedShard) -> Option<v1::ShardObjects> {
    let (totals, applied_at, applied) = shard.hosted.group.with(|machine, applied| {
        let state = machine.state();
        if state.is_objects_enabled() { Some((state.object_totals(), state.log_time(), applied.0)) } else { None }
    })?;
    let now = shard.hosted.log_now().unwrap_or(applied_at);
    let age = |since: Option<LogTime>| since.map_or(0, |since| millis(now.since(since)));
    let count = |(state, &ObjectCount { objects, bytes, .. }): (&UploadState, &ObjectCount)| Count {
        state: v1::UploadState::from(*state).into(),
        objects,
        bytes,
    };
    let (refused_deletes, delete_refusal) = shard.objects.refused_deletes.summary();
    Some(v1::ShardObjects {
        shard: shard.id.0,
        applied,
        counts: totals.states.iter().map(count).collect(),
        sessions: totals.sessions,
        tombstones: totals.tombstones,
        oldest_due_ms: age(totals.oldest_due),
        oldest_tombstone_ms: age(totals.oldest_tombstone),
        staged_bytes: shard.objects.staged_bytes_total(),
        refused_deletes,
        delete_refusal,
    })
}

//! The calls to the shards that keep the sessions, manifests and tombstones of one namespace.

use super::pages::{self, PageLocation};
use crate::{
    boxed,
    error::{CallError, untrusted},
    limits::queues::Queues,
    objects::{
        batch::{Batches, Turn},
        error::OriginFailure,
        types::Record,
    },
    session::{Session, control::Control, request_ids::Duplicate},
};
use bytes::Bytes;
use quarry_proto::{rpc, v1};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    object::ObjectKey,
    units::millis,
    version::Version,
};
use std::sync::Arc;
use tokio::time::Instant;

#[derive(Clone, Debug)]
pub(crate) struct Shards {
    pub(crate) session: Arc<Session>,
    pub(crate) namespace: NamespaceId,
    pub(crate) batches: Arc<Batches>,
    pub(crate) queues: Arc<Queues>,
}

/// What a shard keeps under a key.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) record: Option<Record>,
    /// Orders a following read of the origin after the shard's deletes.
    pub(crate) mark: Option<v1::MissMark>,
    /// For a tombstone, the origin's refusal of the delete.
    pub(crate) refusal: Option<OriginFailure>,
    /// For [`Query::Read`], the only page of a small object.
    pub(crate) page: Option<PageLocation>,
}

/// What a lookup does besides reading the records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Query {
    Stat,
    /// Locates the pages of small objects.
    Read,
    /// Keeps the uploads urgent, because the caller waits for them.
    Await,
    /// Starts the uploads.
    Persist,
    /// Also starts those of objects with upload mode never.
    PersistNever,
    /// Also starts those of uploaded objects that the origin no longer has.
    Recheck,
}

/// What a delete removes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    /// The shard's object.
    Any,
    /// The shard's object, if it has this version.
    Version(Version),
    /// The shard's object, or else this one of the origin.
    AnyOr(&'a v1::OriginObject),
    /// This object of the origin, unless the shard has another.
    Found(&'a v1::OriginObject),
}

impl Shards {
    pub(crate) fn control(&self) -> &Control {
        &self.session.control
    }

    pub(crate) fn shard_of(&self, key: &ObjectKey) -> ShardId {
        key.shard(self.namespace, self.control().shards())
    }

    /// How far this client has followed the directory's feed.
    pub(crate) fn seen(&self) -> Option<v1::Ordinal> {
        self.control().view().read().seen()
    }

    /// Calls the shard of `key`, and again if the call reveals that a restore has moved the key to another shard.
    pub(crate) async fn routed<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        key: &ObjectKey,
        call: impl Fn(ShardId) -> F,
    ) -> Result<T, CallError> {
        loop {
            let shard = self.shard_of(key);
            let result = Box::pin(call(shard)).await;
            if result.is_ok() || self.shard_of(key) == shard {
                return result;
            }
        }
    }

    pub(crate) async fn stat(&self, key: &ObjectKey, deadline: Instant) -> Result<Lookup, CallError> {
        self.query(key, Query::Stat, deadline).await
    }

    /// Looks up one key, together with those of concurrent calls.
    pub(crate) async fn query(&self, key: &ObjectKey, query: Query, deadline: Instant) -> Result<Lookup, CallError> {
        let _flight = match self.stat_in_batch(key, query, deadline).await {
            Turn::Answered(lookup) => return Ok(lookup),
            Turn::Alone(flight) => flight,
        };
        let call = |shard| async move { self.look_up(shard, &[key], query, deadline).await };
        Ok(self.routed(key, call).await?.pop().expect("there is one result per key"))
    }

    /// Looks up `keys`, which fit one call to `shard`.
    pub(crate) async fn look_up(
        &self,
        shard: ShardId,
        keys: &[&ObjectKey],
        query: Query,
        deadline: Instant,
    ) -> Result<Vec<Lookup>, CallError> {
        let persist = matches!(query, Query::Persist | Query::PersistNever | Query::Recheck);
        let call = if persist { rpc::persist_objects } else { rpc::stat_objects };
        let recheck = query == Query::Recheck;
        let awaited = query == Query::Await;
        let includes_never = query == Query::PersistNever;
        let options = &self.session.options;
        let lease_ms = if query == Query::Read { u32::try_from(millis(options.lease)).unwrap_or(0) } else { 0 };
        let request = v1::ObjectKeys { recheck, awaited, includes_never, lease_ms, ..self.keys(shard, keys) };
        let sent = options.clock.boot();
        let mut reply = self.control().call_leader(shard.0, call(&request), deadline).await?;
        self.control().record_reply(shard.0, reply.applied_ms, reply.changes.take());
        if reply.items.len() != keys.len() {
            return Err(untrusted(&format!("expected {} results, found {}", keys.len(), reply.items.len())));
        }
        let mark = reply.mark;
        let decode = |(key, item): (&&ObjectKey, &mut v1::stat_objects_reply::Item)| {
            let info = item.info.take();
            let refusal = info.as_ref().and_then(|info| info.refusal.clone()).map(OriginFailure::from_message);
            let record = info.map(Record::decode).transpose()?;
            if record.as_ref().is_some_and(|record| record.key() != *key) {
                return Err(untrusted(&format!("the result for {key} describes another object")));
            }
            Ok(Lookup { record, mark, refusal, page: None })
        };
        let mut lookups = keys.iter().zip(&mut reply.items).map(decode).collect::<Result<Vec<_>, _>>()?;
        if query == Query::Read {
            Box::pin(pages::add_locations(&self.session, self.namespace, &mut lookups, reply, sent, deadline)).await;
        }
        Ok(lookups)
    }

    /// Lists the records of one shard. The flag is true if more follow.
    #[boxed]
    pub(crate) async fn list(
        &self,
        shard: ShardId,
        prefix: &Bytes,
        after: Option<&ObjectKey>,
        limit: u32,
        folders: bool,
        deadline: Instant,
    ) -> Result<(Vec<Record>, bool), CallError> {
        let request = v1::ListRequest {
            shard: shard.0,
            namespace: self.namespace.0,
            prefix: prefix.clone(),
            after: after.map(key_bytes).unwrap_or_default(),
            limit,
            seen: self.seen(),
            all_keys: true,
            folders,
        };
        let reply = self.control().call_leader(shard.0, rpc::list_objects(&request), deadline).await?;
        self.control().record_reply(shard.0, reply.applied_ms, None);
        Ok((reply.entries.into_iter().map(Record::decode).collect::<Result<_, _>>()?, reply.more))
    }

    /// Deletes an object. Returns its version, or `None` if the shard does not know the key.
    pub(crate) async fn delete(
        &self,
        key: &ObjectKey,
        target: Target<'_>,
        deadline: Instant,
    ) -> Result<Result<Option<Version>, v1::VersionMismatch>, CallError> {
        let turn =
            if matches!(target, Target::Any) { self.delete_in_batch(key, deadline).await } else { Turn::alone() };
        let _flight = match turn {
            Turn::Answered(result) => return result.map(Ok),
            Turn::Alone(flight) => flight,
        };
        let only =
            |version: Option<Version>| Some(v1::NamedObject { key: key_bytes(key), version: version.map(Into::into) });
        // `found` is the origin's object to remove. `only` replaces the list of keys, and makes the delete conditional.
        let (found, only) = &match target {
            Target::Any => (None, None),
            Target::Version(version) => (None, only(Some(version))),
            Target::AnyOr(found) => (Some(found.clone()), None),
            Target::Found(found) => (Some(found.clone()), only(None)),
        };
        let call = |shard| async move {
            let keys = if only.is_some() { self.keys(shard, &[]) } else { self.keys(shard, &[key]) };
            let request =
                v1::DeleteObjectsRequest { keys: Some(keys), request: None, found: found.clone(), only: only.clone() };
            self.send_delete(shard, request, deadline).await
        };
        let reply = self.routed(key, call).await?;
        match reply.mismatch {
            Some(mismatch) => Ok(Err(mismatch)),
            None => Ok(Ok(deleted_versions(reply.items, 1)?.remove(0))),
        }
    }

    /// Deletes `keys`, which fit one call to `shard`.
    pub(crate) async fn delete_keys(
        &self,
        shard: ShardId,
        keys: &[&ObjectKey],
        deadline: Instant,
    ) -> Result<Vec<Option<Version>>, CallError> {
        let request = v1::DeleteObjectsRequest { keys: Some(self.keys(shard, keys)), ..Default::default() };
        deleted_versions(self.send_delete(shard, request, deadline).await?.items, keys.len())
    }

    #[boxed]
    async fn send_delete(
        &self,
        shard: ShardId,
        message: v1::DeleteObjectsRequest,
        deadline: Instant,
    ) -> Result<v1::DeleteObjectsReply, CallError> {
        let make = |request| v1::DeleteObjectsRequest { request: Some(request), ..message.clone() };
        let control = self.control();
        let reply = control.command(shard.0, Duplicate::Harmful, |id| rpc::delete_objects(&make(id)), deadline).await?;
        control.record_reply(shard.0, reply.applied_ms, None);
        Ok(reply)
    }

    pub(crate) fn keys(&self, shard: ShardId, keys: &[&ObjectKey]) -> v1::ObjectKeys {
        let keys = keys.iter().copied().map(key_bytes).collect();
        v1::ObjectKeys {
            shard: shard.0,
            namespace: self.namespace.0,
            keys,
            seen: self.seen(),
            recheck: false,
            awaited: false,
            includes_never: false,
            lease_ms: 0,
        }
    }
}

fn deleted_versions(
    items: Vec<v1::delete_objects_reply::Item>,
    keys: usize,
) -> Result<Vec<Option<Version>>, CallError> {
    if items.len() != keys {
        return Err(untrusted(&format!("expected {keys} results, found {}", items.len())));
    }
    let versions = items.into_iter().map(|item| item.version.map(Version::try_from).transpose());
    versions.collect::<Result<_, _>>().map_err(|error| untrusted(&error.to_string()))
}

pub(crate) fn key_bytes(key: &ObjectKey) -> Bytes {
    Bytes::copy_from_slice(key.as_ref())
}

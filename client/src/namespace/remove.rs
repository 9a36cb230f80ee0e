//! Batched deletes. A delete with an unknown outcome is reported as indeterminate and never gets a new request ID.
//!
//! All deletes of `Namespace` end here.

use crate::{
    boxed,
    error::{CallError, DeleteError},
    read::resolve::cache::Cache,
    session::{Session, request_ids::Duplicate, retry},
};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{
    rpc,
    v1::{self, delete_outcome::Code},
};
use quarry_wire::{
    ids::NamespaceId,
    key::Key,
    limits::{COMMAND_BYTES_MAX, KEYS_PER_CALL_MAX},
    version::Version,
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Maximum size of one call's items, with a margin. The call becomes one command, which must fit in a log entry.
const CALL_BYTES_MAX: usize = COMMAND_BYTES_MAX * 3 / 4;
/// Overhead per item: length prefixes and an expected version.
const ITEM_BYTES: usize = 40;

type Deleted = Result<Option<Version>, DeleteError>;

#[boxed]
pub(crate) async fn delete_many(
    session: &Session,
    cache: &Mutex<Cache>,
    namespace: NamespaceId,
    items: Vec<(Key, Option<Version>)>,
) -> Vec<Deleted> {
    let deadline = match session.deadline() {
        Ok(deadline) => deadline,
        Err(error) => return items.iter().map(|_| Err(DeleteError::from(error.clone()))).collect(),
    };
    let keys: Vec<Key> = items.iter().map(|(key, _)| key.clone()).collect();
    cache.lock().invalidate(namespace, &keys, session.options.clock.boot());
    let shards = session.control.shards();
    let mut results = send_all(session, namespace, shards, &items, deadline).await;
    // A restore has changed the number of shards. Only the deletes that went to a wrong shard are repeated.
    if session.control.shards() != shards {
        let (refused, items): (Vec<_>, Vec<_>) =
            results.iter_mut().zip(items).filter(|(result, _)| is_misrouted(result)).unzip();
        let repeated = send_all(session, namespace, session.control.shards(), &items, deadline).await;
        for (result, repeated) in refused.into_iter().zip(repeated) {
            *result = repeated;
        }
    }
    // A descriptor that was resolved during the delete may also be stale.
    cache.lock().invalidate(namespace, &keys, session.options.clock.boot());
    results
}

fn is_misrouted(result: &Deleted) -> bool {
    matches!(result, Err(DeleteError::Call(CallError::Refused(refusal))) if retry::is_misrouted(refusal))
}

/// Sends the items to their shards. One result per item, in order.
async fn send_all(
    session: &Session,
    namespace: NamespaceId,
    shards: u32,
    items: &[(Key, Option<Version>)],
    deadline: Instant,
) -> Vec<Deleted> {
    let mut calls: Vec<Call> = Vec::new();
    let mut filling: BTreeMap<u32, usize> = BTreeMap::new();
    for (index, (key, expected)) in items.iter().enumerate() {
        let shard = key.shard(namespace, shards).0;
        let bytes = key.as_bytes().len() + ITEM_BYTES;
        let call = match filling.get(&shard) {
            Some(position)
                if calls[*position].bytes + bytes <= CALL_BYTES_MAX
                    && calls[*position].items.len() < KEYS_PER_CALL_MAX =>
            {
                *position
            }
            _ => {
                calls.push(Call { shard, bytes: 0, indexes: Vec::new(), items: Vec::new() });
                filling.insert(shard, calls.len() - 1);
                calls.len() - 1
            }
        };
        let call = &mut calls[call];
        call.bytes += bytes;
        call.indexes.push(index);
        call.items
            .push(v1::DeleteItem { key: Bytes::copy_from_slice(key.as_bytes()), expected: expected.map(Into::into) });
    }
    let sent = calls.into_iter().map(|call| call.send(session, namespace, deadline));
    let mut results: Vec<Option<Deleted>> = items.iter().map(|_| None).collect();
    for (indexes, outcomes) in join_all(sent).await {
        for (index, outcome) in indexes.into_iter().zip(outcomes) {
            results[index] = Some(outcome);
        }
    }
    let missing = || DeleteError::Indeterminate { why: "the reply has no result for this key".to_owned() };
    results.into_iter().map(|result| result.unwrap_or_else(|| Err(missing()))).collect()
}

struct Call {
    shard: u32,
    bytes: usize,
    indexes: Vec<usize>,
    items: Vec<v1::DeleteItem>,
}

impl Call {
    async fn send(self, session: &Session, namespace: NamespaceId, deadline: Instant) -> (Vec<usize>, Vec<Deleted>) {
        let Self { shard, indexes, items, .. } = self;
        let make =
            |request| v1::DeleteRequest { shard, request: Some(request), namespace: namespace.0, items: items.clone() };
        let reply = session.control.command(shard, Duplicate::Harmful, |id| rpc::delete(&make(id)), deadline).await;
        let outcomes = match reply {
            Ok(reply) => {
                session.control.record_reply(shard, reply.applied_ms, None);
                reply.outcomes.into_iter().map(outcome).collect()
            }
            Err(error) => indexes.iter().map(|_| Err(DeleteError::from(error.clone()))).collect(),
        };
        (indexes, outcomes)
    }
}

fn outcome(message: v1::DeleteOutcome) -> Deleted {
    let code = message.code();
    let version = message.version.and_then(|version| Version::try_from(version).ok());
    match (code, version) {
        (Code::Deleted, Some(version)) => Ok(Some(version)),
        (Code::NotFound, _) => Ok(None),
        (Code::CompareFailed, Some(current)) => Err(DeleteError::CompareFailed { current }),
        // A failed compare without a current version means that the key is absent.
        (Code::CompareFailed, None) => Ok(None),
        (Code::Deleted | Code::Unspecified, _) => {
            Err(DeleteError::Indeterminate { why: "the reply has an unknown outcome".to_owned() })
        }
    }
}

//! Answers a client's `Delete` of values on a shard's leader. A large request is split into several commands, so it can
//! take effect in part.

use crate::{
    calls::refusals::{self, unexpected_outcome},
    groups::Groups,
    replica::grants::request_refused,
    service::validate::{check_namespace, check_values, key_of_shard, request_id},
    shard::admission::Growth,
};
use futures::future::join_all;
use quarry_meta_state::{
    Shard,
    shard::{DeleteKey, DeleteRefusal, ShardCommand, ShardOutcome},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    limits::{COMMAND_BYTES_MAX, KEYS_PER_CALL_MAX},
    version::Version,
};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Maximum bytes of keys in one delete command. The rest of the entry is headroom for the encoding.
const DELETE_PART_BYTES: usize = COMMAND_BYTES_MAX / 2;
/// Maximum encoding overhead per key in a delete command.
const DELETE_KEY_OVERHEAD: usize = 48;

pub(super) async fn delete(
    groups: &Groups,
    request: v1::DeleteRequest,
    deadline: Instant,
) -> Result<v1::DeleteReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    let namespace = NamespaceId(request.namespace);
    shard.check_history(namespace)?;
    if request.items.len() > KEYS_PER_CALL_MAX {
        return Err(refusals::too_large("items", KEYS_PER_CALL_MAX, request.items.len()));
    }
    // Each unknown ID would get an account of its own in the metadata budget.
    groups.directory.read(|directory| check_namespace(directory, namespace))?;
    groups.directory.read(|directory| check_values(directory, namespace))?;

    let mut parts: Vec<Vec<DeleteKey>> = Vec::new();
    let mut bytes = 0;
    for item in request.items {
        let key = key_of_shard(groups, shard.id, namespace, &item.key)?;
        let expected = item.expected.map(Version::try_from).transpose()?;
        let size = key.as_bytes().len() + DELETE_KEY_OVERHEAD;
        if parts.is_empty() || bytes + size > DELETE_PART_BYTES {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        parts.last_mut().expect("the first item makes the first part").push(DeleteKey { key, expected });
    }

    if shard.admission.is_paced(namespace)
        && let Some(growth) = shard.hosted.read(|state| growth_of(state, namespace, &parts))
    {
        shard.admission.admit(namespace, growth, deadline).await?;
    }

    let mut commands = Vec::with_capacity(parts.len());
    for (part, keys) in (0..).zip(parts) {
        commands.push(ShardCommand::Delete { request: request_id(request.request, part)?, namespace, keys });
    }
    let mut reply = v1::DeleteReply::default();
    let mut refused = None;
    for result in join_all(commands.into_iter().map(|command| shard.hosted.propose(command, deadline))).await {
        let (outcomes, at) = match result {
            Ok(done) => match done.outcome {
                ShardOutcome::Delete(Ok(outcomes)) => (outcomes, done.at),
                ShardOutcome::Delete(Err(refusal)) => {
                    refused.get_or_insert_with(|| request_refused(refusal, done.at));
                    continue;
                }
                other => return Err(unexpected_outcome(&other)),
            },
            Err(refusal) => {
                refused.get_or_insert(refusal);
                continue;
            }
        };
        reply.applied_ms = reply.applied_ms.max(at.0);
        for outcome in outcomes {
            reply.outcomes.push(delete_outcome(outcome)?);
        }
    }
    match refused {
        None => Ok(reply),
        // Some parts took effect, so the refusal is not definite for the whole request. The request is safe to retry.
        Some(refusal) if !reply.outcomes.is_empty() => {
            Err(refusals::indeterminate(format!("only a part of the keys was deleted: {refusal}")))
        }
        Some(refusal) => Err(refusal),
    }
}

fn growth_of(state: &Shard, namespace: NamespaceId, parts: &[Vec<DeleteKey>]) -> Option<Growth> {
    let mut found = BTreeSet::new();
    for DeleteKey { key, expected } in parts.iter().flatten() {
        let current = state.version(namespace, key);
        if current.is_some() && (expected.is_none() || *expected == current) {
            found.insert(key);
        }
    }
    Growth::of_delete(parts.iter().map(Vec::len).sum(), found.len())
}

fn delete_outcome(
    outcome: Result<quarry_meta_state::shard::Deleted, DeleteRefusal>,
) -> Result<v1::DeleteOutcome, Refusal> {
    use v1::delete_outcome::Code;
    let (code, version) = match outcome {
        Ok(deleted) => (Code::Deleted, Some(deleted.version)),
        Err(DeleteRefusal::NotFound) => (Code::NotFound, None),
        Err(DeleteRefusal::CompareFailed { current, .. }) => (Code::CompareFailed, Some(current)),
        Err(DeleteRefusal::WrongShard { expected, found }) => {
            return Err(Refusal::WrongShard(v1::WrongShard { expected: expected.0, found: found.0 }));
        }
    };
    Ok(v1::DeleteOutcome { code: code.into(), version: version.map(Into::into) })
}

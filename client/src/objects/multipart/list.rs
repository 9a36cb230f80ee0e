//! Lists the open multipart uploads of all shards, for `Objects::list_multiparts`.

use super::wall_time;
use crate::{
    boxed,
    error::{CallError, untrusted},
    objects::{Objects, error::ObjectError, requests::shards::key_bytes},
};
use bytes::Bytes;
use futures::future::try_join_all;
use quarry_proto::{convert::required, objects, refusal::Refusal, rpc, v1};
use quarry_wire::{object::ObjectKey, version::Version};
use std::time::{Duration, SystemTime};

const ENTRIES_MAX: u32 = 1000;

/// An open multipart upload.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MultipartStat {
    /// The object's key.
    pub key: ObjectKey,
    /// The version for [`Objects::multipart`].
    pub version: Version,
    /// When it began, by the clock of that client.
    pub began: SystemTime,
    /// The number of recorded parts.
    pub parts: u32,
    /// The sum of their lengths.
    pub length: u64,
    /// The time until it expires, unless another part begins or ends.
    pub expires_in: Duration,
}

/// One page of a listing of multipart uploads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct MultipartPage {
    /// The uploads, by key and version.
    pub entries: Vec<MultipartStat>,
    /// Whether more follow the last entry.
    pub more: bool,
}

#[boxed]
pub(super) async fn list(
    objects: &Objects,
    prefix: Bytes,
    after: Option<(&ObjectKey, Option<Version>)>,
    entries: usize,
) -> Result<MultipartPage, ObjectError> {
    let limit = u32::try_from(entries).unwrap_or(u32::MAX).clamp(1, ENTRIES_MAX);
    let shards = &objects.shards();
    let deadline = objects.limit()?.step();
    let control = shards.control();
    let prefix = &prefix;
    let of_shard = |shard: u32| async move {
        let list = v1::ListRequest {
            shard,
            namespace: shards.namespace.0,
            prefix: prefix.clone(),
            after: after.map(|(key, _)| key_bytes(key)).unwrap_or_default(),
            limit,
            seen: shards.seen(),
            all_keys: true,
            folders: false,
        };
        let after_version = after.and_then(|(_, version)| version).map(Into::into);
        let request = v1::ListMultipartsRequest { list: Some(list), after_version };
        control.call_leader(shard, rpc::list_multiparts(&request), deadline).await
    };
    // List replies do not reveal that a restore has changed the number of shards.
    control.describe(deadline).await?;
    let replies = try_join_all((1..=control.shards()).map(of_shard)).await?;
    let more = replies.iter().any(|reply| reply.more);
    let entries = replies.into_iter().flat_map(|reply| reply.entries).map(decode);
    let mut entries = entries.collect::<Result<Vec<_>, CallError>>()?;
    entries.sort_by(|one, other| (&one.key, one.version).cmp(&(&other.key, other.version)));
    // A shard with more entries has returned `limit` of them, so none that it withheld belongs to this page.
    let more = more || entries.len() > limit as usize;
    entries.truncate(limit as usize);
    Ok(MultipartPage { entries, more })
}

fn decode(info: v1::MultipartInfo) -> Result<MultipartStat, CallError> {
    let validate = || -> Result<_, Refusal> {
        let version = Version::try_from(required("version", info.version)?)?;
        Ok(MultipartStat {
            key: objects::key(&info.key)?,
            version,
            began: wall_time(version.clock.wall_ms()),
            parts: info.parts,
            length: info.length,
            expires_in: Duration::from_millis(info.expires_in_ms),
        })
    };
    validate().map_err(|error| untrusted(&error.to_string()))
}

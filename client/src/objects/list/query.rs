//! Fetches one page for `Objects::list`: it queries every shard and the origin at once, and merges their replies.
//!
//! A name of the origin that Quarry cannot read is *left out*, and reported beside the entries. The origin continues a
//! listing by a token, `resume`, which `bookmarks` keeps for the next page.

use super::merge::{Listing, differing, merge};
use crate::{
    boxed,
    error::{CallError, untrusted},
    limits::TimeLimit,
    objects::{
        Objects,
        error::{ObjectError, OriginFailure, OriginFailureKind},
        requests::{origin::OriginPage, shards::key_bytes},
        types::{LeftOut, ObjectPage, Record},
    },
};
use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use quarry_proto::v1;
use quarry_wire::{ids::ShardId, limits::KEY_BYTES_MAX, object::ObjectKey};

const ENTRIES_MAX: u32 = 1000;

#[boxed]
pub(crate) async fn list(
    objects: &Objects,
    prefix: &[u8],
    after: Option<&ObjectKey>,
    entries: usize,
) -> Result<ObjectPage, ObjectError> {
    if prefix.len() > KEY_BYTES_MAX || str::from_utf8(prefix).is_err() {
        let found =
            format!("{} bytes that start with \"{}\"", prefix.len(), prefix[..prefix.len().min(32)].escape_ascii());
        return Err(ObjectError::invalid("the prefix", "UTF-8 text of at most 512 bytes", found));
    }
    let entries = u32::try_from(entries).unwrap_or(u32::MAX).clamp(1, ENTRIES_MAX);
    let prefix = Bytes::copy_from_slice(prefix);
    let limit = objects.limit()?;
    let mut query = Query { objects, prefix, after: after.cloned(), entries, limit };
    let control = &objects.shared.session.control;
    let mut left_out = Vec::new();
    loop {
        let shards = control.shards();
        let page = query.page(shards).await;
        if page.is_ok() {
            // List replies do not reveal that a restore has added shards, whose keys the page would lack.
            control.describe(limit.step()).await?;
        }
        if control.shards() != shards {
            continue;
        }
        let mut page = page?;
        left_out.append(&mut page.left_out);
        if page.after.is_none() || !page.entries.is_empty() {
            return Ok(ObjectPage { left_out, ..page });
        }
        // The page is empty although keys follow, for example because it had only tombstones.
        query.after = page.after;
    }
}

struct Query<'a> {
    objects: &'a Objects,
    prefix: Bytes,
    after: Option<ObjectKey>,
    entries: u32,
    limit: TimeLimit,
}

impl Query<'_> {
    async fn page(&self, shards: u32) -> Result<ObjectPage, ObjectError> {
        let shards = try_join_all((1..=shards).map(|shard| self.of_shard(ShardId(shard))));
        let mut left_out = Vec::new();
        let (mut listings, origin) = try_join(shards, self.of_origin(&mut left_out)).await?;
        let differing = origin.as_ref().map(|origin| differing(&listings, origin)).unwrap_or_default();
        listings.extend(origin);
        let mut page = merge(listings, self.entries as usize);
        // A stat tells which of the two objects a read returns.
        let doubted: Vec<_> = page.entries.iter_mut().filter(|entry| differing.contains(&entry.key)).collect();
        let keys: Vec<ObjectKey> = doubted.iter().map(|entry| entry.key.clone()).collect();
        let stats = Box::pin(self.objects.stat_many(keys)).await;
        for (entry, stat) in doubted.into_iter().zip(stats) {
            if let Some(stat) = stat? {
                *entry = stat;
            }
        }
        // The next page reports the later names.
        left_out.retain(|it| page.after.as_ref().is_none_or(|end| it.name.as_str() <= end.as_str()));
        Ok(ObjectPage { left_out, ..page })
    }

    async fn of_shard(&self, shard: ShardId) -> Result<Listing, ObjectError> {
        let shards = self.objects.shards();
        let after = self.after.as_ref();
        let (records, more) =
            shards.list(shard, &self.prefix, after, self.entries, self.objects.has_folders, self.limit.step()).await?;
        Ok(Listing::new(records, more, &self.prefix, after)?)
    }

    async fn of_origin(&self, all_left_out: &mut Vec<LeftOut>) -> Result<Option<Listing>, ObjectError> {
        if self.objects.policy().origin.is_none() || self.objects.options.cluster_only {
            return Ok(None);
        }
        let bookmarks = &self.objects.namespace.bookmarks;
        let after = self.after.as_ref();
        let mut request = v1::ListOriginRequest {
            namespace: self.objects.info().id.0,
            prefix: self.prefix.clone(),
            after: after.map(key_bytes).unwrap_or_default(),
            limit: self.entries,
            resume: bookmarks.find(&self.prefix, after),
        };
        loop {
            let page = self.objects.origin().list(&request, self.limit.step()).await;
            let OriginPage { entries, left_out, resume } = page.map_err(as_origin_failure)?;
            all_left_out.extend(left_out);
            let more = !resume.is_empty();
            match entries.last() {
                // This token would skip names that belong to the next page.
                Some(last) if all_left_out.last().is_some_and(|it| it.name.as_str() > last.key.as_str()) => {}
                Some(last) if more => bookmarks.add(self.prefix.clone(), last.key.clone(), resume),
                None if more && resume == request.resume => {
                    return Err(untrusted("the origin's listing does not advance").into());
                }
                None if more => {
                    request.resume = resume;
                    continue;
                }
                Some(_) | None => {}
            }
            let records = entries.into_iter().map(Record::Object).collect();
            return Ok(Some(Listing::new(records, more, &self.prefix, after)?));
        }
    }
}

/// Reports an unanswered call as an outage of the origin, which the client cannot tell from a hanging data node.
/// Callers then know that the shards may still answer.
pub(crate) fn as_origin_failure(error: ObjectError) -> ObjectError {
    match error {
        ObjectError::Call(CallError::Unreachable { .. } | CallError::Deadline { .. }) => {
            OriginFailure { kind: OriginFailureKind::Unavailable, why: error.to_string() }.into()
        }
        other => other,
    }
}

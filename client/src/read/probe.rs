//! Metadata queries: exists, stat, status and list. They take no lease, cache nothing and do not affect eviction.
//!
//! This module merges the replies of the shards. Each reply is a snapshot taken during the call (*Linearizable*), but
//! there is no common snapshot across shards.
//!
//! A *page* here is one stretch of a listing, and a *part* is one shard's contribution to it.

use crate::{
    boxed,
    error::{CallError, GetError, untrusted},
    read::{
        journal::locate::locate,
        resolve::{self, cache::Resolved},
    },
    session::{Session, control::Control, view::NamespaceInfo},
    types::{Availability, CopyStat, Listed, Page, Stat, Status},
};
use bytes::Bytes;
use futures::future::join_all;
use quarry_proto::{rpc, v1};
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, ShardId},
    key::{Key, KeyLengthError},
    limits::{KEY_BYTES_MAX, KEYS_PER_CALL_MAX},
    version::Version,
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Counts the leading keys that exist.
#[boxed]
pub(crate) async fn leading_run(session: &Session, namespace: NamespaceId, keys: &[Key]) -> Result<usize, CallError> {
    let deadline = session.deadline()?;
    loop {
        let shards = session.control.shards();
        let run = leading_run_once(session, namespace, keys, deadline).await;
        // A restore may have changed the number of shards meanwhile. The keys must then be grouped again.
        if session.control.shards() == shards {
            return run;
        }
    }
}

async fn leading_run_once(
    session: &Session,
    namespace: NamespaceId,
    keys: &[Key],
    deadline: Instant,
) -> Result<usize, CallError> {
    let by_shard = resolve::by_shard(&session.control, namespace, keys);
    let calls = by_shard.iter().flat_map(|(shard, indexes)| {
        indexes.chunks(KEYS_PER_CALL_MAX).map(move |indexes| async move {
            (indexes, present(&session.control, namespace, *shard, keys, indexes, deadline).await)
        })
    });
    // The earliest key so far that is missing or whose call failed.
    let mut first: (usize, Result<(), CallError>) = (keys.len(), Ok(()));
    for (indexes, result) in join_all(calls).await {
        let stop = match result {
            Ok(bits) => indexes
                .iter()
                .enumerate()
                .find(|(position, _)| !bit(&bits, *position))
                .map(|(_, index)| (*index, Ok(()))),
            Err(error) => indexes.first().map(|index| (*index, Err(error))),
        };
        if let Some(stop) = stop
            && stop.0 < first.0
        {
            first = stop;
        }
    }
    let (existing, outcome) = first;
    outcome.map(|()| existing)
}

fn bit(bits: &[u8], position: usize) -> bool {
    bits[position / 8] >> (position % 8) & 1 == 1
}

/// Returns an existence bitmap for the keys at `indexes`, which all belong to `shard`.
#[boxed]
async fn present(
    control: &Control,
    namespace: NamespaceId,
    shard: ShardId,
    keys: &[Key],
    indexes: &[usize],
    deadline: Instant,
) -> Result<Bytes, CallError> {
    let request = v1::ExistsRequest {
        shard: shard.0,
        namespace: namespace.0,
        keys: indexes.iter().map(|index| Bytes::copy_from_slice(keys[*index].as_bytes())).collect(),
        seen: control.view().read().seen(),
    };
    let reply = control.call_leader(shard.0, rpc::exists(&request), deadline).await?;
    control.record_reply(shard.0, reply.applied_ms, None);
    let expected = indexes.len().div_ceil(8);
    if reply.present.len() != expected {
        return Err(untrusted(&format!("expected {expected} bitmap bytes, found {}", reply.present.len())));
    }
    Ok(reply.present)
}

/// Returns the metadata of each key, verified against its holders' signatures.
#[boxed]
pub(crate) async fn stat_many(
    session: &Session,
    namespace: NamespaceId,
    keys: &[Key],
) -> Vec<Result<Option<Stat>, GetError>> {
    let resolved = match session.deadline() {
        Ok(deadline) => resolve::probe(session, namespace, keys, deadline).await,
        Err(error) => keys.iter().map(|_| Err(error.clone().into())).collect(),
    };
    resolved.into_iter().map(stat).collect()
}

fn stat(resolved: Resolved) -> Result<Option<Stat>, GetError> {
    let Some(found) = resolved? else { return Ok(None) };
    let copy = |location: &resolve::cache::CopyLocation| CopyStat {
        node: location.region.node,
        region: location.region.index.0,
        incarnation: location.incarnation,
        offset: location.offset,
    };
    Ok(Some(Stat {
        version: found.version,
        payload_bytes: found.payload_bytes,
        payload_crc: found.payload_crc,
        copies: found.copies.iter().map(copy).collect(),
    }))
}

/// Returns the availability and the holders of each key.
#[boxed]
pub(crate) async fn status_many(
    session: &Session,
    namespace: &NamespaceInfo,
    keys: &[Key],
) -> Vec<Result<Option<Status>, GetError>> {
    if namespace.class == Class::Cache {
        let stats = stat_many(session, namespace.id, keys).await;
        return stats.into_iter().map(|stat| Ok(stat?.map(|stat| cache_status(&stat, namespace.copies)))).collect();
    }
    let located = match session.deadline() {
        Ok(deadline) => locate(&session.control, namespace.id, keys, deadline).await,
        Err(error) => return vec![Err(error.into()); keys.len()],
    };
    located.into_iter().map(|located| Ok(located?.map(|located| located.status))).collect()
}

fn cache_status(stat: &Stat, copies_wanted: u8) -> Status {
    Status {
        availability: Availability::Present,
        version: stat.version,
        payload_bytes: stat.payload_bytes,
        payload_crc: stat.payload_crc,
        copies_wanted,
        journaled: Vec::new(),
        resident: stat.copies.iter().map(|copy| copy.node).collect(),
        hold_left: None,
    }
}

/// Lists one page of keys across all shards.
///
/// Each shard first returns its expected share of the page, and is queried again only if the page would be short. The
/// new reply replaces the old one, so a shard's entries remain one snapshot.
#[boxed]
pub(crate) async fn list(
    session: &Session,
    namespace: NamespaceId,
    prefix: &[u8],
    after: Option<&Key>,
    limit: usize,
) -> Result<Page, GetError> {
    let deadline = session.deadline()?;
    if prefix.len() > KEY_BYTES_MAX {
        return Err(KeyLengthError { found: prefix.len() }.into());
    }
    let limit = limit.clamp(1, KEYS_PER_CALL_MAX);
    loop {
        let shards = session.control.shards();
        let page = list_once(session, namespace, prefix, after, limit, deadline).await;
        if page.is_ok() {
            // List replies do not reveal that a restore has added shards, whose keys the page would lack.
            session.control.describe(deadline).await?;
        }
        if session.control.shards() == shards {
            return page;
        }
    }
}

async fn list_once(
    session: &Session,
    namespace: NamespaceId,
    prefix: &[u8],
    after: Option<&Key>,
    limit: usize,
    deadline: Instant,
) -> Result<Page, GetError> {
    let mut parts: Vec<Part> = (0..session.control.shards()).map(|_| (Vec::new(), true)).collect();
    for _ in 0..ROUNDS_MAX {
        let short = refill_requests(&parts, limit);
        if short.is_empty() {
            break;
        }
        let calls = short.into_iter().map(|(index, count)| async move {
            let shard = ShardId(u32::try_from(index).expect("shards are counted in a u32") + 1);
            (index, part(&session.control, namespace, shard, prefix, after, count, deadline).await)
        });
        for (index, part) in join_all(calls).await {
            parts[index] = part?;
        }
    }
    merge(parts, limit).map_err(Into::into)
}

/// Maximum request rounds per page. Two suffice unless keys change concurrently, and a short page is allowed.
const ROUNDS_MAX: usize = 4;

/// The sorted entries of one shard, and whether it has more.
type Part = (Vec<Listed>, bool);

/// The key up to which the merged list has no gaps, or `None` if all parts are complete. Fails if an incomplete part is
/// empty.
fn complete_to(parts: &[Part]) -> Result<Option<&Key>, ()> {
    let mut end = None;
    for (entries, _) in parts.iter().filter(|(_, more)| *more) {
        let last = &entries.last().ok_or(())?.key;
        end = Some(end.map_or(last, |end: &Key| end.min(last)));
    }
    Ok(end)
}

/// The parts that need more entries to fill a page of `limit`, each with the number of entries to request.
fn refill_requests(parts: &[Part], limit: usize) -> Vec<(usize, usize)> {
    let mut keys: Vec<&Key> = parts.iter().flat_map(|(entries, _)| entries.iter().map(|entry| &entry.key)).collect();
    let complete = match complete_to(parts) {
        Ok(None) => return Vec::new(),
        Ok(Some(end)) => keys.iter().filter(|key| **key <= end).count(),
        Err(()) => 0,
    };
    if complete >= limit {
        return Vec::new();
    }
    // The page ends here at the latest.
    let end = if keys.len() >= limit { Some(*keys.select_nth_unstable(limit - 1).1) } else { None };
    let is_short = |(entries, more): &Part| {
        let last = entries.last().map(|entry| &entry.key);
        *more && last.zip(end).is_none_or(|(last, end)| last < end)
    };
    let short = || (0..).zip(parts).filter(|(_, part)| is_short(part));
    let more = share(limit - complete, short().count());
    short().map(|(index, (entries, _))| (index, (entries.len() + more).min(limit))).collect()
}

/// A likely upper bound on one shard's share of the next `wanted` keys: the mean plus three standard deviations.
fn share(wanted: usize, parts: usize) -> usize {
    let even = wanted.div_ceil(parts.max(1));
    if parts > 1 { (even + 3 * even.isqrt()).min(wanted) } else { wanted }
}

async fn part(
    control: &Control,
    namespace: NamespaceId,
    shard: ShardId,
    prefix: &[u8],
    after: Option<&Key>,
    limit: usize,
    deadline: Instant,
) -> Result<Part, CallError> {
    let request = v1::ListRequest {
        shard: shard.0,
        namespace: namespace.0,
        prefix: Bytes::copy_from_slice(prefix),
        after: after.map(|key| Bytes::copy_from_slice(key.as_bytes())).unwrap_or_default(),
        limit: u32::try_from(limit).expect("at most KEYS_PER_CALL_MAX"),
        seen: control.view().read().seen(),
        ..Default::default()
    };
    let reply = control.call_leader(shard.0, rpc::list(&request), deadline).await?;
    control.record_reply(shard.0, reply.applied_ms, None);
    let mut entries: Vec<Listed> = Vec::with_capacity(reply.entries.len());
    let mut last = after.cloned();
    for entry in reply.entries {
        let invalid = |why: String| untrusted(&format!("invalid list entry: {why}"));
        let key = Key::new(&entry.key).map_err(|error| invalid(error.to_string()))?;
        if last.as_ref().is_some_and(|last| *last >= key) || !key.as_bytes().starts_with(prefix) {
            return Err(invalid(format!("{key} is out of order or does not match the prefix")));
        }
        let version = entry.version.ok_or_else(|| invalid("no version".to_owned()))?;
        let version = Version::try_from(version).map_err(|error| invalid(error.to_string()))?;
        last = Some(key.clone());
        entries.push(Listed {
            key,
            version,
            payload_bytes: entry.payload_bytes,
            payload_crc: entry.payload_crc,
            copies: entry.copies,
        });
    }
    if reply.more && entries.is_empty() {
        return Err(untrusted("an empty list reply claims more entries"));
    }
    Ok((entries, reply.more))
}

/// Merges the parts into a sorted page of at most `limit` entries without gaps.
fn merge(parts: Vec<Part>, limit: usize) -> Result<Page, CallError> {
    // Keys after the last entry of an incomplete part are unknown, so the page must end there.
    let complete_to = complete_to(&parts).map_err(|()| untrusted("an empty list reply claims more entries"))?.cloned();
    let mut merged: BTreeMap<Key, Listed> = BTreeMap::new();
    let mut has_more = complete_to.is_some();
    for entry in parts.into_iter().flat_map(|(entries, _)| entries) {
        if complete_to.as_ref().is_some_and(|end| entry.key > *end) {
            continue;
        }
        if let Some(duplicate) = merged.insert(entry.key.clone(), entry) {
            return Err(untrusted(&format!("two shards list {}", duplicate.key)));
        }
        if merged.len() > limit {
            merged.pop_last();
            has_more = true;
        }
    }
    let entries: Vec<Listed> = merged.into_values().collect();
    let after = if has_more { entries.last().map(|entry| entry.key.clone()) } else { None };
    Ok(Page { entries, after })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn listed(name: &str) -> Listed {
        Listed {
            key: Key::new(name).unwrap(),
            version: Version::default(),
            payload_bytes: 0,
            payload_crc: 0,
            copies: 1,
        }
    }

    proptest! {
        #[test]
        fn paging_returns_every_key_once_in_order_despite_short_replies(
            shards in prop::collection::vec(prop::collection::btree_set("[a-c]{1,3}", 0..20), 1..4),
            limit in 1usize..8,
            cuts in prop::collection::vec(1usize..8, 1..6),
            full_replies in any::<bool>(),
        ) {
            let mut expected: Vec<String> = shards.iter().flatten().cloned().collect();
            expected.sort();
            let unique = { let mut all = expected.clone(); all.dedup(); all.len() == expected.len() };
            prop_assume!(unique);
            let (mut found, mut after, mut round): (Vec<String>, Option<Key>, usize) = (Vec::new(), None, 0);
            loop {
                let mut parts: Vec<Part> = shards.iter().map(|_| (Vec::new(), true)).collect();
                for _ in 0..ROUNDS_MAX {
                    for (shard, count) in refill_requests(&parts, limit) {
                        let is_after = |key: &&String| after.as_ref().is_none_or(|after| key.as_bytes() > after.as_bytes());
                        let remaining: Vec<&String> = shards[shard].iter().filter(is_after).collect();
                        prop_assert!((1..=limit).contains(&count));
                        let take = if full_replies { count } else { count.min(cuts[(round + shard) % cuts.len()]) };
                        parts[shard] = (remaining.iter().take(take).map(|key| listed(key)).collect(), remaining.len() > take);
                    }
                    round += 1;
                }
                let page = merge(parts, limit).unwrap();
                prop_assert!(page.entries.len() <= limit);
                prop_assert!(!full_replies || page.entries.len() == limit || page.after.is_none(), "no page ends early");
                found.extend(page.entries.iter().map(|entry| entry.key.to_string()));
                match page.after {
                    Some(next) => after = Some(next),
                    None => break,
                }
                prop_assert!(round <= ROUNDS_MAX * (expected.len() + 1), "every page makes progress");
            }
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn each_shard_supplies_little_more_than_its_share_of_a_page() {
        let none: Vec<Part> = (0..8).map(|_| (Vec::new(), true)).collect();
        assert_eq!(refill_requests(&none, 1000), (0..8).map(|shard| (shard, 158)).collect::<Vec<_>>());
        assert_eq!(refill_requests(&none[..1], 1000), [(0, 1000)], "a single shard supplies the whole page");
        // One shard has all keys, so only that shard is queried again.
        let mut parts: Vec<Part> = (0..8).map(|_| (Vec::new(), false)).collect();
        parts[3] = ((0..158).map(|number| listed(&format!("{number:03}"))).collect(), true);
        assert_eq!(refill_requests(&parts, 1000), [(3, 1000)]);
    }

    #[test]
    fn a_key_listed_by_two_shards_is_rejected() {
        let parts = vec![(vec![listed("one")], false), (vec![listed("one")], false)];
        assert!(matches!(merge(parts, 9), Err(CallError::Untrusted { .. })));
    }
}

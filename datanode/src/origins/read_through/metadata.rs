//! Decides when an origin's earlier reply about a key may serve another caller. No I/O.
//!
//! A caller queries the origin after a miss in its shard. If the shard has removed a tombstone since the reply
//! was requested, the reply may describe the deleted object. The caller's [`MissMark`] then differs from the reply's.
//!
//! Marks come from callers, unverified. A reply therefore serves only its own mark, never a lower one, and the tag
//! keeps a caller from using a mark before the shard has issued it.

use super::lru::Lru;
use quarry_origin::Stored;
use quarry_wire::ids::{Ordinal, ShardId};
use std::time::Duration;
use tokio::time::Instant;

const BYTES_MAX: u64 = 8 << 20;
/// Covers the longest key and the index.
const ENTRY_BYTES: u64 = 1 << 10;

/// A shard's count of deletes at the time of a caller's miss. The shard issues it, and the caller passes it on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MissMark {
    pub(crate) shard: ShardId,
    pub(crate) deletes: Ordinal,
    /// The leader's keyed hash of the other fields, which a caller cannot predict.
    pub(crate) tag: u64,
}

/// When and for whom a request was sent.
#[derive(Clone, Copy)]
pub(crate) struct Requested {
    pub(crate) at: Instant,
    pub(crate) mark: MissMark,
}

/// The objects that head requests have found, with the origin time of each reply. Misses and errors are not kept.
pub(crate) struct MetadataCache<K>(Lru<K, (Requested, Stored, u64)>);

impl<K> Default for MetadataCache<K> {
    fn default() -> Self {
        Self(Lru::default())
    }
}

impl<K: Ord> MetadataCache<K> {
    /// The object and origin time of a request that was sent less than `age_max` before `caller`, with its mark.
    pub(crate) fn get(&mut self, key: &K, caller: Requested, age_max: Duration) -> Option<(Stored, u64)> {
        let (requested, object, origin_ms) = self.0.get(key)?;
        let is_fresh = caller.at.saturating_duration_since(requested.at) < age_max;
        if is_fresh && requested.mark == caller.mark { Some((object.clone(), *origin_ms)) } else { None }
    }

    /// Records the reply to a head request, unless a later request has overtaken it.
    pub(crate) fn record(&mut self, key: K, requested: Requested, object: Option<&Stored>, origin_ms: u64) {
        if self.0.get(&key).is_some_and(|(known, ..)| known.at > requested.at) {
            return;
        }
        self.0.remove(&key);
        if let Some(object) = object {
            let texts = object.etag.len() + object.content_type.len() + object.metadata.bytes();
            self.0.insert(key, (requested, object.clone(), origin_ms), ENTRY_BYTES + texts as u64);
            self.0.shrink_to(BYTES_MAX);
        }
    }

    /// Forgets the object if it has this ETag, which the origin no longer has.
    pub(crate) fn changed(&mut self, key: &K, etag: &str) {
        if self.0.get(key).is_some_and(|(_, object, _)| object.etag == etag) {
            self.0.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE_MAX: Duration = Duration::from_secs(5);

    fn object(etag: &str) -> Stored {
        Stored {
            etag: etag.to_owned(),
            length: 1,
            content_type: String::new(),
            uploaded_as: None,
            is_rewritten: false,
            md5: None,
            metadata: quarry_wire::object::Metadata::default(),
            modified: None,
        }
    }

    fn requested(at: Instant, shard: u32, number: u64) -> Requested {
        let deletes = Ordinal { number, ..Ordinal::default() };
        Requested { at, mark: MissMark { shard: ShardId(shard), deletes, tag: 0 } }
    }

    #[test]
    fn a_reply_serves_only_callers_with_its_mark_until_it_is_too_old() {
        let (mut cache, start) = (MetadataCache::default(), Instant::now());
        cache.record("key", requested(start, 1, 7), Some(&object("a")), 0);
        let mut serves = |at, shard, number| cache.get(&"key", requested(at, shard, number), AGE_MAX).is_some();
        assert!(serves(start, 1, 7) && serves(start + AGE_MAX / 2, 1, 7) && !serves(start, 1, 6));
        assert!(!serves(start, 1, 8) && !serves(start, 2, 0) && !serves(start + AGE_MAX, 1, 7));
        assert_eq!(cache.get(&"key", requested(start, 1, 7), Duration::ZERO), None);
    }

    #[test]
    fn the_latest_request_wins_and_a_miss_or_a_change_removes_the_object() {
        let (mut cache, start) = (MetadataCache::default(), Instant::now());
        let (early, late) = (requested(start, 1, 0), requested(start + AGE_MAX / 2, 1, 0));
        cache.record("key", late, Some(&object("new")), 2);
        cache.record("key", early, Some(&object("old")), 1);
        cache.changed(&"key", "old");
        assert_eq!(cache.get(&"key", late, AGE_MAX), Some((object("new"), 2)));
        cache.changed(&"key", "new");
        assert_eq!(cache.get(&"key", late, AGE_MAX), None);

        cache.record("key", early, Some(&object("old")), 1);
        cache.record("key", late, None, 2);
        assert_eq!(cache.get(&"key", late, AGE_MAX), None);
    }

    #[test]
    fn memory_is_bounded() {
        let (mut cache, now) = (MetadataCache::default(), requested(Instant::now(), 1, 0));
        (0..20_000).for_each(|key| cache.record(key, now, Some(&object("a")), 0));
        assert!(cache.0.bytes() <= BYTES_MAX);
        assert!(cache.get(&0, now, AGE_MAX).is_none() && cache.get(&19_999, now, AGE_MAX).is_some());
    }
}

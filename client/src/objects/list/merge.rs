//! Merges the listings of the shards and the origin into one page. No I/O.

use crate::{
    error::{CallError, untrusted},
    objects::types::{ObjectPage, Record},
};
use quarry_wire::object::ObjectKey;
use std::collections::BTreeMap;

/// The first records of one source.
#[derive(Debug)]
pub(crate) struct Listing {
    records: Vec<Record>,
    /// Whether more follow. If so, `records` is not empty.
    more: bool,
}

impl Listing {
    /// Checks that `records` answer a request for `prefix` and `after`.
    pub(crate) fn new(
        records: Vec<Record>,
        more: bool,
        prefix: &[u8],
        after: Option<&ObjectKey>,
    ) -> Result<Self, CallError> {
        let mut last = after;
        for key in records.iter().map(Record::key) {
            if last.is_some_and(|last| last >= key) || !key.as_ref().starts_with(prefix) {
                return Err(untrusted(&format!("the list entry {key} is out of order or does not match the prefix")));
            }
            last = Some(key);
        }
        if more && records.is_empty() {
            return Err(untrusted("an empty list reply claims more entries"));
        }
        Ok(Self { records, more })
    }
}

/// The first `limit` objects, without gaps. For a key in several listings the first listing counts, so a tombstone
/// hides the object in a later one. Tombstones can leave the page empty although more objects follow.
pub(crate) fn merge(listings: Vec<Listing>, limit: usize) -> ObjectPage {
    // Keys after the last entry of an incomplete listing are unknown, so the page must end there.
    let incomplete = listings.iter().filter(|listing| listing.more);
    let mut after = incomplete.filter_map(|listing| listing.records.last()).map(Record::key).min().cloned();
    let mut merged = BTreeMap::new();
    for record in listings.into_iter().flat_map(|listing| listing.records) {
        if after.as_ref().is_none_or(|end| record.key() <= end) {
            merged.entry(record.key().clone()).or_insert(record);
        }
    }
    let object = |record| match record {
        Record::Object(stat) => Some(stat),
        Record::Tombstone { .. } => None,
    };
    let mut entries: Vec<_> = merged.into_values().filter_map(object).collect();
    if entries.len() > limit {
        entries.truncate(limit);
        after = entries.last().map(|stat| stat.key.clone());
    }
    ObjectPage { entries, after, left_out: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ObjectStat;
    use proptest::prelude::*;
    use quarry_proto::v1;
    use quarry_wire::version::Version;
    use std::time::Duration;

    fn key(number: u8) -> ObjectKey {
        ObjectKey::new(format!("{number:03}")).unwrap()
    }

    /// An object whose length names its source.
    fn object(number: u8, length: u64) -> Record {
        Record::Object(ObjectStat::of_origin(key(number), v1::OriginObject { length, ..Default::default() }))
    }

    fn first(all: &[Record], after: Option<&ObjectKey>, limit: usize) -> Listing {
        let rest: Vec<_> = all.iter().filter(|record| Some(record.key()) > after).cloned().collect();
        Listing::new(rest[..limit.min(rest.len())].to_vec(), rest.len() > limit, b"", after).unwrap()
    }

    proptest! {
        #[test]
        fn paging_lists_each_object_once_and_in_order(
            is_deleted in proptest::collection::btree_map(0_u8..40, any::<bool>(), 0..30),
            in_origin in proptest::collection::btree_set(0_u8..40, 0..30),
            limit in 1_usize..8,
        ) {
            let mut sources = [Vec::new(), Vec::new(), in_origin.iter().map(|number| object(*number, 0)).collect()];
            let mut expected: BTreeMap<_, _> = in_origin.iter().map(|number| (key(*number), 0)).collect();
            for (number, is_deleted) in is_deleted {
                let (key, version) = (key(number), Version::default());
                sources[usize::from(number % 2)].push(if is_deleted {
                    expected.remove(&key);
                    Record::Tombstone { key, version, since: Duration::ZERO, detail: String::new() }
                } else {
                    expected.insert(key, 1);
                    object(number, 1)
                });
            }
            let (mut listed, mut after) = (Vec::new(), None);
            loop {
                let page = merge(sources.iter().map(|all| first(all, after.as_ref(), limit)).collect(), limit);
                prop_assert!(page.entries.len() <= limit);
                listed.extend(page.entries.into_iter().map(|stat| (stat.key, stat.length)));
                if page.after.is_none() {
                    break;
                }
                prop_assert!(page.after > after);
                after = page.after;
            }
            prop_assert_eq!(listed, expected.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_listing_that_would_repeat_or_skip_keys_is_refused() {
        assert!(Listing::new(vec![object(2, 0), object(1, 0)], false, b"", None).is_err());
        assert!(Listing::new(vec![object(2, 0)], false, b"", Some(&key(2))).is_err());
        assert!(Listing::new(vec![object(2, 0)], false, b"1", None).is_err());
        assert!(Listing::new(Vec::new(), true, b"", None).is_err());
    }
}

//! Merges the listings of the shards and the origin into one page. No I/O.
//!
//! `query` calls this for each page of `Objects::list`.

use crate::{
    error::{CallError, untrusted},
    objects::types::{ObjectPage, Record},
};
use quarry_wire::object::{ObjectKey, UploadState};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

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

/// The uploaded objects that the `origin` lists with another ETag. Another program has replaced them, or the origin's
/// listing is older than their upload.
pub(crate) fn differing(shards: &[Listing], origin: &Listing) -> BTreeSet<ObjectKey> {
    let mut keys = BTreeSet::new();
    for record in shards.iter().flat_map(|listing| &listing.records) {
        if let Record::Object(own) = record
            && own.state == Some(UploadState::Uploaded)
            && let Ok(index) = origin.records.binary_search_by(|it| it.key().cmp(&own.key))
            && matches!(&origin.records[index], Record::Object(found) if found.etag != own.etag)
        {
            keys.insert(own.key.clone());
        }
    }
    keys
}

/// The first `limit` objects, without gaps. For a key in several listings the first listing counts, so a tombstone
/// hides the object in a later one. Tombstones can leave the page empty although more objects follow.
///
/// The origin's listing comes last. It confirms the digests of the objects without pages.
pub(crate) fn merge(listings: Vec<Listing>, limit: usize) -> ObjectPage {
    // Keys after the last entry of an incomplete listing are unknown, so the page must end there.
    let incomplete = listings.iter().filter(|listing| listing.more);
    let mut after = incomplete.filter_map(|listing| listing.records.last()).map(Record::key).min().cloned();
    // Each key has the record that counts, and the origin's record if a shard has the key too.
    let mut merged = BTreeMap::<_, (Record, Option<Record>)>::new();
    for record in listings.into_iter().flat_map(|listing| listing.records) {
        if after.as_ref().is_none_or(|end| record.key() <= end) {
            match merged.entry(record.key().clone()) {
                Entry::Vacant(entry) => _ = entry.insert((record, None)),
                Entry::Occupied(mut entry) => entry.get_mut().1 = Some(record),
            }
        }
    }
    let object = |(first, in_origin): (Record, Option<Record>)| {
        let mut stat = first.into_object()?;
        stat.confirm_digests(in_origin.and_then(Record::into_object).as_ref());
        Some(stat)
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
    use crate::{DigestKind, Digests, ObjectStat};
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
    fn an_object_without_pages_has_its_digests_only_while_the_origin_lists_its_upload() {
        let stat =
            |etag: &str| ObjectStat::of_origin(key(1), v1::OriginObject { etag: etag.into(), ..Default::default() });
        let has_digests = |cached, in_origin: Option<&str>| {
            let own = ObjectStat { cached, digests: Digests::new().with(DigestKind::Md5, &[7; 16]), ..stat("own") };
            let listing = |stat: Option<_>| Listing { records: Vec::from_iter(stat.map(Record::Object)), more: false };
            !merge(vec![listing(Some(own)), listing(in_origin.map(stat))], 1).entries[0].digests.is_empty()
        };
        let in_origin = [Some("own"), Some("other"), None];
        assert_eq!(in_origin.map(|etag| has_digests(false, etag)), [true, false, false]);
        assert_eq!(in_origin.map(|etag| has_digests(true, etag)), [true; 3]);
    }

    #[test]
    fn a_listing_that_would_repeat_or_skip_keys_is_refused() {
        assert!(Listing::new(vec![object(2, 0), object(1, 0)], false, b"", None).is_err());
        assert!(Listing::new(vec![object(2, 0)], false, b"", Some(&key(2))).is_err());
        assert!(Listing::new(vec![object(2, 0)], false, b"1", None).is_err());
        assert!(Listing::new(Vec::new(), true, b"", None).is_err());
    }
}

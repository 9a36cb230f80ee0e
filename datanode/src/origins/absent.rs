//! `FindAbsent`: checks the keys of many puts in the origin.
//!
//! The keys of a folder are neighbours, so in a cloud one page of a listing usually covers them all.

use super::{
    failure::{OriginCallError, send},
    metrics::Operation,
    namespaces::Namespaces,
    requests::check_writable,
};
use futures::future::try_join_all;
use quarry_origin::{ListRequest, Listing};
use quarry_proto::{objects, refusal::Refusal, v1};
use quarry_wire::{
    ids::NamespaceId,
    object::{OBJECTS_PER_CALL_MAX, ObjectKey, OriginKind},
};
use tokio::time::Instant;

/// A longer page would cost the store more than the HEADs that it may save.
const LISTED_MAX: u32 = 128;

pub(crate) async fn find(
    namespaces: &Namespaces,
    request: v1::FindAbsentRequest,
    deadline: Instant,
) -> Result<v1::FindAbsentReply, OriginCallError> {
    if !(1..=OBJECTS_PER_CALL_MAX).contains(&request.keys.len()) {
        return Err(Refusal::malformed("keys", format_args!("1 to {OBJECTS_PER_CALL_MAX}"), request.keys.len()).into());
    }
    let keys = request.keys.iter().map(|key| objects::key(key)).collect::<Result<Vec<_>, _>>()?;
    let namespace = namespaces.get(NamespaceId(request.namespace), deadline).await?;
    let origin = namespace.client.get(deadline).await?;
    check_writable(&namespace, origin, deadline).await?;
    let kind = namespace.client.kind();
    // A folder's listing reads the whole directory.
    let absent = if kind == OriginKind::Folder {
        let heads: Vec<_> = keys.iter().map(|key| send(Operation::Head, deadline, origin.head(key))).collect();
        try_join_all(heads).await?.iter().map(|head| head.object.is_none()).collect()
    } else {
        let (prefix, after) = bounds(&keys);
        // Azure would read all names before `after`.
        let after = if kind == OriginKind::Azure { "" } else { after };
        let list = ListRequest { prefix, after, resume: None, limit: LISTED_MAX };
        let listing = send(Operation::List, deadline, origin.list(list)).await?;
        keys.iter().map(|key| is_absent(&listing, key)).collect()
    };
    Ok(v1::FindAbsentReply { failure: None, absent })
}

/// The common prefix of `keys`, and a name just before the first of them. That is empty if the prefix implies it.
fn bounds(keys: &[ObjectKey]) -> (&str, &str) {
    let names = || keys.iter().map(ObjectKey::as_str);
    let first = names().min().unwrap_or_default();
    let last = names().max().unwrap_or_default();
    let common = first.bytes().zip(last.bytes()).take_while(|(one, other)| one == other).count();
    let prefix = &first[..first.floor_char_boundary(common)];
    let after = &first[..first.floor_char_boundary(first.len().saturating_sub(1))];
    (prefix, if after.len() > prefix.len() { after } else { "" })
}

/// Whether a page that starts before `key` shows that it does not exist.
fn is_absent(listing: &Listing, key: &ObjectKey) -> bool {
    let is_covered = listing.resume.is_none() || listing.entries.last().is_some_and(|last| last.key > *key);
    is_covered
        && listing.entries.iter().all(|entry| entry.key != *key)
        && listing.left_out.iter().all(|left_out| left_out.name != key.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_origin::Entry;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new(name).unwrap()
    }

    #[test]
    fn the_listing_starts_before_every_key() {
        assert_eq!(bounds(&["d/0120", "d/0099", "d/0100"].map(key)), ("d/0", "d/009"));
        assert_eq!(bounds(&["d/a", "d/ab"].map(key)), ("d/a", ""));
        assert_eq!(bounds(&["\u{e4}", "\u{f6}x"].map(key)), ("", ""));
    }

    #[test]
    fn a_page_says_nothing_about_the_keys_after_its_end() {
        let entries =
            ["b", "d"].map(|name| Entry { key: key(name), etag: String::new(), length: 0, modified: None }).to_vec();
        let absent = |listing: &Listing| ["a", "b", "c", "d", "e"].map(|name| is_absent(listing, &key(name)));
        let mut listing = Listing { entries, ..Listing::default() };
        assert_eq!(absent(&listing), [true, false, true, false, true]);
        listing.resume = Some("more".to_owned());
        assert_eq!(absent(&listing), [true, false, true, false, false]);
        listing.entries.clear();
        assert_eq!(absent(&listing), [false; 5]);
    }
}

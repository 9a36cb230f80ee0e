//! Serves `FindAbsent`, which finds out for many puts at once that their keys are still free in the origin. In the
//! reply, false means that the key exists, or that only a HEAD can tell.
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
    // An origin in a file system gets one HEAD per key, because its listing would read the whole directory.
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

/// Returns the prefix to list, which all `keys` share, and the name to list after, which sorts just before the first
/// key. The name is empty if it would skip nothing under the prefix.
fn bounds(keys: &[ObjectKey]) -> (&str, &str) {
    let names = || keys.iter().map(ObjectKey::as_str);
    let first = names().min().unwrap_or_default();
    let last = names().max().unwrap_or_default();
    let common = first.bytes().zip(last.bytes()).take_while(|(one, other)| one == other).count();
    let prefix = &first[..first.floor_char_boundary(common)];
    let after = &first[..first.floor_char_boundary(first.len().saturating_sub(1))];
    (prefix, if after.len() > prefix.len() { after } else { "" })
}

/// Whether a listing that starts before `key` reaches beyond it without naming it, even among the names left out.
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
        let entries = ["b", "d"]
            .map(|name| Entry { key: key(name), etag: String::new(), length: 0, modified: None, is_archived: false })
            .to_vec();
        let absent = |listing: &Listing| ["a", "b", "c", "d", "e"].map(|name| is_absent(listing, &key(name)));
        let mut listing = Listing { entries, ..Listing::default() };
        assert_eq!(absent(&listing), [true, false, true, false, true]);
        listing.resume = Some("more".to_owned());
        assert_eq!(absent(&listing), [true, false, true, false, false]);
        listing.entries.clear();
        assert_eq!(absent(&listing), [false; 5]);
    }
}

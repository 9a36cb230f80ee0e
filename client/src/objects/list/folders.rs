//! Turns a page of keys into a page of one folder. No I/O.
//!
//! A page that ends inside a subfolder continues after that subfolder, so shards and origin skip the rest of it.
//!
//! `Objects::list_folder` calls this.

use crate::objects::types::{FolderPage, ObjectPage};
use quarry_wire::object::ObjectKey;

/// The most keys to ask for after a skip. The next subfolder is probably large too.
const KEYS_AFTER_SKIP: usize = 100;

/// The number of keys to ask for. An `after` that ends with `char::MAX` shows that the last page skipped a subfolder.
pub(crate) fn limit_after(after: Option<&ObjectKey>, limit: usize) -> usize {
    if after.is_some_and(|after| after.as_str().ends_with(char::MAX)) { limit.min(KEYS_AFTER_SKIP) } else { limit }
}

/// Folds the reply to a listing after `after`, whose prefix has `prefix_bytes`.
pub(crate) fn fold(page: ObjectPage, prefix_bytes: usize, after: Option<&ObjectKey>) -> FolderPage {
    // A name's subfolder ends at its first slash after the prefix. A name without one lies in the folder itself.
    let folder_of = |name: &str| Some(name[..=prefix_bytes + name.get(prefix_bytes..)?.find('/')?].to_owned());
    let was_on_earlier_page = |folder: &str| after.is_some_and(|after| after.as_str().starts_with(folder));
    // The page's own end may be a tombstone in a folder that has not shown an object yet.
    let next = page.after.map(|end| page.entries.last().map_or(end, |last| last.key.clone())).map(|last| {
        // The subfolder's name with the highest character appended sorts after the keys in it.
        let skip = folder_of(last.as_str()).and_then(|it| ObjectKey::for_reading(format!("{it}{}", char::MAX)).ok());
        skip.into_iter().fold(last, Ord::max)
    });
    let mut entries = Vec::new();
    let mut folders = Vec::new();
    for stat in page.entries {
        match folder_of(stat.key.as_str()) {
            None => entries.push(stat),
            Some(folder) if was_on_earlier_page(&folder) || folders.last() == Some(&folder) => {}
            Some(folder) => folders.push(folder),
        }
    }
    let mut left_out = page.left_out;
    left_out.retain(|it| next.as_ref().is_none_or(|next| it.name.as_str() <= next.as_str()));
    left_out.retain(|it| {
        !folder_of(&it.name).is_some_and(|folder| was_on_earlier_page(&folder) || folders.contains(&folder))
    });
    FolderPage { entries, folders, after: next, left_out }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ObjectStat;
    use quarry_proto::v1;

    fn page(keys: &[&str], after: Option<&str>) -> ObjectPage {
        let key = |text: &str| ObjectKey::for_reading(text).unwrap();
        let entries = keys.iter().map(|it| ObjectStat::of_origin(key(it), v1::OriginObject::default())).collect();
        ObjectPage { entries, after: after.map(key), left_out: Vec::new() }
    }

    /// The sorted names under `prefix`, and the number of keys that were read for them.
    fn list(keys: &[&str], prefix: &str, limit: usize) -> (Vec<String>, usize) {
        let (mut names, mut read, mut after) = (Vec::new(), 0, None::<ObjectKey>);
        loop {
            let is_wanted = |key: &&str| key.starts_with(prefix) && Some(*key) > after.as_ref().map(ObjectKey::as_str);
            let rest: Vec<&str> = keys.iter().copied().filter(is_wanted).collect();
            let first = &rest[..limit.min(rest.len())];
            read += first.len();
            let end = if rest.len() > limit { first.last().copied() } else { None };
            let folded = fold(page(first, end), prefix.len(), after.as_ref());
            names.extend(folded.entries.iter().map(|stat| stat.key.to_string()).chain(folded.folders));
            after = folded.after;
            if after.is_none() {
                names.sort();
                return (names, read);
            }
        }
    }

    #[test]
    fn each_object_and_folder_appears_once_wherever_a_page_ends() {
        let long = format!("r/{}/", "l".repeat(508));
        let (first, second) = (format!("{long}a"), format!("{long}b"));
        let keys = ["r/a", "r/a.b", "r/a/1", "r/a/2/x", "r/a/\u{10ffff}1", "r/a/\u{10ffff}2", "r/a0", &first, &second];
        for limit in 1..10 {
            assert_eq!(list(&keys, "r/", limit).0, ["r/a", "r/a.b", "r/a/", "r/a0", &long]);
            assert_eq!(list(&keys, "r/a.", limit).0, ["r/a.b"]);
            assert_eq!(list(&keys, "", limit).0, ["r/"]);
        }
    }

    #[test]
    fn the_rest_of_a_large_folder_is_not_read() {
        let keys: Vec<String> = (0..2000).map(|number| format!("{}/{number:04}", number / 1000)).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        assert_eq!(list(&keys, "", 10), (vec!["0/".to_owned(), "1/".to_owned()], 20));
    }

    #[test]
    fn a_folder_that_begins_with_tombstones_is_not_skipped() {
        assert_eq!(fold(page(&["a"], Some("b/deleted")), 0, None).after.unwrap().as_str(), "a");
    }
}

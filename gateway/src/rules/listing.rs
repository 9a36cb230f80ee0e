//! Builds one page of an S3 listing from the client's pages of keys.
//!
//! A *name* is a key, or a common prefix that ends with the delimiter. A page has the first names after its marker.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quarry_client::ObjectKey;

pub(crate) const NAMES_MAX: usize = 1000;
/// The most keys to ask for after skipping a common prefix. The next one is probably large too.
const KEYS_AFTER_SKIP: usize = 100;
const KEY_BYTES_MAX: usize = 512;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

pub(crate) struct Listing<T> {
    prefix: String,
    delimiter: String,
    room: usize,
    /// The last name of the page, or its marker.
    pub(crate) last: String,
    pub(crate) entries: Vec<T>,
    pub(crate) folders: Vec<String>,
    pub(crate) is_truncated: bool,
    /// The next keys to fetch follow this one. `None` once the page is complete.
    cursor: Option<Option<ObjectKey>>,
    has_skipped: bool,
}

impl<T> Listing<T> {
    pub(crate) fn new(prefix: &str, delimiter: &str, marker: &str, names: usize) -> Self {
        let mut listing = Self {
            prefix: prefix.to_owned(),
            delimiter: delimiter.to_owned(),
            room: names,
            last: marker.to_owned(),
            entries: Vec::new(),
            folders: Vec::new(),
            is_truncated: false,
            cursor: None,
            has_skipped: false,
        };
        if names > 0 && prefix.len() <= KEY_BYTES_MAX {
            listing.continue_after(key_at_or_before(marker));
        }
        listing
    }

    /// Where the next keys begin, and how many to ask for.
    pub(crate) fn wanted(&self) -> Option<(Option<ObjectKey>, usize)> {
        // One more name shows whether the page is the last. Keys that fold into a prefix take no room.
        let keys = if self.delimiter.is_empty() { self.room + 1 } else { (self.room + 1).max(KEYS_AFTER_SKIP) };
        Some((self.cursor.clone()?, if self.has_skipped { KEYS_AFTER_SKIP } else { keys }))
    }

    /// Takes the keys that were [`wanted`](Self::wanted). `next` is where further ones begin.
    pub(crate) fn add(&mut self, entries: Vec<T>, key_of: impl Fn(&T) -> &str, next: Option<ObjectKey>) {
        self.cursor = None;
        for entry in entries {
            let folder = self.folder_of(key_of(&entry)).map(str::to_owned);
            let name = folder.as_deref().unwrap_or_else(|| key_of(&entry));
            if name <= self.last.as_str() {
                continue;
            }
            if self.room == 0 {
                self.is_truncated = true;
                return;
            }
            self.room -= 1;
            self.last = name.to_owned();
            match folder {
                Some(folder) => self.folders.push(folder),
                None => self.entries.push(entry),
            }
        }
        if next.is_some() {
            self.continue_after(next);
        }
    }

    /// Also skips the rest of the last common prefix.
    fn continue_after(&mut self, key: Option<ObjectKey>) {
        let end = self.folder_of(&self.last).and_then(|it| ObjectKey::for_reading(format!("{it}{}", char::MAX)).ok());
        self.has_skipped = end > key;
        self.cursor = Some(key.max(end));
    }

    fn folder_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let rest = name.strip_prefix(self.prefix.as_str())?;
        Some(&name[..self.prefix.len() + rest.find(self.delimiter.as_str())? + self.delimiter.len()])
    }
}

/// A marker may be any text, but the cluster continues only after a valid key.
pub(crate) fn key_at_or_before(marker: &str) -> Option<ObjectKey> {
    (1..=marker.len().min(KEY_BYTES_MAX)).rev().find_map(|end| ObjectKey::for_reading(marker.get(..end)?).ok())
}

/// For `encoding-type=url`.
pub(crate) fn escape(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All names, by pages of `names` from a cluster that returns at most `batch` keys, and the keys that were read.
    fn list(
        keys: &[&str],
        (prefix, delimiter, marker): (&str, &str, &str),
        names: usize,
        batch: usize,
    ) -> (String, usize) {
        let (mut all, mut read, mut marker) = (Vec::new(), 0, marker.to_owned());
        loop {
            let mut page = Listing::<&str>::new(prefix, delimiter, &marker, names);
            while let Some((after, limit)) = page.wanted() {
                let is_wanted =
                    |key: &&str| key.starts_with(prefix) && Some(*key) > after.as_ref().map(ObjectKey::as_str);
                let mut rest: Vec<&str> = keys.iter().copied().filter(is_wanted).collect();
                let has_more = rest.len() > limit.min(batch);
                rest.truncate(limit.min(batch));
                read += rest.len();
                let next = if has_more { rest.last().map(|key| ObjectKey::for_reading(key).unwrap()) } else { None };
                page.add(rest, |key| key, next);
            }
            let count = page.entries.len() + page.folders.len();
            assert!(if page.is_truncated { count == names } else { count <= names });
            all.extend(page.entries.iter().map(|key| (*key).to_owned()).chain(page.folders));
            if !page.is_truncated {
                all.sort();
                return (all.join(" "), read);
            }
            marker = page.last;
        }
    }

    #[test]
    fn each_name_appears_once_wherever_a_page_ends() {
        let keys = ["a", "a.b", "a/1", "a/2/x", "a/\u{10ffff}1", "a/\u{10ffff}2", "a0", "b--c", "b--d"];
        for (names, batch) in (1..8).flat_map(|names| (1..8).map(move |batch| (names, batch))) {
            let names = |query| list(&keys, query, names, batch).0;
            assert_eq!(names(("", "", "")), keys.join(" "));
            assert_eq!(names(("", "/", "")), "a a.b a/ a0 b--c b--d");
            assert_eq!(names(("b", "--", "")), "b--");
            assert_eq!(names(("a/", "/", "a/1")), "a/2/ a/\u{10ffff}1 a/\u{10ffff}2");
            assert_eq!(names(("", "/", "a/1")), "a0 b--c b--d");
            assert_eq!(names(("a", "", "a/2//")), "a/2/x a/\u{10ffff}1 a/\u{10ffff}2 a0");
        }
    }

    #[test]
    fn the_rest_of_a_large_common_prefix_is_not_read() {
        let keys: Vec<String> = (0..6000).map(|number| format!("{}/{number:04}", number / 2000)).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        assert_eq!(list(&keys, ("", "/", ""), 1000, 1000), ("0/ 1/ 2/".to_owned(), 1200));
    }
}

//! Builds one page of an S3 listing from the client's pages of keys. No I/O: `s3::list` fetches the keys that `wanted`
//! names and passes them to `add`, until `wanted` returns `None`.
//!
//! With a delimiter such as `/`, S3 folds the keys `a/1` and `a/2` into one *common prefix* `a/`, called a folder here.
//! A *name* is a key or a folder. A page has the first names after `start_after`, a text that the S3 client chooses.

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
    /// How many more names fit on the page.
    room: usize,
    /// The last name of the page, or `start_after` while it is empty.
    pub(crate) last: String,
    pub(crate) entries: Vec<T>,
    pub(crate) folders: Vec<String>,
    /// Whether more names follow this page.
    pub(crate) is_truncated: bool,
    /// Where the next fetch begins.
    cursor: Cursor,
    /// Whether the cursor has jumped over the rest of a folder.
    has_skipped: bool,
}

enum Cursor {
    Start,
    After(ObjectKey),
    /// The page is complete.
    Done,
}

impl<T> Listing<T> {
    pub(crate) fn new(prefix: &str, delimiter: &str, start_after: &str, names: usize) -> Self {
        let mut listing = Self {
            prefix: prefix.to_owned(),
            delimiter: delimiter.to_owned(),
            room: names,
            last: start_after.to_owned(),
            entries: Vec::new(),
            folders: Vec::new(),
            is_truncated: false,
            cursor: Cursor::Done,
            has_skipped: false,
        };
        // Otherwise the page is complete and empty: it has no room, or no key is as long as the prefix.
        if names > 0 && prefix.len() <= KEY_BYTES_MAX {
            listing.continue_after(key_at_or_before(start_after));
        }
        listing
    }

    /// Returns the key after which to fetch, if any, and the number of keys to ask for. `None` once the page is
    /// complete.
    pub(crate) fn wanted(&self) -> Option<(Option<ObjectKey>, usize)> {
        // One more name shows whether the page is the last. Keys that fold into a prefix take no room.
        let keys = if self.delimiter.is_empty() { self.room + 1 } else { (self.room + 1).max(KEYS_AFTER_SKIP) };
        let after = match &self.cursor {
            Cursor::Start => None,
            Cursor::After(key) => Some(key.clone()),
            Cursor::Done => return None,
        };
        Some((after, if self.has_skipped { KEYS_AFTER_SKIP } else { keys }))
    }

    /// Takes the keys that were [`wanted`](Self::wanted). `next` is where further ones begin.
    pub(crate) fn add(&mut self, entries: Vec<T>, key_of: impl Fn(&T) -> &str, next: Option<ObjectKey>) {
        self.cursor = Cursor::Done;
        for entry in entries {
            let folder = self.folder_of(key_of(&entry)).map(str::to_owned);
            let name = folder.as_deref().unwrap_or_else(|| key_of(&entry));
            // The key's folder is listed already, or the fetch began before `start_after`.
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

    /// Sets the cursor after `key`. If the last name is in a folder, the cursor also passes that folder's other keys,
    /// which would add no name.
    fn continue_after(&mut self, key: Option<ObjectKey>) {
        // The folder's name with the highest character appended sorts after the keys in it. `None` sorts before any
        // key.
        let end = self.folder_of(&self.last).and_then(|it| ObjectKey::for_reading(format!("{it}{}", char::MAX)).ok());
        self.has_skipped = end > key;
        self.cursor = key.max(end).map_or(Cursor::Start, Cursor::After);
    }

    /// The start of `name` up to and including its first delimiter after the prefix; `None` if it has none.
    fn folder_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let rest = name.strip_prefix(self.prefix.as_str())?;
        Some(&name[..self.prefix.len() + rest.find(self.delimiter.as_str())? + self.delimiter.len()])
    }
}

/// The longest start of `start_after` that is a valid key. S3 allows any text, but the cluster lists only after a key.
pub(crate) fn key_at_or_before(start_after: &str) -> Option<ObjectKey> {
    (1..=start_after.len().min(KEY_BYTES_MAX))
        .rev()
        .find_map(|end| ObjectKey::for_reading(start_after.get(..end)?).ok())
}

/// Percent-encodes a name for a request with `encoding-type=url`.
pub(crate) fn escape(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All names, by pages of `names` from a cluster that returns at most `batch` keys, and the keys that were read.
    fn list(
        keys: &[&str],
        (prefix, delimiter, start_after): (&str, &str, &str),
        names: usize,
        batch: usize,
    ) -> (String, usize) {
        let (mut all, mut read, mut start_after) = (Vec::new(), 0, start_after.to_owned());
        loop {
            let mut page = Listing::<&str>::new(prefix, delimiter, &start_after, names);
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
            start_after = page.last;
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

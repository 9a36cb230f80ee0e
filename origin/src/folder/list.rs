//! Lists a tree in the byte order of its keys. A page reads only the directories that can hold its keys.

use super::dir::{Dir, Result, etag, modified};
use crate::{
    LeftOut, Listing,
    names::{Listed, Properties, classify, invalid, is_own, listing, name_of},
};
use quarry_wire::object::ObjectKey;
use rustix::fs::FileType;
use std::{cmp::Reverse, collections::BinaryHeap, ffi::CString};

pub(super) fn list(top: &Dir, prefix: &str, after: &str, limit: usize) -> Result<Listing> {
    // Read one extra entry, which shows whether more keys follow.
    let mut walk = Walk { prefix, after, wanted: limit + 1, entries: Vec::new() };
    walk.visit(top, "")?;
    let mut entries = walk.entries;
    let more = entries.len() > limit;
    entries.truncate(limit);
    let resume = if more { entries.last().map(|last| name_of(last).to_owned()) } else { None };
    Ok(listing(entries, resume))
}

struct Walk<'a> {
    prefix: &'a str,
    after: &'a str,
    wanted: usize,
    entries: Vec<Listed>,
}

impl Walk<'_> {
    /// `path` is empty or ends with a slash.
    fn visit(&mut self, dir: &Dir, path: &str) -> Result<()> {
        // Maps an entry to its key and the reason why Quarry cannot read it, if any. `None` if the listing skips it.
        let candidate = |(name, kind): (CString, FileType)| {
            let (name, obstacle) = match (name.to_str(), kind) {
                (Err(_), _) => (name.to_bytes().escape_ascii().to_string(), Some("its name is not UTF-8")),
                (Ok(name), FileType::RegularFile | FileType::Directory) => (name.to_owned(), None),
                (Ok(name), FileType::Symlink) => (name.to_owned(), Some("it is a symbolic link")),
                (Ok(name), _) => (name.to_owned(), Some("it is not a regular file")),
            };
            // With its slash, a directory sorts like the keys in it.
            let key = format!("{path}{name}");
            let folder = format!("{path}{name}/");
            let found = match kind {
                _ if is_own(&folder) && kind != FileType::RegularFile => None,
                // Only root can read the `lost+found` of a mounted file system.
                FileType::Directory if name == "lost+found" && dir.child(&name).is_err() => None,
                FileType::Directory => Some(folder).filter(|folder| self.reaches_into(folder)),
                FileType::Symlink if self.prefix.starts_with(&folder) => Some(key).filter(|key| **key > *self.after),
                _ => Some(key).filter(|key| self.selects(key)),
            };
            Some(Reverse((found?, obstacle)))
        };
        let mut next: BinaryHeap<_> = dir.all_entries()?.into_iter().filter_map(candidate).collect();
        while self.entries.len() < self.wanted
            && let Some(Reverse((found, obstacle))) = next.pop()
        {
            let name = &found[path.len()..];
            if let Some(why) = obstacle {
                self.leave_out(LeftOut { name: found, why: why.to_owned() });
            } else if let Some(name) = name.strip_suffix('/') {
                // The length of a key also limits the depth of the recursion.
                if let Err(error) = ObjectKey::new(format!("{found}x")) {
                    self.leave_out(invalid(&found, error));
                } else if let Some(child) = dir.child(name)? {
                    self.visit(&child, &found)?;
                }
            } else if let Some(stat) = dir.stat(name)? {
                let properties = Properties {
                    etag: etag(&stat),
                    length: stat.st_size.cast_unsigned(),
                    modified: modified(&stat),
                    is_archived: false,
                };
                self.entries.extend(classify(&found, properties));
            }
        }
        Ok(())
    }

    /// Reports an unreadable name, unless an earlier page has: the walk visits a directory again after a page that ends
    /// with its name.
    fn leave_out(&mut self, left_out: LeftOut) {
        if left_out.name.as_str() > self.after {
            self.entries.push(Err(left_out));
        }
    }

    fn selects(&self, key: &str) -> bool {
        key.starts_with(self.prefix) && key > self.after
    }

    /// Whether the directory `path` can hold a key that the listing selects.
    fn reaches_into(&self, path: &str) -> bool {
        (path.starts_with(self.prefix) || self.prefix.starts_with(path))
            && (path > self.after || self.after.starts_with(path))
    }
}

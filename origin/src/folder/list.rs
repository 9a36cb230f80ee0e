//! Lists a tree in the byte order of its keys. A page reads only the directories that can hold its keys.

use super::dir::{Dir, Result, etag};
use crate::{Entry, Listing};
use quarry_wire::object::ObjectKey;
use rustix::fs::FileType;
use std::{cmp::Reverse, collections::BinaryHeap};

pub(super) fn list(top: &Dir, prefix: &str, after: &str, limit: usize) -> Result<Listing> {
    // Read one extra entry, which shows whether more keys follow.
    let mut walk = Walk { prefix, after, wanted: limit + 1, entries: Vec::new() };
    walk.visit(top, "")?;
    let mut entries = walk.entries;
    let more = entries.len() > limit;
    entries.truncate(limit);
    let resume = entries.last().filter(|_| more).map(|last| last.key.to_string());
    Ok(Listing { entries, resume })
}

struct Walk<'a> {
    prefix: &'a str,
    after: &'a str,
    wanted: usize,
    entries: Vec<Entry>,
}

impl Walk<'_> {
    /// `path` is empty or ends with a slash.
    fn visit(&mut self, dir: &Dir, path: &str) -> Result<()> {
        // With its slash, a directory sorts like the keys in it.
        let candidate = |(name, kind): (String, FileType)| match kind {
            FileType::RegularFile => Some(format!("{path}{name}")).filter(|key| self.selects(key)),
            // Only root can read the `lost+found` of a mounted file system.
            FileType::Directory if name != "lost+found" || dir.child(&name).is_ok() => {
                Some(format!("{path}{name}/")).filter(|path| self.reaches_into(path))
            }
            _ => None,
        };
        let mut next: BinaryHeap<_> = dir.entries()?.into_iter().filter_map(candidate).map(Reverse).collect();
        while self.entries.len() < self.wanted
            && let Some(Reverse(found)) = next.pop()
        {
            if let Some(name) = found[path.len()..].strip_suffix('/') {
                // The length of a key also limits the depth of the recursion.
                if ObjectKey::new(format!("{found}x")).is_ok()
                    && let Some(child) = dir.child(name)?
                {
                    self.visit(&child, &found)?;
                }
            } else if let Ok(key) = ObjectKey::new(&found)
                && let Some(stat) = dir.stat(&found[path.len()..])?
            {
                self.entries.push(Entry { key, etag: etag(&stat), length: stat.st_size.cast_unsigned() });
            }
        }
        Ok(())
    }

    fn selects(&self, key: &str) -> bool {
        key.starts_with(self.prefix) && key > self.after
    }

    fn reaches_into(&self, path: &str) -> bool {
        (path.starts_with(self.prefix) || self.prefix.starts_with(path))
            && (path > self.after || self.after.starts_with(path))
    }
}

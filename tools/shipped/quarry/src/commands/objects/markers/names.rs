//! Finds the markers of checkpoints, and the files beside them, by their paths. No I/O.
//!
//! A file called `.metadata` or `__RANK.metadata` counts as a marker by its name alone. For such a path, `parts_prefix`
//! returns how the paths of the files that it covers begin.

use quarry_client::rules::{COMMIT_FILE, parts_prefix};
use std::collections::BTreeSet;

/// Splits a path after its last slash.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |slash| slash + 1))
}

/// The path that leads from `folder` to `key`. A folder is empty or ends with a slash.
pub(super) fn relative(mut folder: &str, key: &str) -> String {
    let mut ups = 0;
    loop {
        if let Some(rest) = key.strip_prefix(folder) {
            return "../".repeat(ups) + rest;
        }
        (folder, ups) = (split(&folder[..folder.len() - 1]).0, ups + 1);
    }
}

/// The reverse of [`relative`]; `None` if the path leads above the top.
pub(super) fn resolve(mut folder: &str, mut relative: &str) -> Option<String> {
    while let Some(rest) = relative.strip_prefix("../") {
        (folder, relative) = (split(folder.strip_suffix('/')?).0, rest);
    }
    Some(format!("{folder}{relative}"))
}

/// The paths of a command's files or objects, with their indices.
pub(super) struct Paths<'a>(BTreeSet<(&'a str, usize)>);

impl<'a> Paths<'a> {
    pub(super) fn new(paths: impl IntoIterator<Item = &'a str>) -> Self {
        Self(paths.into_iter().zip(0..).collect())
    }

    pub(super) fn find(&self, path: &str) -> Option<usize> {
        self.from(path).next().filter(|(found, _)| *found == path).map(|(_, index)| index)
    }

    /// The indices of the paths that the name of `marker` covers. `has_list` tells whether an object names others
    /// explicitly. Such an object may name `marker` itself, so it is left out unless it is a `.metadata` too.
    pub(super) fn beside(&self, marker: &str, has_list: impl Fn(usize) -> bool) -> Vec<usize> {
        let Some(start) = parts_prefix(marker) else { return Vec::new() };
        let covered = self.from(&start).take_while(|(path, _)| path.starts_with(&start));
        let is_part =
            |(path, index): &(&str, usize)| *path != marker && (!has_list(*index) || parts_prefix(path).is_some());
        covered.filter(is_part).map(|(_, index)| index).collect()
    }

    /// The indices of the paths in the folder of `file`, if that is a commit file. Markers are left out, because they
    /// may cover `file` in turn.
    pub(super) fn committed_by(&self, file: &str, has_list: impl Fn(usize) -> bool) -> Vec<usize> {
        let (folder, COMMIT_FILE) = split(file) else { return Vec::new() };
        let covered = self.from(folder).take_while(|(path, _)| path.starts_with(folder));
        let is_part =
            |(path, index): &(&str, usize)| *path != file && !has_list(*index) && parts_prefix(path).is_none();
        covered.filter(is_part).map(|(_, index)| index).collect()
    }

    fn from<'b>(&'b self, start: &'b str) -> impl Iterator<Item = (&'b str, usize)> {
        let paths: &'b BTreeSet<(&'b str, usize)> = &self.0;
        paths.range((start, 0)..).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_covers_its_folder_and_that_of_a_rank_covers_its_shards() {
        let all =
            ["1/.metadata", "1/__1.metadata", "1/__1_0.distcp", "1/__10_0.distcp", "1/b/.metadata", "1/done", "10/a"];
        let paths = Paths::new(all);
        let beside = |marker| paths.beside(marker, |index| matches!(index, 4 | 5));
        assert_eq!((beside(all[0]), beside(all[1])), (vec![1, 3, 2, 4], vec![2]));
        assert!(["1/a.metadata", "1/__.metadata", "1/.metadata.tmp", all[4]].map(beside).iter().all(Vec::is_empty));
        assert_eq!((paths.find("1/done"), paths.find("1/do")), (Some(5), None));
    }

    #[test]
    fn a_part_keeps_its_place_in_relation_to_its_marker() {
        assert_eq!([relative("run/2/", "run/2/a"), relative("run/2/", "run/20/a")], ["a", "../20/a"]);
        assert_eq!(resolve("copy/", "../20/a").unwrap(), "20/a");
        assert_eq!(resolve("copy/", &relative("run/2/", "a")), None);
    }
}

//! Orders the copies or deletes of one call: a marker is copied after its parts, and deleted before them.
//!
//! The commands and the file system run these plans. They identify each file of a call by its index. Orbax's commit
//! file counts as a marker here.

use crate::names::{COMMIT_FILE, is_marker, parts_prefix, split, step_of};
use std::collections::{BTreeMap, BTreeSet};

/// Which files of a call are parts of which markers. It has no cycle.
#[derive(Clone, Default, Debug)]
pub struct MarkerPlan {
    parts: BTreeMap<usize, Vec<usize>>,
    /// The reverse of `parts`.
    markers: BTreeMap<usize, Vec<usize>>,
}

impl MarkerPlan {
    /// Takes pairs of a marker and a part. A marker that leads into a cycle counts as no other's part.
    pub fn new(pairs: impl IntoIterator<Item = (usize, usize)>) -> Self {
        let pairs = BTreeSet::from_iter(pairs);
        let files: BTreeSet<usize> = pairs.iter().flat_map(|(marker, part)| [*marker, *part]).collect();
        let reached = BTreeSet::from_iter(Self::unchecked(pairs.iter()).copy_order(files));
        Self::unchecked(pairs.iter().filter(|(_, part)| reached.contains(part)))
    }

    fn unchecked<'a>(pairs: impl Iterator<Item = &'a (usize, usize)>) -> Self {
        let mut plan = Self::default();
        for (marker, part) in pairs {
            plan.parts.entry(*marker).or_default().push(*part);
            plan.markers.entry(*part).or_default().push(*marker);
        }
        plan
    }

    /// The plan of a caller that reads no marker, so that each covers all files [beside](PathIndex::beside) it.
    pub fn by_names(paths: &[String]) -> Self {
        Self::new(PathIndex::new(paths.iter().map(String::as_str)).pairs(|_| false))
    }

    /// The files whose copies must succeed before that of `file` begins.
    pub fn parts(&self, file: usize) -> &[usize] {
        self.parts.get(&file).map_or(&[], Vec::as_slice)
    }

    /// The files that must be gone, also from the origin, before the delete of `file` begins.
    pub fn markers(&self, file: usize) -> &[usize] {
        self.markers.get(&file).map_or(&[], Vec::as_slice)
    }

    /// Adds the markers above `files`, nearest first.
    pub fn with_markers(&self, files: impl IntoIterator<Item = usize>) -> Vec<usize> {
        let mut found = Vec::from_iter(files);
        let mut seen: BTreeSet<usize> = found.iter().copied().collect();
        let mut at = 0;
        while let Some(file) = found.get(at).copied() {
            found.extend(self.markers(file).iter().filter(|marker| seen.insert(**marker)));
            at += 1;
        }
        found
    }

    /// Keeps the order of `files`, but moves each marker behind its last part. Copies that start in this order cannot
    /// block each other, however few run at once.
    pub fn copy_order(&self, files: impl IntoIterator<Item = usize>) -> Vec<usize> {
        // Add one, so that a marker is not emitted before the input reaches it.
        let mut left: BTreeMap<usize, usize> = self.parts.iter().map(|(file, it)| (*file, it.len() + 1)).collect();
        let mut order = Vec::new();
        for file in files {
            let mut due = vec![file];
            while let Some(file) = due.pop() {
                if let Some(left) = left.get_mut(&file) {
                    *left -= 1;
                    if *left > 0 {
                        continue;
                    }
                }
                order.push(file);
                due.extend(self.markers(file).iter().rev());
            }
        }
        order
    }

    /// The markers among `paths`, for a caller that copies them one by one after all other files. They follow the
    /// numbers of their steps, because a run takes the last save for its newest.
    pub fn markers_by_step(&self, paths: &[String]) -> Vec<usize> {
        let mut files = Vec::from_iter(0..paths.len());
        files.sort_by_cached_key(|file| Vec::from_iter(split(&paths[*file]).0.split('/').filter_map(step_of)));
        let order = self.copy_order(files).into_iter();
        order.filter(|file| is_marker(&paths[*file]) || self.parts.contains_key(file)).collect()
    }

    /// Divides `count` files into rounds of deletes. Each marker is in an earlier round than its parts, and the last
    /// round has exactly the files without parts.
    pub fn delete_rounds(&self, count: usize) -> Vec<Vec<usize>> {
        let mut heights = vec![0; count];
        let mut rounds: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for file in self.copy_order(0..count) {
            heights[file] = self.parts(file).iter().map(|part| heights[*part] + 1).max().unwrap_or(0);
            rounds.entry(heights[file]).or_default().push(file);
        }
        rounds.into_values().rev().collect()
    }
}

/// The paths of a call's files, with their indices.
#[derive(Debug)]
pub struct PathIndex<'a>(BTreeSet<(&'a str, usize)>);

impl<'a> PathIndex<'a> {
    /// Numbers `paths` from 0.
    pub fn new(paths: impl IntoIterator<Item = &'a str>) -> Self {
        Self(paths.into_iter().zip(0..).collect())
    }

    /// The index of `path`.
    pub fn find(&self, path: &str) -> Option<usize> {
        self.from(path).next().filter(|(found, _)| *found == path).map(|(_, index)| index)
    }

    /// The files that the name of `marker` covers. `has_list` tells whether an object names others explicitly.
    ///
    /// Such an object may name `marker` itself, so it is left out unless it is a `.metadata` too. A commit file covers
    /// no `.metadata`, because that may cover it in turn.
    pub fn beside(&self, marker: &str, has_list: impl Fn(usize) -> bool) -> Vec<usize> {
        let (folder, name) = split(marker);
        let is_commit = name == COMMIT_FILE;
        let start = if is_commit { Some(folder.to_owned()) } else { parts_prefix(marker) };
        let Some(start) = start else { return Vec::new() };
        let covered = self.from(&start).take_while(|(path, _)| path.starts_with(&start));
        let is_part = |path: &str, index| if is_marker(path) { !is_commit } else { !has_list(index) };
        covered.filter(|(path, index)| *path != marker && is_part(path, *index)).map(|(_, index)| index).collect()
    }

    /// Pairs each marker with the files [`beside`](Self::beside) it.
    pub fn pairs(&self, has_list: impl Fn(usize) -> bool) -> Vec<(usize, usize)> {
        let mut pairs = Vec::new();
        for (path, marker) in &self.0 {
            pairs.extend(self.beside(path, &has_list).into_iter().map(|part| (*marker, part)));
        }
        pairs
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
    fn a_marker_is_copied_after_its_last_part_and_deleted_in_an_earlier_round() {
        let plan = MarkerPlan::new([(0, 1), (0, 2), (1, 3), (5, 2)]);
        assert_eq!(plan.copy_order(0..7), [2, 3, 1, 0, 4, 5, 6]);
        assert_eq!(plan.delete_rounds(7), [vec![0], vec![1, 5], vec![2, 3, 4, 6]]);
        assert_eq!(plan.with_markers([3]), [3, 1, 0]);
    }

    #[test]
    fn a_cycle_blocks_no_file() {
        let plan = MarkerPlan::new([(0, 1), (0, 2), (1, 0), (3, 3)]);
        assert_eq!(plan.copy_order(0..4), [1, 2, 0, 3]);
        assert_eq!(plan.delete_rounds(4), [vec![0], vec![1, 2, 3]]);
    }

    #[test]
    fn metadata_covers_its_folder_and_that_of_a_rank_covers_its_shards() {
        let all =
            ["1/.metadata", "1/__1.metadata", "1/__1_0.distcp", "1/__10_0.distcp", "1/b/.metadata", "1/done", "10/a"];
        let paths = PathIndex::new(all);
        let beside = |marker| paths.beside(marker, |index| matches!(index, 4 | 5));
        assert_eq!((beside(all[0]), beside(all[1])), (vec![1, 3, 2, 4], vec![2]));
        assert_eq!(beside("1/commit_success.txt"), [3, 2]);
        assert!(["1/a.metadata", "1/__.metadata", "1/.metadata.tmp", all[4]].map(beside).iter().all(Vec::is_empty));
        assert_eq!((paths.find("1/done"), paths.find("1/do")), (Some(5), None));
    }

    #[test]
    fn markers_follow_the_numbers_of_their_steps_and_the_markers_within_them() {
        let paths = ["10/.metadata", "9/.metadata", "9/tuned/20/.metadata", "9/commit_success.txt", "9/a"];
        let paths = paths.map(String::from);
        assert_eq!(MarkerPlan::by_names(&paths).markers_by_step(&paths), [3, 2, 1, 0]);
    }
}

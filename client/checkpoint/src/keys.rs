//! Finds the steps, runs and markers that a copy or delete affects, from the keys of the call alone.

use crate::names::{
    METADATA, PART_SUFFIX, is_covered, is_marker, is_written_by_save, parts_prefix, split, step_folder_of,
};
use std::collections::{BTreeMap, BTreeSet};

/// The folders that lose a marker and another file. A marker alone is no removal: torch deletes it to put the next.
pub fn removed_steps(keys: &[String]) -> BTreeSet<&str> {
    let (markers, others): (Vec<&str>, Vec<&str>) = keys.iter().map(String::as_str).partition(|key| is_marker(key));
    let with_marker: BTreeSet<&str> = markers.into_iter().filter_map(step_folder_of).collect();
    others.into_iter().filter_map(step_folder_of).filter(|folder| with_marker.contains(folder)).collect()
}

/// The keys that may be files of checkpoints, by the prefix of their run. A folder's number alone does not make a run,
/// because data sets have such folders by the thousand.
pub fn by_run(keys: &[String]) -> BTreeMap<&str, Vec<&str>> {
    let mut runs: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for key in keys {
        let Some(folder) = step_folder_of(key) else { continue };
        let (run, step) = split(folder);
        let name = &key[folder.len() + 1..];
        let is_only_a_number = step.starts_with(|it: char| it.is_ascii_digit());
        if !is_only_a_number || is_marker(name) || name.ends_with(PART_SUFFIX) || is_written_by_save(name) {
            runs.entry(run).or_default().push(key);
        }
    }
    runs
}

/// The keys under which a finished save that includes one of `keys` would have a marker.
pub fn markers_above(keys: &[&str]) -> Vec<String> {
    let mut markers = BTreeSet::new();
    for key in keys {
        markers.extend(step_folder_of(key).map(|step| format!("{step}/{METADATA}")));
        if key.ends_with(PART_SUFFIX) {
            let folder = split(key).0;
            markers.extend([format!("{folder}{METADATA}"), format!("{folder}__0{METADATA}")]);
        }
    }
    markers.into_iter().collect()
}

/// The parts among `keys` whose marker is not among them.
pub fn lone_parts(keys: &[&str]) -> Vec<String> {
    let covered: BTreeSet<String> = keys.iter().filter_map(|key| parts_prefix(key)).collect();
    let parts = keys.iter().filter(|key| key.ends_with(PART_SUFFIX));
    parts.filter(|part| !is_covered(part, &covered)).map(ToString::to_string).collect()
}

/// Whether all `files` lie in steps that `keys` remove together with their markers, or are the rest of such a step.
pub fn are_in_steps(files: &BTreeSet<&str>, keys: &[String]) -> bool {
    let steps = removed_steps(keys);
    let is_leftover = |file: &str| step_folder_of(file).is_some_and(|step| is_written_by_save(&file[step.len() + 1..]));
    files.iter().all(|file| is_leftover(file) || folders_above(file).any(|folder| steps.contains(folder)))
}

/// fsspec names the folders that it removes as well as their files.
pub fn without_folders(paths: &[String]) -> BTreeSet<&str> {
    let folders: BTreeSet<&str> = paths.iter().flat_map(|path| folders_above(path)).collect();
    paths.iter().map(String::as_str).filter(|path| !path.is_empty() && !folders.contains(path)).collect()
}

fn folders_above(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(slash, _)| &path[..slash])
}

/// The outermost of the folders that directly contain one of `paths`.
pub fn parents(paths: &[String]) -> Vec<&str> {
    let mut parents: Vec<&str> = paths.iter().map(|path| split(path.trim_end_matches('/')).0).collect();
    parents.sort_unstable();
    parents.dedup_by(|inner, outer| inner.starts_with(*outer));
    parents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_removed_if_a_marker_and_another_file_go() {
        let keys = ["a/1/.metadata", "b/step-2/model/.metadata", "b/step-2/model/x", "zarr/0/1", "c/3/a.distcp"];
        let keys = keys.map(String::from);
        assert_eq!(removed_steps(&keys), ["b/step-2"].into());
    }

    #[test]
    fn a_folder_that_is_only_a_number_needs_a_marker_or_a_shard_to_be_watched() {
        let keys = ["a/1/.metadata", "b/step-2/model/x", "zarr/0/1", "c/3/a.distcp"].map(String::from);
        assert_eq!(Vec::from_iter(by_run(&keys).into_keys()), ["a/", "b/", "c/"]);
    }

    #[test]
    fn a_shard_is_alone_without_the_marker_of_its_folder_or_rank() {
        let keys = ["1/.metadata", "1/__0_0.distcp", "2/__1.metadata", "2/__1_0.distcp", "2/__10_0.distcp", "3/log"];
        assert_eq!(lone_parts(&keys), ["2/__10_0.distcp"]);
    }

    #[test]
    fn each_parent_is_listed_once() {
        assert_eq!(parents(&["a/1/", "a/1/x", "a/2", "ab/c/d"].map(String::from)), ["a/", "ab/c/"]);
        assert_eq!(parents(&["a/1", "b"].map(String::from)), [""]);
    }
}

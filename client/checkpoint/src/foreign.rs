//! Sorts the files in the folder of a step, so that a prune or a rewind deletes only those of its checkpoint.
//!
//! Two kinds of files are *foreign*, and stay:
//!
//! - Those of another run within the folder, such as `step-9/tuned/step-1/.metadata`.
//! - Those that another program has put into the origin, such as `step-9/eval.json`.
//!
//! Names show the first kind. For the second, a listing only yields candidates, and the driver must stat each.

use crate::{
    File,
    folder::Folder,
    marks::is_mark,
    names::{METADATA, is_marker, split, step_folder_of},
};
use quarry_wire::object::ObjectKey;
use std::collections::BTreeSet;

/// The files of a folder that are foreign, or may be.
#[derive(Default, Debug)]
pub struct Candidates {
    /// They belong to another run.
    pub of_nested_runs: BTreeSet<ObjectKey>,
    /// Only the origin has them. Either another program or an earlier cluster has put them there.
    pub origin_only: Vec<ObjectKey>,
}

impl Candidates {
    pub fn of(folder: &Folder) -> Self {
        let parts: BTreeSet<&ObjectKey> = folder.parts.iter().map(|part| &part.key).collect();
        let is_proven_own = |file: &File| {
            let name = &file.key.as_str()[folder.checkpoint.key.len() + 1..];
            // If `.metadata` names no files, `parts` is only a guess, and proves nothing.
            name == METADATA || (folder.is_verified && (parts.contains(&file.key) || is_mark(name)))
        };
        let nested = nested_runs(folder);

        let mut candidates = Self::default();
        for file in &folder.files {
            if is_proven_own(file) {
                continue;
            }
            if nested.iter().any(|prefix| file.key.as_str().starts_with(prefix)) {
                candidates.of_nested_runs.insert(file.key.clone());
            } else if file.is_origin_only() {
                candidates.origin_only.push(file.key.clone());
            }
        }
        candidates
    }
}

/// The prefixes of the runs within `folder`. For a run whose prefix is the folder itself, those of its steps.
fn nested_runs(folder: &Folder) -> BTreeSet<String> {
    let own = folder.checkpoint.key.as_str();
    let markers = folder.files.iter().map(|file| file.key.as_str()).filter(|key| is_marker(key));
    let steps = markers.filter_map(step_folder_of).filter(|step| *step != own);
    let prefix_of = |step: &str| match split(step).0 {
        run if run.len() > own.len() + 1 => run.to_owned(),
        _ => format!("{step}/"),
    };
    steps.map(prefix_of).collect()
}

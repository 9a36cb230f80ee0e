//! Finds the files in the folder of a step that do not belong to it, so that a prune or a rewind leaves them.
//!
//! Such a file is called *foreign* here. A folder `is_verified` if its `.metadata` names the checkpoint's files, the
//! *parts*. A file whose `state` is `None` is known only to the origin.

use super::{
    folder::{Folder, metadata_key},
    marks::is_mark,
    names::{METADATA, is_marker, split, step_folder_of},
};
use crate::objects::{Objects, error::ObjectError, types::ObjectStat};
use quarry_wire::object::ObjectKey;
use std::collections::BTreeSet;

/// The files of other runs within `folder`, and those that another program has put into the origin there.
pub(super) async fn foreign_files(objects: &Objects, folder: &Folder) -> Result<BTreeSet<ObjectKey>, ObjectError> {
    let own = folder.checkpoint.key.as_str();
    let parts: BTreeSet<&ObjectKey> = folder.parts.iter().map(|part| &part.key).collect();
    let nested = nested_runs(folder);

    let mut foreign = BTreeSet::new();
    let mut origin_only = Vec::new();
    for file in &folder.files {
        let name = &file.key.as_str()[own.len() + 1..];
        if name == METADATA || (folder.is_verified && (parts.contains(&file.key) || is_mark(name))) {
            continue;
        }
        if nested.iter().any(|prefix| file.key.as_str().starts_with(prefix)) {
            foreign.insert(file.key.clone());
        } else if file.state.is_none() {
            origin_only.push(file.key.clone());
        }
    }
    // Without `include_origin_only`, the delete refuses a folder with such files.
    if origin_only.is_empty() || !objects.options.include_origin_only {
        return Ok(foreign);
    }
    // If the other program wrote `.metadata` too, and that names no parts, all files beside it are its checkpoint.
    if !folder.is_verified && objects.stat(metadata_key(own)?).await?.is_some_and(|stat| is_foreign(&stat)) {
        return Ok(foreign);
    }
    for stat in objects.stat_many(origin_only).await {
        foreign.extend(stat?.filter(is_foreign).map(|stat| stat.key));
    }
    Ok(foreign)
}

/// Unlike a listing of the origin, a stat has the version of each object that some Quarry cluster has uploaded.
const fn is_foreign(stat: &ObjectStat) -> bool {
    stat.version.is_none()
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

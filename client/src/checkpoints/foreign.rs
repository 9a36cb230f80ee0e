//! Finds the files that a prune or a rewind leaves in a step's folder, because another run or program has put them there.
//!
//! `quarry_checkpoint::foreign` picks the candidates. This module asks the origin which program wrote them.

use crate::objects::{ObjectError, ObjectStat, Objects};
use quarry_checkpoint::{
    folder::{Folder, metadata_key},
    foreign::Candidates,
};
use quarry_wire::object::ObjectKey;
use std::collections::BTreeSet;

pub(super) async fn foreign_files(objects: &Objects, folder: &Folder) -> Result<BTreeSet<ObjectKey>, ObjectError> {
    let Candidates { of_nested_runs: mut foreign, origin_only } = Candidates::of(folder);
    // Only with this option does a delete touch such files. Otherwise it refuses their whole folder.
    let may_delete_candidates = objects.options.include_origin_only && !origin_only.is_empty();
    if may_delete_candidates && !is_whole_save_of_other_program(objects, folder).await? {
        for stat in objects.stat_many(origin_only).await {
            foreign.extend(stat?.filter(is_of_other_program).map(|stat| stat.key));
        }
    }
    Ok(foreign)
}

/// Whether another program wrote a `.metadata` that names no files. All files beside it then count as its checkpoint.
async fn is_whole_save_of_other_program(objects: &Objects, folder: &Folder) -> Result<bool, ObjectError> {
    let names_its_files = folder.is_verified;
    if names_its_files {
        return Ok(false);
    }
    let metadata = objects.stat(metadata_key(&folder.checkpoint.key)?).await?;
    Ok(metadata.as_ref().is_some_and(is_of_other_program))
}

/// Every Quarry cluster uploads an object with its version. A stat shows that version, which a listing omits.
const fn is_of_other_program(stat: &ObjectStat) -> bool {
    stat.version.is_none()
}

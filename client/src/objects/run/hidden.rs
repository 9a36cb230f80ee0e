//! Finds a part of the origin's checkpoint that an object in the cluster hides.
//!
//! A put goes on while the origin is away, and one with upload `never` does not ask it. A save that dies before its
//! marker can thus leave parts in front of those of an earlier save. A marker that only the origin has names no
//! versions that would show this, so a load would mix the two saves.

use super::{
    names::{PART_SUFFIX, split},
    scanner::RunScanner,
};
use crate::{
    boxed,
    objects::{Objects, error::ObjectError, types::ObjectStat},
};
use quarry_wire::object::UploadState;

/// The words that follow the name of a hidden part in a message. In a namespace with overwrite, its delete or upload
/// would destroy the origin's file.
pub(super) const HIDDEN: &str = "was put into the cluster in front of the origin's file, and may belong to another \
    save; do not delete or persist it before you have read \"Hidden parts\" in docs/reference/runs.md";

/// Whether no upload is going to bring this object to the origin. An object whose upload is due is what its writer
/// wants the origin to have, and it ends in a conflict if it may not replace the file there.
pub(super) const fn stays_in_cluster(stat: &ObjectStat) -> bool {
    matches!(stat.state, Some(UploadState::Manual | UploadState::Never | UploadState::Conflict))
}

/// Why the checkpoint of `marker` must not be loaded, if only the origin has that marker and the cluster hides a part
/// beside it. A [`Run`](crate::Run) calls such a checkpoint unavailable.
///
/// Every rank of a load may call this, so it asks the origin only about a part that stays in the cluster.
///
/// # Errors
/// The cluster or the origin does not answer.
#[boxed]
pub async fn find_hidden_part(objects: &Objects, marker: &str) -> Result<Option<String>, ObjectError> {
    if objects.policy().origin.is_none() {
        return Ok(None);
    }
    let cluster = objects.with_options((*objects.options).clone().cluster_only(true));
    let files = RunScanner::new(cluster).children(split(marker).0).await?.entries;
    if files.iter().any(|file| file.key.as_str() == marker) {
        return Ok(None);
    }

    let limit = objects.limit()?;
    for file in files {
        if file.key.as_str().ends_with(PART_SUFFIX) && stays_in_cluster(&file) {
            let mark = objects.shards().stat(&file.key, limit.step()).await?.mark;
            if objects.origin().stat_fresh(&file.key, mark, limit.step()).await?.is_some() {
                return Ok(Some(format!("{} {HIDDEN}", file.key)));
            }
        }
    }
    Ok(None)
}

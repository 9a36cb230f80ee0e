//! Checks that the parts of a marker that only the origin has are the ones that it was saved with.
//!
//! Such a marker names no versions. The parts of a save have names of their own, but a copy keeps the names that stock
//! PyTorch gives to those of every save. If it ends during an outage before its marker, a load would mix two saves.

use super::scanner::RunScanner;
use crate::{
    boxed,
    objects::{ObjectError, Objects},
};
use quarry_checkpoint::{
    File,
    folder::REPLACED,
    names::{PART_SUFFIX, is_marker, split},
};

/// Why the checkpoint of `marker` must not be loaded, if only the origin has that marker and the cluster has another
/// object in the place of a file beside it. A [`Run`](crate::Run) calls such a checkpoint unavailable.
///
/// Every rank of a load may call this, so it asks the origin only about a part that is not uploaded.
///
/// # Errors
/// The cluster or the origin does not answer.
#[boxed]
pub async fn find_replaced_part(objects: &Objects, marker: &str) -> Result<Option<String>, ObjectError> {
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
        // The markers of single ranks are parts of one save too.
        let is_part = file.key.as_str().ends_with(PART_SUFFIX) || is_marker(file.key.as_str());
        if is_part && File::from(&file).is_not_uploaded() {
            let mark = objects.shards().stat(&file.key, limit.step()).await?.mark;
            if objects.origin().stat_fresh(&file.key, mark, limit.step()).await?.is_some() {
                return Ok(Some(format!("{} {REPLACED}", file.key)));
            }
        }
    }
    Ok(None)
}

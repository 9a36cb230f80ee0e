//! Deletes the files of a save whose `.metadata` a save or copy has replaced.
//!
//! The origin keeps an overwritten marker until the new one is uploaded, so the old files stay for as long.
//!
//! Keeps *The origin's checkpoint is one save*.

use super::{
    folder::{Checkpoint, metadata_key},
    marks::is_save_id,
    names::{METADATA, is_marker, is_written_by_save, split, step_of},
    prune::Pruner,
    rotation::UploadWait,
    scanner::RunScanner,
    url_of,
};
use crate::{
    boxed,
    objects::{Objects, error::ObjectError, types::ObjectStat},
};
use quarry_wire::object::UploadState;
use std::{collections::BTreeSet, time::Duration};

/// Deletes the shards and marks beside the new `marker` that neither it nor `kept` names. Returns a warning if it fails.
///
/// It waits up to `timeout` for the upload of `marker`. `None` says that the origin has no earlier marker. The files
/// of other programs go only with the option `include_origin_only`.
#[boxed]
pub async fn remove_unused_files(
    objects: &Objects,
    marker: &str,
    kept: &BTreeSet<String>,
    timeout: Option<Duration>,
) -> Option<String> {
    let error = remove(objects, marker, kept, timeout).await.err()?;
    let url = url_of(objects, split(marker).0);
    Some(format!("{url} is complete, but files of an earlier save may stay until it is deleted: {error}"))
}

#[boxed]
async fn remove(
    objects: &Objects,
    marker: &str,
    kept: &BTreeSet<String>,
    timeout: Option<Duration>,
) -> Result<(), ObjectError> {
    let (folder, METADATA) = split(marker) else { return Ok(()) };
    let cluster = objects.with_options((*objects.options).clone().cluster_only(true));
    let earlier = list(&cluster, folder).await?;
    let Some(own) = earlier.iter().find(|it| it.key.as_str() == marker) else { return Ok(()) };

    let mut files = match timeout {
        // No upload is due, so the origin keeps its marker. That cannot refer to a file that it never got.
        Some(_) if objects.policy().origin.is_some() && is_local(own) => {
            let mut files = earlier.clone();
            files.retain(|it| is_marker(it.key.as_str()) || (is_local(it) && has_save_id(it, folder)));
            files
        }
        Some(timeout) if objects.policy().origin.is_some() => {
            UploadWait::new(objects, timeout, |_| {}).for_uploads(vec![own.clone()]).await?;
            list(objects, folder).await?
        }
        _ => list(objects, folder).await?,
    };
    // The markers of single ranks may refer to any shard.
    if files.iter().map(|it| it.key.as_str()).any(|key| key != marker && is_marker(key) && split(key).0 == folder) {
        return Ok(());
    }
    // A file that has appeared during the wait belongs to the next save.
    let versions: BTreeSet<_> = earlier.iter().map(|it| (&it.key, it.version)).collect();
    files.retain(|it| {
        let name = &it.key.as_str()[folder.len()..];
        let is_old = it.state.is_none() || versions.contains(&(&it.key, it.version));
        is_old && is_written_by_save(name) && !name.contains(METADATA) && !kept.contains(it.key.as_str())
    });
    if files.is_empty() {
        return Ok(());
    }

    let scanner = RunScanner::new(cluster.clone());
    let Some(parts) = parts_in_use(objects, &scanner, marker).await? else { return Ok(()) };
    files.retain(|it| !parts.contains(it.key.as_str()));
    if !objects.options.include_origin_only {
        // Unlike a listing of the origin, a stat has the version of a file that Quarry wrote.
        let unknown: Vec<_> = files.extract_if(.., |it| it.state.is_none()).map(|it| it.key).collect();
        for stat in objects.stat_many(unknown).await {
            files.extend(stat?.filter(|it| it.state.is_none() && it.version.is_some()));
        }
    }
    // If the marker was replaced again, the origin may still have the one before it.
    if cluster.stat(marker).await?.is_some_and(|now| now.version == own.version) {
        Box::pin(Pruner::on_request(objects, &scanner, false).delete_all(files.iter().collect())).await?;
    }
    Ok(())
}

/// The keys that `marker` needs, and those that the other steps of its run name. `None` if it does not show its parts.
#[boxed]
async fn parts_in_use(
    objects: &Objects,
    scanner: &RunScanner,
    marker: &str,
) -> Result<Option<BTreeSet<String>>, ObjectError> {
    let folder = split(marker).0;
    let bytes = objects.get(marker).await?.unwrap_or_default();
    let referred = Checkpoint::files_in(&bytes).unwrap_or_default().into_keys();
    let mut parts: BTreeSet<String> = referred.map(|name| format!("{folder}{name}")).collect();
    parts.extend(objects.named_by(marker).await?.into_iter().flatten().map(|(key, _)| key.to_string()));
    if parts.is_empty() {
        return Ok(None);
    }

    let (run, step) = split(folder.trim_end_matches('/'));
    if step_of(step).is_some() {
        for (_, other) in scanner.folders(run).await? {
            let named = objects.named_by(metadata_key(&other)?).await?;
            parts.extend(named.into_iter().flatten().map(|(key, _)| key.to_string()));
        }
    }
    Ok(Some(parts))
}

/// Whether no upload of the object was ever due.
const fn is_local(stat: &ObjectStat) -> bool {
    matches!(stat.state, Some(UploadState::Manual | UploadState::Never))
}

/// Whether its name is unique to one save. The delete of any other may also remove an earlier version from the origin.
fn has_save_id(stat: &ObjectStat, folder: &str) -> bool {
    stat.key.as_str()[folder.len()..].split(['.', '/']).any(is_save_id)
}

#[boxed]
async fn list(objects: &Objects, folder: &str) -> Result<Vec<ObjectStat>, ObjectError> {
    let mut files = Vec::new();
    let mut after = None;
    loop {
        let page = objects.list(folder, after.as_ref(), usize::MAX).await?;
        files.extend(page.entries);
        after = page.after;
        if after.is_none() {
            return Ok(files);
        }
    }
}

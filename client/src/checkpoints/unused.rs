//! Deletes the files of a save whose `.metadata` a save or copy has replaced.
//!
//! The origin keeps an overwritten marker until the new one is uploaded, so the old files stay for as long.
//!
//! Keeps *The origin's checkpoint is one save*.

use super::{list, prune::Pruner, rotation::UploadWait, scanner::RunScanner, url_of};
use crate::{
    boxed,
    objects::{ObjectError, Objects},
};
use quarry_checkpoint::{
    File,
    folder::{Checkpoint, metadata_key},
    names::{METADATA, is_marker, split, step_of},
    overwrite::{is_unknown_to_origin, replaced_files},
};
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
    let listed = list(&cluster, folder).await?;
    let Some(own) = listed.iter().find(|it| it.key.as_str() == marker) else { return Ok(()) };
    let earlier = Vec::from_iter(listed.iter().map(File::from));

    let timeout = if objects.policy().origin.is_some() { timeout } else { None };
    let files = if timeout.is_some() && File::from(own).is_local() {
        // No upload is due, so the origin keeps its marker.
        earlier.iter().filter(|it| is_marker(it.key.as_str()) || is_unknown_to_origin(it, folder)).cloned().collect()
    } else {
        if let Some(timeout) = timeout {
            UploadWait::new(objects, timeout, |_| {}).for_uploads(vec![own.clone()]).await?;
        }
        list(objects, folder).await?.iter().map(File::from).collect()
    };
    let mut files = replaced_files(marker, &earlier, files, kept);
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
            files.extend(stat?.filter(|it| it.state.is_none() && it.version.is_some()).as_ref().map(File::from));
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

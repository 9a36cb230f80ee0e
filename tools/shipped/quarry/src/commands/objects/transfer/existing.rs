//! Confirms that the bytes of an existing object are somewhere, before `cp` counts it as copied.

use quarry_client::{ObjectError, ObjectStat, Objects, Options, UploadState};
use std::{slice, time::Duration};

/// Fails unless the journals or the origin have the bytes of `stat`. With `wait_origin`, the origin must get them
/// within that time. An uploaded object that only the journals still have is uploaded again.
pub(super) async fn confirm(
    objects: &Objects,
    stat: ObjectStat,
    wait_origin: Option<Duration>,
) -> Result<ObjectStat, ObjectError> {
    let is_uploaded = stat.state == Some(UploadState::Uploaded);
    if !is_uploaded && let Some(page) = stat.lost_page {
        return Err(ObjectError::Lost { key: stat.key, page });
    }
    let is_in_journals = stat.cached && stat.lost_page.is_none();
    let timeout = match wait_origin {
        Some(timeout) => timeout,
        None if !is_uploaded => return Ok(stat),
        // The journals have the bytes, so the persist only has to start an upload if the origin has lost the object.
        None if is_in_journals => Duration::ZERO,
        None => Options::default().timeout,
    };
    // Unlike a stat, a persist asks the origin itself and never a data node's cache.
    let result = objects.persist(slice::from_ref(&stat.key), timeout).await.pop();
    let may_go_on = is_in_journals && wait_origin.is_none();
    match result.expect("persist has a result for each key") {
        Err(ObjectError::UploadTimeout { stat }) if may_go_on => Ok(*stat),
        Err(error) if may_go_on && error.is_retryable() => Ok(stat),
        result => result,
    }
}

//! Keeps a bucket's TTL from ending a copy before its upload. An S3 tool moves an object by copying it and deleting the
//! source, so any copy may become the only one.
//!
//! From state version 13, the shard lets no TTL end an upload that is due. This file covers the time until
//! `finish-upgrade`, so it goes once that version is the baseline.
//!
//! CopyObject gives its copy the longest TTL. A multipart upload has its TTL before a part shows that it is a copy, so
//! its completion waits for the upload instead.

use crate::rules::{errors::failed, headers::text, options::ttl_ms};
use http::HeaderMap;
use quarry_client::{HOLD_MAX, ObjectError, ObjectOptions, ObjectStat, Objects, UploadMode, UploadState};
use s3s::{S3Result, dto::CompleteMultipartUploadOutput};
use std::{slice, time::Duration};

/// S3 clients give up on a reply after a minute of silence.
const SILENT_WAIT: Duration = Duration::from_secs(10);
const UPLOAD_WAIT: Duration = Duration::from_secs(3600);

/// Whether the bucket's TTL can end an object that is on its way to the origin.
pub(super) fn has_ttl(objects: &Objects) -> bool {
    objects.policy().hold.is_some() && objects.policy().origin.is_some()
}

/// Whether a copy with these headers would get the bucket's TTL, and an upload that is due.
pub(super) fn is_at_risk(objects: &Objects, headers: &HeaderMap) -> S3Result<bool> {
    let is_due = match text(headers, "x-quarry-upload")? {
        Some(mode) => mode == "auto",
        None => objects.policy().upload == UploadMode::Auto,
    };
    let has_own_ttl = ttl_ms(headers)?.is_some();
    Ok(has_ttl(objects) && is_due && !has_own_ttl)
}

/// Once it is uploaded, the copy still gives up its pages when room is needed.
pub(super) const fn with_longest_ttl(options: ObjectOptions) -> ObjectOptions {
    options.ttl(HOLD_MAX)
}

/// Waits for the upload if CopyObject has found its bytes already there, from a put with the bucket's TTL.
pub(super) async fn secure_existing(objects: &Objects, copy: &ObjectStat) -> S3Result {
    if copy.hold_left.is_some_and(|left| left < HOLD_MAX / 2) {
        await_upload(objects, copy, SILENT_WAIT).await.map_err(failed)?;
    }
    Ok(())
}

/// Delays `output` until the origin has the copy. During a long wait the reply is white space, as in S3.
pub(super) async fn after_upload(
    objects: Objects,
    copy: ObjectStat,
    output: CompleteMultipartUploadOutput,
) -> S3Result<CompleteMultipartUploadOutput> {
    match await_upload(&objects, &copy, SILENT_WAIT).await {
        Ok(()) => Ok(output),
        Err(error) if error.is_retryable() => {
            let rest = async move { await_upload(&objects, &copy, UPLOAD_WAIT).await.map(|()| output).map_err(failed) };
            Ok(CompleteMultipartUploadOutput { future: Some(Box::pin(rest)), ..Default::default() })
        }
        Err(error) => Err(failed(error)),
    }
}

/// Returns at once unless a TTL threatens an upload that is due, or has ended it.
async fn await_upload(objects: &Objects, copy: &ObjectStat, timeout: Duration) -> Result<(), ObjectError> {
    let needs_no_upload =
        matches!(copy.state, None | Some(UploadState::Uploaded | UploadState::Manual | UploadState::Never));
    if needs_no_upload || (copy.cached && copy.hold_left.is_none()) {
        return Ok(());
    }
    objects.persist(slice::from_ref(&copy.key), timeout).await.remove(0).map(drop)
}

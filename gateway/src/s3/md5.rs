//! Finds the MD5 of an object whose ETag is not its MD5.
//!
//! With `--checksum`, rclone takes two files of one size for equal if it gets no MD5, and `rclone move` then deletes the
//! source. It asks for a missing MD5 by a head, and expects it in the metadata `md5chksum`.

use super::Store;
use crate::rules::{
    digests::encode,
    errors::{failed, refuse},
    etag::{self, Md5},
    headers::set,
};
use futures::TryStreamExt as _;
use http::HeaderMap;
use quarry_client::{ObjectError, ObjectOptions, ObjectStat, Objects};
use s3s::{
    S3Result,
    crypto::{self, Checksum as _},
};
use std::sync::Once;
use tracing::warn;

const NAME: &str = "x-amz-meta-md5chksum";

/// Adds the MD5 to the `reply` to a head of rclone.
pub(super) async fn offer(
    store: &Store,
    objects: &Objects,
    stat: &ObjectStat,
    sent: &HeaderMap,
    reply: &mut HeaderMap,
) -> S3Result {
    if !sent.get("user-agent").is_some_and(|agent| agent.as_bytes().starts_with(b"rclone/")) {
        return Ok(());
    }
    if etag::stored_md5(stat).is_some() || reply.contains_key(NAME) {
        return Ok(());
    }
    let md5 = if stat.length <= store.rclone_md5_bytes {
        let _buffers = store.budget.reserve_briefly(stat.length).await?;
        compute(objects, stat).await?
    } else if let Some(md5) = etag::stated_md5(stat) {
        Some(md5)
    } else {
        // rclone sends the same head to learn a file's time, so a listing would fill the log.
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            warn!(key = %stat.key, "rclone compares objects without an MD5 above --rclone-md5-up-to only by size");
        });
        return Ok(());
    };
    // No file has the MD5 zero, so rclone stores a lost object again.
    set(reply, NAME, encode(&md5.unwrap_or_default()));
    Ok(())
}

/// Reads the object that `stat` describes. `None` if its bytes are gone.
pub(super) async fn compute(objects: &Objects, stat: &ObjectStat) -> S3Result<Option<Md5>> {
    let objects = objects.with_options(ObjectOptions::new().read_once(true));
    let read = async {
        let object = objects.open(&stat.key).await?.filter(|it| etag::of(it.stat()) == etag::of(stat));
        let object = object.ok_or_else(|| ObjectError::Deleted { key: stat.key.clone() })?;
        let mut hasher = crypto::Md5::new();
        let mut chunks = object.stream(0..stat.length);
        while let Some(bytes) = chunks.try_next().await? {
            hasher.update(&bytes);
        }
        Ok(hasher.finalize())
    };
    match read.await {
        Ok(md5) => Ok(Some(md5)),
        Err(ObjectError::Expired { .. } | ObjectError::Lost { .. }) => Ok(None),
        Err(error @ (ObjectError::Changed { .. } | ObjectError::Deleted { .. })) => {
            Err(refuse(503, "ServiceUnavailable", error))
        }
        Err(error) => Err(failed(error)),
    }
}

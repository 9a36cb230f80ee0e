//! Finds the versions of the objects that a marker names by their MD5. `put` calls this before it stores the marker.

use super::md5;
use crate::rules::{
    errors::failed,
    etag::{self, Md5},
    marker::{Names, Tag},
};
use quarry_client::{HybridClock, ObjectKey, ObjectStat, Objects, Version, WriterId};
use s3s::S3Result;

const STATS_AT_ONCE: usize = 1024;
/// Stands for an object that is gone. Its marker is stored and fails, as one that names a replaced version does.
const GONE: Version = Version { clock: HybridClock(1), writer: WriterId([0xff; 16]) };

pub(super) async fn resolve(objects: &Objects, names: Names) -> S3Result<Vec<(ObjectKey, Version)>> {
    let mut resolved = Vec::with_capacity(names.len());
    for batch in names.chunks(STATS_AT_ONCE) {
        let named_by_md5: Vec<_> =
            batch.iter().filter(|(_, tag)| matches!(tag, Tag::Md5(_))).map(|(key, _)| key.clone()).collect();
        let mut stats = objects.stat_many(named_by_md5).await.into_iter();
        for (key, tag) in batch {
            let version = match *tag {
                Tag::Version(version) => Some(version),
                Tag::Md5(wanted) => match stats.next().expect("each key has a result").map_err(failed)? {
                    Some(stat) => version_with(objects, &stat, wanted).await?,
                    None => None,
                },
            };
            resolved.push((key.clone(), version.unwrap_or(GONE)));
        }
    }
    Ok(resolved)
}

/// Returns the object's version if its MD5 is `wanted`.
async fn version_with(objects: &Objects, stat: &ObjectStat, wanted: Md5) -> S3Result<Option<Version>> {
    // Without a state, only the origin knows the object. Its metadata there may lack the MD5, so the bytes decide.
    let found = match stat.state {
        None if stat.version.is_some() => md5::compute(objects, stat).await?,
        _ => etag::stored_md5(stat),
    };
    Ok(if found == Some(wanted) { stat.version } else { None })
}

//! ETags and upload IDs. Every gateway derives the same ones from what the cluster has stored.
//!
//! An ETag is the object's MD5 if its writer has stated one. Otherwise it spells the version and ends like that of a
//! multipart upload, because clients take other ETags for an MD5 and report corruption. Conditions accept both forms.
//!
//! A stat without a `state` describes an object that only the origin knows. Its ETag is a hash of the origin's.

use quarry_client::{DigestKind, HybridClock, ObjectStat, UploadState, Version, WriterId};
use s3s::{
    crypto::{Checksum as _, Sha256},
    dto::ETag,
};

pub(super) const SUFFIX: &str = "-1";

pub(crate) type Md5 = [u8; 16];

/// The ETag in replies. An expired object shows no MD5, because a tool that finds it equal would not store it again.
pub(crate) fn of(stat: &ObjectStat) -> ETag {
    let md5 = if stat.state == Some(UploadState::Expired) { None } else { stored_md5(stat) };
    ETag::Strong(md5.map_or_else(|| of_version(stat), hex::encode))
}

/// The ETags that name the object in a condition.
pub(crate) fn all(stat: &ObjectStat) -> Vec<String> {
    stored_md5(stat).map(hex::encode).into_iter().chain([of_version(stat)]).collect()
}

/// The MD5 in the cluster's manifest. One in the origin's metadata is no ETag, because a listing would not agree.
pub(crate) fn stored_md5(stat: &ObjectStat) -> Option<Md5> {
    if stat.state.is_some() { stated_md5(stat) } else { None }
}

/// The MD5 in the manifest or in the origin's metadata.
pub(crate) fn stated_md5(stat: &ObjectStat) -> Option<Md5> {
    stat.digests.get(DigestKind::Md5)?.try_into().ok()
}

fn of_version(stat: &ObjectStat) -> String {
    // A listing of the origin has no versions, and must agree with a head.
    match stat.version {
        Some(version) if stat.state.is_some() => upload_id(version) + SUFFIX,
        _ => {
            let origin = stat.etag.as_deref().unwrap_or_default().trim_matches('"');
            hex::encode(&Sha256::checksum(origin.as_bytes())[..16]) + SUFFIX
        }
    }
}

/// The MD5 in an ETag.
pub(crate) fn md5(etag: &str) -> Option<Md5> {
    hex::decode(etag.trim_matches('"')).ok()?.try_into().ok()
}

/// The version in an ETag, unless only the origin knows its object.
pub(crate) fn version(etag: &str) -> Option<Version> {
    parse_upload_id(etag.trim_matches('"').strip_suffix(SUFFIX)?)
}

pub(crate) fn upload_id(version: Version) -> String {
    format!("{:016x}{}", version.clock.0, version.writer)
}

pub(crate) fn parse_upload_id(id: &str) -> Option<Version> {
    let bytes = hex::decode(id).ok()?;
    let (clock, writer) = bytes.split_first_chunk()?;
    Some(Version { clock: HybridClock(u64::from_be_bytes(*clock)), writer: WriterId(writer.try_into().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etag_names_its_version_and_an_md5_names_none() {
        let wanted = Version { clock: HybridClock(7), writer: WriterId([9; 16]) };
        assert_eq!(version(&format!("\"{}-1\"", upload_id(wanted))), Some(wanted));
        assert_eq!([version(&upload_id(wanted)), version(&format!("{}-1", "0".repeat(32))), version("-1")], [None; 3]);
    }
}

//! ETags and upload IDs. Both spell a version, so every gateway derives the same ones.
//!
//! An ETag ends like that of a multipart upload, because clients take other ETags for an MD5 and report corruption.

use quarry_client::{HybridClock, ObjectStat, Version, WriterId};
use s3s::{
    crypto::{Checksum as _, Sha256},
    dto::ETag,
};

pub(super) const SUFFIX: &str = "-1";

pub(crate) fn of(stat: &ObjectStat) -> ETag {
    // A listing of the origin has no versions, and must agree with a head.
    ETag::Strong(match stat.version.filter(|_| stat.state.is_some()) {
        Some(version) => upload_id(version) + SUFFIX,
        None => {
            let origin = stat.etag.as_deref().unwrap_or_default().trim_matches('"');
            hex::encode(&Sha256::checksum(origin.as_bytes())[..16]) + SUFFIX
        }
    })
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

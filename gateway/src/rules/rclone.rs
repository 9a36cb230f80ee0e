//! Decides which MD5 a head shows to rclone.
//!
//! With `--checksum`, rclone takes two files of one size for equal if it gets no MD5, and `rclone move` then deletes the
//! source. It asks for a missing MD5 by a head, and expects it in the metadata `md5chksum`. Keeps *rclone always gets an
//! MD5*: the true one, or a *stand-in*, which matches no other bytes.
//!
//! rclone sends the same head to learn a file's time, so by default no head reads from the origin. A get shows no
//! stand-in, and rclone verifies a download by that reply.

use super::{
    digests::{decode, encode},
    etag::{self, Md5},
};
use http::{HeaderMap, header::USER_AGENT};
use quarry_client::{DigestKind, Metadata, ObjectStat, UploadState};
use s3s::crypto::{Checksum as _, Sha256};
use std::time::{Duration, SystemTime};

pub(crate) const MD5_HEADER: &str = "x-amz-meta-md5chksum";
const MD5_NAME: &str = "md5chksum";
/// The metadata in which a copy has the stand-in of its source. Replies omit it.
pub(super) const INHERITED_NAME: &str = "rclone-stand-in";
/// An invented MD5 begins with this many zeros.
const ZERO_BYTES: usize = 8;
/// A copy shows its inherited stand-in for this long after it began, and for a further second per MiB.
const INHERITED_TIME: Duration = Duration::from_secs(60);

/// Where a head of rclone gets its MD5.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Md5Source {
    /// The ETag or the user's metadata.
    Reply,
    Known(Md5),
    /// The bytes in the cluster, which the background task also reads.
    Pages,
    /// The bytes in the origin.
    Origin,
    StandIn(Md5),
}

pub(crate) fn is_caller(sent: &HeaderMap) -> bool {
    sent.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"rclone/"))
}

/// A head may read an object of up to `origin_bytes_max` from the origin.
pub(crate) fn md5_source(now: SystemTime, bucket: &str, stat: &ObjectStat, origin_bytes_max: u64) -> Md5Source {
    // rclone must store a lost object again.
    if stat.lost_page.is_some() && stat.state != Some(UploadState::Uploaded) {
        Md5Source::StandIn(invent(bucket, stat))
    } else if let Some(stand_in) = inherited(now, stat) {
        Md5Source::StandIn(stand_in)
    } else if is_in_reply(stat) {
        Md5Source::Reply
    } else if let Some(md5) = known(stat) {
        Md5Source::Known(md5)
    } else if stat.cached {
        Md5Source::Pages
    } else if stat.length <= origin_bytes_max {
        Md5Source::Origin
    } else {
        Md5Source::StandIn(origin_etag(stat).unwrap_or_else(|| invent(bucket, stat)))
    }
}

/// Whether the cluster has the object's bytes, but no MD5 of them.
pub(crate) fn needs_md5(stat: &ObjectStat) -> bool {
    stat.cached && !is_in_reply(stat) && known(stat).is_none()
}

/// A stand-in that only this version of this object has.
pub(crate) fn invent(bucket: &str, stat: &ObjectStat) -> Md5 {
    let identity = format!("{bucket}/{}/{}", stat.key, etag::of(stat).value());
    let mut md5 = Md5::default();
    md5[ZERO_BYTES..].copy_from_slice(&Sha256::checksum(identity.as_bytes())[..size_of::<Md5>() - ZERO_BYTES]);
    md5
}

/// The invented MD5 that rclone has taken from a head, and passes on in the `metadata` of its copy.
pub(super) fn passed_on(metadata: &Metadata) -> Option<Md5> {
    parse(metadata.get(MD5_NAME)?).filter(|md5| md5.starts_with(&[0; ZERO_BYTES]))
}

/// The metadata of a copy whose source shows `stand_in`. An invented MD5 does not stay under rclone's own name, where
/// it would fail every download.
pub(super) fn inherit(metadata: &Metadata, stand_in: Option<Md5>) -> Metadata {
    let is_invented = passed_on(metadata).is_some();
    let is_dropped = |name: &str| name == INHERITED_NAME || name == MD5_NAME && is_invented;
    let kept = metadata.iter().filter(|(name, _)| !is_dropped(name));
    let value = stand_in.map(|md5| encode(&md5));
    Metadata::of_foreign(kept.chain(value.as_deref().map(|value| (INHERITED_NAME, value))))
}

/// rclone deletes a copy that has just arrived unless it shows the MD5 of its source.
fn inherited(now: SystemTime, stat: &ObjectStat) -> Option<Md5> {
    let is_new = now < stat.modified? + INHERITED_TIME + Duration::from_secs(stat.length >> 20);
    if is_new && stat.cached { parse(stat.metadata.get(INHERITED_NAME)?) } else { None }
}

fn is_in_reply(stat: &ObjectStat) -> bool {
    etag::stored_md5(stat).is_some() || stat.metadata.get(MD5_NAME).and_then(parse).is_some()
}

fn known(stat: &ObjectStat) -> Option<Md5> {
    etag::stated_md5(stat).or_else(|| stat.digests.get(DigestKind::ComputedMd5)?.try_into().ok())
}

/// S3's ETag of a single put is its MD5, except under some kinds of encryption. An object with a record may have left
/// the origin, so its ETag proves nothing.
fn origin_etag(stat: &ObjectStat) -> Option<Md5> {
    if stat.state.is_none() { etag::md5(stat.etag.as_deref()?) } else { None }
}

fn parse(base64: &str) -> Option<Md5> {
    decode(base64).ok()?.try_into().ok()
}

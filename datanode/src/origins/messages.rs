//! Conversions between the messages of the gRPC service `Origins` and the types of `quarry-origin`. A *target*
//! describes the object that an upload writes. In the messages, 0 or an empty field means none.

use super::{failure, read_through::metadata::MissMark};
use bytes::Bytes;
use quarry_origin::{Change, Entry, HeadReply, LeftOut, Listing, Stored, Upload};
use quarry_proto::{
    convert::required,
    objects,
    refusal::Refusal,
    v1::{self, change_reply::Outcome},
};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    object::{Checksum, ORIGIN_TOKEN_BYTES_MAX, is_content_type},
};
use std::str;

/// Validates a target whose upload may not have started.
pub(crate) fn new_upload(target: Option<v1::UploadTarget>) -> Result<(NamespaceId, Upload), Refusal> {
    let target = required("target", target)?;
    if !is_content_type(&target.content_type) {
        return Err(Refusal::malformed("content_type", "at most 256 printable ASCII characters", "another text"));
    }
    let replaces = Some(target.replaces).filter(|etag| !etag.is_empty());
    replaces.iter().try_for_each(|etag| check_token("replaces", etag))?;
    let upload = Upload {
        key: objects::key(&target.key)?,
        version: required("version", target.version)?.try_into()?,
        layout: objects::layout(target.length)?,
        checksum: Checksum(target.checksum),
        md5: target.md5[..].try_into().ok(),
        content_type: target.content_type,
        metadata: objects::metadata(&target.metadata)?,
        id: target.upload_id,
        replaces,
    };
    Ok((NamespaceId(target.namespace), upload))
}

/// Validates the target of an upload that has started.
pub(crate) fn upload(target: Option<v1::UploadTarget>) -> Result<(NamespaceId, Upload), Refusal> {
    let (namespace, upload) = new_upload(target)?;
    check_token("upload_id", &upload.id)?;
    Ok((namespace, upload))
}

/// Validates an ETag or an upload ID.
pub(crate) fn check_token(field: &str, token: &str) -> Result<(), Refusal> {
    if !(1..=ORIGIN_TOKEN_BYTES_MAX).contains(&token.len()) {
        return Err(Refusal::malformed(field, "1 to 2048 bytes", format_args!("{} bytes", token.len())));
    }
    match token.chars().find(|it| it.is_control()) {
        Some(found) => Err(Refusal::malformed(field, "no control character", format_args!("{found:?}"))),
        None => Ok(()),
    }
}

pub(crate) fn text<'a>(field: &str, bytes: &'a [u8]) -> Result<&'a str, Refusal> {
    str::from_utf8(bytes).map_err(|error| Refusal::malformed(field, "UTF-8 text", error))
}

/// Parses the shard's count of deletes at a caller's miss, which decides whether a cached HEAD may answer it.
pub(crate) fn mark(mark: Option<v1::MissMark>) -> Result<MissMark, Refusal> {
    let mark = required("mark", mark)?;
    Ok(MissMark { shard: ShardId(mark.shard), deletes: mark.deletes.unwrap_or_default().into(), tag: mark.tag })
}

pub(crate) fn head_reply(head: HeadReply) -> v1::LookReply {
    let mut reply = v1::LookReply { origin_ms: head.at.0, ..Default::default() };
    if let Some(Stored { etag, length, content_type, uploaded_as, is_rewritten, md5, metadata, modified }) = head.object
    {
        let (version, checksum) = uploaded_as.map_or((None, 0), |(version, sum)| (Some(version.into()), sum.0));
        let metadata = metadata.into();
        let modified_ms = modified.map_or(0, |time| time.0);
        let md5 = md5.map(Bytes::from_owner).unwrap_or_default();
        reply.object = Some(v1::OriginObject {
            etag,
            length,
            content_type,
            version,
            checksum,
            metadata,
            modified_ms,
            md5,
            is_rewritten,
        });
    }
    reply
}

pub(crate) fn list_reply(listing: Listing) -> v1::ListOriginReply {
    let mut reply = v1::ListOriginReply { resume: listing.resume.unwrap_or_default().into(), ..Default::default() };
    for Entry { key, etag, length, modified, is_archived } in listing.entries {
        let modified_ms = modified.map_or(0, |time| time.0);
        reply.entries.push(v1::list_origin_reply::Entry {
            key: Bytes::copy_from_slice(key.as_ref()),
            etag,
            length,
            modified_ms,
            is_archived,
        });
    }
    let left_out = |LeftOut { name, why }| v1::list_origin_reply::LeftOut { name, why };
    reply.left_out = listing.left_out.into_iter().map(left_out).collect();
    reply
}

pub(crate) fn change_reply(change: Change) -> v1::ChangeReply {
    let (outcome, error) = match change {
        Change::Done => (Outcome::Done, None),
        Change::ConditionFailed => (Outcome::ConditionFailed, None),
        Change::Failed(error) => (Outcome::Failed, Some(error)),
        Change::Unanswered(error) => (Outcome::Unanswered, Some(error)),
    };
    v1::ChangeReply { outcome: outcome.into(), failure: error.map(failure::message) }
}

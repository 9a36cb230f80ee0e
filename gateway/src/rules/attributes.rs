//! Turns the headers of a put into an object's metadata, and an object into the headers of a reply.
//!
//! An origin stores only printable ASCII, so `words` encodes other values on the way in, and decodes them for a reply.

use super::{
    errors::{invalid, refuse},
    etag::{self, Md5},
    headers::{set, set_bytes},
    query::Query,
    rclone, words,
};
use http::HeaderMap;
use quarry_client::{Metadata, MetadataError, ObjectOptions, ObjectStat};
use s3s::{S3Result, dto::Timestamp};
use std::time::{Duration, SystemTime};

const USER: &str = "x-amz-meta-";
/// Headers that S3 stores with an object. Quarry keeps them as metadata with the prefix [`KEPT`].
const STORED: [&str; 5] = ["cache-control", "content-disposition", "content-encoding", "content-language", "expires"];
const KEPT: &str = "http-";

/// What an object has besides its bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Attributes {
    content_type: String,
    metadata: Metadata,
}

impl Attributes {
    pub(crate) fn of_request(headers: &HeaderMap) -> S3Result<Self> {
        let mut pairs = Vec::new();
        for (name, value) in headers {
            if let Some(own) = name.as_str().strip_prefix(USER) {
                pairs.push((own.to_owned(), words::wrap_metadata(value.as_bytes())));
            }
        }
        for name in STORED {
            let items = headers.get_all(name).into_iter().flat_map(|it| it.as_bytes().split(|byte| *byte == b','));
            // That coding belongs to the request, not to the object.
            let items = items.filter(|item| name != "content-encoding" || item.trim_ascii() != b"aws-chunked");
            let value = items.collect::<Vec<_>>().join(&b',');
            if !value.trim_ascii().is_empty() {
                pairs.push((format!("{KEPT}{name}"), words::wrap(value.trim_ascii())));
            }
        }
        let metadata = Metadata::new(pairs).map_err(|error| match error {
            MetadataError::TooLarge => refuse(400, "MetadataTooLarge", error),
            _ => invalid(error),
        })?;
        // Unlike metadata, a content type may have double spaces.
        let content_type = headers.get("content-type").map(|value| match value.to_str() {
            Ok(text) if !text.contains('\t') => text.to_owned(),
            _ => words::wrap(value.as_bytes()),
        });
        let stand_in = rclone::passed_on(&metadata);
        Ok(Self { content_type: content_type.unwrap_or_default(), metadata }.with_stand_in(stand_in))
    }

    /// The attributes of a copy whose source shows rclone this stand-in for its MD5.
    pub(crate) fn with_stand_in(self, stand_in: Option<Md5>) -> Self {
        Self { metadata: rclone::inherit(&self.metadata, stand_in), ..self }
    }

    pub(crate) fn of_object(stat: &ObjectStat) -> Self {
        Self { content_type: stat.content_type.clone().unwrap_or_default(), metadata: stat.metadata.clone() }
    }

    pub(crate) fn apply(&self, options: ObjectOptions) -> ObjectOptions {
        options.content_type(self.content_type.as_str()).metadata(self.metadata.clone())
    }

    pub(crate) fn add_to(&self, headers: &mut HeaderMap) {
        let content_type = Some(self.content_type.as_str()).filter(|it| !it.is_empty());
        set_bytes(headers, "content-type", &words::unwrap(content_type.unwrap_or("application/octet-stream")));
        for (name, value) in self.metadata.iter().filter(|(name, _)| *name != rclone::INHERITED_NAME) {
            match name.strip_prefix(KEPT).filter(|name| STORED.contains(name)) {
                Some(name) => set_bytes(headers, name, &words::unwrap(value)),
                None => set_bytes(headers, &format!("{USER}{name}"), &words::unwrap(value)),
            }
        }
    }
}

/// Replaces the headers that the parameters `response-*` name.
pub(crate) fn replace(query: &Query, headers: &mut HeaderMap) {
    for name in STORED.into_iter().chain(["content-type"]) {
        if let Some(value) = query.get(&format!("response-{name}")) {
            set_bytes(headers, name, value.as_bytes());
        }
    }
}

/// The ETag and Quarry's own headers.
pub(crate) fn of_state(stat: &ObjectStat) -> HeaderMap {
    let values = [
        ("etag", Some(format!("\"{}\"", etag::of(stat).value()))),
        ("x-quarry-length", Some(stat.length.to_string())),
        ("x-quarry-upload-state", stat.state.map(|state| state.to_string())),
        ("x-quarry-detail", Some(stat.detail.clone()).filter(|detail| !detail.is_empty())),
        ("x-quarry-version", stat.version.map(|version| version.to_string())),
        ("x-quarry-checksum", stat.checksum.map(|crc| format!("{crc:08x}"))),
        ("x-quarry-copies", if stat.state.is_some() { Some(stat.copies.to_string()) } else { None }),
        ("x-quarry-hold-left-ms", stat.hold_left.map(|left| left.as_millis().to_string())),
    ];
    let mut headers = HeaderMap::new();
    for (name, value) in values {
        if let Some(value) = value {
            set(&mut headers, name, value);
        }
    }
    headers
}

/// With its milliseconds: `aws s3 sync` would otherwise upload a file again that was written in the same second.
pub(crate) fn modified(stat: &ObjectStat) -> Timestamp {
    stat.modified.unwrap_or(SystemTime::UNIX_EPOCH).into()
}

/// The time as a header shows it.
pub(crate) fn modified_second(stat: &ObjectStat) -> Timestamp {
    let since = stat.modified.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or_default();
    (SystemTime::UNIX_EPOCH + Duration::from_secs(since.as_secs())).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::headers;

    #[test]
    fn stored_headers_return_without_the_coding_of_the_request() {
        let kept = [("content-type", "a/b"), ("cache-control", "no-cache, private"), ("x-amz-meta-http-date", "1")];
        let round_trip = |coding: &str| {
            let request = headers(&[&kept[..], &[("content-encoding", coding), ("accept", "x")]].concat());
            let mut reply = HeaderMap::new();
            Attributes::of_request(&request).unwrap().add_to(&mut reply);
            reply
        };
        assert_eq!(round_trip("aws-chunked"), headers(&kept));
        assert_eq!(round_trip("aws-chunked, gzip")["content-encoding"], "gzip");
    }
}

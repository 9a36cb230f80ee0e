//! The bytes of a put or part: the request's body, or another object.
//!
//! An input ends without an error only if all its checks have passed, so nothing unverified is published.

use super::{Store, get, require};
use crate::{
    keys::Role,
    rules::{
        attributes,
        conditions::{Verdict, judge},
        digests::{Verified, Verifier, encode},
        errors::{failed, precondition_failed, refuse, unsupported},
        etag,
        headers::{CONTENT_SHA256, DECODED_LENGTH, number, set, text},
    },
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use http::HeaderMap;
use quarry_client::{OBJECT_BYTES_MAX, Object, ObjectError, ObjectOptions};
use s3s::{S3Request, S3Result, TrailingHeaders, dto};
use std::ops::Range;

pub(super) struct Input {
    chunks: BoxStream<'static, S3Result<Bytes>>,
    /// The announced length.
    pub(super) length: Option<u64>,
    received: u64,
    verifier: Option<Verifier>,
    trailers: Option<TrailingHeaders>,
    /// The request's `x-amz-checksum-*`, once the input has ended.
    pub(super) verified: Vec<Verified>,
}

impl Input {
    pub(super) fn of_body<T>(request: &S3Request<T>, body: Option<dto::StreamingBlob>) -> S3Result<Self> {
        let headers = &request.headers;
        let payload = text(headers, CONTENT_SHA256)?.unwrap_or_default();
        let is_chunked = payload.starts_with("STREAMING-");
        if !is_chunked && text(headers, "content-encoding")?.is_some_and(|coding| coding.contains("aws-chunked")) {
            return Err(unsupported("aws-chunked without a streaming x-amz-content-sha256"));
        }
        let length = number(headers, if is_chunked { DECODED_LENGTH } else { "content-length" })?;
        if let Some(found) = length.filter(|length| *length > OBJECT_BYTES_MAX) {
            return Err(failed(ObjectError::TooLarge { limit: OBJECT_BYTES_MAX, found }));
        }
        // `front` reports its own refusals of the body. Any other stream error means that a check in `s3s` has failed,
        // and the kind of payload tells which.
        let (status, code, why) = match payload.strip_prefix("STREAMING-") {
            Some(kind) if kind.starts_with("UNSIGNED-") => (400, "IncompleteBody", "the trailers are malformed"),
            Some(_) => (403, "SignatureDoesNotMatch", "a chunk does not match its signature"),
            None => (400, "XAmzContentSHA256Mismatch", "the body does not match x-amz-content-sha256"),
        };
        let chunks = futures::stream::iter(body).flatten().map_err(move |_| refuse(status, code, why)).boxed();
        // `s3s` checks the payload's SHA-256 only in a signed request.
        let verifier = Some(Verifier::new(headers, true, request.credentials.is_none())?);
        let trailers = request.trailing_headers.clone();
        Ok(Self { chunks, length, received: 0, verifier, trailers, verified: Vec::new() })
    }

    pub(super) fn of_object(object: &Object, range: Range<u64>) -> Self {
        let length = Some(range.end - range.start);
        let chunks = object.stream(range).map_err(failed).boxed();
        Self { chunks, length, received: 0, verifier: None, trailers: None, verified: Vec::new() }
    }

    /// Adds the announced length to `options`, so that the put can reserve its room.
    pub(super) fn announce(&self, options: ObjectOptions) -> ObjectOptions {
        self.length.into_iter().fold(options, ObjectOptions::expected_length)
    }

    pub(super) async fn next(&mut self) -> S3Result<Option<Bytes>> {
        if let Some(bytes) = self.chunks.try_next().await? {
            self.received += bytes.len() as u64;
            if let Some(verifier) = &mut self.verifier {
                verifier.update(&bytes);
            }
            return Ok(Some(bytes));
        }
        if self.length.is_some_and(|length| length != self.received) {
            return Err(refuse(400, "IncompleteBody", "the body does not have its announced length"));
        }
        if let Some(verifier) = self.verifier.take() {
            self.verified = verifier.finish(self.trailers.as_ref().and_then(TrailingHeaders::take))?;
        }
        Ok(None)
    }

    /// Receives and verifies all bytes, which [`next`](Self::next) then returns from memory.
    pub(super) async fn gather(&mut self) -> S3Result {
        let mut all = Vec::new();
        while let Some(bytes) = self.next().await? {
            all.extend_from_slice(&bytes);
        }
        self.chunks = futures::stream::iter([Ok(Bytes::from(all))]).boxed();
        self.received = 0;
        Ok(())
    }

    /// Repeats the verified checksums in a reply. Clients send those of parts back with the completion.
    pub(super) fn confirm(&self, headers: &mut HeaderMap) {
        for (algorithm, digest) in &self.verified {
            set(headers, algorithm.header(), encode(digest));
        }
    }
}

/// Opens the source of a copy, if the caller may read it and it meets the request's conditions.
pub(super) async fn open_source<T: Sync>(
    store: &Store,
    request: &S3Request<T>,
    source: &dto::CopySource,
) -> S3Result<Object> {
    let dto::CopySource::Bucket { bucket, key, version_id: None } = source else {
        return Err(unsupported("a copy from a version or an ARN"));
    };
    require(request, Role::Reader, bucket)?;
    let object = get::open(&store.bucket(bucket).await?, key).await?;
    let stat = object.stat();
    match judge(&request.headers, "x-amz-copy-source-", &etag::of(stat), &attributes::modified_second(stat))? {
        Verdict::Proceed => Ok(object),
        Verdict::NotModified | Verdict::Failed => Err(precondition_failed()),
    }
}

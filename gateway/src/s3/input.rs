//! The bytes of a put or part: the request's body, or another object.
//!
//! An input ends without an error only if all its checks have passed, so nothing unverified is published.
//!
//! A body may begin with a *preface*, which is a marker's list of objects and no part of the object. The `verifier`
//! compares the checksums that the request has sent, and the `digester` computes further ones to store.

use super::{Store, get, hashing::Hashing, require};
use crate::{
    keys::Role,
    rules::{
        checksums::{self, Digester},
        conditions::{Validators, Verdict, judge},
        digests::{Verified, Verifier, content_md5, encode},
        errors::{failed, invalid, precondition_failed, refuse, unsupported},
        headers::{CONTENT_SHA256, DECODED_LENGTH, number, set, text},
        operations::check_version,
    },
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use http::HeaderMap;
use quarry_client::{DigestKind, Digests, OBJECT_BYTES_MAX, Object, ObjectError, ObjectKey, ObjectOptions};
use s3s::{S3Request, S3Result, TrailingHeaders, dto, stream::aws_chunked_stream::AwsChunkedStreamError};
use std::{future::ready, mem, ops::Range};

pub(super) struct Input {
    chunks: BoxStream<'static, S3Result<Bytes>>,
    /// The announced length.
    pub(super) length: Option<u64>,
    received: u64,
    verifier: Option<Hashing<Verifier>>,
    trailers: Option<TrailingHeaders>,
    /// The request's `x-amz-checksum-*`, once the input has ended.
    pub(super) verified: Vec<Verified>,
    /// Whether the request's checksums also cover bytes before those of the object.
    has_preface: bool,
    /// Bytes that have been received and checked, and come before the rest of `chunks`.
    unread: Bytes,
    digester: Hashing<Digester>,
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
        // `front` passes only whole chunks, so `s3s` reports an incomplete body only after it has verified the last one.
        // It then misses the length that `front` has made up, or an announced one, which `receive` compares.
        let chunks = futures::stream::iter(body).flatten().take_while(|chunk| {
            let error = chunk.as_ref().err().and_then(|error| error.downcast_ref());
            ready(!matches!(error, Some(AwsChunkedStreamError::Incomplete)))
        });
        let chunks = chunks.map_err(move |_| refuse(status, code, why)).fuse().boxed();
        // `s3s` checks the payload's SHA-256 only in a signed request with a length.
        let checks_payload = request.credentials.is_none() || (length.is_none() && !is_chunked);
        let verifier = Some(Hashing::new(Verifier::new(headers, true, checks_payload)?));
        let trailers = request.trailing_headers.clone();
        Ok(Self { verifier, trailers, ..Self::new(chunks, length) })
    }

    pub(super) fn of_object(object: &Object, range: Range<u64>) -> Self {
        Self::new(object.stream(range.clone()).map_err(failed).boxed(), Some(range.end - range.start))
    }

    fn new(chunks: BoxStream<'static, S3Result<Bytes>>, length: Option<u64>) -> Self {
        Self {
            chunks,
            length,
            received: 0,
            verifier: None,
            trailers: None,
            verified: Vec::new(),
            has_preface: false,
            unread: Bytes::new(),
            digester: Hashing::new(Digester::default()),
        }
    }

    /// Whether the body is empty. Without an announced length, this waits for its first byte.
    pub(super) async fn is_empty(&mut self) -> S3Result<bool> {
        while self.length.is_none() && self.unread.is_empty() {
            match self.receive().await? {
                Some(bytes) => self.unread = bytes,
                None => self.length = Some(0),
            }
        }
        Ok(self.length == Some(0))
    }

    /// Takes the first `length` bytes, which are not part of the object. They are verified only when the input ends.
    pub(super) async fn take_preface(&mut self, length: u64) -> S3Result<Vec<u8>> {
        let short = || invalid("the body is shorter than x-quarry-after-length");
        let wanted = usize::try_from(length).map_err(|_| short())?;
        let mut preface = Vec::new();
        while preface.len() < wanted {
            if self.unread.is_empty() {
                self.unread = self.receive().await?.ok_or_else(short)?;
            }
            preface.extend_from_slice(&self.unread.split_to(self.unread.len().min(wanted - preface.len())));
        }
        self.length = self.length.map(|all| all.checked_sub(length).ok_or_else(short)).transpose()?;
        self.received -= length;
        self.has_preface = true;
        Ok(preface)
    }

    /// Computes the digests that the object gets besides the `known` ones and those that the request brings.
    pub(super) fn digest(&mut self, headers: &HeaderMap, mut known: Digests, md5: bool) -> S3Result {
        let mut algorithm = checksums::requested(headers)?;
        // A checksum that the request sends for exactly the object's bytes is verified, and need not be computed twice.
        if self.verifier.is_some() && !self.has_preface {
            known = content_md5(headers)?.iter().fold(known, |all, md5| all.with(DigestKind::Md5, md5));
            algorithm =
                algorithm.filter(|it| !headers.contains_key(it.header()) && !headers.contains_key("x-amz-trailer"));
        }
        self.digester = Hashing::new(Digester::new(known, md5, algorithm));
        Ok(())
    }

    /// The object's digests, once the input has ended.
    pub(super) async fn take_digests(&mut self) -> Digests {
        let computed = mem::replace(&mut self.digester, Hashing::new(Digester::default())).finish().await.finish();
        if self.has_preface {
            return computed;
        }
        self.verified.iter().fold(computed, |all, (algorithm, it)| all.with(algorithm.kind(), it))
    }

    /// Adds the announced length to `options`, so that the put can reserve its room.
    pub(super) fn announce(&self, options: ObjectOptions) -> ObjectOptions {
        self.length.into_iter().fold(options, ObjectOptions::expected_length)
    }

    pub(super) async fn next(&mut self) -> S3Result<Option<Bytes>> {
        let bytes = if self.unread.is_empty() { self.receive().await? } else { Some(mem::take(&mut self.unread)) };
        if let Some(bytes) = &bytes {
            self.digester.add(bytes).await;
        }
        Ok(bytes)
    }

    async fn receive(&mut self) -> S3Result<Option<Bytes>> {
        if let Some(bytes) = self.chunks.try_next().await? {
            self.received += bytes.len() as u64;
            if let Some(verifier) = &mut self.verifier {
                verifier.add(&bytes).await;
            }
            return Ok(Some(bytes));
        }
        if self.length.is_some_and(|length| length != self.received) {
            return Err(refuse(400, "IncompleteBody", "the body does not have its announced length"));
        }
        if let Some(verifier) = self.verifier.take() {
            self.verified = verifier.finish().await.finish(self.trailers.as_ref().and_then(TrailingHeaders::take))?;
        }
        Ok(None)
    }

    /// Receives and verifies all bytes, which [`next`](Self::next) then returns from memory.
    pub(super) async fn gather(&mut self) -> S3Result {
        let mut all = self.unread.to_vec();
        while let Some(bytes) = self.receive().await? {
            all.extend_from_slice(&bytes);
        }
        self.unread = all.into();
        self.chunks = futures::stream::empty().boxed();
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
///
/// Refuses a target that is the same file in another bucket: the delete that ends a move would remove both.
pub(super) async fn open_source<T: Sync>(
    store: &Store,
    request: &S3Request<T>,
    source: &dto::CopySource,
    (target_bucket, target_key): (&str, &str),
) -> S3Result<Object> {
    let dto::CopySource::Bucket { bucket, key, version_id } = source else {
        return Err(unsupported("a copy from an ARN"));
    };
    check_version(version_id.as_deref())?;
    require(request, Role::Reader, bucket)?;
    let objects = store.bucket(bucket).await?;
    let object = get::open(&objects, key).await?;
    if **bucket != *target_bucket
        && let Ok(target_key) = ObjectKey::new(target_key)
        && store.bucket(target_bucket).await?.location(&target_key) == objects.location(&object.stat().key)
    {
        let why = "the source and the target are one file, because the origins of their buckets overlap";
        return Err(refuse(400, "InvalidRequest", why));
    }
    match judge(&request.headers, "x-amz-copy-source-", &Validators::of(object.stat()))? {
        Verdict::Proceed => Ok(object),
        Verdict::NotModified | Verdict::Failed => Err(precondition_failed()),
    }
}

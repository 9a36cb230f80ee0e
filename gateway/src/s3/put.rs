//! Serves S3's PutObject and CopyObject. A *host write* is a put whose bytes are in a file that the caller has passed
//! over the Unix socket.

use super::{
    Reply, Store, get,
    input::{Input, open_source},
    marker::resolve,
    md5,
};
use crate::{
    budget::SMALL_BYTES_MAX,
    front::Exchange,
    rules::{
        attributes::{self, Attributes},
        checksums::{self, Shown, with_checksum},
        conditions::{Expected, Validators},
        digests::Verifier,
        errors::{failed, invalid, no_such_key, precondition_failed, refuse, unsupported},
        etag,
        marker::{self, Names},
        options,
    },
};
use bytes::{Buf as _, Bytes};
use futures::TryStreamExt as _;
use http::HeaderMap;
use quarry_client::{Digests, ObjectError, ObjectOptions, ObjectStat, Objects, UploadMode, UploadState, Version};
use s3s::{S3Request, S3Response, S3Result, dto};
use std::ops::Range;

pub(super) async fn put(store: &Store, mut request: S3Request<dto::PutObjectInput>) -> Reply<dto::PutObjectOutput> {
    let body = request.input.body.take();
    let mut input = Input::of_body(&request, body)?;
    let objects = store.bucket(&request.input.bucket).await?;
    let key = request.input.key.as_str();
    let headers = &request.headers;
    let host_range = options::host_range(headers)?;
    if key.ends_with('/') && host_range.is_none() && input.is_empty().await? {
        // This put marks a folder. Reading the empty body to its end verifies its checksums.
        while input.next().await?.is_some() {}
        return super::folders::put(&objects, key, headers).await;
    }
    let exchange = Exchange::of(&request.extensions);
    let names = match marker::length_in_body(headers)? {
        Some(length) => {
            let _buffers = store.budget.reserve_whole(2 * length).await?;
            marker::parse(&input.take_preface(length).await?)?
        }
        None => marker::of_headers(headers)?,
    };
    let put = Put::new(objects, key, headers, Attributes::of_request(headers)?, names).await?;
    let stat = match host_range {
        Some(range) => {
            if input.length != Some(0) || !Verifier::new(headers, true, false)?.is_empty() {
                return Err(invalid("a host write has no bytes of the object in its body, and no checksum"));
            }
            input.gather().await?;
            put.put_file(&exchange, range).await?
        }
        None => {
            // Only clients of the TCP port expect an MD5, which is slow to compute.
            input.digest(headers, Digests::new(), exchange.files.is_none())?;
            put.store(store, &mut input).await?
        }
    };
    let mut headers = attributes::of_state(&stat);
    if let Some(shown) = Shown::stored(&stat.digests, None) {
        shown.add_to(&mut headers);
    }
    input.confirm(&mut headers);
    Ok(S3Response::with_headers(dto::PutObjectOutput::default(), headers))
}

pub(super) async fn copy(store: &Store, request: S3Request<dto::CopyObjectInput>) -> Reply<dto::CopyObjectOutput> {
    let dto::CopyObjectInput { bucket, key, copy_source, metadata_directive, .. } = &request.input;
    let source = open_source(store, &request, copy_source, (bucket, key)).await?;
    let is_itself = source.stat().key.as_str() == key
        && matches!(copy_source, dto::CopySource::Bucket { bucket: from, .. } if **from == **bucket);
    let attributes = match metadata_directive.as_ref().map_or("COPY", dto::MetadataDirective::as_str) {
        "REPLACE" => Attributes::of_request(&request.headers)?,
        "COPY" if is_itself && !options::has_any(&request.headers) => {
            return Err(refuse(400, "InvalidRequest", "a copy of an object to itself must change its metadata"));
        }
        "COPY" => Attributes::of_object(source.stat()),
        other => return Err(unsupported(format!("the metadata directive {other:?}"))),
    };
    let headers = &request.headers;
    let stand_in = match copy_source {
        dto::CopySource::Bucket { bucket, .. } => md5::stand_in(store, bucket, source.stat(), headers),
        _ => None,
    };
    let attributes = attributes.with_stand_in(stand_in);
    let mut put = Put::new(store.bucket(bucket).await?, key, headers, attributes, marker::of_headers(headers)?).await?;
    if is_itself {
        put.keep_options(source.stat(), headers).await?;
    }
    // S3 changes metadata by copying an object to itself. That must not undo a concurrent put.
    if let (Some(version), Some(_)) = (source.stat().version, source.stat().state)
        && is_itself
        && put.expected == Expected::Anything
        && put.objects.overwrites()
    {
        put.options = put.options.if_version(version);
    }
    let mut input = Input::of_object(&source, 0..source.stat().length);
    let known = checksums::of_copy(&source.stat().digests, checksums::requested(headers)?);
    input.digest(headers, known, Exchange::of(&request.extensions).files.is_none())?;
    let stat = put.store(store, &mut input).await?;
    let shown = Shown::stored(&stat.digests, stat.parts);
    let result = dto::CopyObjectResult {
        e_tag: Some(etag::of(&stat)),
        last_modified: Some(attributes::modified(&stat)),
        checksum_type: shown.as_ref().map(Shown::checksum_type),
        ..Default::default()
    };
    let copy_object_result = Some(with_checksum!(result, shown));
    let output = dto::CopyObjectOutput { copy_object_result, ..Default::default() };
    Ok(S3Response::with_headers(output, attributes::of_state(&stat)))
}

/// Adds a put's condition to its options. The shard decides it when it publishes the object.
///
/// `upload` is the version that a completion publishes. If the key has it already, the completion is a repeat.
pub(super) async fn with_condition(
    objects: &Objects,
    key: &str,
    expected: &Expected,
    options: ObjectOptions,
    upload: Option<Version>,
) -> S3Result<ObjectOptions> {
    match (expected, expected.version()) {
        (Expected::Anything, _) => return Ok(options),
        (Expected::Absent, _) => return Ok(options.if_absent()),
        (_, Some(version)) if objects.overwrites() => return Ok(options.if_version(version)),
        _ => {}
    }
    let Some(stat) = get::find(objects, key).await? else {
        return if expected.needs_object() { Err(no_such_key()) } else { Ok(options.if_absent()) };
    };
    if upload.is_some() && stat.version == upload {
        return Ok(options.if_absent());
    }
    if !expected.admits(&Validators::of(&stat)) {
        return Err(precondition_failed());
    }
    match stat.version {
        Some(version) if objects.overwrites() => Ok(options.if_version(version)),
        _ => Err(failed(ObjectError::Exists { key: stat.key, version: stat.version })),
    }
}

/// A put whose headers have been read.
struct Put<'a> {
    objects: Objects,
    key: &'a str,
    attributes: Attributes,
    expected: Expected,
    options: ObjectOptions,
    /// Whether the request has neither a condition nor an option.
    is_plain: bool,
}

impl<'a> Put<'a> {
    async fn new(
        objects: Objects,
        key: &'a str,
        headers: &HeaderMap,
        attributes: Attributes,
        names: Names,
    ) -> S3Result<Self> {
        let expected = Expected::of(headers)?;
        let options = attributes.apply(options::of_put(headers)?).after(resolve(&objects, names).await?);
        let options = with_condition(&objects, key, &expected, options, None).await?;
        let is_plain = expected == Expected::Anything && !options::has_any(headers);
        Ok(Self { objects, key, attributes, expected, options, is_plain })
    }

    /// A change of metadata keeps what the request does not name. Otherwise it would upload an object that was meant to
    /// stay in the cluster, or a marker before its objects.
    async fn keep_options(&mut self, old: &ObjectStat, headers: &HeaderMap) -> S3Result {
        let mut options = self.options.clone();
        let is_unset = |name: &str| !headers.contains_key(name);
        if is_unset("x-quarry-upload") && is_unset("x-quarry-wait-ms") {
            options = match old.state {
                Some(UploadState::Manual) => options.upload(UploadMode::Manual),
                Some(UploadState::Never) => options.upload(UploadMode::Never),
                _ => options,
            };
        }
        if is_unset("x-quarry-copies") && old.cached {
            options = options.copies(old.copies);
        }
        if is_unset("x-quarry-after") && old.is_marker {
            options = options.after(self.objects.named_by(self.key).await.map_err(failed)?.unwrap_or_default());
        }
        self.options = options;
        Ok(())
    }

    async fn put_file(self, exchange: &Exchange, range: Range<u64>) -> S3Result<ObjectStat> {
        let Some([file]) = exchange.files.as_deref() else {
            return Err(invalid("a host write comes by the Unix socket, with one file descriptor"));
        };
        let objects = self.objects.with_options(self.options);
        objects.put_file(self.key, file, range).await.map_err(|error| self.expected.explain(error))
    }

    async fn store(&self, store: &Store, input: &mut Input) -> S3Result<ObjectStat> {
        let buffers = store.budget.reserve_for_put(input.length).await?;
        // A slow or damaged body then opens no session, and a refusal leaves the connection usable.
        if input.length.is_some_and(|length| length <= SMALL_BYTES_MAX) {
            input.gather().await?;
        }
        let explain = |error| self.expected.explain(error);
        let options = input.announce(self.options.clone()).progress(buffers.progress());
        let mut writer = match self.objects.with_options(options).create(self.key).await {
            Err(error @ ObjectError::Exists { .. }) if self.is_plain => {
                return self.repeated(input).await?.ok_or_else(|| explain(error));
            }
            writer => writer.map_err(explain)?,
        };
        // Dropping the writer aborts the put.
        while let Some(bytes) = input.next().await? {
            writer.write(&bytes).await.map_err(explain)?;
        }
        writer.finish_with(input.take_digests().await).await.map_err(explain)
    }

    /// The existing object, if the put would only store it again. S3 clients repeat a put whose reply they have lost.
    async fn repeated(&self, input: &mut Input) -> S3Result<Option<ObjectStat>> {
        let object = match self.objects.open(self.key).await {
            Ok(Some(object)) => object,
            Ok(None) | Err(ObjectError::Expired { .. }) => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        let stat = object.stat();
        let policy = self.objects.policy();
        let is_alike = input.length.is_none_or(|length| length == stat.length)
            && Attributes::of_object(stat) == self.attributes
            && is_as_safe(stat.state, policy.upload)
            && (stat.hold_left.is_none() || policy.hold.is_some());
        if !is_alike {
            return Ok(None);
        }
        let mut stored = object.stream(0..stat.length);
        let mut old = Bytes::new();
        let mut compared = 0;
        while let Some(mut new) = input.next().await? {
            while !new.is_empty() {
                if old.is_empty() {
                    let Some(next) = stored.try_next().await.map_err(failed)? else { return Ok(None) };
                    old = next;
                }
                let common = old.len().min(new.len());
                if old[..common] != new[..common] {
                    return Ok(None);
                }
                old.advance(common);
                new.advance(common);
                compared += common as u64;
            }
        }
        Ok(if compared == stat.length { Some(stat.clone()) } else { None })
    }
}

/// Whether an object in `state` is at least as close to its origin as a new one with the mode `upload`.
fn is_as_safe(state: Option<UploadState>, upload: UploadMode) -> bool {
    match state {
        None | Some(UploadState::Pending | UploadState::Uploading | UploadState::Uploaded) => true,
        Some(UploadState::Manual) => upload != UploadMode::Auto,
        Some(UploadState::Never) => upload == UploadMode::Never,
        Some(_) => false,
    }
}

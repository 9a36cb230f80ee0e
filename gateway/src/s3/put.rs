//! Puts, host writes and copies.

use super::{
    Reply, Store, get,
    input::{Input, open_source},
};
use crate::{
    front::Exchange,
    rules::{
        attributes::{self, Attributes},
        conditions::Expected,
        digests::Verifier,
        errors::{failed, invalid, precondition_failed, refuse, unsupported},
        etag, options,
    },
};
use bytes::{Buf as _, Bytes};
use futures::TryStreamExt as _;
use http::HeaderMap;
use quarry_client::{ObjectError, ObjectOptions, ObjectStat, Objects, UploadMode, UploadState};
use s3s::{S3Request, S3Response, S3Result, dto};
use std::{ops::Range, sync::Arc};

const SMALL_BYTES_MAX: u64 = 1 << 20;

pub(super) async fn put(store: &Store, mut request: S3Request<dto::PutObjectInput>) -> Reply<dto::PutObjectOutput> {
    let body = request.input.body.take();
    let mut input = Input::of_body(&request, body)?;
    let objects = store.bucket(&request.input.bucket).await?;
    let key = request.input.key.as_str();
    let headers = &request.headers;
    let host_range = options::host_range(headers)?;
    if key.ends_with('/') && input.length == Some(0) && host_range.is_none() {
        while input.next().await?.is_some() {}
        return super::folders::put(&objects, key, headers).await;
    }
    let put = Put::new(objects, key, headers, Attributes::of_request(headers)?).await?;
    let stat = match host_range {
        Some(range) => {
            if input.length != Some(0) || !Verifier::new(headers, true, false)?.is_empty() {
                return Err(invalid("a host write has Content-Length: 0 and no checksum"));
            }
            put.host_write(request.extensions.get::<Arc<Exchange>>().map(Arc::as_ref), range).await?
        }
        None => put.store(store, &mut input).await?,
    };
    let mut headers = attributes::of_state(&stat);
    input.confirm(&mut headers);
    Ok(S3Response::with_headers(dto::PutObjectOutput::default(), headers))
}

pub(super) async fn copy(store: &Store, request: S3Request<dto::CopyObjectInput>) -> Reply<dto::CopyObjectOutput> {
    let dto::CopyObjectInput { bucket, key, copy_source, metadata_directive, .. } = &request.input;
    let source = open_source(store, &request, copy_source).await?;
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
    let mut put = Put::new(store.bucket(bucket).await?, key, &request.headers, attributes).await?;
    // A change of metadata must not undo a concurrent put.
    if let (Some(version), Some(_)) = (source.stat().version, source.stat().state)
        && is_itself
        && put.expected == Expected::Anything
        && put.objects.overwrites()
    {
        put.options = put.options.if_version(version);
    }
    let stat = put.store(store, &mut Input::of_object(&source, 0..source.stat().length)).await?;
    let e_tag = Some(etag::of(&stat));
    let last_modified = Some(attributes::modified(&stat));
    let copy_object_result = Some(dto::CopyObjectResult { e_tag, last_modified, ..Default::default() });
    let output = dto::CopyObjectOutput { copy_object_result, ..Default::default() };
    Ok(S3Response::with_headers(output, attributes::of_state(&stat)))
}

/// Adds a put's condition to its options. The shard decides it when it publishes the object.
pub(super) async fn with_condition(
    objects: &Objects,
    key: &str,
    expected: &Expected,
    options: ObjectOptions,
) -> S3Result<ObjectOptions> {
    let wanted = match expected {
        Expected::Anything => return Ok(options),
        Expected::Absent => return Ok(options.if_absent()),
        Expected::Present(wanted) => wanted.as_etag(),
    };
    let named = wanted.and_then(dto::ETag::as_strong).and_then(etag::version);
    if let Some(version) = named.filter(|_| objects.overwrites()) {
        return Ok(options.if_version(version));
    }
    let stat = get::stat(objects, key).await?;
    if wanted.is_some_and(|wanted| !wanted.strong_cmp(&etag::of(&stat))) {
        return Err(precondition_failed());
    }
    match stat.version.filter(|_| objects.overwrites()) {
        Some(version) => Ok(options.if_version(version)),
        None => Err(failed(ObjectError::Exists { key: stat.key, version: stat.version })),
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
    async fn new(objects: Objects, key: &'a str, headers: &HeaderMap, attributes: Attributes) -> S3Result<Self> {
        let expected = Expected::of(headers)?;
        let options = with_condition(&objects, key, &expected, attributes.apply(options::of_put(headers)?)).await?;
        let is_plain = expected == Expected::Anything && !options::has_any(headers);
        Ok(Self { objects, key, attributes, expected, options, is_plain })
    }

    async fn host_write(self, exchange: Option<&Exchange>, range: Range<u64>) -> S3Result<ObjectStat> {
        let Some([file]) = exchange.and_then(|it| it.files.as_deref()) else {
            return Err(invalid("a host write comes by the Unix socket, with one file descriptor"));
        };
        let objects = self.objects.with_options(self.options);
        objects.host_write(self.key, file, range).await.map_err(|error| self.expected.explain(error))
    }

    async fn store(&self, store: &Store, input: &mut Input) -> S3Result<ObjectStat> {
        let _buffers = store.budget.reserve(input.length.map_or(u64::MAX, |length| 2 * length)).await?;
        // A slow or damaged body then opens no session, and a refusal leaves the connection usable.
        if input.length.is_some_and(|length| length <= SMALL_BYTES_MAX) {
            input.gather().await?;
        }
        let explain = |error| self.expected.explain(error);
        let mut writer = match self.objects.with_options(input.announce(self.options.clone())).create(self.key).await {
            Err(error @ ObjectError::Exists { .. }) if self.is_plain => {
                return self.repeated(input).await?.ok_or_else(|| explain(error));
            }
            writer => writer.map_err(explain)?,
        };
        // Dropping the writer aborts the put.
        while let Some(bytes) = input.next().await? {
            writer.write(&bytes).await.map_err(explain)?;
        }
        writer.finish().await.map_err(explain)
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
        Ok((compared == stat.length).then(|| stat.clone()))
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

//! Serves S3's GetObject, HeadObject and GetObjectTagging, and Quarry's own request to persist an object.

use super::{Reply, Store, md5, s3_number};
use crate::{
    budget::SMALL_BYTES_MAX,
    front::Exchange,
    metrics::BROKEN_READS,
    rules::{
        attributes::{self, Attributes},
        checksums,
        conditions::{Validators, Verdict, judge},
        errors::{failed, no_such_key, precondition_failed, refuse},
        headers::{set, text},
        options, visibility,
    },
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::HeaderMap;
use metrics::counter;
use quarry_client::{Object, ObjectError, ObjectKey, ObjectOptions, ObjectStat, Objects, PAGE_PAYLOAD_BYTES};
use s3s::{S3Request, S3Response, S3Result, dto};
use std::{ops::Range, time::Duration};
use tracing::warn;

/// How often a get opens an object that is replaced before its first byte is read.
const OPENS_MAX: u32 = 5;
const PERSIST_WAIT: Duration = Duration::from_secs(30);

pub(super) async fn get(store: &Store, request: S3Request<dto::GetObjectInput>) -> Reply<dto::GetObjectOutput> {
    let input = &request.input;
    // Tools download a large object in ranges of some MiB. Each would load its pages into memory, and evict others.
    let is_piece = matches!(range(&request.headers), Some(dto::Range::Int { first, last: Some(last) })
        if first > 0 && last.saturating_sub(first) >= PAGE_PAYLOAD_BYTES);
    let objects = store.bucket(&input.bucket).await?.with_options(ObjectOptions::new().read_once(is_piece));
    let mut opens = 0;
    loop {
        opens += 1;
        let object = open(&objects, &input.key).await?;
        let stat = object.stat();
        let Selection { range, content_range, headers } = select(stat, &request, input.part_number)?;
        // A part of a page may keep the whole page in memory.
        let buffered = stat.length.min(range.end - range.start + PAGE_PAYLOAD_BYTES);
        let buffers = if range.end - range.start <= SMALL_BYTES_MAX {
            store.budget.reserve_briefly(buffered).await?
        } else {
            store.budget.reserve(buffered).await?
        };
        let mut rest = object.stream(range.clone());
        // The first page comes before the reply, so that most failures get a status.
        let first = match rest.try_next().await {
            Err(ObjectError::Changed { .. } | ObjectError::Deleted { .. }) if opens < OPENS_MAX => continue,
            first => first.map_err(failed)?,
        };
        // The body holds the buffers until it is dropped.
        let pages = stream::iter(first.map(Ok)).chain(rest).inspect_ok(move |_| buffers.record_sent_page());
        let body = pages.inspect_err(|error| {
            counter!(BROKEN_READS).increment(1);
            warn!(%error, "get failed after its reply had begun");
        });
        let output = dto::GetObjectOutput {
            body: Some(dto::StreamingBlob::wrap(body)),
            content_length: s3_number(range.end - range.start),
            content_range,
            last_modified: Some(attributes::modified(stat)),
            ..Default::default()
        };
        return Ok(S3Response::with_headers(output, headers));
    }
}

pub(super) async fn head(store: &Store, request: S3Request<dto::HeadObjectInput>) -> Reply<dto::HeadObjectOutput> {
    let input = &request.input;
    let objects = store.bucket(&input.bucket).await?;
    let stat = stat(&objects, &input.key, &request.headers).await?;
    let Selection { range, content_range, mut headers } = select(&stat, &request, input.part_number)?;
    md5::offer(store, &objects, &stat, &request.headers, &mut headers).await?;
    let output = dto::HeadObjectOutput {
        content_length: s3_number(range.end - range.start),
        content_range,
        last_modified: Some(attributes::modified(&stat)),
        ..Default::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

/// No object has tags, but tools ask for them when they copy.
pub(super) async fn tags(
    store: &Store,
    request: S3Request<dto::GetObjectTaggingInput>,
) -> Reply<dto::GetObjectTaggingOutput> {
    stat(&store.bucket(&request.input.bucket).await?, &request.input.key, &request.headers).await?;
    Ok(S3Response::new(dto::GetObjectTaggingOutput::default()))
}

impl Store {
    /// Returns the headers of the reply.
    pub(crate) async fn persist(&self, bucket: &str, key: &str, headers: &HeaderMap) -> S3Result<HeaderMap> {
        let wait = options::wait(headers)?.unwrap_or(PERSIST_WAIT);
        let objects = self.bucket(bucket).await?;
        let key = ObjectKey::new(key).map_err(failed)?;
        match objects.persist(&[key], wait).await.pop().expect("each key has a result") {
            Ok(stat) => Ok(attributes::of_state(&stat)),
            Err(error @ ObjectError::VersionMismatch { .. }) => Err(refuse(409, "ObjectChanged", error)),
            Err(error) => Err(failed(error)),
        }
    }
}

pub(super) async fn open(objects: &Objects, key: &str) -> S3Result<Object> {
    found(objects.open_to_read(key).await)?.ok_or_else(no_such_key)
}

/// Describes an object. One whose bytes have expired is reported as missing, and not with status 410, because only then
/// does a tool store it again.
pub(super) async fn stat(objects: &Objects, key: &str, sent: &HeaderMap) -> S3Result<ObjectStat> {
    let stat = find(objects, key).await?.ok_or_else(no_such_key)?;
    if visibility::hides(sent, &stat) {
        let mut error = refuse(404, "NoSuchKey", "the object's TTL has ended before an upload");
        error.set_headers(attributes::of_state(&stat));
        return Err(error);
    }
    Ok(stat)
}

pub(super) async fn find(objects: &Objects, key: &str) -> S3Result<Option<ObjectStat>> {
    found(objects.stat(key).await)
}

/// Tools probe for names such as `a//b`, which no object can have.
fn found<T>(result: Result<Option<T>, ObjectError>) -> S3Result<Option<T>> {
    match result {
        Err(ObjectError::InvalidKey(_)) => Ok(None),
        result => result.map_err(failed),
    }
}

/// As in S3, a malformed range or several ranges select the whole object, which the reply's status shows.
fn range(sent: &HeaderMap) -> Option<dto::Range> {
    dto::Range::parse(sent.get("range")?.to_str().ok()?).ok()
}

/// The bytes that a get or head asks for, and the headers of its reply.
struct Selection {
    range: Range<u64>,
    content_range: Option<String>,
    headers: HeaderMap,
}

/// Applies the request's conditions, part number and range to the object.
fn select<T>(stat: &ObjectStat, request: &S3Request<T>, part: Option<i32>) -> S3Result<Selection> {
    let sent = &request.headers;
    let validators = Validators::of(stat);
    let mut headers = attributes::of_state(stat);
    match judge(sent, "", &validators)? {
        Verdict::Proceed => {}
        Verdict::Failed => return Err(precondition_failed()),
        Verdict::NotModified => {
            let mut error = refuse(304, "NotModified", "");
            error.set_headers(headers);
            return Err(error);
        }
    }
    // Reads treat every object as one part, because the origin does not keep the boundaries of an upload's parts.
    match part {
        None => {}
        Some(1) => set(&mut headers, "x-amz-mp-parts-count", 1),
        Some(_) => return Err(refuse(416, "InvalidPartNumber", "the object has one part")),
    }
    Attributes::of_object(stat).add_to(&mut headers);
    attributes::replace(&Exchange::of(&request.extensions).plain.query, &mut headers);
    set(&mut headers, "accept-ranges", "bytes");
    let is_current = text(sent, "if-range")?.is_none_or(|known| validators.is_current(known));
    // Clients that ask for a part take the object's length from its range.
    let range = match range(sent) {
        // The longest possible suffix is the whole object.
        None if part.is_some() => Some(dto::Range::Suffix { length: u64::MAX }),
        stated => stated,
    };
    // The end of an empty object exists, but `Content-Range` cannot describe it.
    let is_empty_end = stat.length == 0 && matches!(range, Some(dto::Range::Suffix { length: 1.. }));
    let range = if is_current && !is_empty_end { range } else { None };
    let Some(range) = range else {
        if sent.contains_key("x-amz-checksum-mode") {
            checksums::add_all(stat, &mut headers);
        }
        return Ok(Selection { range: 0..stat.length, content_range: None, headers });
    };
    let Ok(range) = range.check(stat.length) else {
        let mut error = refuse(416, "InvalidRange", format!("the object has {} bytes", stat.length));
        let mut headers = attributes::of_state(stat);
        set(&mut headers, "content-range", format!("bytes */{}", stat.length));
        error.set_headers(headers);
        return Err(error);
    };
    let content_range = Some(format!("bytes {}-{}/{}", range.start, range.end - 1, stat.length));
    Ok(Selection { range, content_range, headers })
}

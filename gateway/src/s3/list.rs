//! Serves S3's listings of objects, versions, multipart uploads and parts, from the listings of the cluster's client.
//!
//! In S3's listings, a *marker* is the name or number after which a page begins. It is unrelated to Quarry's markers.

use super::{Reply, Store, multipart, owner, s3_number};
use crate::rules::{
    attributes,
    checksums::{self, Shown},
    errors::{failed, invalid, unsupported},
    etag,
    listing::{Listing, NAMES_MAX, escape, key_at_or_before},
    operations::{ONLY_VERSION, check_version},
    parts, visibility,
};
use quarry_client::{Digests, MultipartStat, ObjectStat, Objects, Part};
use s3s::{S3Request, S3Response, S3Result, dto};
use tracing::warn;

type Encode = fn(&str) -> String;

pub(super) async fn version_1(
    store: &Store,
    request: S3Request<dto::ListObjectsInput>,
) -> Reply<dto::ListObjectsOutput> {
    let input = &request.input;
    let encode = encoding(input.encoding_type.as_ref())?;
    let most = most(input.max_keys)?;
    let prefix = text(&input.prefix);
    let delimiter = text(&input.delimiter);
    let marker = text(&input.marker);
    let page =
        fetch(store, &input.bucket, &request.headers, prefix, Listing::new(prefix, delimiter, marker, most)).await?;
    Ok(S3Response::new(dto::ListObjectsOutput {
        name: Some(input.bucket.clone()),
        // Unlike in version 2, clients do not decode it.
        prefix: Some(prefix.to_owned()),
        delimiter: if delimiter.is_empty() { None } else { Some(encode(delimiter)) },
        marker: Some(encode(marker)),
        next_marker: if page.is_truncated { Some(encode(&page.last)) } else { None },
        max_keys: s3_number(most as u64),
        is_truncated: Some(page.is_truncated),
        contents: Some(contents(&page, encode, true)),
        common_prefixes: Some(prefixes(&page, encode)),
        encoding_type: input.encoding_type.clone(),
        request_charged: None,
    }))
}

pub(super) async fn version_2(
    store: &Store,
    request: S3Request<dto::ListObjectsV2Input>,
) -> Reply<dto::ListObjectsV2Output> {
    let input = &request.input;
    let encode = encoding(input.encoding_type.as_ref())?;
    let most = most(input.max_keys)?;
    let prefix = text(&input.prefix);
    let delimiter = text(&input.delimiter);
    let token = hex::decode(text(&input.continuation_token)).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let token = token.ok_or_else(|| invalid("the continuation token is not one of this gateway"))?;
    let marker = if token.is_empty() { text(&input.start_after) } else { token.as_str() };
    let page =
        fetch(store, &input.bucket, &request.headers, prefix, Listing::new(prefix, delimiter, marker, most)).await?;
    Ok(S3Response::new(dto::ListObjectsV2Output {
        name: Some(input.bucket.clone()),
        prefix: Some(encode(prefix)),
        delimiter: if delimiter.is_empty() { None } else { Some(encode(delimiter)) },
        start_after: input.start_after.as_deref().map(encode),
        continuation_token: input.continuation_token.clone(),
        next_continuation_token: if page.is_truncated { Some(hex::encode(&page.last)) } else { None },
        max_keys: s3_number(most as u64),
        key_count: s3_number((page.entries.len() + page.folders.len()) as u64),
        is_truncated: Some(page.is_truncated),
        contents: Some(contents(&page, encode, input.fetch_owner == Some(true))),
        common_prefixes: Some(prefixes(&page, encode)),
        encoding_type: input.encoding_type.clone(),
        request_charged: None,
    }))
}

/// Each object has one version, as in a bucket of S3 that never had versioning.
pub(super) async fn versions(
    store: &Store,
    request: S3Request<dto::ListObjectVersionsInput>,
) -> Reply<dto::ListObjectVersionsOutput> {
    let input = &request.input;
    check_version(input.version_id_marker.as_deref().filter(|id| !id.is_empty()))?;
    let encode = encoding(input.encoding_type.as_ref())?;
    let most = most(input.max_keys)?;
    let prefix = text(&input.prefix);
    let delimiter = text(&input.delimiter);
    let marker = text(&input.key_marker);
    let page =
        fetch(store, &input.bucket, &request.headers, prefix, Listing::new(prefix, delimiter, marker, most)).await?;
    let version = |object: dto::Object| dto::ObjectVersion {
        key: object.key,
        size: object.size,
        e_tag: object.e_tag,
        last_modified: object.last_modified,
        checksum_algorithm: object.checksum_algorithm,
        checksum_type: object.checksum_type,
        owner: object.owner,
        storage_class: Some(dto::ObjectVersionStorageClass::from_static("STANDARD")),
        version_id: Some(ONLY_VERSION.to_owned()),
        is_latest: Some(true),
        restore_status: None,
    };
    Ok(S3Response::new(dto::ListObjectVersionsOutput {
        name: Some(input.bucket.clone()),
        prefix: Some(encode(prefix)),
        delimiter: if delimiter.is_empty() { None } else { Some(encode(delimiter)) },
        key_marker: Some(encode(marker)),
        version_id_marker: Some(text(&input.version_id_marker).to_owned()),
        next_key_marker: if page.is_truncated { Some(encode(&page.last)) } else { None },
        next_version_id_marker: if page.is_truncated { Some(ONLY_VERSION.to_owned()) } else { None },
        max_keys: s3_number(most as u64),
        is_truncated: Some(page.is_truncated),
        versions: Some(contents(&page, encode, true).into_iter().map(version).collect()),
        common_prefixes: Some(prefixes(&page, encode)),
        encoding_type: input.encoding_type.clone(),
        ..Default::default()
    }))
}

async fn fetch(
    store: &Store,
    bucket: &str,
    headers: &http::HeaderMap,
    prefix: &str,
    listing: Listing<ObjectStat>,
) -> S3Result<Listing<ObjectStat>> {
    let objects = store.bucket(bucket).await?.with_folders(visibility::lists_folders(headers));
    fill(&objects, headers, prefix, listing).await
}

/// Completes `listing` with the objects that the sender of `headers` sees.
pub(super) async fn fill(
    objects: &Objects,
    headers: &http::HeaderMap,
    prefix: &str,
    mut listing: Listing<ObjectStat>,
) -> S3Result<Listing<ObjectStat>> {
    let bucket = &objects.info().name;
    let mut hidden = 0;
    while let Some((after, keys)) = listing.wanted() {
        // The requests grow, so that a short page does not pass many hidden objects one by one.
        let mut page = objects.list(prefix, after.as_ref(), keys + hidden).await.map_err(failed)?;
        let listed = page.entries.len();
        page.entries.retain(|stat| !visibility::hides(headers, stat));
        hidden += listed - page.entries.len();
        // S3's listing has no place for this.
        if let Some(first) = page.left_out.first() {
            let count = page.left_out.len();
            let name = &first.name;
            warn!(bucket, count, ?name, why = first.why, "listing omits objects of the origin");
        }
        listing.add(page.entries, |stat| stat.key.as_str(), page.after);
    }
    Ok(listing)
}

fn contents(page: &Listing<ObjectStat>, encode: Encode, has_owner: bool) -> Vec<dto::Object> {
    let object = |stat: &ObjectStat| {
        let shown = Shown::stored(&stat.digests, stat.parts);
        dto::Object {
            key: Some(encode(stat.key.as_str())),
            size: s3_number(stat.length),
            e_tag: Some(etag::of(stat)),
            last_modified: Some(attributes::modified(stat)),
            storage_class: Some(dto::ObjectStorageClass::from_static("STANDARD")),
            checksum_algorithm: shown.as_ref().map(|it| vec![checksums::name(it.algorithm)]),
            checksum_type: shown.as_ref().map(Shown::checksum_type),
            owner: if has_owner { Some(owner()) } else { None },
            restore_status: None,
        }
    };
    page.entries.iter().map(object).collect()
}

fn prefixes(page: &Listing<ObjectStat>, encode: Encode) -> Vec<dto::CommonPrefix> {
    page.folders.iter().map(|folder| dto::CommonPrefix { prefix: Some(encode(folder)) }).collect()
}

pub(super) async fn parts(store: &Store, request: S3Request<dto::ListPartsInput>) -> Reply<dto::ListPartsOutput> {
    let input = request.input;
    let most = most(input.max_parts)?;
    let upload = multipart::open(&store.bucket(&input.bucket).await?, &input.key, &input.upload_id)?;
    let mut recorded = upload.parts_with_digests().await.map_err(failed)?;
    recorded.retain(|(part, _)| i64::from(part.number) > i64::from(input.part_number_marker.unwrap_or(0)));
    let part = |(part, digests): &(Part, Digests)| dto::Part {
        part_number: s3_number(part.number.into()),
        size: s3_number(part.length),
        last_modified: Some(part.modified.into()),
        ..parts::listed(part.choice(), digests)
    };
    let parts: Vec<_> = recorded.iter().take(most).map(part).collect();
    Ok(S3Response::new(dto::ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        max_parts: s3_number(most as u64),
        is_truncated: Some(most > 0 && recorded.len() > most),
        part_number_marker: input.part_number_marker,
        next_part_number_marker: parts.last().and_then(|last| last.part_number),
        parts: Some(parts),
        ..Default::default()
    }))
}

pub(super) async fn uploads(
    store: &Store,
    request: S3Request<dto::ListMultipartUploadsInput>,
) -> Reply<dto::ListMultipartUploadsOutput> {
    let input = &request.input;
    if !text(&input.delimiter).is_empty() {
        return Err(unsupported("a listing of uploads with a delimiter"));
    }
    let encode = encoding(input.encoding_type.as_ref())?;
    let most = most(input.max_uploads)?.max(1);
    let prefix = text(&input.prefix);
    let marker = text(&input.key_marker);
    let key = key_at_or_before(marker);
    let version = etag::parse_upload_id(text(&input.upload_id_marker));
    let objects = store.bucket(&input.bucket).await?;
    let page = objects.list_multiparts(prefix, key.as_ref().map(|key| (key, version)), most).await.map_err(failed)?;
    let upload = |it: &MultipartStat| dto::MultipartUpload {
        key: Some(encode(it.key.as_str())),
        upload_id: Some(etag::upload_id(it.version)),
        initiated: Some(it.began.into()),
        ..Default::default()
    };
    let continues_after = if page.more { page.entries.last() } else { None };
    let last = continues_after.map(upload).unwrap_or_default();
    Ok(S3Response::new(dto::ListMultipartUploadsOutput {
        bucket: Some(input.bucket.clone()),
        prefix: Some(encode(prefix)),
        key_marker: Some(encode(marker)),
        upload_id_marker: input.upload_id_marker.clone(),
        max_uploads: s3_number(most as u64),
        is_truncated: Some(last.key.is_some()),
        next_key_marker: last.key,
        next_upload_id_marker: last.upload_id,
        uploads: Some(page.entries.iter().filter(|it| it.key.as_str() >= marker).map(upload).collect()),
        encoding_type: input.encoding_type.clone(),
        ..Default::default()
    }))
}

fn text(parameter: &Option<String>) -> &str {
    parameter.as_deref().unwrap_or_default()
}

/// The size of a page: what the request asks for, up to S3's limit.
pub(super) fn most(wanted: Option<i32>) -> S3Result<usize> {
    let wanted = wanted.map_or(Ok(NAMES_MAX), usize::try_from);
    Ok(wanted.map_err(|_| invalid("the size of a page must not be negative"))?.min(NAMES_MAX))
}

fn encoding(wanted: Option<&dto::EncodingType>) -> S3Result<Encode> {
    match wanted.map(dto::EncodingType::as_str) {
        None => Ok(str::to_owned),
        Some("url") => Ok(escape),
        Some(_) => Err(invalid("the encoding type must be url")),
    }
}

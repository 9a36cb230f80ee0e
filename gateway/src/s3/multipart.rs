//! Serves S3's multipart uploads. The shard keeps their state, and an upload's ID is its version.

use super::{
    Reply, Store,
    input::{Input, open_source},
    put::with_condition,
};
use crate::rules::{
    attributes::{self, Attributes},
    checksums::{self, Shown, with_checksum},
    conditions::Expected,
    errors::{failed, invalid, refuse},
    etag,
    headers::text,
    options, parts,
};
use quarry_client::{Digests, Multipart, ObjectError, ObjectOptions, Objects, Part};
use s3s::{S3Request, S3Response, S3Result, dto};

pub(super) async fn begin(
    store: &Store,
    request: S3Request<dto::CreateMultipartUploadInput>,
) -> Reply<dto::CreateMultipartUploadOutput> {
    let options = Attributes::of_request(&request.headers)?.apply(options::of_put(&request.headers)?);
    if request.headers.contains_key("x-quarry-after") {
        return Err(invalid("a multipart upload cannot be a marker"));
    }
    let checksum_algorithm = checksums::requested(&request.headers)?.map(checksums::name);
    let checksum_type = text(&request.headers, "x-amz-checksum-type")?.map(|name| name.to_owned().into());
    let input = request.input;
    let objects = store.bucket(&input.bucket).await?.with_options(options);
    let upload = objects.begin_multipart(&input.key).await.map_err(failed)?;
    Ok(S3Response::new(dto::CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(etag::upload_id(upload.version())),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    }))
}

pub(super) async fn put_part(
    store: &Store,
    mut request: S3Request<dto::UploadPartInput>,
) -> Reply<dto::UploadPartOutput> {
    let body = request.input.body.take();
    let mut input = Input::of_body(&request, body)?;
    let dto::UploadPartInput { bucket, key, upload_id, part_number, .. } = &request.input;
    let part = store_part(store, (bucket, key, upload_id), *part_number, &mut input).await?;
    let e_tag = Some(parts::etag(part.choice(), &parts::digests(&input.verified)));
    let mut reply = S3Response::new(dto::UploadPartOutput { e_tag, ..Default::default() });
    input.confirm(&mut reply.headers);
    Ok(reply)
}

pub(super) async fn copy_part(
    store: &Store,
    request: S3Request<dto::UploadPartCopyInput>,
) -> Reply<dto::UploadPartCopyOutput> {
    let dto::UploadPartCopyInput { bucket, key, upload_id, part_number, copy_source, copy_source_range, .. } =
        &request.input;
    let source = open_source(store, &request, copy_source, (bucket, key)).await?;
    let length = source.stat().length;
    let range = match copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..length,
        Some(Ok(dto::Range::Int { first, last: Some(last) })) if last < length => first..last + 1,
        Some(Ok(dto::Range::Int { last: Some(_), .. })) => {
            return Err(refuse(400, "InvalidRange", format!("the source has {length} bytes")));
        }
        Some(_) => return Err(invalid("the source's range must be bytes=FIRST-LAST")),
    };
    let mut input = Input::of_object(&source, range);
    let part = store_part(store, (bucket, key, upload_id), *part_number, &mut input).await?;
    let e_tag = Some(parts::etag(part.choice(), &Digests::new()));
    let last_modified = Some(part.modified.into());
    let copy_part_result = Some(dto::CopyPartResult { e_tag, last_modified, ..Default::default() });
    Ok(S3Response::new(dto::UploadPartCopyOutput { copy_part_result, ..Default::default() }))
}

async fn store_part(
    store: &Store,
    (bucket, key, id): (&String, &String, &String),
    number: i32,
    input: &mut Input,
) -> S3Result<Part> {
    let number = u32::try_from(number).ok().filter(|number| (1..=10_000).contains(number));
    let number = number.ok_or_else(|| invalid("a part has a number from 1 to 10000"))?;
    let objects = store.bucket(bucket).await?;
    let buffers = store.budget.reserve_for_put(input.length).await?;
    let options = input.announce(ObjectOptions::new()).progress(buffers.progress());
    let upload = open(&objects.with_options(options), key, id)?;
    let mut writer = upload.create_part(number).await.map_err(failed)?;
    while let Some(bytes) = input.next().await? {
        writer.write(&bytes).await.map_err(failed)?;
    }
    writer.finish_with(parts::digests(&input.verified)).await.map_err(failed)
}

pub(super) async fn complete(
    store: &Store,
    request: S3Request<dto::CompleteMultipartUploadInput>,
) -> Reply<dto::CompleteMultipartUploadOutput> {
    let dto::CompleteMultipartUploadInput { bucket, key, upload_id, multipart_upload, .. } = &request.input;
    let headers = &request.headers;
    let objects = store.bucket(bucket).await?;
    let version = etag::parse_upload_id(upload_id).ok_or_else(no_such_upload)?;
    let named = parts::named(multipart_upload.as_ref().and_then(|it| it.parts.as_deref()).unwrap_or_default())?;
    let expected = Expected::of(headers)?;
    let options = with_condition(&objects, key, &expected, options::of_put(headers)?, Some(version)).await?;
    let upload = open(&objects.with_options(options), key, upload_id)?;
    let needs_lengths = parts::describes_whole(headers) || parts::wants_full_object(headers, &named);
    let lengths = if needs_lengths { lengths(&upload, &named).await? } else { None };
    if let Some(lengths) = &lengths {
        parts::check_whole(headers, &named, lengths)?;
    }
    let digests = parts::digests_of_whole(headers, &named, lengths.as_deref());
    let choices: Vec<_> = named.iter().map(parts::Named::choice).collect();
    let stat = upload.complete_with(&choices, digests).await.map_err(|error| expected.explain(error))?;
    let shown = Shown::stored(&stat.digests, stat.parts);
    let output = dto::CompleteMultipartUploadOutput {
        bucket: Some(bucket.clone()),
        key: Some(key.clone()),
        location: Some(request.uri.path().to_owned()),
        e_tag: Some(etag::of(&stat)),
        checksum_type: shown.as_ref().map(Shown::checksum_type),
        ..Default::default()
    };
    Ok(S3Response::with_headers(with_checksum!(output, shown), attributes::of_state(&stat)))
}

/// The lengths of the named parts, if the upload is open.
async fn lengths(upload: &Multipart, named: &[parts::Named]) -> S3Result<Option<Vec<u64>>> {
    let recorded = match upload.parts().await {
        // The completion may be a repeat, which the shard recognizes.
        Err(ObjectError::NoSuchUpload { .. }) => return Ok(None),
        recorded => recorded.map_err(failed)?,
    };
    let length = |part: &parts::Named| {
        let index = recorded.binary_search_by_key(&part.number, |it| it.number);
        index
            .map(|index| recorded[index].length)
            .map_err(|_| parts::invalid_part(format!("part {} is missing", part.number)))
    };
    named.iter().map(length).collect::<S3Result<_>>().map(Some)
}

pub(super) async fn abort(
    store: &Store,
    request: S3Request<dto::AbortMultipartUploadInput>,
) -> Reply<dto::AbortMultipartUploadOutput> {
    let dto::AbortMultipartUploadInput { bucket, key, upload_id, .. } = &request.input;
    let was_open = open(&store.bucket(bucket).await?, key, upload_id)?.abort().await.map_err(failed)?;
    if was_open { Ok(S3Response::new(dto::AbortMultipartUploadOutput::default())) } else { Err(no_such_upload()) }
}

pub(super) fn open(objects: &Objects, key: &str, id: &str) -> S3Result<Multipart> {
    objects.multipart(key, etag::parse_upload_id(id).ok_or_else(no_such_upload)?).map_err(failed)
}

fn no_such_upload() -> s3s::S3Error {
    refuse(404, "NoSuchUpload", "the upload is not open")
}

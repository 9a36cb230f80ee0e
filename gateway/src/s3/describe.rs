//! Serves S3's GetObjectAttributes, which describes an object and its parts without sending its bytes.

use super::{Reply, Store, get, list::most, s3_number};
use crate::rules::{
    attributes,
    checksums::{Shown, with_checksum},
    errors::{failed, invalid},
    etag,
};
use quarry_client::{CompletedPart, ObjectStat, Objects};
use s3s::{S3Request, S3Response, S3Result, dto};

pub(super) async fn attributes(
    store: &Store,
    request: S3Request<dto::GetObjectAttributesInput>,
) -> Reply<dto::GetObjectAttributesOutput> {
    let input = &request.input;
    let objects = store.bucket(&input.bucket).await?;
    let stat = get::stat(&objects, &input.key, &request.headers).await?;
    let last_modified = Some(attributes::modified(&stat));
    let mut output = dto::GetObjectAttributesOutput { last_modified, ..Default::default() };
    for name in input.object_attributes.iter().flat_map(|list| list.as_str().split(',')) {
        match name.trim() {
            "ETag" => output.e_tag = Some(etag::of(&stat)),
            "ObjectSize" => output.object_size = s3_number(stat.length),
            "StorageClass" => output.storage_class = Some(dto::StorageClass::from_static("STANDARD")),
            "Checksum" => {
                output.checksum = Shown::of(&stat).map(|shown| {
                    let checksum = dto::Checksum { checksum_type: Some(shown.checksum_type()), ..Default::default() };
                    // This reply has the number of parts in another place.
                    with_checksum!(checksum, Some(Shown { parts: None, ..shown }))
                });
            }
            "ObjectParts" if output.object_parts.is_some() => {}
            "ObjectParts" => output.object_parts = parts(&objects, &stat, input).await?,
            other => return Err(invalid(format!("there is no object attribute {other:?}"))),
        }
    }
    Ok(S3Response::new(output))
}

/// As in S3, single parts appear only if they have checksums.
async fn parts(
    objects: &Objects,
    stat: &ObjectStat,
    input: &dto::GetObjectAttributesInput,
) -> S3Result<Option<dto::GetObjectAttributesParts>> {
    let Some(count) = stat.parts else { return Ok(None) };
    let most = most(input.max_parts)?;
    let after_part = input.part_number_marker.unwrap_or(0);
    let mut later = objects.completed_parts(stat).await.map_err(failed)?;
    later.retain(|part| i64::from(part.number) > i64::from(after_part));
    let part = |it: &CompletedPart| {
        let part_number = s3_number(it.number.into());
        let size = s3_number(it.length);
        with_checksum!(dto::ObjectPart { part_number, size, ..Default::default() }, Shown::stored(&it.digests, None))
    };
    let parts: Vec<_> = later.iter().take(most).map(part).collect();
    Ok(Some(dto::GetObjectAttributesParts {
        total_parts_count: s3_number(count.into()),
        max_parts: s3_number(most as u64),
        part_number_marker: Some(after_part),
        next_part_number_marker: parts.last().and_then(|last| last.part_number),
        is_truncated: Some(most > 0 && later.len() > most),
        parts: Some(parts),
    }))
}

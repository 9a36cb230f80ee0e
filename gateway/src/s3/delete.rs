//! Serves S3's DeleteObject and DeleteObjects. As in S3, a missing key is an error only with `If-Match`.
//!
//! An object has a `version` only if Quarry wrote it.

use super::{Reply, Store, get, require};
use crate::{
    keys::Role,
    rules::{
        conditions::{DeleteCondition, Validators},
        errors::{failed, no_such_key, precondition_failed, refuse},
        headers::set,
        listing::NAMES_MAX,
        operations::check_version,
    },
};
use futures::{StreamExt as _, stream};
use quarry_client::{Deletion, ObjectError, ObjectKey, ObjectOptions, Objects};
use s3s::{S3Request, S3Response, S3Result, dto};

const DELETES_AT_ONCE: usize = 64;

pub(super) async fn one(store: &Store, request: S3Request<dto::DeleteObjectInput>) -> Reply<dto::DeleteObjectOutput> {
    let dto::DeleteObjectInput { bucket, key, .. } = &request.input;
    let is_admin = require(&request, Role::Admin, bucket).is_ok();
    let outcome =
        match delete(&store.bucket(bucket).await?, key, &DeleteCondition::of_headers(&request.headers)?, is_admin)
            .await?
        {
            Deletion::Done => "done",
            Deletion::Pending => "pending",
            Deletion::NotFound => "not-found",
        };
    let mut reply = S3Response::new(dto::DeleteObjectOutput::default());
    set(&mut reply.headers, "x-quarry-deletion", outcome);
    Ok(reply)
}

pub(super) async fn many(
    store: &Store,
    request: S3Request<dto::DeleteObjectsInput>,
) -> Reply<dto::DeleteObjectsOutput> {
    let is_admin = require(&request, Role::Admin, &request.input.bucket).is_ok();
    let dto::Delete { objects: named, quiet } = request.input.delete;
    if named.len() > NAMES_MAX {
        return Err(refuse(400, "MalformedXML", format!("a request deletes at most {NAMES_MAX} objects")));
    }
    let objects = &store.bucket(&request.input.bucket).await?;
    let attempt = |it: dto::ObjectIdentifier| async move {
        let result = match check_version(it.version_id.as_deref()) {
            Ok(()) => Box::pin(delete(objects, &it.key, &DeleteCondition::of_entry(&it), is_admin)).await,
            Err(error) => Err(error),
        };
        (Some(it.key), it.version_id, result)
    };
    let results: Vec<_> = stream::iter(named).map(attempt).buffered(DELETES_AT_ONCE).collect().await;
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for (key, version_id, result) in results {
        match result {
            Ok(_) if quiet == Some(true) => {}
            Ok(_) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
            Err(error) => {
                let code = Some(error.code().as_str().to_owned());
                let message = error.message().map(str::to_owned);
                errors.push(dto::Error { code, key, message, version_id });
            }
        }
    }
    Ok(S3Response::new(dto::DeleteObjectsOutput {
        deleted: Some(deleted),
        errors: Some(errors),
        request_charged: None,
    }))
}

/// The gateway's own credentials may allow more than the caller's, so it repeats the cluster's rule: only an admin
/// deletes an object that Quarry did not upload.
async fn delete(objects: &Objects, key: &str, expected: &DeleteCondition, is_admin: bool) -> S3Result<Deletion> {
    // A conditional delete checks the current object, and then deletes exactly that one.
    if *expected != DeleteCondition::default() {
        let Some(stat) = get::find(objects, key).await? else {
            return if expected.etags.is_some() { Err(no_such_key()) } else { Ok(Deletion::NotFound) };
        };
        if !expected.admits(&Validators::of(&stat)) {
            return Err(precondition_failed());
        }
        let options = ObjectOptions::new().if_unchanged(&stat).include_origin_only(is_admin || stat.version.is_some());
        return objects.with_options(options).delete(key).await.map_err(|error| match error {
            ObjectError::VersionMismatch { .. } => precondition_failed(),
            other => failed(other),
        });
    }
    if ObjectKey::or_folder(key).is_err() {
        return Ok(Deletion::NotFound);
    }
    match objects.delete(key).await {
        Err(error @ (ObjectError::OnlyInOrigin { .. } | ObjectError::InvalidKey(_))) => {
            match objects.stat(key).await.map_err(failed)? {
                None => Ok(Deletion::NotFound),
                Some(_) if is_admin => {
                    let including = objects.with_options(ObjectOptions::new().include_origin_only(true));
                    including.delete(key).await.map_err(failed)
                }
                // Another program's object may take its place before the delete.
                Some(stat) if stat.version.is_some() => {
                    let only_it = ObjectOptions::new().if_unchanged(&stat).include_origin_only(true);
                    objects.with_options(only_it).delete(key).await.map_err(|error| match error {
                        ObjectError::VersionMismatch { .. } => refuse(409, "ObjectChanged", error),
                        other => failed(other),
                    })
                }
                Some(_) => Err(failed(error)),
            }
        }
        result => result.map_err(failed),
    }
}

//! Deletes. As in S3, a missing key is no error.

use super::{Reply, Store, require};
use crate::{
    keys::Role,
    rules::{
        errors::{failed, refuse, unsupported},
        headers::set,
        listing::NAMES_MAX,
    },
};
use futures::{StreamExt as _, stream};
use quarry_client::{Deletion, ObjectError, ObjectKey, ObjectOptions, Objects};
use s3s::{S3Request, S3Response, S3Result, dto};

const DELETES_AT_ONCE: usize = 64;

pub(super) async fn one(store: &Store, request: S3Request<dto::DeleteObjectInput>) -> Reply<dto::DeleteObjectOutput> {
    let dto::DeleteObjectInput { bucket, key, .. } = &request.input;
    let is_admin = require(&request, Role::Admin, bucket).is_ok();
    let outcome = match delete(&store.bucket(bucket).await?, key, is_admin).await? {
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
        let is_plain = it == dto::ObjectIdentifier { key: it.key.clone(), ..Default::default() };
        let result = if is_plain {
            Box::pin(delete(objects, &it.key, is_admin)).await
        } else {
            Err(unsupported("a delete with a version or condition"))
        };
        (Some(it.key), result)
    };
    let results: Vec<_> = stream::iter(named).map(attempt).buffered(DELETES_AT_ONCE).collect().await;
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for (key, result) in results {
        match result {
            Ok(_) if quiet == Some(true) => {}
            Ok(_) => deleted.push(dto::DeletedObject { key, ..Default::default() }),
            Err(error) => {
                let (code, message) = (Some(error.code().as_str().to_owned()), error.message().map(str::to_owned));
                errors.push(dto::Error { code, key, message, version_id: None });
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
async fn delete(objects: &Objects, key: &str, is_admin: bool) -> S3Result<Deletion> {
    if ObjectKey::for_reading(key).is_err() {
        return Ok(Deletion::NotFound);
    }
    match objects.delete(key).await {
        Err(error @ (ObjectError::OnlyInOrigin { .. } | ObjectError::InvalidKey(_))) => {
            match objects.stat(key).await.map_err(failed)? {
                None => Ok(Deletion::NotFound),
                Some(stat) if is_admin || stat.version.is_some() => {
                    let including = objects.with_options(ObjectOptions::new().include_origin_only(true));
                    including.delete(key).await.map_err(failed)
                }
                Some(_) => Err(failed(error)),
            }
        }
        result => result.map_err(failed),
    }
}

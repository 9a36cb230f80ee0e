//! Serves the S3 operations on buckets. A bucket is a namespace of objects; namespaces of values do not appear.

use super::{Reply, Store, list::fill, owner, require};
use crate::{
    keys::Role,
    rules::{
        errors::{failed, invalid, refuse},
        headers::number,
        listing::Listing,
        options,
    },
};
use http::HeaderMap;
use quarry_client::{CallError, NamespaceError, ObjectError, ObjectsSpec, Unuploaded};
use s3s::{S3Request, S3Response, S3Result, dto};

pub(super) async fn list(store: &Store, request: S3Request<dto::ListBucketsInput>) -> Reply<dto::ListBucketsOutput> {
    let input = &request.input;
    let limit = input.max_buckets.map(|most| usize::try_from(most).unwrap_or(0).max(1));
    let mut names = Vec::new();
    let mut continuation_token = None;
    for name in store.client.list_namespaces().await.map_err(failed)?.into_iter().map(|info| info.name) {
        let is_wanted = name.starts_with(input.prefix.as_deref().unwrap_or_default())
            && Some(&name) > input.continuation_token.as_ref()
            && require(&request, Role::Reader, &name).is_ok();
        if !is_wanted || !holds_objects(store, &name).await? {
            continue;
        }
        if limit == Some(names.len()) {
            continuation_token = names.last().cloned();
            break;
        }
        names.push(name);
    }
    // The cluster does not record when a namespace was created, but clients need a date.
    let bucket = |name| dto::Bucket { name: Some(name), creation_date: Some(Default::default()), ..Default::default() };
    let buckets = Some(names.into_iter().map(bucket).collect());
    let owner = Some(owner());
    Ok(S3Response::new(dto::ListBucketsOutput { buckets, continuation_token, owner, prefix: request.input.prefix }))
}

async fn holds_objects(store: &Store, name: &str) -> S3Result<bool> {
    match store.client.trusting_view().object_policy(name).await {
        Err(ObjectError::Call(CallError::UnknownNamespace { .. } | CallError::NamespaceDeleted { .. })) => Ok(false),
        policy => Ok(policy.map_err(failed)?.is_some()),
    }
}

/// Checks that the bucket exists. Listing the namespaces refreshes the client's cache, which may still have one that
/// another client has deleted.
async fn confirm(store: &Store, name: &str) -> S3Result {
    store.client.list_namespaces().await.map_err(failed)?;
    store.bucket(name).await.map(drop)
}

pub(super) async fn head(store: &Store, request: S3Request<dto::HeadBucketInput>) -> Reply<dto::HeadBucketOutput> {
    confirm(store, &request.input.bucket).await?;
    Ok(S3Response::new(dto::HeadBucketOutput { bucket_region: Some("us-east-1".into()), ..Default::default() }))
}

pub(super) async fn location(
    store: &Store,
    request: S3Request<dto::GetBucketLocationInput>,
) -> Reply<dto::GetBucketLocationOutput> {
    confirm(store, &request.input.bucket).await?;
    Ok(S3Response::new(dto::GetBucketLocationOutput::default()))
}

/// The empty reply says that versioning was never enabled.
pub(super) async fn versioning(
    store: &Store,
    request: S3Request<dto::GetBucketVersioningInput>,
) -> Reply<dto::GetBucketVersioningOutput> {
    confirm(store, &request.input.bucket).await?;
    Ok(S3Response::new(dto::GetBucketVersioningOutput::default()))
}

/// Answers the request for a configuration as S3 does for a bucket that has none.
macro_rules! unconfigured {
    ($($name:ident($input:ident) -> $output:ident = $code:literal;)*) => {
        $(pub(super) async fn $name(store: &Store, request: S3Request<dto::$input>) -> Reply<dto::$output> {
            confirm(store, &request.input.bucket).await?;
            Err(refuse(404, $code, "the bucket has no such configuration"))
        })*
    };
}

unconfigured! {
    cors(GetBucketCorsInput) -> GetBucketCorsOutput = "NoSuchCORSConfiguration";
    lifecycle(GetBucketLifecycleConfigurationInput)
        -> GetBucketLifecycleConfigurationOutput = "NoSuchLifecycleConfiguration";
    policy(GetBucketPolicyInput) -> GetBucketPolicyOutput = "NoSuchBucketPolicy";
    tags(GetBucketTaggingInput) -> GetBucketTaggingOutput = "NoSuchTagSet";
    lock(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput = "ObjectLockConfigurationNotFoundError";
}

pub(super) async fn create(
    store: &Store,
    request: S3Request<dto::CreateBucketInput>,
) -> Reply<dto::CreateBucketOutput> {
    let name = request.input.bucket.as_str();
    if store.client.list_namespaces().await.map_err(failed)?.iter().any(|info| info.name == name) {
        return create_again(store, name, &request.headers).await;
    }
    require(&request, Role::Admin, name)?;
    if !s3s::path::check_bucket_name(name) {
        return Err(refuse(400, "InvalidBucketName", "expected 3 to 63 lower-case letters, digits, '-' and '.'"));
    }
    let copies = number(&request.headers, "x-quarry-copies")?.unwrap_or(store.bucket_copies);
    let mut spec = ObjectsSpec::new(name).copies(copies).overwrite(options::overwrite(&request.headers)?);
    if let Some(origin) = store.origin_of(name).map_err(invalid)? {
        spec = spec.default_origin(origin);
    }
    match store.client.create_objects(spec).await {
        Ok(_) => Ok(created(name)),
        Err(ObjectError::Namespace(NamespaceError::Exists { .. })) => create_again(store, name, &request.headers).await,
        Err(error) => Err(failed(error)),
    }
}

/// Succeeds as in S3's region us-east-1, unless the request has options, which would have no effect. Quarry's Go module
/// always sends one, and relies on the refusal.
async fn create_again(store: &Store, name: &str, headers: &HeaderMap) -> Reply<dto::CreateBucketOutput> {
    if !holds_objects(store, name).await? {
        return Err(refuse(409, "BucketAlreadyExists", "a namespace of values has this name"));
    }
    if options::has_any(headers) {
        return Err(failed(NamespaceError::Exists { name: name.to_owned() }));
    }
    Ok(created(name))
}

fn created(name: &str) -> S3Response<dto::CreateBucketOutput> {
    S3Response::new(dto::CreateBucketOutput { location: Some(format!("/{name}")), bucket_arn: None })
}

pub(super) async fn delete(
    store: &Store,
    request: S3Request<dto::DeleteBucketInput>,
) -> Reply<dto::DeleteBucketOutput> {
    let name = request.input.bucket.as_str();
    // A tool cannot delete the objects that its listings hide.
    let first = fill(&store.bucket(name).await?, &request.headers, "", Listing::new("", "", "", 1)).await?;
    if !first.entries.is_empty() {
        return Err(refuse(409, "BucketNotEmpty", "the namespace or its origin has objects"));
    }
    // An object that has been put since is refused here, or else is in the origin and stays there.
    store.client.delete_namespace(name, Unuploaded::Refuse).await.map_err(failed)?;
    store.handles.lock().remove(name);
    Ok(S3Response::new(dto::DeleteBucketOutput::default()))
}

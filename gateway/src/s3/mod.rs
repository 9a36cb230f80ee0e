//! The S3 operations, as calls of the client. `front` has admitted each request to its bucket.

mod buckets;
mod delete;
mod describe;
mod folders;
mod get;
mod input;
mod list;
mod marker;
mod md5;
mod multipart;
mod put;

use crate::{
    budget::Budget,
    front::Exchange,
    keys::Role,
    rules::{
        errors::{denied, failed},
        operations::OWNER,
    },
    settings::Settings,
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quarry_client::{Client, Objects, OriginUrl};
use s3s::{S3, S3Request, S3Response, S3Result, dto};
use std::{collections::BTreeMap, sync::Arc};

type Reply<T> = S3Result<S3Response<T>>;

#[derive(Clone)]
pub(crate) struct Store {
    client: Client,
    budget: Budget,
    bucket_origin: Option<String>,
    bucket_copies: u8,
    rclone_md5_bytes: u64,
    handles: Arc<Mutex<BTreeMap<String, Objects>>>,
}

impl Store {
    pub(crate) fn new(client: Client, settings: &Settings, budget: Budget) -> Result<Self, String> {
        let bucket_origin = settings.bucket_origin.clone();
        let Settings { bucket_copies, rclone_md5_bytes, .. } = *settings;
        let store = Self { client, budget, bucket_origin, bucket_copies, rclone_md5_bytes, handles: Arc::default() };
        // An invalid `bucket_origin` fails the start, and not the first new bucket.
        store.origin_of("name")?;
        Ok(store)
    }

    fn origin_of(&self, bucket: &str) -> Result<Option<OriginUrl>, String> {
        let Some(start) = &self.bucket_origin else { return Ok(None) };
        let url = format!("{start}{}{bucket}", if start.ends_with('/') { "" } else { "/" });
        url.parse().map(Some).map_err(|error| format!("invalid origin of new buckets: {error}"))
    }

    /// Opens a bucket, usually from the client's cache. Reuses the previous handle if the settings are unchanged,
    /// because it remembers the origin's outages and the tokens of its listings.
    async fn bucket(&self, name: &str) -> S3Result<Objects> {
        let opened = self.client.objects(name).await;
        let mut handles = self.handles.lock();
        // A failed open also drops the previous handle.
        let kept = handles.remove(name);
        let fresh = opened.map_err(failed)?.with_folders(true);
        let is_current = |it: &Objects| {
            it.info() == fresh.info() && it.policy() == fresh.policy() && it.overwrites() == fresh.overwrites()
        };
        let handle = kept.filter(is_current).unwrap_or(fresh);
        handles.insert(name.to_owned(), handle.clone());
        Ok(handle)
    }
}

/// Checks a right beyond the one that the operation always needs.
fn require<T>(request: &S3Request<T>, role: Role, bucket: &str) -> S3Result {
    let is_allowed = Exchange::of(&request.extensions).rights.allow(role, bucket);
    if is_allowed { Ok(()) } else { Err(denied(role, bucket)) }
}

fn owner() -> dto::Owner {
    dto::Owner { display_name: Some(OWNER.into()), id: Some(OWNER.into()) }
}

/// A length or count in the signed type of S3's messages.
fn s3_number<T: TryFrom<u64> + Default>(number: u64) -> Option<T> {
    Some(T::try_from(number).unwrap_or_default())
}

/// Implements the trait by functions of this module's children.
macro_rules! operations {
    ($($name:ident($input:ident) -> $output:ident = $function:path;)*) => {
        #[async_trait]
        impl S3 for Store {
            $(async fn $name(&self, request: S3Request<dto::$input>) -> Reply<dto::$output> {
                // Outside the bounds of `async_trait`, the compiler reuses its proofs of `Send`.
                fn boxed(store: &Store, request: S3Request<dto::$input>) -> BoxFuture<'_, Reply<dto::$output>> {
                    Box::pin($function(store, request))
                }
                boxed(self, Exchange::restore(request)).await
            })*
        }
    };
}

operations! {
    list_buckets(ListBucketsInput) -> ListBucketsOutput = buckets::list;
    head_bucket(HeadBucketInput) -> HeadBucketOutput = buckets::head;
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = buckets::location;
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput = buckets::versioning;
    get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput = buckets::cors;
    get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput)
        -> GetBucketLifecycleConfigurationOutput = buckets::lifecycle;
    get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput = buckets::policy;
    get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput = buckets::tags;
    get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput = buckets::lock;
    create_bucket(CreateBucketInput) -> CreateBucketOutput = buckets::create;
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = buckets::delete;
    list_objects(ListObjectsInput) -> ListObjectsOutput = list::version_1;
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output = list::version_2;
    list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput = list::versions;
    get_object(GetObjectInput) -> GetObjectOutput = get::get;
    head_object(HeadObjectInput) -> HeadObjectOutput = get::head;
    get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput = describe::attributes;
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = get::tags;
    put_object(PutObjectInput) -> PutObjectOutput = put::put;
    copy_object(CopyObjectInput) -> CopyObjectOutput = put::copy;
    delete_object(DeleteObjectInput) -> DeleteObjectOutput = delete::one;
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput = delete::many;
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput = multipart::begin;
    upload_part(UploadPartInput) -> UploadPartOutput = multipart::put_part;
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput = multipart::copy_part;
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput = multipart::complete;
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput = multipart::abort;
    list_parts(ListPartsInput) -> ListPartsOutput = list::parts;
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput = list::uploads;
}

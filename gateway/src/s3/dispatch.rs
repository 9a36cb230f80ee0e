//! Maps each S3 operation to the function that serves it. The S3 library `s3s` calls these methods with a parsed
//! request.

use super::{Reply, Store, buckets, delete, describe, get, list, multipart, put};
use crate::front::Exchange;
use async_trait::async_trait;
use futures::future::BoxFuture;
use s3s::{S3, S3Request, dto};

/// Implements the trait by functions of the modules beside this one.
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

//! The supported operations, with the role, parameters and headers of each.
//!
//! Anything else is refused. `s3s` would ignore it, and take `DELETE /bucket?unknown` for the deletion of a bucket.

use super::{
    digests::Algorithm,
    errors::{invalid, unsupported},
    query::Query,
};
use crate::keys::Role::{self, Admin, Reader, Writer};
use http::HeaderMap;
use s3s::S3Result;

pub(crate) const PERSIST: &str = "Persist";

/// Names, separated by spaces. A name that ends with `-` is a prefix.
type Names = &'static str;

pub(crate) struct Operation {
    pub(crate) name: &'static str,
    pub(crate) role: Role,
    parameters: Names,
    headers: &'static [Names],
}

/// The ID of the one owner of all buckets and objects.
pub(crate) const OWNER: &str = "quarry";
/// The only version of each object, as in a bucket of S3 that never had versioning.
pub(crate) const ONLY_VERSION: &str = "null";

const ANY_PARAMETERS: Names = "x-id";
const ANY_HEADERS: Names = "x-amz-date x-amz-content-sha256 x-amz-user-agent x-amz-api-version x-amz-te \
    x-amz-request-payer x-amz-checksum-mode x-amz-checksum-algorithm x-amz-checksum-type x-amz-sdk-checksum-algorithm \
    x-amz-optional-object-attributes x-amz-bypass-governance-retention";
/// Headers that are accepted only if they are empty, or have a value that describes what Quarry does anyway.
const DEFAULTS: [(&str, Names); 12] = [
    ("x-amz-acl", "private bucket-owner-read bucket-owner-full-control"),
    ("x-amz-bucket-namespace", "global"),
    ("x-amz-bucket-object-lock-enabled", "false"),
    ("x-amz-expected-bucket-owner", OWNER),
    ("x-amz-object-lock-event-hold", "OFF"),
    ("x-amz-object-lock-legal-hold", "OFF"),
    // There is one owner, so all three mean the same.
    ("x-amz-object-ownership", "BucketOwnerEnforced BucketOwnerPreferred ObjectWriter"),
    ("x-amz-server-side-encryption-bucket-key-enabled", "false"),
    ("x-amz-source-expected-bucket-owner", OWNER),
    ("x-amz-storage-class", "STANDARD"),
    ("x-amz-tagging", ""),
    ("x-amz-website-redirect-location", ""),
];

const READ: Names = "partNumber versionId response-";
const VERSION_LIST: Names = "versions prefix delimiter encoding-type key-marker version-id-marker max-keys";
const UPLOAD_LIST: Names = "uploads prefix delimiter encoding-type key-marker upload-id-marker max-uploads";
const LIST_V2: Names = "list-type prefix delimiter encoding-type continuation-token start-after max-keys fetch-owner";
const READ_IF: Names = "if-match if-none-match if-modified-since if-unmodified-since if-range";
const NEW: Names = "x-amz-meta- x-quarry-copies x-quarry-upload x-quarry-ttl-ms x-quarry-after";
const PUBLISH: Names = "if-match if-none-match x-quarry-wait-ms";
const BODY: Names = "x-amz-trailer x-amz-decoded-content-length";
const HOST: Names = "x-quarry-host-offset x-quarry-host-length";
const SOURCE: Names = "x-amz-copy-source x-amz-copy-source-if-";
/// No object has tags or annotations, so it makes no difference whether a copy takes them.
const DIRECTIVES: Names = "x-amz-metadata-directive x-amz-tagging-directive x-amz-object-annotation-directive";
const ATTRIBUTES: Names = "x-amz-object-attributes x-amz-max-parts x-amz-part-number-marker";

const fn of(name: &'static str, role: Role, parameters: Names, headers: &'static [Names]) -> Operation {
    Operation { name, role, parameters, headers }
}

static OPERATIONS: [Operation; 30] = [
    of("ListBuckets", Reader, "prefix max-buckets continuation-token bucket-region", &[]),
    of("HeadBucket", Reader, "", &[]),
    of("GetBucketLocation", Reader, "location", &[]),
    of("GetBucketVersioning", Reader, "versioning", &[]),
    of("GetBucketCors", Reader, "cors", &[]),
    of("GetBucketLifecycleConfiguration", Reader, "lifecycle", &[]),
    of("GetBucketPolicy", Reader, "policy", &[]),
    of("GetBucketTagging", Reader, "tagging", &[]),
    of("GetObjectLockConfiguration", Reader, "object-lock", &[]),
    // `create_bucket` needs the role admin for a new bucket. Tools also send the request before they write.
    of("CreateBucket", Writer, "", &["x-quarry-copies x-quarry-overwrite"]),
    of("DeleteBucket", Admin, "", &[]),
    of("ListObjects", Reader, "prefix delimiter encoding-type marker max-keys", &[]),
    of("ListObjectsV2", Reader, LIST_V2, &[]),
    of("ListObjectVersions", Reader, VERSION_LIST, &[]),
    of("GetObject", Reader, READ, &[READ_IF]),
    of("HeadObject", Reader, READ, &[READ_IF]),
    of("GetObjectAttributes", Reader, "attributes versionId", &[ATTRIBUTES]),
    of("GetObjectTagging", Reader, "tagging versionId", &[]),
    of("PutObject", Writer, "", &[NEW, PUBLISH, BODY, HOST, "x-quarry-after-length"]),
    of("CopyObject", Writer, "", &[NEW, PUBLISH, SOURCE, DIRECTIVES]),
    of("DeleteObject", Writer, "versionId", &["if-match x-amz-if-match-size x-amz-if-match-last-modified-time"]),
    of("DeleteObjects", Writer, "delete", &[]),
    of("CreateMultipartUpload", Writer, "uploads", &[NEW]),
    of("UploadPart", Writer, "uploadId partNumber", &[BODY]),
    of("UploadPartCopy", Writer, "uploadId partNumber", &[SOURCE, "x-amz-copy-source-range"]),
    of("CompleteMultipartUpload", Writer, "uploadId", &[PUBLISH, "x-amz-mp-object-size"]),
    of("AbortMultipartUpload", Writer, "uploadId", &[]),
    of("ListParts", Writer, "uploadId max-parts part-number-marker", &[]),
    of("ListMultipartUploads", Writer, UPLOAD_LIST, &[]),
    of(PERSIST, Writer, "persist", &["x-quarry-wait-ms"]),
];

pub(crate) fn named(name: &str) -> S3Result<&'static Operation> {
    OPERATIONS.iter().find(|it| it.name == name).ok_or_else(|| unsupported(format!("the operation {name}")))
}

impl Operation {
    pub(crate) fn check(&self, headers: &HeaderMap, query: &Query) -> S3Result {
        let is_known = |name: &str| has(ANY_PARAMETERS, name) || has(self.parameters, name);
        if let Some((name, _)) = query.pairs().find(|(name, _)| !is_known(name)) {
            return Err(unsupported(format!("the parameter {name:?} of {}", self.name)));
        }
        check_version(query.get("versionId"))?;
        for (name, value) in headers {
            let name = name.as_str();
            let is_accepted = !has("x-amz- x-quarry- if-", name)
                || has(ANY_HEADERS, name)
                || self.headers.iter().any(|names| has(names, name))
                || Algorithm::of_header(name).is_some()
                || DEFAULTS.iter().any(|&(header, values)| header == name && is_default(values, value.as_bytes()));
            if !is_accepted {
                return Err(unsupported(format!("the header {name} of {}", self.name)));
            }
        }
        Ok(())
    }
}

pub(crate) fn check_version(id: Option<&str>) -> S3Result {
    match id {
        None | Some(ONLY_VERSION) => Ok(()),
        Some(_) => Err(invalid(format!("the bucket has no versioning, so the only version ID is {ONLY_VERSION}"))),
    }
}

fn is_default(values: Names, sent: &[u8]) -> bool {
    sent.is_empty() || values.split(' ').any(|value| value.as_bytes().eq_ignore_ascii_case(sent))
}

fn has(names: Names, name: &str) -> bool {
    names.split_ascii_whitespace().any(|it| if it.ends_with('-') { name.starts_with(it) } else { name == it })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};

    fn check(name: &str, query: &str, sent: &[(&str, &str)]) -> String {
        code(named(name).and_then(|operation| operation.check(&headers(sent), &Query::parse(query))))
    }

    #[test]
    fn a_request_for_what_quarry_does_anyway_is_accepted() {
        let sent = [("x-amz-object-annotation-directive", "EXCLUDE"), ("x-amz-object-lock-legal-hold", "off")];
        assert_eq!(check("CopyObject", "", &sent), "ok");
        assert_eq!(check("DeleteObject", "versionId=null", &[("x-amz-bypass-governance-retention", "true")]), "ok");
        assert_eq!(check("DeleteObject", "versionId=1", &[]), "InvalidArgument");
    }

    #[test]
    fn what_the_gateway_would_ignore_is_refused() {
        assert_eq!(check("PutObject", "x-id=PutObject", &[("x-amz-meta-a", "b"), ("x-amz-acl", "private")]), "ok");
        for refused in [
            check("PutBucketPolicy", "", &[]),
            check("DeleteBucket", "uploads", &[]),
            check("PutObject", "uploadId=1", &[]),
            check("DeleteObject", "", &[("x-amz-mfa", "1")]),
            check("PutObject", "", &[("x-amz-object-lock-legal-hold", "ON")]),
            check("PutObject", "", &[("x-amz-expected-bucket-owner", "123456789012")]),
            check("PutObject", "", &[("x-amz-acl", "public-read")]),
            check("PutObject", "", &[("x-amz-server-side-encryption", "AES256")]),
            check("PutObject", "", &[("x-amz-checksum-xxhash64", "a")]),
            check("UploadPart", "", &[("x-quarry-ttl-ms", "1")]),
        ] {
            assert_eq!(refused, "NotImplemented");
        }
    }
}

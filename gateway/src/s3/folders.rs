//! The empty objects, such as `dir/`, by which S3 tools mark a folder.

use super::{Reply, put::with_condition};
use crate::rules::{attributes::Attributes, conditions::Expected};
use bytes::Bytes;
use http::HeaderMap;
use quarry_client::{DigestKind, Digests, ObjectError, ObjectOptions, Objects};
use s3s::{S3Response, dto};

const MD5_OF_NO_BYTES: [u8; 16] = 0xd41d_8cd9_8f00_b204_e980_0998_ecf8_427e_u128.to_be_bytes();

/// Stores a folder. Tools put one for each file in it, so an existing one is no error unless the request says so.
pub(super) async fn put(objects: &Objects, key: &str, headers: &HeaderMap) -> Reply<dto::PutObjectOutput> {
    let expected = Expected::of(headers)?;
    let options = Attributes::of_request(headers)?.apply(ObjectOptions::new());
    let objects = objects.with_options(with_condition(objects, key, &expected, options, None).await?);
    match objects.put_with(key, Bytes::new(), Digests::new().with(DigestKind::Md5, &MD5_OF_NO_BYTES)).await {
        Ok(_) => {}
        Err(ObjectError::Exists { .. }) if expected == Expected::Anything => {}
        Err(error) => return Err(expected.explain(error)),
    }
    let e_tag = Some(dto::ETag::Strong(hex::encode(MD5_OF_NO_BYTES)));
    Ok(S3Response::new(dto::PutObjectOutput { e_tag, ..Default::default() }))
}

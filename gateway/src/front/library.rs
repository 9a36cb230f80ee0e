//! The settings of `s3s` in both passes. They turn off the limits and guesses that the gateway's own rules replace.

use crate::rules::headers::DECODED_LENGTH;
use s3s::{
    S3,
    config::{S3Config, StaticConfigProvider},
    service::S3ServiceBuilder,
    validation::NameValidation,
};
use std::sync::Arc;

pub(super) fn builder(operations: impl S3) -> S3ServiceBuilder {
    let mut config = S3Config::default();
    // A single put may have the size of any object, and every body passes the route of `verify`.
    config.put_object_max_size = None;
    config.custom_route_max_body_size = None;
    config.normalize_content_length = false;
    // The method, path and parameters select the operation, whatever `x-id` claims.
    config.operation_id_routing = false;
    // `verify` may add this header. `signature` has refused it if the client sent it unsigned.
    config.unsigned_amz_header_allowlist = vec![DECODED_LENGTH.to_owned()];

    let mut builder = S3ServiceBuilder::new(operations);
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    builder.set_validation(NamespaceNames);
    builder
}

/// Lets the cluster judge the names of buckets: it allows more than S3 does.
struct NamespaceNames;

impl NameValidation for NamespaceNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        !name.is_empty()
    }
}

//! Finds a request's rights, and admits it to its operation. `s3s` calls this before it reads a body.

use super::{Exchange, body::DOCUMENT_BYTES_MAX};
use crate::{
    budget::Budget,
    keys::{AccessKeys, Rights},
    rules::{
        errors::{denied, refuse},
        headers::number,
        operations,
    },
    settings::Settings,
    watched::Watched,
};
use async_trait::async_trait;
use s3s::{
    S3Result,
    access::{S3Access, S3AccessContext},
    auth::{Credentials, S3Auth, SecretKey},
};
use std::{fs, sync::Arc};

#[derive(Clone)]
pub(super) struct Access {
    keys: Arc<Watched<AccessKeys>>,
    local: Option<Rights>,
    budget: Budget,
}

impl Access {
    pub(super) fn new(settings: &Settings, budget: Budget) -> Result<Self, String> {
        let path = settings.keys.clone();
        let keys = Watched::new(path.iter().cloned().collect(), move || {
            let Some(path) = &path else { return Ok(AccessKeys::default()) };
            let text = fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
            text.parse().map_err(|error| format!("{}: {error}", path.display()))
        })?;
        Ok(Self { keys: Arc::new(keys), local: settings.socket.as_ref().map(|it| it.rights.clone()), budget })
    }

    /// While the file is unusable no key is valid, because it may have been meant to revoke one.
    fn key(&self, id: &str) -> S3Result<(SecretKey, Rights)> {
        let keys = self.keys.current();
        let keys = keys.ok_or_else(|| refuse(503, "ServiceUnavailable", "the gateway cannot load its access keys"))?;
        let key =
            keys.keys.get(id).ok_or_else(|| refuse(403, "InvalidAccessKeyId", "unknown or revoked access key"))?;
        Ok((key.secret.as_str().into(), key.rights()))
    }

    /// The rights of a verified key, or else those of the Unix socket.
    pub(super) fn rights(&self, credentials: Option<&Credentials>, is_local: bool) -> S3Result<Rights> {
        match credentials {
            Some(credentials) => Ok(self.key(&credentials.access_key)?.1),
            None => {
                let local = if is_local { self.local.clone() } else { None };
                local.ok_or_else(|| refuse(403, "AccessDenied", "the request is not signed"))
            }
        }
    }
}

/// Checks that the operation `name` is supported with the request's headers and parameters, and that the caller has the
/// role for it.
pub(super) fn admit(name: &str, bucket: Option<&str>, exchange: &Exchange) -> S3Result {
    let operation = operations::named(name)?;
    exchange.progress.operation.get_or_init(|| operation.name);
    if let Some(bucket) = bucket.filter(|bucket| !exchange.rights.allow(operation.role, bucket)) {
        return Err(denied(operation.role, bucket));
    }
    operation.check(&exchange.plain.headers, &exchange.plain.query)
}

#[async_trait]
impl S3Auth for Access {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(self.key(access_key)?.0)
    }
}

#[async_trait]
impl S3Access for Access {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result {
        let exchange = Exchange::of(context.extensions_mut());
        let name = context.s3_op().name();
        admit(name, context.s3_path().get_bucket_name(), &exchange)?;
        let permit = match name {
            "ListObjects"
            | "ListObjectsV2"
            | "ListObjectVersions"
            | "ListParts"
            | "ListMultipartUploads"
            | "GetObjectAttributes" => self.budget.reserve_briefly(DOCUMENT_BYTES_MAX).await?,
            "CreateBucket" | "DeleteObjects" | "CompleteMultipartUpload" => {
                let length = number(context.headers(), "content-length")?.unwrap_or(DOCUMENT_BYTES_MAX);
                self.budget.reserve(length.saturating_mul(4)).await?
            }
            // Operations on the bytes of objects reserve their own buffers.
            _ => return Ok(()),
        };
        // The request holds its share of the memory budget until it is dropped.
        context.extensions_mut().insert(Arc::new(permit));
        Ok(())
    }
}

//! Finds a request's rights, and admits it to its operation. `s3s` calls this before it reads a body.

use super::{Exchange, body::DOCUMENT_BYTES_MAX};
use crate::{
    budget::Budget,
    keys::{AccessKeys, Rights},
    rules::{
        errors::{denied, refuse},
        headers::number,
        operations::{self, PERSIST},
        query::Query,
    },
    s3::Store,
    settings::Settings,
    watched::Watched,
};
use async_trait::async_trait;
use http::{Extensions, HeaderMap, Method, Uri};
use percent_encoding::percent_decode_str;
use s3s::{
    Body, S3Request, S3Response, S3Result,
    access::{S3Access, S3AccessContext},
    auth::{Credentials, S3Auth, SecretKey},
    route::S3Route,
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

    fn admit(
        &self,
        name: &str,
        bucket: Option<&str>,
        credentials: Option<&Credentials>,
        headers: &HeaderMap,
        exchange: &Exchange,
    ) -> S3Result<Rights> {
        let rights = match credentials {
            Some(credentials) => self.key(&credentials.access_key)?.1,
            None => {
                let local = self.local.clone().filter(|_| exchange.files.is_some());
                local.ok_or_else(|| refuse(403, "AccessDenied", "the request is not signed"))?
            }
        };
        let operation = operations::named(name)?;
        exchange.operation.get_or_init(|| operation.name);
        if let Some(bucket) = bucket.filter(|bucket| !rights.allow(operation.role, bucket)) {
            return Err(denied(operation.role, bucket));
        }
        operation.check(headers, &exchange.query)?;
        Ok(rights)
    }
}

fn exchange_of(extensions: &Extensions) -> Arc<Exchange> {
    Arc::clone(extensions.get::<Arc<Exchange>>().expect("the front adds it to every request"))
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
        let exchange = exchange_of(context.extensions_mut());
        let name = context.s3_op().name();
        let bucket = context.s3_path().get_bucket_name();
        let rights = self.admit(name, bucket, context.credentials(), context.headers(), &exchange)?;
        // Operations on the bytes of objects reserve their own buffers.
        let bytes = match name {
            "ListObjects" | "ListObjectsV2" | "ListParts" | "ListMultipartUploads" => DOCUMENT_BYTES_MAX,
            "CreateBucket" | "DeleteObjects" | "CompleteMultipartUpload" => {
                number(context.headers(), "content-length")?.unwrap_or(DOCUMENT_BYTES_MAX).saturating_mul(4)
            }
            _ => 0,
        };
        if bytes > 0 {
            let permit = self.budget.reserve(bytes).await?;
            context.extensions_mut().insert(Arc::new(permit));
        }
        context.extensions_mut().insert(rights);
        Ok(())
    }
}

/// `POST /BUCKET/KEY?persist`, the only request that S3 does not have.
pub(super) struct PersistRoute {
    pub(super) access: Access,
    pub(super) store: Store,
}

#[async_trait]
impl S3Route for PersistRoute {
    fn is_match(&self, method: &Method, uri: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        method == Method::POST && Query::of(uri).get("persist").is_some()
    }

    /// The default would refuse the Unix socket. `call` admits the request.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result {
        Ok(())
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy();
        let object = path.strip_prefix('/').and_then(|path| path.split_once('/'));
        let (bucket, key) = object.ok_or_else(|| refuse(400, "InvalidURI", "expected /BUCKET/KEY?persist"))?;
        let exchange = exchange_of(&request.extensions);
        self.access.admit(PERSIST, Some(bucket), request.credentials.as_ref(), &request.headers, &exchange)?;
        let headers = self.store.persist(bucket, key, &request.headers).await?;
        Ok(S3Response::with_headers(Body::empty(), headers))
    }
}

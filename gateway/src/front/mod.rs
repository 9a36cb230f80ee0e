//! Takes each request through `s3s` twice: as it was sent, to verify its signature, and in its plain form, to parse it.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `signature` | before `s3s`: the signature is SigV4, and covers every header that has an effect |
//! | `verify` | the first pass |
//! | `access` | in the second pass, before the body: the operation is supported, and the caller may use it |
//! | `body`, `chunks` | while the body is read: its pace, and the size of what `s3s` buffers |
//! | `reply` | what every reply has: a request ID, and the code of an error |

mod access;
mod body;
mod chunks;
mod reply;
mod signature;
mod verify;

use crate::{
    budget::Budget,
    keys::Rights,
    metrics::{DURATION, REQUESTS},
    rules::{
        errors::refuse,
        operations::PERSIST,
        plain::{Domains, Plain},
    },
    s3::Store,
    settings::Settings,
};
use access::Access;
use http::{HeaderValue, Method, Request, Response, header::CONNECTION};
use hyper::body::Incoming;
use metrics::{counter, histogram};
use parking_lot::Mutex;
use quarry_client::Client;
use s3s::{
    Body, S3Error, S3Request, S3Result, TrailingHeaders,
    auth::Credentials,
    service::{S3Service, S3ServiceBuilder},
    validation::NameValidation,
};
use std::{
    fs::File,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;
use verify::{Signatures, Verified};

pub(crate) struct Front {
    signatures: Signatures,
    access: Access,
    store: Store,
    service: S3Service,
    domains: Domains,
    client_timeout: Duration,
}

/// What the layers behind `s3s` report about one request.
#[derive(Debug)]
struct Progress {
    operation: OnceLock<&'static str>,
    /// Why the body was refused. `s3s` hides this error in types of its own.
    fault: Mutex<Option<S3Error>>,
    is_body_read: AtomicBool,
}

/// A request whose signature holds. It passes `s3s` in the request's extensions.
pub(crate) struct Exchange {
    /// The attached files; `None` unless the request came by the Unix socket.
    pub(crate) files: Option<Vec<File>>,
    pub(crate) plain: Plain,
    pub(crate) rights: Rights,
    credentials: Option<Credentials>,
    trailers: Option<TrailingHeaders>,
    progress: Arc<Progress>,
}

impl Exchange {
    pub(crate) fn of(extensions: &http::Extensions) -> Arc<Self> {
        Arc::clone(extensions.get::<Arc<Self>>().expect("the front adds it to every request"))
    }

    /// Gives a parsed request the parts that its second pass did not show to `s3s`.
    pub(crate) fn restore<T>(mut request: S3Request<T>) -> S3Request<T> {
        let exchange = Self::of(&request.extensions);
        request.headers.clone_from(&exchange.plain.headers);
        request.credentials.clone_from(&exchange.credentials);
        request.trailing_headers.clone_from(&exchange.trailers);
        request
    }
}

impl Front {
    pub(crate) fn new(client: Client, settings: &Settings) -> Result<Self, String> {
        let budget = Budget::new(settings.buffer_bytes);
        let store = Store::new(client, settings, budget.clone())?;
        let access = Access::new(settings, budget)?;
        let mut builder = S3ServiceBuilder::new(store.clone());
        builder.set_validation(NamespaceNames);
        // `s3s` asks for admission only if it has keys, although this pass brings no signature.
        builder.set_auth(access.clone());
        builder.set_access(access.clone());
        Ok(Self {
            signatures: Signatures::new(access.clone()),
            access,
            store,
            service: builder.build(),
            domains: Domains::new(&settings.domains)?,
            client_timeout: settings.client_timeout,
        })
    }

    pub(crate) async fn serve(&self, request: Request<Incoming>, files: Option<Vec<File>>) -> Response<Body> {
        let began = Instant::now();
        let progress = Arc::new(Progress {
            operation: OnceLock::new(),
            fault: Mutex::new(None),
            is_body_read: AtomicBool::new(hyper::body::Body::is_end_stream(request.body())),
        });
        let result = Box::pin(self.call(request, files, &progress)).await;
        let fault = progress.fault.lock().take();
        let mut response = fault.map_or(result, Err).unwrap_or_else(reply::of_error);
        if !progress.is_body_read.load(Ordering::Relaxed) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let operation = progress.operation.get().copied().unwrap_or("other");
        reply::finish(&mut response, operation);
        counter!(REQUESTS, "operation" => operation, "status" => response.status().as_str().to_owned()).increment(1);
        histogram!(DURATION, "operation" => operation).record(began.elapsed());
        response
    }

    async fn call(
        &self,
        request: Request<Incoming>,
        files: Option<Vec<File>>,
        progress: &Arc<Progress>,
    ) -> S3Result<Response<Body>> {
        let (head, incoming) = request.into_parts();
        let method = head.method.clone();
        let is_signed = signature::check(&method, &head.headers, &head.uri, files.is_some())?;
        let plain = Plain::new(&head.uri, &head.headers, &self.domains)?;
        let body = body::guard(&method, &plain, incoming, Arc::clone(progress), self.client_timeout)?;
        let Verified { body, credentials, trailers } = if is_signed {
            match self.signatures.verify(head, body).await? {
                Ok(verified) => verified,
                Err(refusal) => return Ok(refusal),
            }
        } else {
            Verified { body, credentials: None, trailers: None }
        };
        let rights = self.access.rights(credentials.as_ref(), files.is_some())?;
        let exchange = Exchange { files, plain, rights, credentials, trailers, progress: Arc::clone(progress) };
        if method == Method::POST && exchange.plain.query.get("persist").is_some() {
            return self.persist(&exchange).await;
        }
        let mut request = Request::new(body);
        *request.method_mut() = method;
        (*request.uri_mut(), *request.headers_mut()) = exchange.plain.for_parser()?;
        request.extensions_mut().insert(Arc::new(exchange));
        self.service.call(request).await.map_err(|_| reply::unencodable())
    }

    /// `POST /BUCKET/KEY?persist`, the only request that S3 does not have.
    async fn persist(&self, exchange: &Exchange) -> S3Result<Response<Body>> {
        let object = exchange.plain.object();
        let (bucket, key) = object.ok_or_else(|| refuse(400, "InvalidURI", "expected /BUCKET/KEY?persist"))?;
        access::admit(PERSIST, Some(&bucket), exchange)?;
        let mut response = Response::new(Body::empty());
        *response.headers_mut() = self.store.persist(&bucket, &key, &exchange.plain.headers).await?;
        Ok(response)
    }
}

/// Lets the cluster judge the names of buckets: it allows more than S3 does.
struct NamespaceNames;

impl NameValidation for NamespaceNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        !name.is_empty()
    }
}

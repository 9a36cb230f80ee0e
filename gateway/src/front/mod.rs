//! Takes each request through `s3s`, and adds the checks that it lacks.
//!
//! | module | check |
//! | --- | --- |
//! | `signature` | before `s3s`: the signature is SigV4, and covers every header that has an effect |
//! | `access` | after the signature, before the body: the operation is supported, and the caller may use it |
//! | `body`, `chunks` | while the body is read: its pace, and the size of what `s3s` buffers |

mod access;
mod body;
mod chunks;
mod signature;

use crate::{
    budget::Budget,
    metrics::{DURATION, REQUESTS},
    rules::{errors::refuse, query::Query},
    s3::Store,
    settings::Settings,
};
use access::{Access, PersistRoute};
use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{CONNECTION, CONTENT_RANGE, CONTENT_TYPE, RETRY_AFTER},
};
use hyper::body::Incoming;
use metrics::{counter, histogram};
use parking_lot::Mutex;
use quarry_client::Client;
use s3s::{
    Body, S3Error, S3Result,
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
use tracing::{debug, warn};

pub(crate) struct Front {
    service: S3Service,
    client_timeout: Duration,
}

/// What the layers before and behind `s3s` share about one request. It travels in the request's extensions.
#[derive(Debug)]
pub(crate) struct Exchange {
    /// The attached files; `None` unless the request came by the Unix socket.
    pub(crate) files: Option<Vec<File>>,
    query: Query,
    operation: OnceLock<&'static str>,
    /// Why the body was refused. `s3s` hides this error in types of its own.
    fault: Mutex<Option<S3Error>>,
    is_body_read: AtomicBool,
}

impl Front {
    pub(crate) fn new(client: Client, settings: &Settings) -> Result<Self, String> {
        let budget = Budget::new(settings.buffer_bytes);
        let store = Store::new(client, settings, budget.clone())?;
        let access = Access::new(settings, budget)?;
        let mut builder = S3ServiceBuilder::new(store.clone());
        builder.set_validation(NamespaceNames);
        builder.set_auth(access.clone());
        builder.set_access(access.clone());
        builder.set_route(PersistRoute { access, store });
        Ok(Self { service: builder.build(), client_timeout: settings.client_timeout })
    }

    pub(crate) async fn serve(&self, request: Request<Incoming>, files: Option<Vec<File>>) -> Response<Body> {
        let began = Instant::now();
        let exchange = Arc::new(Exchange {
            files,
            query: Query::of(request.uri()),
            operation: OnceLock::new(),
            fault: Mutex::new(None),
            is_body_read: AtomicBool::new(hyper::body::Body::is_end_stream(request.body())),
        });
        let is_head = request.method() == Method::HEAD;
        let result = Box::pin(self.call(request, &exchange)).await;
        let fault = exchange.fault.lock().take();
        let mut response = fault.map_or(result, Err).unwrap_or_else(error_response);
        if is_head && response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if !exchange.is_body_read.load(Ordering::Relaxed) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let operation = exchange.operation.get().copied().unwrap_or("other");
        if response.status().as_u16() >= 400 {
            describe_error(&mut response, operation);
        }
        counter!(REQUESTS, "operation" => operation, "status" => response.status().as_str().to_owned()).increment(1);
        histogram!(DURATION, "operation" => operation).record(began.elapsed());
        response
    }

    async fn call(&self, request: Request<Incoming>, exchange: &Arc<Exchange>) -> S3Result<Response<Body>> {
        let (mut head, incoming) = request.into_parts();
        signature::check(&head.method, &head.headers, &exchange.query, exchange.files.is_some())?;
        let body = body::guard(&head, incoming, Arc::clone(exchange), self.client_timeout)?;
        head.extensions.insert(Arc::clone(exchange));
        let response = self.service.call(Request::from_parts(head, body)).await;
        response.map_err(|_| refuse(500, "InternalError", "the reply could not be encoded"))
    }
}

fn error_response(error: S3Error) -> Response<Body> {
    error.to_http_response().unwrap_or_else(|_| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

/// Logs an error, and repeats its code in a header. The errors of `s3s` itself exist only as XML.
fn describe_error(response: &mut Response<Body>, operation: &str) {
    let xml = response.body().bytes().unwrap_or_default();
    let xml = String::from_utf8_lossy(&xml);
    let element = |name: &str| xml.split_once(&format!("<{name}>"))?.1.split('<').next();
    let status = response.status();
    let code = element("Code");
    let why = element("Message");
    if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED {
        warn!(operation, code, why, "request failed");
    } else {
        debug!(operation, code, why, "request refused");
    }
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    if let Some(code) = code.and_then(|code| HeaderValue::from_str(code).ok()) {
        headers.insert("x-quarry-error", code);
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
}

/// Lets the cluster judge the names of buckets: it allows more than S3 does.
struct NamespaceNames;

impl NameValidation for NamespaceNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        !name.is_empty()
    }
}

//! Serves one HTTP request, which `net` has received.
//!
//! The request passes the S3 library `s3s` twice: as it was sent, to verify its signature, and in its plain form, to be
//! parsed and handed to an operation of `Store`.

use super::{
    Exchange, Progress,
    access::{self, Access},
    body, library, reply, signature,
    verify::{Signatures, Verified},
};
use crate::{
    budget::Budget,
    metrics::{DURATION, REQUESTS},
    rules::{
        errors::refuse,
        operations::PERSIST,
        plain::{Domains, Plain},
    },
    s3::Store,
    settings::Settings,
};
use http::{HeaderValue, Method, Request, Response, header::CONNECTION};
use hyper::body::Incoming;
use metrics::{counter, histogram};
use parking_lot::Mutex;
use quarry_client::Client;
use s3s::{Body, S3Result, service::S3Service};
use std::{
    fs::File,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

pub(crate) struct Front {
    signatures: Signatures,
    access: Access,
    pub(crate) store: Store,
    service: S3Service,
    domains: Domains,
    client_timeout: Duration,
}

impl Front {
    pub(crate) fn new(client: Client, settings: &Settings) -> Result<Self, String> {
        let budget = Budget::new(settings.buffer_bytes);
        let store = Store::new(client, settings, budget.clone())?;
        let access = Access::new(settings, budget)?;
        let mut builder = library::builder(store.clone());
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

    /// `files` has the attached file descriptors. It is `Some`, even if empty, exactly for a request on the Unix
    /// socket, which needs no signature.
    pub(crate) async fn serve(&self, request: Request<Incoming>, files: Option<Vec<File>>) -> Response<Body> {
        let began = Instant::now();
        let progress = Arc::new(Progress {
            operation: OnceLock::new(),
            fault: Mutex::new(None),
            is_body_read: AtomicBool::new(hyper::body::Body::is_end_stream(request.body())),
        });
        let result = Box::pin(self.call(request, files, &progress)).await;
        // A refusal of the body takes the place of the reply, because `s3s` hides its cause.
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

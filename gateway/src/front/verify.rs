//! Uses `s3s` to verify a signature, and for nothing else.
//!
//! `s3s` parses the same headers that it has verified, and refuses many that S3 accepts, such as `Expires: 0`. A route
//! that takes every request stops it between the two steps.

use super::{access::Access, library, reply};
use crate::rules::headers::{CONTENT_SHA256, DECODED_LENGTH, decode, text};
use async_trait::async_trait;
use http::{Extensions, HeaderMap, HeaderValue, Method, Request, Response, Uri, request::Parts};
use parking_lot::Mutex;
use quarry_client::OBJECT_BYTES_MAX;
use s3s::{
    Body, S3, S3Request, S3Response, S3Result, TrailingHeaders, auth::Credentials, route::S3Route, service::S3Service,
};
use std::sync::Arc;

pub(super) struct Signatures(S3Service);

pub(super) struct Verified {
    /// Without the framing of aws-chunked. Reading it verifies the signatures of its chunks, or its hash if it has a
    /// length.
    pub(super) body: Body,
    pub(super) credentials: Option<Credentials>,
    pub(super) trailers: Option<TrailingHeaders>,
}

/// Where the route leaves its result.
type Slot = Arc<Mutex<Option<Verified>>>;

impl Signatures {
    pub(super) fn new(keys: Access) -> Self {
        let mut builder = library::builder(Stop);
        builder.set_auth(keys);
        builder.set_route(Stop);
        Self(builder.build())
    }

    /// The inner error is the refusal of `s3s`, which exists only as a reply.
    pub(super) async fn verify(&self, mut head: Parts, body: Body) -> S3Result<Result<Verified, Response<Body>>> {
        if text(&head.headers, CONTENT_SHA256)?.is_some_and(|payload| payload.starts_with("STREAMING-")) {
            // `s3s` requires this header. The operations do not see it, and `Input` accepts a shorter body.
            head.headers.entry(DECODED_LENGTH).or_insert_with(|| OBJECT_BYTES_MAX.into());
        } else if !head.headers.contains_key("content-length") {
            // `s3s` refuses a body without a length. The signature covers only the stated hash, which the body's reader
            // then compares.
            let verified = self.pass(head, Body::empty()).await?;
            return Ok(verified.map(|verified| Verified { body, ..verified }));
        }
        self.pass(head, body).await
    }

    async fn pass(&self, mut head: Parts, body: Body) -> S3Result<Result<Verified, Response<Body>>> {
        // Node.js sends Latin-1 and signs UTF-8. `s3s` would leave such a value out of the signature.
        for value in head.headers.values_mut().filter(|value| str::from_utf8(value.as_bytes()).is_err()) {
            *value =
                HeaderValue::from_bytes(decode(value.as_bytes()).as_bytes()).expect("no control character is added");
        }
        let slot = Slot::default();
        head.extensions.insert(Arc::clone(&slot));
        let response = self.0.call(Request::from_parts(head, body)).await.map_err(|_| reply::unencodable())?;
        let verified = slot.lock().take();
        Ok(verified.ok_or(response))
    }
}

struct Stop;

impl S3 for Stop {}

/// By default, a route refuses requests without a verified signature.
#[async_trait]
impl S3Route for Stop {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let S3Request { input: body, credentials, trailing_headers: trailers, extensions, .. } = request;
        *extensions.get::<Slot>().expect("`verify` adds it").lock() = Some(Verified { body, credentials, trailers });
        Ok(S3Response::new(Body::empty()))
    }
}

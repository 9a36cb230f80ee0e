//! Completes each reply of the S3 library `s3s` with a request ID and the code of its error. `pipeline` calls this
//! last.

use crate::rules::{errors::refuse, headers::set};
use http::{Response, StatusCode, header::CONTENT_RANGE};
use s3s::{Body, S3Error};
use tracing::{debug, warn};

pub(super) fn of_error(error: S3Error) -> Response<Body> {
    error.to_http_response().unwrap_or_else(|_| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

pub(super) fn unencodable() -> S3Error {
    refuse(500, "InternalError", "the reply could not be encoded")
}

pub(super) fn finish(response: &mut Response<Body>, operation: &str) {
    #[expect(clippy::disallowed_methods, reason = "the ID only labels a reply, and decides nothing")]
    let request = format!("{:016X}", rand::random::<u64>());
    set(response.headers_mut(), "x-amz-request-id", &request);
    if response.status().as_u16() >= 400 {
        describe_error(response, operation, &request);
    } else if operation == "HeadObject" && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    } else if operation == "GetObjectAttributes" {
        // This is the only reply in which S3 does not quote the ETag.
        *response.body_mut() = xml(response).replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>").into();
    }
}

/// Logs an error, adds the request's ID, and repeats the code in a header. The errors of `s3s` exist only as XML.
fn describe_error(response: &mut Response<Body>, operation: &str, request: &str) {
    let xml = xml(response);
    let element = |name: &str| xml.split_once(&format!("<{name}>"))?.1.split('<').next();
    let status = response.status();
    let code = element("Code");
    let why = element("Message");
    if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED {
        warn!(request, operation, code, why, "request failed");
    } else {
        debug!(request, operation, code, why, "request refused");
    }
    let headers = response.headers_mut();
    set(headers, "content-type", "application/xml");
    if let Some(code) = code {
        set(headers, "x-quarry-error", code);
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        set(headers, "retry-after", 1);
    }
    *response.body_mut() = xml.replace("</Error>", &format!("<RequestId>{request}</RequestId></Error>")).into();
}

fn xml(response: &Response<Body>) -> String {
    String::from_utf8_lossy(&response.body().bytes().unwrap_or_default()).into_owned()
}

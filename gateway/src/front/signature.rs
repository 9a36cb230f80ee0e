//! Refuses the forms of authentication that `s3s` accepts but the gateway does not. No I/O.
//!
//! A signature covers only the headers that the request lists. Without this check, the holder of a presigned put could
//! add one that changes its effect, such as `x-quarry-upload`.

use crate::rules::{
    errors::{refuse, unsupported},
    headers::{CONTENT_SHA256, text},
    query::Query,
};
use http::{HeaderMap, Method, Uri};
use s3s::{S3Error, S3Result};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const PRESIGNED_SECONDS_MAX: u64 = 7 * 24 * 3600;

/// Returns whether the request has a signature. `is_local` allows one without.
pub(super) fn check(method: &Method, headers: &HeaderMap, uri: &Uri, is_local: bool) -> S3Result<bool> {
    let query = &Query::of(uri);
    if let Some(name) = query.repeated() {
        return Err(refuse(400, "InvalidArgument", format!("the parameter {name:?} is given twice")));
    }
    let guarded = || headers.keys().map(|name| name.as_str()).filter(|name| is_guarded(name));
    // `s3s` ignores some repeated headers. Only metadata may have accents, and only lists may take several lines.
    for name in guarded().filter(|name| !name.starts_with("x-amz-meta-") && !name.ends_with("object-attributes")) {
        text(headers, name)?;
    }
    // `s3s` would buffer a form before it knows the sender.
    let content_type = headers.get("content-type").map(|it| it.as_bytes().to_ascii_lowercase()).unwrap_or_default();
    if method == Method::POST && content_type.starts_with(b"multipart/form-data") {
        return Err(unsupported("a POST with the content type multipart/form-data"));
    }
    if query.get("Signature").is_some() {
        return Err(old_version());
    }
    let signed = match (text(headers, "authorization")?, query.get("X-Amz-Signature")) {
        (Some(authorization), None) => signed_by_header(authorization)?,
        (None, Some(_)) => signed_by_query(query)?,
        (Some(_), Some(_)) => return Err(refuse(400, "InvalidArgument", "the request has two signatures")),
        (None, None) if !is_local => return Err(refuse(403, "AccessDenied", "the request is not signed")),
        (None, None) if text(headers, CONTENT_SHA256)?.is_some_and(|it| it.starts_with("STREAMING-")) => {
            return Err(unsupported("aws-chunked without a signature"));
        }
        (None, None) => return Ok(false),
    };
    // The payload's hash is a part of a header signature in any case, and can only restrict a presigned request.
    let mut needed = guarded().filter(|name| *name != CONTENT_SHA256).chain(["host"]);
    match needed.find(|name| !signed.split(';').any(|it| it == *name)) {
        Some(name) => Err(refuse(403, "AccessDenied", format!("the header {name} is not signed"))),
        None => Ok(true),
    }
}

fn is_guarded(name: &str) -> bool {
    name.starts_with("x-amz-") || name.starts_with("x-quarry-")
}

/// The list of signed headers. The form is stricter than that of `s3s`, so that both find the same list.
fn signed_by_header(authorization: &str) -> S3Result<&str> {
    let fields = authorization.strip_prefix(ALGORITHM).ok_or_else(old_version)?;
    let fields: Vec<&str> = fields.split(',').map(str::trim_start).collect();
    let signed = match fields[..] {
        [credential, signed, _] if is_for_s3(credential) => signed.strip_prefix("SignedHeaders="),
        _ => None,
    };
    let expected = "expected Credential=KEY/DATE/REGION/s3/aws4_request, SignedHeaders=.., Signature=..";
    signed.ok_or_else(|| refuse(400, "AuthorizationHeaderMalformed", expected))
}

fn signed_by_query(query: &Query) -> S3Result<&str> {
    let seconds = query.get("X-Amz-Expires").and_then(|seconds| seconds.parse::<u64>().ok());
    let is_valid = seconds.is_some_and(|seconds| seconds <= PRESIGNED_SECONDS_MAX)
        && query.get("X-Amz-Credential").is_some_and(is_for_s3);
    let expected = "a presigned URL is for the service s3, names its signed headers, and expires within seven days";
    let signed = if is_valid { query.get("X-Amz-SignedHeaders") } else { None };
    signed.ok_or_else(|| refuse(400, "AuthorizationQueryParametersError", expected))
}

fn is_for_s3(credential: &str) -> bool {
    credential.ends_with("/s3/aws4_request")
}

fn old_version() -> S3Error {
    refuse(400, "InvalidRequest", "the signature's version is not supported: use AWS4-HMAC-SHA256 (s3v4)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};
    use http::HeaderValue;

    const SIGNED: (&str, &str) = (
        "authorization",
        "AWS4-HMAC-SHA256 Credential=K/20260101/r/s3/aws4_request, SignedHeaders=host;x-amz-meta-a, Signature=0",
    );
    const PRESIGNED: &str = "X-Amz-Signature=0&X-Amz-Credential=K%2Fs3%2Faws4_request&X-Amz-SignedHeaders=host";

    fn remote(headers: &HeaderMap, query: &str) -> String {
        code(check(&Method::PUT, headers, &format!("/?{query}").parse().unwrap(), false))
    }

    #[test]
    fn every_header_with_an_effect_must_be_signed() {
        assert_eq!(remote(&headers(&[SIGNED, ("x-amz-meta-a", "1"), (CONTENT_SHA256, "0")]), ""), "ok");
        for name in ["x-amz-copy-source", "x-amz-meta-", "x-quarry-upload"] {
            assert_eq!(remote(&headers(&[SIGNED, (name, "1")]), ""), "AccessDenied");
            assert_eq!(remote(&headers(&[(name, "1")]), &format!("{PRESIGNED}&X-Amz-Expires=1")), "AccessDenied");
        }
    }

    #[test]
    fn an_option_that_is_repeated_or_not_ascii_is_refused() {
        let mut all = headers(&[SIGNED]);
        all.insert("x-amz-copy-source", HeaderValue::from_bytes(b"\xff").unwrap());
        assert_eq!(remote(&all, ""), "InvalidArgument");
        assert_eq!(remote(&headers(&[SIGNED, SIGNED]), ""), "InvalidArgument");
    }

    #[test]
    fn only_version_4_and_at_most_seven_days_are_accepted() {
        let none = HeaderMap::new();
        assert_eq!(remote(&none, ""), "AccessDenied");
        assert_eq!(code(check(&Method::PUT, &none, &Uri::default(), true)), "ok");
        assert_eq!(remote(&headers(&[("authorization", "AWS K:0")]), ""), "InvalidRequest");
        assert_eq!(remote(&headers(&[SIGNED]), "%53ignature=0"), "InvalidRequest");
        assert_eq!(remote(&none, &format!("{PRESIGNED}&X-Amz-Expires=604800")), "ok");
        assert_eq!(remote(&none, &format!("{PRESIGNED}&X-Amz-Expires=604801")), "AuthorizationQueryParametersError");
    }
}

//! Reads and writes single headers.

use super::errors::invalid;
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::S3Result;
use std::str::FromStr;

pub(crate) const CONTENT_SHA256: &str = "x-amz-content-sha256";
pub(crate) const DECODED_LENGTH: &str = "x-amz-decoded-content-length";

/// The only value of `name`.
pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> S3Result<Option<&'a str>> {
    let mut values = headers.get_all(name).into_iter();
    match (values.next().map(HeaderValue::to_str), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(text)), None) => Ok(Some(text)),
        (Some(_), _) => Err(invalid(format!("the header {name} must occur once, and be printable ASCII"))),
    }
}

pub(crate) fn number<T: FromStr>(headers: &HeaderMap, name: &str) -> S3Result<Option<T>> {
    let parse = |text: &str| text.parse().map_err(|_| invalid(format!("the header {name} is no number in its range")));
    text(headers, name)?.map(parse).transpose()
}

/// Sets a header, and replaces the characters that it cannot carry.
pub(crate) fn set(headers: &mut HeaderMap, name: &str, value: impl ToString) {
    let value = value.to_string().replace(|it: char| it != ' ' && !it.is_ascii_graphic(), "?");
    if let (Ok(name), Ok(value)) = (HeaderName::from_str(name), HeaderValue::from_str(&value)) {
        headers.insert(name, value);
    }
}

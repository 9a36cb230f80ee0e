//! An HTTP request to S3 or Azure. An operation builds it, and the origin's client adds the endpoint and the signature.

use crate::{FailureKind, OriginError};
use http::{Method, Uri, request::Parts};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::{fmt::Display, ops::Range};

const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH: &AsciiSet = &QUERY.remove(b'/');

/// It has no `Debug`, because its query may hold a signature.
#[derive(Clone)]
pub(crate) struct Request {
    method: Method,
    /// Escaped, and relative to the container.
    path: String,
    query: Vec<String>,
    headers: Vec<(String, String)>,
}

impl Request {
    pub(crate) const fn new(method: Method, path: String) -> Self {
        Self { method, path, query: Vec::new(), headers: Vec::new() }
    }

    pub(crate) fn query(mut self, name: &str, value: impl Display) -> Self {
        self.query.push(format!("{name}={}", utf8_percent_encode(&value.to_string(), QUERY)));
        self
    }

    /// Like [`Request::query`], but leaves out an empty value.
    pub(crate) fn optional_query(self, name: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.query(name, value) }
    }

    /// Adds a header unless its value is empty.
    pub(crate) fn header(mut self, name: &str, value: impl Display) -> Self {
        self.headers.extend(Some((name.to_owned(), value.to_string())).filter(|(_, value)| !value.is_empty()));
        self
    }

    /// Adds headers, including those with an empty value.
    pub(crate) fn headers(mut self, headers: impl Iterator<Item = (String, String)>) -> Self {
        self.headers.extend(headers);
        self
    }

    /// Sets the content type in the header `name`. Collapses runs of spaces, as signatures do.
    pub(crate) fn content_type(self, name: &str, value: &str) -> Self {
        self.header(name, value.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "))
    }

    /// Makes this a read of a range, which must not be empty, from the object with this ETag.
    pub(crate) fn reading(self, etag: &str, bytes: &Range<u64>) -> Self {
        self.header("if-match", quoted(etag)).header("range", format!("bytes={}-{}", bytes.start, bytes.end - 1))
    }

    /// Makes this a write that replaces only the object with this ETag, or that needs a free name.
    pub(crate) fn replacing(self, etag: Option<&str>) -> Self {
        match etag {
            Some(etag) => self.header("if-match", quoted(etag)),
            None => self.header("if-none-match", "*"),
        }
    }

    pub(crate) fn head(&self, base: &str) -> Result<Parts, OriginError> {
        let separator = if self.query.is_empty() { "" } else { "?" };
        let uri = format!("{base}{}{separator}{}", self.path, self.query.join("&"));
        let builder = http::Request::builder().method(&self.method).uri(uri);
        let request =
            self.headers.iter().fold(builder, |builder, (name, value)| builder.header(name, value.as_bytes())).body(());
        let invalid = |error| FailureKind::Refused.because(format!("cannot form a request to the origin: {error}"));
        Ok(request.map_err(invalid)?.into_parts().0)
    }
}

/// The path of an object, with a leading slash.
pub(crate) fn escape_path(prefix: &str, key: &str) -> String {
    format!("/{}{}", utf8_percent_encode(prefix, PATH), utf8_percent_encode(key, PATH))
}

/// Validates an endpoint and removes its trailing slash. The error does not repeat the text, which may hold a secret.
pub(crate) fn endpoint(text: &str, source: &str) -> Result<String, OriginError> {
    let is_http = text.parse::<Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    if is_http && !text.contains(['?', '#', '@']) {
        return Ok(text.trim_end_matches('/').to_owned());
    }
    Err(FailureKind::Refused.because(format!("{source} must be http[s]://HOST[:PORT][/PATH], without credentials")))
}

/// Listings and headers differ in their quotes, so this crate's ETags have none.
pub(crate) fn unquoted(etag: &str) -> &str {
    etag.trim_start_matches("W/").trim_matches('"')
}

pub(crate) fn quoted(etag: &str) -> String {
    format!("\"{etag}\"")
}

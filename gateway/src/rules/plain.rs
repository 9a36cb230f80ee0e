//! Brings the several ways to spell a request into one form.
//!
//! S3 allows the bucket in the host name or the path, and options in headers or the query. The *plain* form has the
//! bucket in the path and the options in headers. A request passes three stages:
//!
//! 1. The module `front` verifies the signature on the request as it was sent.
//! 2. The S3 library `s3s` parses a part of the plain form, and calls the matching operation.
//! 3. The operation, such as the gateway's `GetObject`, reads its remaining options from the whole plain form.
//!

use super::{
    digests::{Algorithm, encode},
    errors::{invalid, refuse},
    headers::{CONTENT_SHA256, text},
    query::Query,
};
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use s3s::S3Result;

/// The parameters of a presigned URL that belong to its signature.
const SIGNATURE: [&str; 7] = [
    "X-Amz-Algorithm",
    "X-Amz-Content-Sha256",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-Signature",
    "X-Amz-SignedHeaders",
];
/// The headers whose values the operations take from the input that `s3s` has parsed. The operations read all other
/// headers from `Plain`, so `s3s` does not get those.
const PARSED: [&str; 7] = [
    "content-length",
    "x-amz-copy-source",
    "x-amz-copy-source-range",
    "x-amz-max-parts",
    "x-amz-metadata-directive",
    "x-amz-object-attributes",
    "x-amz-part-number-marker",
];

/// A request with its bucket in the path and its options in headers, and without the parameters of a signature.
#[derive(Debug)]
pub(crate) struct Plain {
    /// Still percent-encoded.
    path: String,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
}

impl Plain {
    pub(crate) fn new(uri: &Uri, headers: &HeaderMap, domains: &Domains) -> S3Result<Self> {
        let path = match text(headers, "host")?.and_then(|host| domains.bucket(host)) {
            Some(bucket) => format!("/{bucket}{}", uri.path()),
            None => uri.path().to_owned(),
        };
        let mut query = Query::of(uri);
        query.retain(|name| !SIGNATURE.contains(&name));
        let mut headers = headers.clone();
        // Presigners move headers into the query, all of which is signed.
        for (name, value) in query.pairs().filter(|(name, value)| is_header(name) && !is_filler(&query, name, value)) {
            let unfit = || invalid(format!("the parameter {name:?} is no valid header, or differs from that header"));
            // A parameter must not become the header with the body's SHA-256. The body is verified only against the
            // header that was sent, so a hash from the query would go unchecked.
            let header = HeaderName::try_from(name).ok().filter(|it| it != CONTENT_SHA256).ok_or_else(unfit)?;
            let value = HeaderValue::from_bytes(value.trim().as_bytes()).map_err(|_| unfit())?;
            if headers.try_insert(header, value.clone()).map_err(|_| unfit())?.is_some_and(|sent| sent != value) {
                return Err(unfit());
            }
        }
        query.retain(|name| !is_header(name));
        Ok(Self { path, query, headers })
    }

    pub(crate) fn has_key(&self) -> bool {
        self.path.trim_matches('/').contains('/')
    }

    /// The bucket and the key.
    pub(crate) fn object(&self) -> Option<(String, String)> {
        let path = percent_decode_str(&self.path).decode_utf8().ok()?;
        let (bucket, key) = path.strip_prefix('/')?.split_once('/')?;
        Some((bucket.to_owned(), key.to_owned()))
    }

    /// The part of the request that `s3s` gets to see. It lacks the parameters `response-*`, which override headers of
    /// the reply, because the gateway applies those itself.
    pub(crate) fn for_parser(&self) -> S3Result<(Uri, HeaderMap)> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let query = query.extend_pairs(self.query.pairs().filter(|(name, _)| !name.starts_with("response-"))).finish();
        let uri = format!("{}{}{query}", self.path, if query.is_empty() { "" } else { "?" });
        let headers = self.headers.iter().filter(|(name, _)| PARSED.contains(&name.as_str()));
        let headers = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
        Ok((Uri::try_from(uri).map_err(|error| refuse(400, "InvalidURI", error))?, headers))
    }
}

fn is_header(parameter: &str) -> bool {
    let name = parameter.to_ascii_lowercase();
    name.starts_with("x-amz-") || name.starts_with("x-quarry-")
}

/// The JavaScript SDK presigns a put with the checksum of an empty body, because it does not know the real one.
fn is_filler(query: &Query, name: &str, value: &str) -> bool {
    query.get("x-amz-sdk-checksum-algorithm").is_some()
        && Algorithm::of_header(name).is_some_and(|algorithm| encode(&algorithm.digest(b"")) == value)
}

/// The domains under which the start of a host name is a bucket. The longest comes first.
#[derive(Debug)]
pub(crate) struct Domains(Vec<String>);

impl Domains {
    pub(crate) fn new(names: &[String]) -> Result<Self, String> {
        let is_valid = |name: &&String| is_host_name(name) && name.parse::<std::net::IpAddr>().is_err();
        if let Some(name) = names.iter().find(|name| !is_valid(name)) {
            return Err(format!("invalid domain {name:?}: expected a name such as s3.example.com, without a port"));
        }
        let mut names: Vec<_> = names.iter().map(|name| name.to_ascii_lowercase()).collect();
        names.sort_by_key(|name| std::cmp::Reverse(name.len()));
        Ok(Self(names))
    }

    /// `None` for a domain itself and for all other hosts, whose requests have the bucket in the path.
    fn bucket(&self, host: &str) -> Option<String> {
        let host = host.split(':').next()?.trim_end_matches('.').to_ascii_lowercase();
        let mut starts = self.0.iter().filter_map(|domain| host.strip_suffix(domain.as_str()));
        let bucket = starts.find(|start| start.is_empty() || start.ends_with('.'))?.strip_suffix('.')?;
        if is_host_name(bucket) { Some(bucket.to_owned()) } else { None }
    }
}

fn is_host_name(name: &str) -> bool {
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    name.split('.').all(|label| !label.is_empty() && label.bytes().all(is_letter))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};

    fn plain(uri: &str, sent: &[(&str, &str)]) -> S3Result<Plain> {
        let domains = Domains::new(&["example".to_owned(), "S3.example".to_owned()]).unwrap();
        Plain::new(&uri.parse().unwrap(), &headers(sent), &domains)
    }

    #[test]
    fn only_a_host_below_a_domain_names_a_bucket() {
        for (host, path) in [
            ("a.b.s3.example:9000", "/a.b/k"),
            ("A.example.", "/a/k"),
            ("s3.example", "/k"),
            ("anexample", "/k"),
            ("a/b.example", "/k"),
            ("[::1]:9000", "/k"),
        ] {
            assert_eq!(plain("/k", &[("host", host)]).unwrap().path, path, "{host}");
        }
        for domain in ["", "a:1", "http://a", ".a", "10.0.0.1"] {
            assert!(Domains::new(&[domain.to_owned()]).is_err(), "{domain}");
        }
    }

    #[test]
    fn parameters_become_headers_except_the_checksum_of_an_unknown_body() {
        let empty = "/b/k?X-Amz-Date=1&x-id=Put&X-Amz-Meta-A=b+c&x-amz-checksum-crc32=AAAAAA%3D%3D";
        let stated = plain(empty, &[]).unwrap();
        assert_eq!(stated.headers, headers(&[("x-amz-meta-a", "b c"), ("x-amz-checksum-crc32", "AAAAAA==")]));
        assert_eq!(stated.for_parser().unwrap().0, "/b/k?x-id=Put");
        let filled = plain(&format!("{empty}&x-amz-sdk-checksum-algorithm=CRC32"), &[]).unwrap();
        assert!(!filled.headers.contains_key("x-amz-checksum-crc32"));
        assert_eq!(plain("/b/k?X-Amz-Meta-A=K%C3%B6ln", &[]).unwrap().headers["x-amz-meta-a"], "Köln".as_bytes());
        assert_eq!(code(plain(empty, &[("x-amz-meta-a", "b c")])), "ok");
        assert_eq!(code(plain(empty, &[("x-amz-meta-a", "other")])), "InvalidArgument");
        assert_eq!(code(plain("/b/k?x-amz-meta-a=%0A1%0A2", &[])), "InvalidArgument");
    }
}

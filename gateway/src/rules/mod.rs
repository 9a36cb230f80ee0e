//! S3's decisions as pure functions: what a request asks for, and what the reply says.

pub(crate) mod attributes;
pub(crate) mod checksums;
pub(crate) mod conditions;
pub(crate) mod digests;
pub(crate) mod errors;
pub(crate) mod etag;
pub(crate) mod headers;
pub(crate) mod listing;
pub(crate) mod marker;
pub(crate) mod operations;
pub(crate) mod options;
pub(crate) mod parts;
pub(crate) mod plain;
pub(crate) mod query;
pub(crate) mod rclone;
pub(crate) mod visibility;
pub(crate) mod words;

#[cfg(test)]
pub(crate) mod testing {
    use http::{HeaderMap, HeaderName};
    use s3s::S3Result;

    pub(crate) fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap())).collect()
    }

    /// The code of an error, or `ok`.
    pub(crate) fn code<T>(result: S3Result<T>) -> String {
        result.map_or_else(|error| error.code().as_str().to_owned(), |_| "ok".to_owned())
    }
}

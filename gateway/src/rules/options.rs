//! Reads the `x-quarry-*` headers of a request.
//!
//! They carry the options that S3 lacks. A *host write* is a put whose bytes are in a file that the caller has attached
//! to its request on the Unix socket.

use super::{
    errors::invalid,
    headers::{number, text},
};
use http::HeaderMap;
use quarry_client::{ObjectOptions, UploadMode};
use s3s::S3Result;
use std::{ops::Range, time::Duration};

const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);

/// The options of a put, without the names of a marker. The client checks their ranges.
pub(crate) fn of_put(headers: &HeaderMap) -> S3Result<ObjectOptions> {
    let mut options = ObjectOptions::new();
    if let Some(copies) = number(headers, "x-quarry-copies")? {
        options = options.copies(copies);
    }
    if let Some(mode) = text(headers, "x-quarry-upload")? {
        options = options.upload(match mode {
            "auto" => UploadMode::Auto,
            "manual" => UploadMode::Manual,
            "never" => UploadMode::Never,
            _ => return Err(invalid("x-quarry-upload must be auto, manual or never")),
        });
    }
    if let Some(ms) = number(headers, "x-quarry-ttl-ms")? {
        options = options.ttl(Duration::from_millis(ms));
    }
    if let Some(wait) = wait(headers)? {
        options = options.wait_for_origin(wait);
    }
    Ok(options)
}

pub(crate) fn wait(headers: &HeaderMap) -> S3Result<Option<Duration>> {
    match number(headers, "x-quarry-wait-ms")?.map(Duration::from_millis) {
        Some(wait) if wait > WAIT_MAX => Err(invalid("x-quarry-wait-ms must be at most a day")),
        wait => Ok(wait),
    }
}

/// The range of the attached file, if the put is a host write.
pub(crate) fn host_range(headers: &HeaderMap) -> S3Result<Option<Range<u64>>> {
    match (number::<u64>(headers, "x-quarry-host-offset")?, number(headers, "x-quarry-host-length")?) {
        (None, None) => Ok(None),
        (Some(offset), Some(length)) if offset.checked_add(length).is_some() => Ok(Some(offset..offset + length)),
        _ => Err(invalid("x-quarry-host-offset and x-quarry-host-length together must name a range")),
    }
}

pub(crate) fn overwrite(headers: &HeaderMap) -> S3Result<bool> {
    text(headers, "x-quarry-overwrite")?
        .map_or(Ok(true), |text| text.parse().map_err(|_| invalid("x-quarry-overwrite must be true or false")))
}

pub(crate) fn has_any(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with("x-quarry-"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{code, headers};

    #[test]
    fn an_invalid_option_is_refused_instead_of_dropped() {
        for pair in [
            ("x-quarry-copies", "257"),
            ("x-quarry-upload", "Auto"),
            ("x-quarry-ttl-ms", "1h"),
            ("x-quarry-wait-ms", "86400001"),
        ] {
            assert_eq!(code(of_put(&headers(&[pair]))), "InvalidArgument", "{pair:?}");
        }
        let offset = ("x-quarry-host-offset", "2");
        assert_eq!(host_range(&headers(&[offset, ("x-quarry-host-length", "3")])).unwrap(), Some(2..5));
        assert!(host_range(&headers(&[offset, ("x-quarry-host-length", &u64::MAX.to_string())])).is_err());
        assert!(host_range(&headers(&[offset])).is_err());
    }
}

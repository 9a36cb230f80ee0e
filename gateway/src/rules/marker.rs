//! Reads the list of objects that a marker names.
//!
//! A put sends the list as URL-encoded pairs `KEY=ETAG`, in a header or at the start of its body.

use super::{
    errors::{failed, invalid},
    etag::{self, Md5},
    headers::{number, text},
};
use http::HeaderMap;
use quarry_client::{NAMED_MAX, ObjectKey, Version};
use s3s::S3Result;

/// The longest list: each byte of each key is escaped, and each ETag has escaped quotes.
const LIST_BYTES_MAX: u64 = NAMED_MAX as u64 * (3 * 512 + 58);

/// What an ETag says about a named object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tag {
    Version(Version),
    Md5(Md5),
}

pub(crate) type Names = Vec<(ObjectKey, Tag)>;

/// The list in `x-quarry-after`.
pub(crate) fn of_headers(headers: &HeaderMap) -> S3Result<Names> {
    parse(text(headers, "x-quarry-after")?.unwrap_or_default().as_bytes())
}

/// The length of the list at the start of the body. A header has no room for a long one.
pub(crate) fn length_in_body(headers: &HeaderMap) -> S3Result<Option<u64>> {
    match number(headers, "x-quarry-after-length")? {
        Some(_) if headers.contains_key("x-quarry-after") => {
            Err(invalid("x-quarry-after and x-quarry-after-length exclude each other"))
        }
        Some(length) if length > LIST_BYTES_MAX => Err(too_many()),
        length => Ok(length),
    }
}

pub(crate) fn parse(list: &[u8]) -> S3Result<Names> {
    let mut names = Vec::new();
    for (key, tag) in form_urlencoded::parse(list) {
        if names.len() == NAMED_MAX as usize {
            return Err(too_many());
        }
        let tag = etag::version(&tag).map(Tag::Version).or_else(|| etag::md5(&tag).map(Tag::Md5));
        let tag =
            tag.ok_or_else(|| invalid(format!("a marker needs the ETag that the put of {key:?} has returned")))?;
        names.push((ObjectKey::new(&*key).map_err(failed)?, tag));
    }
    Ok(names)
}

fn too_many() -> s3s::S3Error {
    invalid(format!("a marker names at most {NAMED_MAX} objects"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::code;

    #[test]
    fn a_list_has_up_to_100_000_etags_of_either_form() {
        let both = parse(format!("a+b=%22{}%22&c={}-1", "07".repeat(16), "07".repeat(24)).as_bytes()).unwrap();
        assert_eq!((both[0].0.as_str(), both[0].1), ("a b", Tag::Md5([7; 16])));
        assert!(matches!(both[1].1, Tag::Version(_)));
        let entry = format!("a={}&", "0".repeat(32));
        assert_eq!(code(parse(entry.repeat(100_001).as_bytes())), "InvalidArgument");
        assert_eq!(code(parse(b"a=1")), "InvalidArgument");
    }
}

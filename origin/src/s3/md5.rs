//! Stores an object's MD5 in the metadata of S3 during an upload, and checks it when a HEAD reads it back.

use crate::{Upload, common::stated_md5};
use quarry_wire::object::{Layout, METADATA_BYTES_MAX};

pub(super) const HEADER: &str = "x-amz-meta-quarry-md5";
/// S3 counts a name without its prefix.
const NAME_BYTES: usize = HEADER.len() - "x-amz-meta-".len();

/// `None` also if the user's pairs leave no room, because S3 would refuse the upload.
pub(super) fn header(upload: &Upload) -> Option<(String, String)> {
    let text = upload.md5_text()?;
    let fits = upload.metadata.bytes() + NAME_BYTES + text.len() <= METADATA_BYTES_MAX;
    if fits { Some((HEADER.to_owned(), text)) } else { None }
}

/// The MD5 in the header's `text`, if the ETag suits it. Another program may have copied the metadata to other bytes.
///
/// The metadata of a multipart upload are fixed before its ETag is known, so only its number of parts can be compared.
pub(super) fn confirmed(text: &str, etag: &str, length: u64) -> Option<[u8; 16]> {
    let md5 = stated_md5(text, length)?;
    let suits = match etag.rsplit_once('-') {
        Some((_, parts)) => parts.parse() == Ok(Layout::new(length)?.parts()),
        None => etag == hex::encode(md5),
    };
    suits.then_some(md5)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_md5_needs_its_length_and_a_suitable_etag() {
        let digits = "07".repeat(16);
        let found = |etag, length| confirmed(&format!("{digits}-15"), etag, length);
        assert_eq!([found(digits.as_str(), 15), found("ab-1", 15)], [Some([7; 16]); 2]);
        assert_eq!([found("ab", 15), found("ab-2", 15), found("ab-1", 5)], [None; 3]);
    }
}

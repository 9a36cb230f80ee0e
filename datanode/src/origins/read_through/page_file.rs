//! The bytes of a file of the origin cache.
//!
//! ```text
//! plain     = the page
//! encrypted = the page in encrypted parts of 256 KiB ‖ the tag of each part
//! ```
//!
//! The key and the salts are only in memory, like the index. Parts let a write encrypt without a copy of the page.

use crate::journal;
use quarry_encryption::{DataKey, Salt, TAG_BYTES};
use std::io::{self, Read, Write};

const PART_BYTES: usize = 256 << 10;

/// Writes a page. Returns its salt if there is a `key`.
pub(super) fn write(mut file: impl Write, key: Option<&DataKey>, page: &[u8]) -> io::Result<Option<Salt>> {
    let Some(key) = key else { return file.write_all(page).map(|()| None) };
    let mut encryptor = key.encryptor();
    let mut part = Vec::new();
    let mut tags = Vec::new();
    for plain in page.chunks(PART_BYTES) {
        plain.clone_into(&mut part);
        tags.extend(encryptor.encrypt(&[], &mut part));
        file.write_all(&part)?;
    }
    file.write_all(&tags).map(|()| Some(encryptor.salt()))
}

/// Reads a page of `bytes` into the empty `page`. Returns whether it matches its tags, or else `crc`.
pub(super) fn read(
    mut file: impl Read,
    key: Option<(&DataKey, Salt)>,
    bytes: u64,
    crc: u32,
    page: &mut Vec<u8>,
) -> bool {
    if !file.by_ref().take(bytes).read_to_end(page).is_ok_and(|read| read as u64 == bytes) {
        return false;
    }
    let Some((key, salt)) = key else { return journal::checksum(page) == crc };
    let decryptor = key.decryptor(&salt);
    let mut tags = vec![[0; TAG_BYTES]; page.len().div_ceil(PART_BYTES)];
    file.read_exact(tags.as_flattened_mut()).is_ok()
        && (page.chunks_mut(PART_BYTES).zip(&tags).zip(0..))
            .all(|((part, tag), number)| decryptor.decrypt(number, &[], part, tag).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_page_is_read_back_unless_its_file_is_altered_or_cut() {
        let (key, page) = (DataKey::generate(), b"weights!".repeat(PART_BYTES / 8 + 1));
        let mut file = Vec::new();
        let salt = write(&mut file, Some(&key), &page).unwrap().unwrap();
        assert!(file.chunks(8).all(|bytes| bytes != b"weights!"));
        let read_back = |file: &[u8]| {
            let mut found = Vec::new();
            read(file, Some((&key, salt)), page.len() as u64, 0, &mut found).then_some(found)
        };
        assert!(read_back(&file).as_ref() == Some(&page));
        for place in [0, PART_BYTES, page.len(), file.len() - 1] {
            let mut altered = file.clone();
            altered[place] ^= 1;
            assert!(read_back(&altered).is_none() && read_back(&file[..place]).is_none(), "{place}");
        }
    }
}

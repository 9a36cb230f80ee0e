//! The layout of a key store's file.
//!
//! ```text
//! file = copy ‖ copy
//! copy = magic "QRYK" ‖ format u32 ‖ count u32 ‖ wrapped keys, oldest first ‖ zeros ‖ CRC-32C     (4 KiB)
//! ```
//!
//! All of a node's data depends on this file, so it has two equal copies in different blocks.

use crate::{KeyError, WRAPPED_KEY_BYTES, WrappedKey};

/// The greatest number of data keys in one file.
pub(crate) const KEYS_MAX: usize = 32;
const MAGIC: &[u8; 4] = b"QRYK";
const FORMAT: u32 = 1;
const COPY_BYTES: usize = 4096;
const _: () = assert!(12 + KEYS_MAX * WRAPPED_KEY_BYTES + 4 <= COPY_BYTES);

pub(crate) fn encode(keys: &[WrappedKey]) -> Vec<u8> {
    assert!((1..=KEYS_MAX).contains(&keys.len()));
    let count = u32::try_from(keys.len()).expect("at most KEYS_MAX");
    let mut copy = [MAGIC, &FORMAT.to_le_bytes(), &count.to_le_bytes(), keys.as_flattened()].concat();
    copy.resize(COPY_BYTES - 4, 0);
    copy.extend(crc32c::crc32c(&copy).to_le_bytes());
    copy.repeat(2)
}

/// Whether the file needs no rewrite.
pub(crate) fn has_both_copies(file: &[u8]) -> bool {
    file.len() == 2 * COPY_BYTES && file[..COPY_BYTES] == file[COPY_BYTES..]
}

/// The keys of the first intact copy; at least one.
pub(crate) fn decode(file: &[u8], place: &str) -> Result<Vec<WrappedKey>, KeyError> {
    let damaged = || KeyError::Damaged(place.to_owned());
    let body = file.chunks_exact(COPY_BYTES).find_map(intact_body).ok_or_else(damaged)?;
    let (format, body) = split_u32(body).ok_or_else(damaged)?;
    if format != FORMAT {
        return Err(KeyError::UnknownFormat { place: place.to_owned(), found: format, supported: FORMAT });
    }
    let (count, body) = split_u32(body).ok_or_else(damaged)?;
    let keys = body.as_chunks().0.get(..count as usize);
    Ok(keys.filter(|keys| (1..=KEYS_MAX).contains(&keys.len())).ok_or_else(damaged)?.to_vec())
}

fn intact_body(copy: &[u8]) -> Option<&[u8]> {
    let (covered, crc) = copy.split_last_chunk()?;
    covered.strip_prefix(MAGIC).filter(|_| crc32c::crc32c(covered) == u32::from_le_bytes(*crc))
}

fn split_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    bytes.split_first_chunk().map(|(number, rest)| (u32::from_le_bytes(*number), rest))
}

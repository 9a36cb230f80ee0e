//! The layout of a key store's file.
//!
//! ```text
//! file = copy ‖ copy
//! copy = magic "QRYK" ‖ format u32 ‖ count u32 ‖ wrapped keys, oldest first ‖ retired ‖ zeros ‖ CRC-32C     (4 KiB)
//! retired = count u32 ‖ ids of the master keys that wrapped the file before, oldest first
//! ```
//!
//! All of a node's data depends on this file, so it has two equal copies in different blocks. Older builds
//! ignore `retired` and write zeros there.

use crate::{KeyError, MasterKeyId, WRAPPED_KEY_BYTES, WrappedKey, master_key::ID_BYTES};

/// The greatest number of data keys in one file.
pub(crate) const KEYS_MAX: usize = 32;
/// The file remembers this many retired master keys, the latest ones.
const RETIRED_MAX: usize = 128;
const MAGIC: &[u8; 4] = b"QRYK";
const FORMAT: u32 = 1;
const COPY_BYTES: usize = 4096;
const _: () = assert!(12 + KEYS_MAX * WRAPPED_KEY_BYTES + 4 + RETIRED_MAX * ID_BYTES + 4 <= COPY_BYTES);

/// What the file holds.
pub(crate) struct Contents {
    /// At least one.
    pub(crate) keys: Vec<WrappedKey>,
    pub(crate) retired: Vec<MasterKeyId>,
}

pub(crate) fn encode(keys: &[WrappedKey], retired: &[MasterKeyId]) -> Vec<u8> {
    assert!((1..=KEYS_MAX).contains(&keys.len()));
    let count = u32::try_from(keys.len()).expect("at most KEYS_MAX");
    let mut copy = [MAGIC, &FORMAT.to_le_bytes(), &count.to_le_bytes(), keys.as_flattened()].concat();
    let retired = &retired[retired.len().saturating_sub(RETIRED_MAX)..];
    copy.extend(u32::try_from(retired.len()).expect("at most RETIRED_MAX").to_le_bytes());
    copy.extend(retired.iter().flat_map(|id| id.0));
    copy.resize(COPY_BYTES - 4, 0);
    copy.extend(crc32c::crc32c(&copy).to_le_bytes());
    copy.repeat(2)
}

/// Whether the file needs no rewrite.
pub(crate) fn has_both_copies(file: &[u8]) -> bool {
    file.len() == 2 * COPY_BYTES && file[..COPY_BYTES] == file[COPY_BYTES..]
}

/// Reads the first intact copy.
pub(crate) fn decode(file: &[u8], place: &str) -> Result<Contents, KeyError> {
    let damaged = || KeyError::Damaged(place.to_owned());
    let body = file.as_chunks::<COPY_BYTES>().0.iter().find_map(|copy| intact_body(copy)).ok_or_else(damaged)?;
    let (format, body) = split_u32(body).ok_or_else(damaged)?;
    if format != FORMAT {
        return Err(KeyError::UnknownFormat { place: place.to_owned(), found: format, supported: FORMAT });
    }
    let (count, body) = split_u32(body).ok_or_else(damaged)?;
    let keys = body.as_chunks().0.get(..count as usize);
    let keys = keys.filter(|keys| (1..=KEYS_MAX).contains(&keys.len())).ok_or_else(damaged)?.to_vec();
    let (count, body) = split_u32(&body[keys.len() * WRAPPED_KEY_BYTES..]).ok_or_else(damaged)?;
    let retired = body.as_chunks().0.get(..count as usize).ok_or_else(damaged)?;
    Ok(Contents { keys, retired: retired.iter().copied().map(MasterKeyId).collect() })
}

fn intact_body(copy: &[u8]) -> Option<&[u8]> {
    let (covered, crc) = copy.split_last_chunk()?;
    if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
        return None;
    }
    covered.strip_prefix(MAGIC)
}

fn split_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    bytes.split_first_chunk().map(|(number, rest)| (u32::from_le_bytes(*number), rest))
}

//! The checksum of a whole object: the CRC-32C of its bytes, computed from the CRCs of its pages.

use super::layout::PAGE_PAYLOAD_BYTES;
use std::{array, sync::LazyLock};

/// The effect of one more full page on each bit of a CRC. The library derives it anew in every call, which takes too
/// long for the 262,401 pages of the largest object.
static PAGE_SHIFT: LazyLock<[u32; 32]> = LazyLock::new(|| array::from_fn(|bit| shift(1 << bit, PAGE_PAYLOAD_BYTES)));

/// The CRC-32C of the pages appended so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Checksum(pub u32);

impl Checksum {
    /// Appends a page of `bytes` bytes, whose own CRC-32C is `crc`.
    #[must_use]
    pub fn append(self, crc: u32, bytes: u64) -> Self {
        let shifted = if bytes == PAGE_PAYLOAD_BYTES {
            (0..32).filter(|bit| self.0 >> bit & 1 == 1).fold(0, |sum, bit| sum ^ PAGE_SHIFT[bit])
        } else {
            shift(self.0, bytes)
        };
        Self(shifted ^ crc)
    }
}

fn shift(crc: u32, bytes: u64) -> u32 {
    if crc == 0 {
        return 0;
    }
    crc32c::crc32c_combine(crc, 0, usize::try_from(bytes).expect("a page fits in memory"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_add_up_to_the_crc_of_the_whole() {
        let page = usize::try_from(PAGE_PAYLOAD_BYTES).unwrap();
        let bytes: Vec<u8> = (0..251).cycle().take(2 * page + 77).collect();
        let append = |sum: Checksum, page: &[u8]| sum.append(crc32c::crc32c(page), page.len() as u64);
        assert_eq!(bytes.chunks(page).fold(Checksum::default(), append).0, crc32c::crc32c(&bytes));
    }
}

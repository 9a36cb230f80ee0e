//! The checksum of a whole object: the CRC-32C of its bytes, computed from the CRCs of its pages.
//!
//! A CRC is a polynomial. The CRC of A followed by B is that of A times x^(8 * the length of B), XORed with that of B.
//! This file calls that multiplication a *shift*.

use super::layout::PAGE_PAYLOAD_BYTES;

/// The polynomial of CRC-32C. Here as in a CRC, the highest bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The factors that append 2^i zero bytes. `crc32c` derives them anew in every call, which takes too long for the
/// 262,401 pages of the largest object, or for 10,000 parts.
const SHIFTS: [u32; 64] = {
    let mut shifts = [1 << (31 - 8); 64];
    let mut bit = 1;
    while bit < 64 {
        shifts[bit] = multiply(shifts[bit - 1], shifts[bit - 1]);
        bit += 1;
    }
    shifts
};
const PAGE_SHIFT: u32 = shift(1 << 31, PAGE_PAYLOAD_BYTES);

/// The CRC-32C of the pages appended so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Checksum(pub u32);

impl Checksum {
    /// Appends a page or part of `bytes` bytes, whose own CRC-32C is `crc`.
    #[must_use]
    pub const fn append(self, crc: u32, bytes: u64) -> Self {
        let shifted = if bytes == PAGE_PAYLOAD_BYTES { multiply(self.0, PAGE_SHIFT) } else { shift(self.0, bytes) };
        Self(shifted ^ crc)
    }
}

/// Shifts `crc` by `bytes` bytes, with one multiplication for each set bit of `bytes`.
const fn shift(mut crc: u32, mut bytes: u64) -> u32 {
    while bytes != 0 {
        crc = multiply(crc, SHIFTS[bytes.trailing_zeros() as usize]);
        bytes &= bytes - 1;
    }
    crc
}

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
const fn multiply(mut one: u32, mut other: u32) -> u32 {
    let mut product = 0;
    while one != 0 {
        product ^= other * (one >> 31);
        one <<= 1;
        other = (other >> 1) ^ (POLYNOMIAL * (other & 1));
    }
    product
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

    #[test]
    fn a_piece_of_any_length_is_appended_as_the_library_does_it() {
        for bytes in [1, 2, 77, 8 << 20, usize::try_from(PAGE_PAYLOAD_BYTES).unwrap(), (1 << 40) - 1] {
            let expected = crc32c::crc32c_combine(0x9e37_79b9, 0x7f4a_7c15, bytes);
            assert_eq!(Checksum(0x9e37_79b9).append(0x7f4a_7c15, bytes as u64).0, expected, "{bytes}");
        }
    }
}

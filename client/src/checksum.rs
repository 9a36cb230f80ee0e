//! CRC-32C of frame payloads.
//!
//! Checksumming touches every byte, so a payload that must also be copied is copied in the same pass.

use crc_fast::{CrcAlgorithm, Digest};

/// Chunk size for copying, small enough that a chunk stays in the L1 cache between copy and checksum.
const PIECE_BYTES: usize = 16 << 10;

pub(crate) fn of(bytes: &[u8]) -> u32 {
    narrow(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes))
}

/// Copies `from` to `to`, which must have the same length, and returns the checksum of the copy.
pub(crate) fn copied(from: &[u8], to: &mut [u8]) -> u32 {
    assert_eq!(from.len(), to.len(), "source and destination must have the same length");
    if from.len() <= PIECE_BYTES {
        to.copy_from_slice(from);
        return of(to);
    }
    let mut sum = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for (from, to) in from.chunks(PIECE_BYTES).zip(to.chunks_mut(PIECE_BYTES)) {
        to.copy_from_slice(from);
        sum.update(to);
    }
    narrow(sum.finalize())
}

fn narrow(sum: u64) -> u32 {
    u32::try_from(sum).expect("a CRC-32 has 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_checksum_matches_the_standard_check_value() {
        assert_eq!(of(b"123456789"), 0xe306_9283);
        assert_eq!(of(b""), 0);
    }

    proptest! {
        #[test]
        fn checksums_match_the_reference_implementation(
            bytes in proptest::collection::vec(any::<u8>(), 0..3 * PIECE_BYTES),
            start in 0_usize..64,
        ) {
            let bytes = &bytes[start.min(bytes.len())..];
            let mut copy = vec![0; bytes.len()];
            prop_assert_eq!(of(bytes), crc32c::crc32c(bytes));
            prop_assert_eq!(copied(bytes, &mut copy), crc32c::crc32c(bytes));
            prop_assert_eq!(bytes, &copy[..]);
        }
    }
}

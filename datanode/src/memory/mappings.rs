//! Maps the memory of a node on an RDMA card where its earlier processes did not (*No repeated keys*).
//!
//! A restarted node does not know which ports and keys it has issued. But peers of a card name memory by its virtual
//! address, so their old keys reach nothing at a new one. The file `mapping` says where the next process begins:
//!
//! ```text
//! file = magic "QRYV" ‖ version u32 ‖ address u64 ‖ CRC-32C
//! ```

use crate::{entropy, folder::disk};
use quarry_fabric::{FabricError, Memory};
use std::{ops::Range, path::Path, sync::Arc};

const FILE: &str = "mapping";
/// The magic and version 1.
const HEAD: &[u8; 8] = b"QRYV\x01\0\0\0";
/// Addresses that Linux leaves unused: it puts programs, heaps and other mappings above them.
const SPACE: Range<u64> = 16 << 40..80 << 40;
/// The size of a huge page.
const ALIGN: u64 = 2 << 20;

/// Allocates memory of each of `sizes`. Blocks. Without a usable file, the addresses are random.
pub(crate) fn allocate(data_dir: &Path, sizes: &[usize]) -> Result<Vec<Arc<Memory>>, FabricError> {
    let span = |bytes: usize| (bytes as u64).next_multiple_of(ALIGN);
    let mut next = reserve(&data_dir.join(FILE), sizes.iter().copied().map(span).sum());
    let mut memories = Vec::with_capacity(sizes.len());
    for &bytes in sizes {
        let memory = Memory::allocate_at(usize::try_from(next).unwrap_or(0), bytes)?;
        if memory.address() as u64 != next {
            tracing::warn!("the kernel chose the address of a region, so it may equal that of an earlier process");
        }
        memories.push(memory);
        next += span(bytes);
    }
    Ok(memories)
}

/// Returns the start of `bytes` addresses, once the file says that they are used.
fn reserve(path: &Path, bytes: u64) -> u64 {
    let random = || SPACE.start + entropy::key() % (SPACE.end - SPACE.start) / ALIGN * ALIGN;
    let fitted = |start: u64| if start + bytes <= SPACE.end { start } else { SPACE.start };
    let recorded = disk::read(path).ok().flatten().and_then(|file| decode(&file));
    let start = fitted(recorded.unwrap_or_else(random));
    match disk::replace(path, &encode(start + bytes)) {
        Ok(()) => start,
        Err(error) => {
            tracing::warn!(%error, "the address of the node's memory is not saved, so a random one is used");
            fitted(random())
        }
    }
}

fn encode(address: u64) -> Vec<u8> {
    let mut bytes = [*HEAD, address.to_le_bytes()].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let address = u64::from_le_bytes(*bytes.strip_prefix(HEAD)?.first_chunk()?);
    (bytes == encode(address) && (SPACE.start..=SPACE.end).contains(&address)).then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_start_continues_where_the_last_ended_and_wraps_at_the_end_of_the_space() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        assert!(SPACE.contains(&reserve(&path, ALIGN)), "without a file");
        disk::replace(&path, &encode(SPACE.end - 3 * ALIGN)).unwrap();
        let starts = [2, 1, 2, 1].map(|pages| reserve(&path, pages * ALIGN));
        assert_eq!(starts, [SPACE.end - 3 * ALIGN, SPACE.end - ALIGN, SPACE.start, SPACE.start + 2 * ALIGN]);
    }

    #[test]
    fn any_damage_of_the_file_is_noticed() {
        let file = encode(SPACE.start);
        assert_eq!((decode(&file), decode(&encode(0))), (Some(SPACE.start), None));
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert_eq!((decode(&damaged), decode(&file[..at])), (None, None));
        }
    }
}

//! The manifest of a KV-cache block, which names the values that hold the block's parts.
//!
//! ```text
//! manifest = ID (16) ‖ number of parts (4, little-endian) ‖ "KVM"
//! ID       = the group's tag (6), if any ‖ SHA-256(head key ‖ clock (8, little-endian) ‖ writer ID), cut to 16 bytes
//! part key = "kv1/" ‖ ID in hex ‖ "/" ‖ part number in decimal
//! ```
//!
//! The clock and the writer ID are the manifest's own version. A reader can therefore [derive](Manifest::derive) the
//! manifest from its descriptor, without reading it. Up to release 0.2.0, the rest of an ID after its tag was random.

use crate::{key::Key, version::Version};
use sha2::{Digest as _, Sha256};
use std::{collections::BTreeMap, sync::LazyLock};

/// The length of an encoded manifest.
pub const MANIFEST_BYTES: u64 = 23;
/// The most parts of one block.
pub const PARTS_MAX: u32 = 4096;
const MAGIC: &[u8] = b"KVM";

/// The start of the IDs of one group of blocks.
pub type GroupTag = [u8; 6];

/// Finds the number of parts from a manifest's CRC. The key is that CRC, XORed with the CRC of the same manifest with
/// zero parts. CRC-32C is linear, so the ID cancels out, and one table serves all manifests.
static PARTS_BY_CRC_CHANGE: LazyLock<BTreeMap<u32, u32>> = LazyLock::new(|| {
    let crc = |parts| Manifest { id: [0; 16], parts }.crc();
    (1..=PARTS_MAX).map(|parts| (crc(parts) ^ crc(0), parts)).collect()
});

/// See the [module](self).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Manifest {
    id: [u8; 16],
    parts: u32,
}

impl Manifest {
    /// The manifest to store under `head` in `version`. Two stores must never share a version: their parts would mix.
    #[must_use]
    pub fn new(head: &Key, version: Version, group: Option<GroupTag>, parts: u32) -> Self {
        let hash = Sha256::new().chain_update(head).chain_update(version.clock.0.to_le_bytes());
        let digest = hash.chain_update(version.writer.0).finalize();
        let mut id = [0; 16];
        for (byte, source) in id.iter_mut().zip(group.into_iter().flatten().chain(digest)) {
            *byte = source;
        }
        Self { id, parts }
    }

    /// The manifest that [`Self::new`] makes for this value, if one has its `crc`.
    ///
    /// One in a million manifests with another ID has such a CRC by chance. No part of the result then exists.
    #[must_use]
    pub fn derive(head: &Key, version: Version, group: Option<GroupTag>, crc: u32) -> Option<Self> {
        let empty = Self::new(head, version, group, 0);
        Some(Self { parts: *PARTS_BY_CRC_CHANGE.get(&(crc ^ empty.crc()))?, ..empty })
    }

    /// Returns `None` for bytes that are no manifest.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, parts) = bytes.strip_suffix(MAGIC)?.split_first_chunk()?;
        let parts = u32::from_le_bytes(parts.try_into().ok()?);
        (1..=PARTS_MAX).contains(&parts).then_some(Self { id: *id, parts })
    }

    /// The value of the head key.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        self.to_bytes().to_vec()
    }

    fn to_bytes(self) -> [u8; 23] {
        let mut bytes = [0; 23];
        bytes[..16].copy_from_slice(&self.id);
        bytes[16..20].copy_from_slice(&self.parts.to_le_bytes());
        bytes[20..].copy_from_slice(MAGIC);
        bytes
    }

    fn crc(self) -> u32 {
        crc32c::crc32c(&self.to_bytes())
    }

    /// The number of parts.
    #[must_use]
    pub const fn parts(self) -> usize {
        self.parts as usize
    }

    /// The keys of the parts, in order.
    pub fn part_keys(self) -> impl Iterator<Item = Key> {
        // A lookup makes thousands of keys, and `format!` would take longer than finding their values.
        let mut text = *b"kv1/................................/..........";
        hex::encode_to_slice(self.id, &mut text[4..36]).expect("an ID has 32 hex digits");
        (0..self.parts).map(move |part| {
            let end = 38 + part.checked_ilog10().unwrap_or(0) as usize;
            let mut rest = part as usize;
            for digit in text[37..end].iter_mut().rev() {
                *digit = b"0123456789"[rest % 10];
                rest /= 10;
            }
            Key::new(&text[..end]).expect("the key has under 50 bytes")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ids::WriterId, version::HybridClock};

    const VERSION: Version = Version { clock: HybridClock(9), writer: WriterId([1; 16]) };

    #[test]
    fn every_number_of_parts_is_derived_but_not_for_another_version_or_group() {
        let (head, group) = (Key::new("head").unwrap(), Some([7; 6]));
        for parts in 1..=PARTS_MAX {
            let manifest = Manifest::new(&head, VERSION, group, parts);
            assert_eq!(Manifest::decode(&manifest.encode()), Some(manifest));
            assert_eq!(Manifest::derive(&head, VERSION, group, manifest.crc()), Some(manifest));
            assert_eq!(Manifest::derive(&head, VERSION, None, manifest.crc()), None);
            assert_eq!(Manifest::derive(&head, Version::default(), group, manifest.crc()), None);
        }
    }

    #[test]
    fn the_keys_of_parts_never_change() {
        let manifest = Manifest::new(&Key::new("head").unwrap(), VERSION, Some([0, 1, 2, 3, 4, 5]), 11);
        assert_eq!(manifest.part_keys().last().unwrap().as_bytes(), b"kv1/00010203040530fb780991e961d1af11/10");
        for (part, key) in (Manifest { parts: PARTS_MAX, ..manifest }).part_keys().enumerate() {
            assert_eq!(key.to_string(), format!("kv1/00010203040530fb780991e961d1af11/{part}"));
        }
    }
}

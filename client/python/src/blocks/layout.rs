//! How a block is stored as values.
//!
//! A block of one part is the value of its *head* key. Any other block has a manifest there, which is written last.
//! Each writer names its parts with its own random ID, so a block never mixes the bytes of two writers.
//!
//! ```text
//! head key = "kv1/" ‖ first 16 bytes of SHA-256(the engine's key), in hex
//! part key = "kv1/" ‖ ID in hex ‖ "/" ‖ part number in decimal
//! manifest = ID (16) ‖ number of parts (4, little-endian) ‖ "KVM"
//! marker   = "kv1/cleared/" ‖ the group's tag in hex
//! ```
//!
//! A block of a *group* always has a manifest, and its ID starts with the group's tag: the first 6 bytes of the SHA-256
//! of the group's name. One listing therefore finds the parts of a group.
//!
//! The length tells a manifest from a block, so a block of exactly that length also gets a manifest.

use crate::{failure::Exception, memory::Exported};
use quarry_client::{Entropy as _, Key, SystemEntropy};
use sha2::{Digest as _, Sha256};

/// Larger parts would leave much of an extent unused: one of 64 MiB holds a single value of 32 MiB and its header.
const PART_BYTES: usize = 2 << 20;
const PARTS_MAX: u32 = 4096;
const MAGIC: &[u8] = b"KVM";
pub(super) const MANIFEST_BYTES: u64 = 23;
const TAG_BYTES: usize = 6;

/// The key and memory of a block to store or load.
pub(super) struct Block {
    pub(super) head: Key,
    pub(super) parts: Vec<Exported>,
}

impl Block {
    pub(super) fn new(head: Key, buffers: &[Exported]) -> Result<Self, Exception> {
        let parts: Vec<_> = buffers.iter().flat_map(|buffer| buffer.chunks(PART_BYTES)).collect();
        if !(1..=PARTS_MAX as usize).contains(&parts.len()) {
            let found = parts.len();
            return Err(Exception::invalid(format!(
                "a block needs 1 to {PARTS_MAX} parts of up to 2 MiB, found {found}"
            )));
        }
        Ok(Self { head, parts })
    }

    /// A manifest with a new ID, unless the block has no group and fits under its head key.
    pub(super) fn new_manifest(&self, group: Option<Group>) -> Option<Manifest> {
        if group.is_none() && matches!(&self.parts[..], [part] if part.len() as u64 != MANIFEST_BYTES) {
            return None;
        }
        let mut id = (u128::from(SystemEntropy.bits()) << 64 | u128::from(SystemEntropy.bits())).to_le_bytes();
        if let Some(Group(tag)) = group {
            id[..TAG_BYTES].copy_from_slice(&tag);
        }
        Some(Manifest { id, parts: self.parts.len().try_into().expect("`new` limits the parts") })
    }
}

/// Hashing admits keys of any length, and keeps them short enough for hundreds to share a pin.
pub(super) fn head_key(name: &[u8]) -> Key {
    key(&hex::encode(&Sha256::digest(name)[..16]))
}

fn key(suffix: &str) -> Key {
    Key::new(format!("kv1/{suffix}")).expect("the key has under 50 bytes")
}

/// Blocks that are cleared together, such as those of one model.
#[derive(Clone, Copy)]
pub(super) struct Group([u8; TAG_BYTES]);

impl Group {
    pub(super) fn new(name: &[u8]) -> Self {
        Self(*Sha256::digest(name).first_chunk().expect("a digest is longer than a tag"))
    }

    pub(super) fn part_prefix(self) -> Key {
        key(&hex::encode(self.0))
    }

    /// The key that exists once the group has been cleared.
    pub(super) fn marker_key(self) -> Key {
        key(&format!("cleared/{}", hex::encode(self.0)))
    }
}

#[derive(Clone, Copy)]
pub(super) struct Manifest {
    id: [u8; 16],
    parts: u32,
}

impl Manifest {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, parts) = bytes.strip_suffix(MAGIC)?.split_first_chunk()?;
        let parts = u32::from_le_bytes(parts.try_into().ok()?);
        (1..=PARTS_MAX).contains(&parts).then_some(Self { id: *id, parts })
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [&self.id[..], &self.parts.to_le_bytes(), MAGIC].concat()
    }

    pub(super) fn is_in(self, group: Group) -> bool {
        self.id.starts_with(&group.0)
    }

    pub(super) fn part_keys(self) -> Vec<Key> {
        let id = hex::encode(self.id);
        (0..self.parts).map(|part| key(&format!("{id}/{part}"))).collect()
    }
}

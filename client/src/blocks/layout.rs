//! How a block is stored as values.
//!
//! A block of one part is the value of its *head* key. Any other block has a manifest there, which is written last.
//! Each writer names its parts with an [ID](quarry_wire::manifest) of its own, so a block never mixes two writers.
//!
//! ```text
//! head key = "kv1/" ‖ first 16 bytes of SHA-256(the engine's key), in hex
//! marker   = "kv1/cleared/" ‖ the group's tag in hex
//! ```
//!
//! A block of a *group* always has a manifest, and its ID starts with the group's tag: the first 6 bytes of the SHA-256
//! of the group's name. One listing therefore finds the parts of a group.
//!
//! The length tells a manifest from a block, so a block of exactly that length also gets a manifest.
//!
//! The *marker* of a group is a value that exists once the group has been cleared (`clear.rs`).

use super::BlockError;
use crate::{Key, PutItem, Version};
use bytes::Bytes;
use quarry_wire::{
    limits::GROUP_MARKER_PREFIX,
    manifest::{GroupTag, MANIFEST_BYTES, Manifest, PARTS_MAX},
};
use sha2::{Digest as _, Sha256};

/// Larger buffers are stored in parts of this size. Larger parts would leave much of an extent unused: one of 64 MiB
/// holds a single value of 32 MiB and its header.
pub const PART_BYTES: usize = 2 << 20;

/// The key of a block. It is a hash of the engine's key, which may have any length.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct BlockKey(pub(super) Key);

impl BlockKey {
    /// The block that the engine calls `name`.
    pub fn new(name: impl AsRef<[u8]>) -> Self {
        Self(key(&hex::encode(&Sha256::digest(name)[..16])))
    }

    /// The key of the value that exists once the block is complete. A router can ask for it with
    /// [`exists_many`](crate::Namespace::exists_many), which neither locks the block nor counts as a use.
    #[must_use]
    pub const fn head(&self) -> &Key {
        &self.0
    }
}

/// Checks that buffers of these lengths can form a block.
///
/// # Errors
/// [`BlockError::Invalid`] unless they have 1 to 4,096 parts of up to [`PART_BYTES`].
pub fn check_block(lengths: impl IntoIterator<Item = usize>) -> Result<(), BlockError> {
    let found: usize = lengths.into_iter().map(|length| length.div_ceil(PART_BYTES)).sum();
    if (1..=PARTS_MAX as usize).contains(&found) {
        return Ok(());
    }
    Err(BlockError::Invalid { why: format!("a block needs 1 to {PARTS_MAX} parts of up to 2 MiB, found {found}") })
}

/// The values that store one block.
pub(super) struct Values {
    pub(super) head: PutItem,
    /// The version of the head, from which the keys of the parts follow.
    pub(super) version: Version,
    /// Absent if the block has no group and fits under its head key.
    pub(super) manifest: Option<Manifest>,
    pub(super) parts: Vec<PutItem>,
}

impl Values {
    /// `version` must be used for no other block.
    pub(super) fn new(
        BlockKey(head): BlockKey,
        version: Version,
        buffers: &[Bytes],
        group: Option<Group>,
    ) -> Result<Self, BlockError> {
        check_block(buffers.iter().map(Bytes::len))?;
        let mut parts = Vec::with_capacity(buffers.len());
        for buffer in buffers {
            parts.extend(buffer.chunks(PART_BYTES).map(|part| buffer.slice_ref(part)));
        }
        if let (None, [part]) = (group, &parts[..])
            && part.len() as u64 != MANIFEST_BYTES
        {
            return Ok(Self { head: PutItem::create(head, part.clone()), version, manifest: None, parts: Vec::new() });
        }
        let count = parts.len().try_into().expect("the parts were counted");
        let manifest = Manifest::new(&head, version, group.map(Group::tag), count);
        let parts = manifest.part_keys().zip(parts).map(|(key, bytes)| PutItem::create(key, bytes)).collect();
        Ok(Self { head: PutItem::create(head, manifest.encode()), version, manifest: Some(manifest), parts })
    }
}

fn key(suffix: &str) -> Key {
    Key::new(format!("kv1/{suffix}")).expect("the key has under 50 bytes")
}

/// Blocks that are cleared together, such as those of one model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Group(GroupTag);

impl Group {
    /// The group with this name. It is no part of the keys of its blocks.
    pub fn new(name: impl AsRef<[u8]>) -> Self {
        Self(*Sha256::digest(name).first_chunk().expect("a digest is longer than a tag"))
    }

    pub(super) const fn tag(self) -> GroupTag {
        self.0
    }

    pub(super) fn part_prefix(self) -> Key {
        key(&hex::encode(self.0))
    }

    /// The key that exists once the group has been cleared.
    pub(super) fn marker_key(self) -> Key {
        Key::new(format!("{GROUP_MARKER_PREFIX}{}", hex::encode(self.0))).expect("the key has 24 bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(lengths: &[usize], group: Option<Group>) -> Result<Values, BlockError> {
        Values::new(
            BlockKey::new("abc"),
            Version::default(),
            &Vec::from_iter(lengths.iter().map(|it| vec![0; *it].into())),
            group,
        )
    }

    #[test]
    fn the_stored_layout_never_changes() {
        let Values { head, parts, .. } = values(&[PART_BYTES + 1, 0, 5], Some(Group::new("abc"))).unwrap();
        assert_eq!(head.key.as_bytes(), b"kv1/ba7816bf8f01cfea414140de5dae2223");
        assert_eq!((&head.bytes[..6], &head.bytes[16..]), (&b"\xba\x78\x16\xbf\x8f\x01"[..], &b"\x03\0\0\0KVM"[..]));
        let named = Vec::from_iter(Manifest::decode(&head.bytes).unwrap().part_keys());
        assert_eq!(named[2].as_bytes(), format!("kv1/{}/2", hex::encode(&head.bytes[..16])).as_bytes());
        let written = Vec::from_iter(parts.iter().map(|part| (&part.key, part.bytes.len())));
        assert_eq!(written, [(&named[0], PART_BYTES), (&named[1], 1), (&named[2], 5)]);
    }

    #[test]
    fn only_a_single_part_that_no_manifest_resembles_is_stored_under_its_head() {
        let has_manifest = |lengths: &[usize]| values(lengths, None).unwrap().manifest.is_some();
        assert_eq!([&[22][..], &[PART_BYTES], &[23], &[1, 1]].map(has_manifest), [false, false, true, true]);
        assert!(values(&[0], None).is_err() && values(&[1; 4_097], None).is_err());
    }
}

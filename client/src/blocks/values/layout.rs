//! How a block is stored as values.
//!
//! A *whole* block is the value of its *head* key (`key.rs`). Any other block has a manifest there, which is written last.
//! Each writer names its parts with an [ID](quarry_wire::manifest) of its own, so a block never mixes two writers.
//! The ID starts with the tag of the block's group, so that a clear finds the parts.
//!
//! Writers may choose differently for one key. A reader tells a manifest from a whole block by its length.

use crate::{
    Key, PutItem, PutMode, Version,
    blocks::{BlockError, Group},
    write::Put,
};
use bytes::Bytes;
use quarry_wire::{
    limits::extent_bytes,
    manifest::{MANIFEST_BYTES, Manifest, PARTS_MAX},
};

/// Larger buffers are stored in parts of this size. Larger parts would leave much of an extent unused: one of 64 MiB
/// holds a single value of 32 MiB and its header.
pub const PART_BYTES: usize = 2 << 20;
/// Below this size, a block is stored as one value. The limit is lower in regions of under 1 GiB, and on congested links.
pub const WHOLE_BYTES: usize = 4 << 20;
/// Buffers are joined below this fraction of an extent, which bounds the space that is left over at its end. The fraction
/// itself is a common size, and the worst: with their headers, only 15 such values fit.
const EXTENT_DIVISOR: u64 = 16;

/// The size below which buffers are joined, given the smallest region and the limit of congested links.
pub(crate) fn whole_bytes_limit(region_bytes: u64, limit_kib: Option<usize>) -> usize {
    let by_extent = usize::try_from(extent_bytes(region_bytes) / EXTENT_DIVISOR).expect("an extent fits in memory");
    // A value must arrive within one budget, whereas parts can take several.
    let by_link = limit_kib.map_or(WHOLE_BYTES, |kib| kib << 10);
    WHOLE_BYTES.min(by_extent).min(by_link)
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
    Err(BlockError::Invalid { why: format!("a block needs 1 to {PARTS_MAX} fragments of up to 2 MiB, found {found}") })
}

/// The values that store one block.
pub(crate) struct Values {
    /// The keys of the parts follow from its version.
    pub(crate) head: Put,
    /// Absent for a whole block.
    pub(crate) manifest: Option<Manifest>,
    pub(crate) parts: Vec<PutItem>,
}

impl Values {
    /// `version` must be used for no other block.
    pub(crate) fn new(
        key: Key,
        version: Version,
        buffers: Vec<Bytes>,
        whole_bytes_limit: usize,
    ) -> Result<Self, BlockError> {
        check_block(buffers.iter().map(Bytes::len))?;
        let bytes: usize = buffers.iter().map(Bytes::len).sum();
        let count: usize = buffers.iter().map(|buffer| buffer.len().div_ceil(PART_BYTES)).sum();
        let may_be_whole = count == 1 || bytes < whole_bytes_limit;
        if may_be_whole && bytes as u64 != MANIFEST_BYTES {
            let head = Put { key, payload: buffers.into_iter().collect(), mode: PutMode::Create, version };
            return Ok(Self { head, manifest: None, parts: Vec::new() });
        }

        let tag = Some(Group::of(&key).tag());
        let manifest = Manifest::new(&key, version, tag, count.try_into().expect("the parts were counted"));
        let parts = buffers.iter().flat_map(|buffer| buffer.chunks(PART_BYTES).map(|part| buffer.slice_ref(part)));
        let parts = manifest.part_keys().zip(parts).map(|(key, bytes)| PutItem::create(key, bytes)).collect();
        Ok(Self { head: Put::new(PutItem::create(key, manifest.encode()), version), manifest: Some(manifest), parts })
    }

    /// The key and the length of each value.
    pub(crate) fn lengths(&self) -> impl Iterator<Item = (&Key, usize)> {
        self.parts.iter().map(|part| (&part.key, part.bytes.len())).chain([(&self.head.key, self.head.payload.len())])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::BlockKey;

    fn head() -> Key {
        BlockKey::in_group(Group::new("abc"), "block").head
    }

    fn values(lengths: &[usize], whole_bytes_limit: usize) -> Result<Values, BlockError> {
        let buffers = lengths.iter().map(|it| vec![0; *it].into()).collect();
        Values::new(head(), Version::default(), buffers, whole_bytes_limit)
    }

    #[test]
    fn the_stored_layout_never_changes() {
        let block = values(&[PART_BYTES + 1, 0, 5], PART_BYTES).unwrap();
        let manifest = block.head.payload.buffers().next().unwrap();
        assert_eq!((&manifest[..6], &manifest[16..]), (&b"\xba\x78\x16\xbf\x8f\x01"[..], &b"\x03\0\0\0KVM"[..]));
        let named = Vec::from_iter(Manifest::decode(manifest).unwrap().part_keys());
        assert_eq!(named[2].as_bytes(), format!("kv1/{}/2", hex::encode(&manifest[..16])).as_bytes());
        let written = Vec::from_iter(block.lengths());
        assert_eq!(written, [(&named[0], PART_BYTES), (&named[1], 1), (&named[2], 5), (&head(), 23)]);
    }

    #[test]
    fn a_block_is_whole_below_the_limit_or_with_one_part_unless_it_resembles_a_manifest() {
        let is_whole = |lengths: &[usize]| values(lengths, WHOLE_BYTES).unwrap().manifest.is_none();
        assert_eq!([&[22][..], &[23, 0, 1], &[WHOLE_BYTES - 1], &[1_000; 4_096]].map(is_whole), [true; 4]);
        assert_eq!([&[23][..], &[20, 3], &[WHOLE_BYTES]].map(is_whole), [false; 3]);
        assert!(values(&[PART_BYTES], 0).unwrap().manifest.is_none());
    }

    #[test]
    fn a_block_without_bytes_or_with_too_many_parts_is_refused() {
        assert!(values(&[0], WHOLE_BYTES).is_err() && values(&[1; 4_097], WHOLE_BYTES).is_err());
    }

    #[test]
    fn small_regions_and_congested_links_lower_the_size_of_whole_blocks() {
        assert_eq!([64 << 20, 1 << 30, 16 << 30].map(|it| whole_bytes_limit(it, None)), [256 << 10, 4 << 20, 4 << 20]);
        assert_eq!([512, 8_192].map(|kib| whole_bytes_limit(1 << 30, Some(kib))), [512 << 10, 4 << 20]);
    }
}

//! The caller's slices in one transfer, and where the bytes of a pack lie in them. No I/O.

use super::{
    error::WeightsError,
    layout::Layout,
    packs::Pack,
    region::{Region, Rows},
    tensor::Slice,
};
use std::{collections::BTreeMap, ops::Range};

/// The slices of each tensor of a layout that has any: their places in the caller's list, and their regions.
pub(super) struct Slices<'a>(BTreeMap<usize, Vec<(usize, &'a Region)>>);

/// The elements that one tile of a pack has in common with one slice.
pub(super) struct Overlap {
    /// The slice's place in the caller's list.
    pub(super) place: usize,
    /// The bytes of the tile in its pack.
    pub(super) tile: Range<usize>,
    rows: Rows,
}

impl<'a> Slices<'a> {
    /// Takes each slice with the size of its memory.
    pub(super) fn check(
        layout: &Layout,
        slices: impl Iterator<Item = (&'a Slice, usize)>,
    ) -> Result<Self, WeightsError> {
        let mut by_tensor: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (place, (slice, bytes)) in slices.enumerate() {
            by_tensor.entry(layout.index_of(slice, bytes)?).or_default().push((place, &slice.region));
        }
        Ok(Self(by_tensor))
    }

    /// The tensor and the region of each slice.
    pub(super) fn regions(&self) -> impl Iterator<Item = (usize, &Region)> {
        self.0.iter().flat_map(|(tensor, slices)| slices.iter().map(|(_, region)| (*tensor, *region)))
    }

    /// The overlaps of all slices with the tiles that have any of the `bytes` of `pack`, in the order of the tiles.
    pub(super) fn overlaps(&self, pack: &Pack, bytes: &Range<usize>) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        for (tensor, slices) in self.0.range(pack.tensors_at(bytes)) {
            overlaps.extend(slices.iter().filter_map(|(place, region)| Overlap::new(pack, *tensor, *place, region)));
        }
        overlaps
    }

    /// The overlap of a slice that has all of the tile of `tensor` in `pack`.
    pub(super) fn source(&self, pack: &Pack, tensor: usize) -> Option<Overlap> {
        let (place, region) = self.0.get(&tensor)?.iter().find(|(_, region)| region.contains(&pack.region))?;
        Overlap::new(pack, tensor, *place, region)
    }
}

impl Overlap {
    fn new(pack: &Pack, tensor: usize, place: usize, slice: &Region) -> Option<Self> {
        let rows = Rows::between(&pack.region, slice, pack.element_bytes)?;
        let start = (tensor - pack.tensors.start) * pack.tile_bytes();
        Some(Self { place, tile: start..start + pack.tile_bytes(), rows })
    }

    /// Calls `copy` for each row among the `bytes` of the pack, with its range in those and its offset in the slice.
    pub(super) fn for_each_row(&self, bytes: &Range<usize>, mut copy: impl FnMut(Range<usize>, usize)) {
        let first = bytes.start;
        self.rows.for_each(self.tile.start, bytes, &mut |row, offset| copy(row.start - first..row.end - first, offset));
    }
}

//! Rectangular parts of a tensor, and the rows that two of them have in common. No I/O.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The start and the end of an index range in each dimension. A scalar has no dimension, and one element.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Region(pub(super) Vec<(usize, usize)>);

impl Region {
    pub(super) fn whole(shape: &[usize]) -> Self {
        Self(shape.iter().map(|length| (0, *length)).collect())
    }

    pub(super) fn elements(&self) -> usize {
        self.0.iter().map(|(start, end)| end - start).product()
    }

    pub(super) fn lies_in(&self, shape: &[usize]) -> bool {
        self.0.len() == shape.len()
            && self.0.iter().zip(shape).all(|((start, end), length)| start <= end && end <= length)
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(one, other)| one.0.max(other.0) < one.1.min(other.1))
    }

    /// The elements of both, unless there are none.
    pub(super) fn intersection(&self, other: &Self) -> Option<Self> {
        let common = || self.0.iter().zip(&other.0).map(|(one, other)| (one.0.max(other.0), one.1.min(other.1)));
        if self.overlaps(other) { Some(Self(common().collect())) } else { None }
    }

    pub(super) fn contains(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(outer, inner)| outer.0 <= inner.0 && inner.1 <= outer.1)
    }

    /// Its range in the first dimension. A scalar has one row.
    pub(super) fn rows(&self) -> Range<usize> {
        self.0.first().map_or(0..1, |(start, end)| *start..*end)
    }

    /// This region with another range in one dimension.
    pub(super) fn with(&self, dimension: usize, range: Range<usize>) -> Self {
        let mut region = self.clone();
        region.0[dimension] = (range.start, range.end);
        region
    }
}

/// The elements that a tile and a slice have in common, as *rows* that are contiguous in the memory of both.
#[derive(Debug)]
pub(super) struct Rows {
    /// The offsets of the first row.
    first: Offsets,
    row_bytes: usize,
    /// How the rows repeat, from the innermost dimension outwards: a count, and the distance of two neighbours.
    repeats: Vec<(usize, Offsets)>,
}

/// A number of bytes in the memory of the tile, and the corresponding one in that of the slice.
#[derive(Clone, Copy, Debug)]
struct Offsets {
    tile: usize,
    slice: usize,
}

impl Rows {
    /// `None` if the regions do not overlap. The memory of each has its elements in C order.
    pub(super) fn between(tile: &Region, slice: &Region, element_bytes: usize) -> Option<Self> {
        let mut rows = Self { first: Offsets { tile: 0, slice: 0 }, row_bytes: element_bytes, repeats: Vec::new() };
        let mut stride = Offsets { tile: element_bytes, slice: element_bytes };
        for (tile, slice) in tile.0.iter().zip(&slice.0).rev() {
            let common = tile.0.max(slice.0)..tile.1.min(slice.1);
            if common.is_empty() {
                return None;
            }
            rows.first.tile += (common.start - tile.0) * stride.tile;
            rows.first.slice += (common.start - slice.0) * stride.slice;
            if rows.row_bytes == stride.tile && rows.row_bytes == stride.slice {
                rows.row_bytes *= common.len();
            } else if common.len() > 1 {
                rows.repeats.push((common.len(), stride));
            }
            stride = Offsets { tile: stride.tile * (tile.1 - tile.0), slice: stride.slice * (slice.1 - slice.0) };
        }
        Some(rows)
    }

    /// Calls `copy` with the range of each row in a pack whose tile begins at `tile_start`, and with its offset in the
    /// slice. The rows are clipped to the `bytes` of the pack, and the others cost no time.
    pub(super) fn for_each(&self, tile_start: usize, bytes: &Range<usize>, copy: &mut impl FnMut(Range<usize>, usize)) {
        self.visit(&self.repeats, Offsets { tile: tile_start + self.first.tile, ..self.first }, bytes, copy);
    }

    fn visit(
        &self,
        repeats: &[(usize, Offsets)],
        first: Offsets,
        bytes: &Range<usize>,
        copy: &mut impl FnMut(Range<usize>, usize),
    ) {
        let Some((&(count, stride), inner)) = repeats.split_last() else {
            let row = first.tile.max(bytes.start)..bytes.end.min(first.tile + self.row_bytes);
            if !row.is_empty() {
                let skipped = row.start - first.tile;
                copy(row, first.slice + skipped);
            }
            return;
        };
        let start = bytes.start.saturating_sub(first.tile) / stride.tile;
        let end = bytes.end.saturating_sub(first.tile).div_ceil(stride.tile).min(count);
        for index in start..end {
            let next = Offsets { tile: first.tile + index * stride.tile, slice: first.slice + index * stride.slice };
            self.visit(inner, next, bytes, copy);
        }
    }
}

/// Cuts `range` into `parts` ranges whose lengths differ by at most one, and leaves out the empty ones.
pub(super) fn cut(range: Range<usize>, parts: usize) -> impl Iterator<Item = Range<usize>> {
    let at = move |part: usize| range.start + range.len() * part / parts;
    (0..parts).map(move |part| at(part)..at(part + 1)).filter(|it| !it.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The elements of `region` in an array of 6 by 6 by 6, each of which holds its own index.
    fn numbered(region: &Region) -> Vec<u8> {
        let widen = |indexes: Vec<usize>, &(start, end): &(usize, usize)| {
            Vec::from_iter(indexes.into_iter().flat_map(|outer| (start..end).map(move |index| outer * 6 + index)))
        };
        region.0.iter().fold(vec![0], widen).into_iter().flat_map(|it| [u8::try_from(it).unwrap(), 255]).collect()
    }

    #[test]
    fn whole_rows_of_both_regions_are_one_copy() {
        let rows = Rows::between(&Region(vec![(2, 4), (0, 6)]), &Region::whole(&[6, 6]), 2).unwrap();
        let mut copies = Vec::new();
        rows.for_each(100, &(0..1000), &mut |row, offset| copies.push((row, offset)));
        assert_eq!(copies, [(100..124, 24)]);
    }

    proptest! {
        #[test]
        fn copies_in_parts_of_any_size_write_exactly_the_common_elements(
            ends in prop::collection::vec([0..4_usize, 4..7, 0..4, 3..7], 0..4),
            part_bytes in 1..100_usize,
        ) {
            let [tile, slice] = [0, 2].map(|at| Region(ends.iter().map(|it| (it[at], it[at + 1])).collect()));
            let pack = [vec![7; 5], numbered(&tile), vec![7; 5]].concat();
            let mut target = vec![0; 2 * slice.elements()];
            let rows = Rows::between(&tile, &slice, 2);
            prop_assert_eq!(rows.is_some(), tile.overlaps(&slice));
            for (rows, start) in rows.iter().flat_map(|rows| (0..pack.len()).step_by(part_bytes).map(move |it| (rows, it))) {
                rows.for_each(5, &(start..start + part_bytes), &mut |row, offset| {
                    assert!(start <= row.start && row.end <= start + part_bytes);
                    target[offset..offset + row.len()].copy_from_slice(&pack[row]);
                });
            }
            let mut expected = numbered(&slice);
            for element in expected.chunks_mut(2) {
                if !numbered(&tile).chunks(2).any(|it| *it == *element) {
                    element.fill(0);
                }
            }
            prop_assert_eq!(target, expected);
        }
    }
}

//! Rectangular parts of a tensor, and the copy of one between two arrays. No I/O.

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

    /// This region with another range in one dimension.
    pub(super) fn with(&self, dimension: usize, range: Range<usize>) -> Self {
        let mut region = self.clone();
        region.0[dimension] = (range.start, range.end);
        region
    }

    /// Copies this region from one array to another. Each is given with the region whose elements it has, in C order.
    pub(super) fn copy(&self, element_bytes: usize, from: (&Self, &[u8]), to: (&Self, &mut [u8])) {
        copy(&self.0, element_bytes, (&from.0.0, from.1), (&to.0.0, to.1));
    }
}

type Ranges<'a> = &'a [(usize, usize)];

fn copy(part: Ranges<'_>, element_bytes: usize, from: (Ranges<'_>, &[u8]), to: (Ranges<'_>, &mut [u8])) {
    let Some((&(start, end), inner)) = part.split_first() else { return to.1.copy_from_slice(from.1) };
    let row_bytes =
        |outer: Ranges<'_>| outer[1..].iter().map(|(start, end)| end - start).product::<usize>() * element_bytes;
    let (from_row, to_row) = (row_bytes(from.0), row_bytes(to.0));
    let source = &from.1[(start - from.0[0].0) * from_row..(end - from.0[0].0) * from_row];
    let target = &mut to.1[(start - to.0[0].0) * to_row..(end - to.0[0].0) * to_row];
    if inner == &from.0[1..] && inner == &to.0[1..] {
        return target.copy_from_slice(source);
    }
    let rows = source.chunks_exact(from_row).zip(target.chunks_exact_mut(to_row));
    if let [(left, right)] = inner {
        // Most tensors end here, with rows too short for a call each.
        let within = |outer: Ranges<'_>| (left - outer[1].0) * element_bytes..(right - outer[1].0) * element_bytes;
        let (read, written) = (within(from.0), within(to.0));
        rows.for_each(|(source, target)| target[written.clone()].copy_from_slice(&source[read.clone()]));
    } else {
        rows.for_each(|(source, target)| copy(inner, element_bytes, (&from.0[1..], source), (&to.0[1..], target)));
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

    proptest! {
        #[test]
        fn a_copy_writes_exactly_the_common_elements(ends in prop::collection::vec([0..3_usize, 3..7, 0..3, 3..7], 0..4)) {
            let [from, to] = [0, 2].map(|at| Region(ends.iter().map(|it| (it[at], it[at + 1])).collect()));
            if let Some(part) = from.intersection(&to) {
                let mut target = vec![0; 2 * to.elements()];
                part.copy(2, (&from, &numbered(&from)), (&to, &mut target));
                let written = target.chunks(2).zip(numbered(&to).chunks(2)).filter(|(got, _)| *got != [0, 0]).map(|(got, own)| {
                    assert_eq!(got, own);
                    got.to_vec()
                }).collect::<Vec<_>>();
                prop_assert_eq!(written.concat(), numbered(&part));
            }
        }
    }
}

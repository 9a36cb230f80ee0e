//! Cuts slices into parts along the version's packs, for a reader that passes them through a small buffer. No I/O.
//!
//! A pack has tiles of several layers. A reader that took one tensor after another would read each pack many times.

use super::{error::WeightsError, layout::Layout, packs::Pack, region::Region, tensor::Slice};
use std::collections::BTreeMap;

/// A part of one of the caller's slices.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Part {
    /// The place of the slice in the caller's list.
    pub place: usize,
    /// The part itself.
    pub slice: Slice,
}

/// The regions of one batch, by the place of their slice.
#[derive(Default)]
struct Batch {
    regions: BTreeMap<usize, Vec<Region>>,
    bytes: usize,
}

impl Layout {
    /// Returns batches of parts that cover each slice once. No two batches need the same pack. A batch has at most
    /// `bytes_max`, unless it needs only one pack.
    pub(super) fn parts(&self, slices: &[Slice], bytes_max: usize) -> Result<Vec<Vec<Part>>, WeightsError> {
        let mut places = vec![Vec::new(); self.tensors().len()];
        for (place, slice) in slices.iter().enumerate() {
            places[self.index_of(slice, slice.bytes()?)?].push(place);
        }
        let wanted = |pack: &Pack| {
            let places = places[pack.tensors.clone()].iter().flatten();
            Vec::from_iter(places.filter_map(|place| Some((*place, slices[*place].region.intersection(&pack.region)?))))
        };
        let bytes = |pack: &Pack| wanted(pack).iter().map(|(_, it)| it.elements() * pack.element_bytes).sum::<usize>();

        // A *band* is the packs with the same rows of the same tensors. Together their tiles are contiguous.
        let band = |pack: &Pack| (pack.tensors.start, pack.tensors.end, pack.region.0.first().copied());
        let mut packs = self.packs(None);
        packs.sort_by(|one, other| (band(one), &one.region).cmp(&(band(other), &other.region)));

        let mut batches = Vec::new();
        let mut batch = Batch::default();
        for packs in packs.chunk_by(|one, other| band(one) == band(other)) {
            let band_bytes: usize = packs.iter().map(bytes).sum();
            for (index, pack) in packs.iter().enumerate() {
                let pack_bytes = bytes(pack);
                if batch.bytes + if index == 0 { band_bytes } else { pack_bytes } > bytes_max {
                    batches.push(std::mem::take(&mut batch));
                }
                batch.bytes += pack_bytes;
                for (place, region) in wanted(pack) {
                    batch.add(place, region);
                }
            }
        }
        batches.push(batch);
        Ok(batches.into_iter().filter(|it| it.bytes > 0).map(|it| it.into_parts(slices)).collect())
    }
}

impl Batch {
    fn add(&mut self, place: usize, mut region: Region) {
        let regions = self.regions.entry(place).or_default();
        while let Some(both) = regions.last().and_then(|last| join(last, &region)) {
            regions.pop();
            region = both;
        }
        regions.push(region);
    }

    fn into_parts(self, slices: &[Slice]) -> Vec<Part> {
        let parts = |(place, regions): (usize, Vec<Region>)| {
            let part = move |region| Part { place, slice: Slice { tensor: slices[place].tensor.clone(), region } };
            regions.into_iter().map(part)
        };
        self.regions.into_iter().flat_map(parts).collect()
    }
}

/// The union of two regions, if `next` continues `first` in one dimension.
fn join(first: &Region, next: &Region) -> Option<Region> {
    let dimension = first.0.iter().zip(&next.0).position(|(one, other)| one != other)?;
    let ((start, middle), (_, end)) = (first.0[dimension], next.0[dimension]);
    if first.with(dimension, middle..end) == *next { Some(first.with(dimension, start..end)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weights::Tensor;
    use proptest::prelude::*;

    fn layers(count: usize, shape: &[usize]) -> Vec<Slice> {
        (0..count).map(|layer| Slice::whole(Tensor::new(format!("layers.{layer}.w"), "BF16", shape))).collect()
    }

    #[test]
    fn a_batch_that_fits_a_band_has_whole_rows() {
        let slices = layers(12, &[2048, 1024]);
        let batches = Layout::plan(std::slice::from_ref(&slices)).unwrap().parts(&slices, 16 << 20).unwrap();
        assert_eq!(batches.len(), 4);
        for (number, batch) in batches.iter().enumerate() {
            let rows = Region(vec![(512 * number, 512 * (number + 1)), (0, 1024)]);
            assert_eq!(Vec::from_iter(batch.iter().map(|it| &it.slice.region)), [&rows; 12]);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn the_parts_cover_each_slice_once_and_no_pack_is_read_twice(
            ends in prop::collection::vec((0..40_usize, 40..100_usize), 0..4),
            bytes_max in 1..400_000_usize,
        ) {
            let whole = layers(3, &vec![100; ends.len()]);
            let layout = Layout::plan(std::slice::from_ref(&whole)).unwrap();
            let slices = Vec::from_iter(whole.into_iter().map(|it| Slice { region: Region(ends.clone()), ..it }));
            let batches = layout.parts(&slices, bytes_max).unwrap();

            for (place, slice) in slices.iter().enumerate() {
                let parts = Vec::from_iter(batches.iter().flatten().filter(|it| it.place == place).map(|it| &it.slice.region));
                prop_assert_eq!(parts.iter().map(|it| it.elements()).sum::<usize>(), slice.region.elements());
                for (index, part) in parts.iter().enumerate() {
                    prop_assert_eq!(&slice.region.intersection(part).unwrap(), *part);
                    prop_assert!(!parts[..index].iter().any(|it| it.overlaps(part)));
                }
            }
            let needs = |batch: &[Part], pack: &Pack| {
                batch.iter().any(|it| pack.tensors.contains(&it.place) && it.slice.region.overlaps(&pack.region))
            };
            let packs = layout.packs(None);
            prop_assert!(packs.iter().all(|pack| batches.iter().filter(|it| needs(it, pack)).count() <= 1));
            for batch in &batches {
                let bytes: usize = batch.iter().map(|it| it.slice.bytes().unwrap()).sum();
                prop_assert!(bytes <= bytes_max || packs.iter().filter(|it| needs(batch, it)).count() == 1);
            }
        }
    }
}

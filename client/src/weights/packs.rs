//! Derives the values of a version from its manifest. Writers and readers must agree on this, so it is part of the format.
//! No I/O.
//!
//! The grid cuts a shard into *tiles*. A *pack* holds the same tile of consecutive tensors of a series, one after the other.
//! A rank that needs one tile of a pack therefore needs all, and never reads a part of a value.

use super::{
    layout::{Layout, Series},
    region::{Region, cut},
};
use std::ops::Range;

/// One value of a version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Pack {
    /// The numbers of its series, of its shard in that, and of itself in the shard.
    pub(super) numbers: [usize; 3],
    pub(super) tensors: Range<usize>,
    /// The tile of each tensor.
    pub(super) region: Region,
    pub(super) element_bytes: usize,
}

impl Pack {
    pub(super) fn tile_bytes(&self) -> usize {
        self.region.elements() * self.element_bytes
    }

    pub(super) fn bytes(&self) -> usize {
        self.tile_bytes() * self.tensors.len()
    }

    /// The tensors whose tiles have any of its `bytes`.
    pub(super) fn tensors_at(&self, bytes: &Range<usize>) -> Range<usize> {
        let (first, tile_bytes) = (self.tensors.start, self.tile_bytes());
        first + bytes.start / tile_bytes..first + bytes.end.div_ceil(tile_bytes)
    }
}

impl Layout {
    /// The packs that `rank` writes, or those of all ranks.
    pub(super) fn packs(&self, rank: Option<usize>) -> Vec<Pack> {
        (0..self.manifest.series.len()).flat_map(|number| self.packs_of_series(number, rank)).collect()
    }

    /// Like [`Self::packs`], for one series.
    pub(super) fn packs_of_series(&self, number: usize, rank: Option<usize>) -> Vec<Pack> {
        let mut packs = Vec::new();
        let series = &self.manifest.series[number];
        let shards = series.shards.iter().enumerate();
        for (shard, (_, region)) in shards.filter(|(_, (writer, _))| rank.is_none_or(|rank| rank == *writer)) {
            self.add_packs(series, [number, shard], region, &mut packs);
        }
        packs
    }

    fn add_packs(&self, series: &Series, [number, shard]: [usize; 2], region: &Region, packs: &mut Vec<Pack>) {
        let tensor = &self.tensors()[series.tensors.start];
        let element_bytes = tensor.element_bytes();
        let elements_max = self.manifest.pack_bytes / element_bytes;

        let mut tiles = vec![region.clone()];
        for (dimension, (length, cuts)) in tensor.shape.iter().zip(&series.cuts).enumerate() {
            let (start, end) = region.0[dimension];
            let clipped = cut(0..*length, *cuts).map(|cell| cell.start.max(start)..cell.end.min(end));
            let cells = Vec::from_iter(clipped.filter(|cell| !cell.is_empty()));
            tiles = tiles.iter().flat_map(|tile| cells.iter().map(|cell| tile.with(dimension, cell.clone()))).collect();
        }

        let first = packs.len();
        for region in tiles.into_iter().flat_map(|tile| split(tile, elements_max)) {
            let parts = series.tensors.len().div_ceil(elements_max / region.elements());
            for tensors in cut(series.tensors.clone(), parts) {
                let numbers = [number, shard, packs.len() - first];
                packs.push(Pack { numbers, tensors, region: region.clone(), element_bytes });
            }
        }
    }
}

/// Cuts a tile along its outermost dimensions until each part has at most `elements_max`.
fn split(tile: Region, elements_max: usize) -> Vec<Region> {
    let dimension = match tile.0.iter().position(|(start, end)| end - start > 1) {
        Some(outermost) if tile.elements() > elements_max => outermost,
        _ => return vec![tile],
    };
    let rows = tile.0[dimension].0..tile.0[dimension].1;
    let rows_max = (elements_max / (tile.elements() / rows.len())).max(1);
    let parts = cut(rows.clone(), rows.len().div_ceil(rows_max));
    parts.flat_map(|rows| split(tile.with(dimension, rows), elements_max)).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::weights::{Slice, Tensor};
    use proptest::prelude::*;

    /// A transformer with these parameters in each layer, as FSDP divides it among `ranks`.
    pub(in crate::weights) fn trained(layers: usize, parameters: &[(&str, &[usize])], ranks: usize) -> Layout {
        let tensors = Vec::from_iter((0..layers).flat_map(|layer| {
            parameters.iter().map(move |(name, shape)| Tensor::new(format!("layers.{layer}.{name}"), "BF16", *shape))
        }));
        let slice = |tensor: &Tensor, rank: usize| {
            if tensor.shape.is_empty() {
                return Slice::whole(tensor.clone());
            }
            let at = |rank: usize| (rank * tensor.shape[0].div_ceil(ranks)).min(tensor.shape[0]);
            Slice { region: Region::whole(&tensor.shape).with(0, at(rank)..at(rank + 1)), tensor: tensor.clone() }
        };
        Layout::plan(&Vec::from_iter((0..ranks).map(|rank| tensors.iter().map(|it| slice(it, rank)).collect())))
            .unwrap()
    }

    #[test]
    fn up_to_eight_ranks_read_only_their_slices_along_any_dimension() {
        for shape in [&[4096, 1024][..], &[16, 1536, 2048]] {
            let layout = trained(4, &[("gate_up_proj", shape)], 3);
            for (dimension, ranks) in (0..shape.len()).flat_map(|it| [1, 2, 4, 8].map(|ranks| (it, ranks))) {
                let wanted = Region::whole(shape).with(dimension, cut(0..shape[dimension], ranks).last().unwrap());
                let read: usize =
                    layout.packs(None).iter().filter(|it| it.region.overlaps(&wanted)).map(Pack::bytes).sum();
                assert_eq!(read, layout.bytes() / ranks);
            }
        }
    }

    #[test]
    fn the_packs_of_a_stored_version_never_change() {
        let packs = trained(5, &[("w", &[2048, 8192])], 3).packs(Some(1));
        let region = Region(vec![(1280, 1366), (7168, 8192)]);
        assert_eq!(packs.len(), 8 + 2 * 8 * 3 + 8);
        assert_eq!(packs.last(), Some(&Pack { numbers: [0, 1, 63], tensors: 0..5, region, element_bytes: 2 }));
    }

    /// The performance page has the figures that this prints.
    #[test]
    #[ignore = "plans a million slices"]
    fn a_model_of_a_trillion_parameters_from_1024_ranks_has_little_metadata() {
        let parameters: [(&str, &[usize]); 8] = [
            ("experts.gate_up_proj", &[1024, 1536, 7168]),
            ("experts.down_proj", &[1024, 7168, 768]),
            ("router", &[1024, 7168]),
            ("q_proj", &[8192, 7168]),
            ("k_proj", &[1024, 7168]),
            ("v_proj", &[1024, 7168]),
            ("o_proj", &[7168, 8192]),
            ("norm", &[7168]),
        ];
        let layout = trained(61, &parameters, 1024);
        let (bytes, manifest, packs) =
            (layout.bytes(), layout.encode(&crate::weights::Files::default()).len(), layout.packs(None).len());
        eprintln!(
            "{bytes} bytes, a manifest of {manifest} bytes, {packs} packs, {} of one rank",
            layout.packs(Some(0)).len()
        );
        assert!(bytes > 2 * 10_usize.pow(12) && manifest < 1 << 20 && packs < 300_000);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn packs_have_each_element_once_and_fit_their_limit(
            shape in prop::collection::vec(prop::sample::select(vec![1_usize, 3, 64, 331]), 1..4),
            layers in 1..4_usize,
            ranks in 1..5_usize,
        ) {
            let layout = trained(layers, &[("w", &shape)], ranks);
            let packs = layout.packs(None);
            prop_assert_eq!(packs.iter().map(Pack::bytes).sum::<usize>(), layout.bytes());
            prop_assert!(packs.iter().all(|pack| (1..=layout.manifest.pack_bytes).contains(&pack.bytes())));
            let of_first = Vec::from_iter(packs.iter().filter(|pack| pack.tensors.start == 0));
            for (index, pack) in of_first.iter().enumerate() {
                prop_assert!(of_first[..index].iter().all(|other| !other.region.overlaps(&pack.region)));
            }
        }
    }
}

//! Finds the packs of a slice in a time that does not grow with the rest of its version. No I/O.

use super::{layout::Layout, packs::Pack, region::Region};
use std::{ops::Range, sync::OnceLock};

/// The packs of one layout, by series. Those of a series are derived at its first use.
#[derive(Debug)]
pub(super) struct PackIndex(Vec<OnceLock<Vec<Group>>>);

/// The packs that lie in the same rows of consecutive tensors.
#[derive(Debug)]
struct Group {
    tensors: Range<usize>,
    rows: Range<usize>,
    packs: Vec<Pack>,
}

impl PackIndex {
    pub(super) fn new(layout: &Layout) -> Self {
        Self(layout.manifest.series.iter().map(|_| OnceLock::new()).collect())
    }

    /// The packs that overlap any of `wanted`, each of which is a region of the tensor at some place.
    pub(super) fn packs<'a>(&self, layout: &Layout, wanted: impl Iterator<Item = (usize, &'a Region)>) -> Vec<Pack> {
        let mut found = Vec::new();
        for (tensor, region) in wanted {
            let series = layout.manifest.series.partition_point(|series| series.tensors.end <= tensor);
            let (groups, rows) = (self.of_series(layout, series), region.rows());
            let first = groups.partition_point(|it| it.rows.end <= rows.start);
            let at_rows = groups[first..].iter().take_while(|it| it.rows.start < rows.end);
            let packs = at_rows.filter(|it| it.tensors.contains(&tensor)).flat_map(|it| &it.packs);
            found.extend(packs.filter(|pack| pack.tensors.contains(&tensor) && pack.region.overlaps(region)));
        }
        found.sort_unstable_by_key(|pack| pack.numbers);
        found.dedup_by_key(|pack| pack.numbers);
        found.into_iter().cloned().collect()
    }

    /// Sorted by their rows, which are equal or disjoint.
    fn of_series(&self, layout: &Layout, series: usize) -> &[Group] {
        self.0[series].get_or_init(|| {
            let mut groups = Vec::new();
            for (rows, packs) in clusters(layout.packs_of_series(series, None), |pack| pack.region.rows()) {
                for (tensors, packs) in clusters(packs, |pack| pack.tensors.clone()) {
                    groups.push(Group { tensors, rows: rows.clone(), packs });
                }
            }
            groups
        })
    }
}

/// Joins the packs whose ranges overlap. Returns each cluster with its range, in ascending order.
fn clusters(mut packs: Vec<Pack>, range_of: impl Fn(&Pack) -> Range<usize>) -> Vec<(Range<usize>, Vec<Pack>)> {
    packs.sort_by_key(|pack| range_of(pack).start);
    let mut clusters: Vec<(Range<usize>, Vec<Pack>)> = Vec::new();
    for pack in packs {
        let own = range_of(&pack);
        match clusters.last_mut() {
            Some((range, members)) if own.start < range.end => {
                range.end = range.end.max(own.end);
                members.push(pack);
            }
            _ => clusters.push((own, vec![pack])),
        }
    }
    clusters
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weights::packs::tests::trained;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_slice_finds_exactly_the_packs_that_it_overlaps(
            shape in prop::collection::vec(prop::sample::select(vec![1_usize, 3, 64, 331]), 0..4),
            ranks in 1..5_usize,
            tensor in 0..6_usize,
            ends in prop::array::uniform3([0..5000_usize, 0..5000]),
        ) {
            let layout = trained(3, &[("a", &shape), ("b", &[4099, 1024])], ranks);
            let range = |(length, ends): (&usize, [usize; 2])| {
                let [one, other] = ends.map(|end| end % (length + 1));
                (one.min(other), one.max(other))
            };
            let region = Region(layout.tensors()[tensor].shape.iter().zip(ends).map(range).collect());
            let mut expected = layout.packs(None);
            expected.retain(|pack| pack.tensors.contains(&tensor) && pack.region.overlaps(&region));
            prop_assert_eq!(PackIndex::new(&layout).packs(&layout, [(tensor, &region); 2].into_iter()), expected);
        }
    }
}

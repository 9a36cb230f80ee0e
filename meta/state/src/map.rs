//! Memory usage maps: each region as a sequence of equal cells in address order.
//!
//! The directory and the shards are read one after another, so a map is not a consistent snapshot. The cell count is
//! bounded regardless of region size, and each cell shows its dominant use.

use crate::{Directory, Shard};
use quarry_wire::{
    ids::{ExtentId, RegionId, ShardId},
    limits::extent_bytes,
};
use std::collections::BTreeMap;

/// The state of a byte range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MemoryUse {
    /// Lent to no shard.
    Unlent,
    /// In a lending or return that only one side has applied.
    Transit,
    /// Free in a shard.
    Free,
    /// In quarantine.
    Quarantined,
    /// Granted and not committed.
    Granted,
    /// Copies of values that are current.
    Committed,
    /// Copies that are kept for pins.
    Pinned,
}

impl MemoryUse {
    /// All variants. The later one wins a tie within a cell.
    pub const ALL: [Self; 7] =
        [Self::Unlent, Self::Transit, Self::Free, Self::Quarantined, Self::Granted, Self::Committed, Self::Pinned];

    /// The symbol used in [`RegionMap::letters`].
    #[must_use]
    pub const fn letter(self) -> char {
        match self {
            Self::Unlent => 'u',
            Self::Transit => 't',
            Self::Free => 'f',
            Self::Quarantined => 'r',
            Self::Granted => 'g',
            Self::Committed => 'c',
            Self::Pinned => 'p',
        }
    }
}

/// One region in cells.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegionMap {
    /// Bytes of the region.
    pub bytes: u64,
    /// Bytes of a cell; the last one may be shorter.
    pub cell_bytes: u64,
    /// For each cell the bytes of each use, in the order of [`MemoryUse::ALL`].
    cells: Vec<[u64; MemoryUse::ALL.len()]>,
}

impl RegionMap {
    fn new(bytes: u64, cells: u32) -> Self {
        let cell_bytes = bytes.div_ceil(u64::from(cells.max(1))).max(1);
        let cells = usize::try_from(bytes.div_ceil(cell_bytes)).expect("the cell count fits in a u32");
        Self { bytes, cell_bytes, cells: vec![[0; MemoryUse::ALL.len()]; cells] }
    }

    /// Adds a range to the map, clipped to the region's end.
    fn paint(&mut self, start: u64, bytes: u64, used: MemoryUse) {
        let end = start.saturating_add(bytes).min(self.bytes);
        let mut at = start;
        while at < end {
            let cell = at / self.cell_bytes;
            let next = end.min((cell + 1).saturating_mul(self.cell_bytes));
            self.cells[usize::try_from(cell).expect("below the region's end")][used as usize] += next - at;
            at = next;
        }
    }

    /// Total bytes of the region in state `used`.
    #[must_use]
    pub fn total(&self, used: MemoryUse) -> u64 {
        self.cells.iter().map(|cell| cell[used as usize]).sum()
    }

    /// One letter per cell, for its dominant use.
    #[must_use]
    pub fn letters(&self) -> String {
        let most =
            |cell: &[u64; MemoryUse::ALL.len()]| MemoryUse::ALL.into_iter().max_by_key(|used| cell[*used as usize]);
        self.cells.iter().map(|cell| most(cell).expect("ALL is not empty").letter()).collect()
    }
}

/// Builds region maps from the directory, then from each shard.
#[derive(Clone, Debug)]
pub struct Maps {
    regions: BTreeMap<RegionId, RegionMap>,
    /// Lent extents that no added shard has accounted for.
    lent: BTreeMap<ExtentId, ShardId>,
}

impl Maps {
    /// The regions that the directory knows, in at most `cells` cells each.
    #[must_use]
    pub fn new(directory: &Directory, cells: u32) -> Self {
        let regions = directory.regions().map(|it| (it.state.region, RegionMap::new(it.state.bytes, cells)));
        let mut maps = Self { regions: regions.collect(), lent: BTreeMap::new() };
        for (extent, to, _) in directory.extents() {
            match to {
                Some(shard) => drop(maps.lent.insert(extent, shard)),
                None => maps.paint_extent(extent, MemoryUse::Unlent),
            }
        }
        maps
    }

    /// Adds the extents that `shard` holds.
    pub fn add(&mut self, shard: &Shard) {
        let Self { regions, lent } = self;
        lent.retain(|extent, to| *to != shard.id() || shard.held(*extent).is_none());
        let mut paint = |region, start, bytes, used| {
            // Skip regions unknown to the directory.
            if let Some(map) = regions.get_mut(&region) {
                RegionMap::paint(map, start, bytes, used);
            }
        };
        shard.each_use(&mut paint);
    }

    /// Returns the maps. Call after adding all shards.
    #[must_use]
    pub fn finish(mut self) -> BTreeMap<RegionId, RegionMap> {
        for extent in std::mem::take(&mut self.lent).into_keys() {
            self.paint_extent(extent, MemoryUse::Transit);
        }
        self.regions
    }

    fn paint_extent(&mut self, extent: ExtentId, used: MemoryUse) {
        if let Some(map) = self.regions.get_mut(&extent.region) {
            let bytes = extent_bytes(map.bytes);
            map.paint(u64::from(extent.index.0).saturating_mul(bytes), bytes, used);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_shows_its_dominant_use() {
        let mut map = RegionMap::new(1_000, 4);
        assert_eq!((map.cell_bytes, map.cells.len()), (250, 4));
        map.paint(0, 400, MemoryUse::Free);
        map.paint(400, 50, MemoryUse::Granted);
        map.paint(450, 550, MemoryUse::Committed);
        // Half of the second cell is free, a fifth granted.
        assert_eq!(map.letters(), "ffcc");
        assert_eq!(
            [MemoryUse::Free, MemoryUse::Granted, MemoryUse::Committed].map(|used| map.total(used)),
            [400, 50, 550]
        );
    }

    #[test]
    fn cell_count_is_bounded_and_the_last_cell_may_be_short() {
        for (bytes, cells) in [(1, 8), (7, 3), (1 << 40, 512), (1_000_003, 512), (0, 4)] {
            let mut map = RegionMap::new(bytes, cells);
            map.paint(0, u64::MAX, MemoryUse::Quarantined);
            assert!(map.cells.len() <= cells as usize);
            assert_eq!((map.total(MemoryUse::Quarantined), map.letters().len()), (bytes, map.cells.len()));
        }
    }
}

//! The ranges of IDs that belong to one node or region, for ordered maps.

use quarry_wire::ids::{ExtentId, ExtentIndex, NodeId, RegionId, RegionIndex};
use std::ops::RangeInclusive;

pub(crate) const fn regions_of(node: NodeId) -> RangeInclusive<RegionId> {
    RegionId { node, index: RegionIndex(0) }..=RegionId { node, index: RegionIndex(u32::MAX) }
}

pub(crate) const fn extents_in(region: RegionId) -> RangeInclusive<ExtentId> {
    ExtentId { region, index: ExtentIndex(0) }..=ExtentId { region, index: ExtentIndex(u32::MAX) }
}

pub(crate) const fn extents_of(node: NodeId) -> RangeInclusive<ExtentId> {
    let regions = regions_of(node);
    *extents_in(*regions.start()).start()..=*extents_in(*regions.end()).end()
}

//! Fits a data node on an RDMA card into its limit of locked memory.
//!
//! The card locks each region for reads on every rail, each armed slab again for its writer, and the buffers of every
//! endpoint. `node/start.rs` reduces the staging area and the number of lanes if that exceeds `ulimit -l`.

use quarry_fabric::FabricError;
use quarry_wire::limits::extent_bytes;

/// One page of an object.
const STAGING_UNIT_BYTES: u64 = 4 << 20;

/// The memory that a data node locks.
pub(crate) struct LockBudget<'a> {
    pub(crate) region_bytes: &'a [u64],
    /// The buffers of one endpoint.
    pub(crate) endpoint_bytes: u64,
    /// The number of rails that use a card.
    pub(crate) rails: u64,
}

impl LockBudget<'_> {
    /// The bytes that the node locks at most with `lanes` lanes on each rail.
    pub(crate) fn peak(&self, lanes: usize) -> u64 {
        // At worst all memory is armed, which locks every region once more.
        self.idle() + self.region_bytes.iter().sum::<u64>() + self.rails * lanes as u64 * self.endpoint_bytes
    }

    /// How many of `wanted` lanes fit into `limit`.
    ///
    /// The peak assumes that all memory is armed at once, so it would refuse any limit below twice the regions' size,
    /// however few the lanes. If the peak does not fit, each lane therefore counts only as its endpoint and one slab of
    /// the largest size. That is an estimate, and no upper bound.
    ///
    /// # Errors
    /// [`FabricError::LockLimit`] with the peak, if not even one fits.
    pub(crate) fn lanes(&self, wanted: usize, limit: u64) -> Result<usize, FabricError> {
        let needed = self.peak(wanted);
        if limit >= needed {
            return Ok(wanted);
        }
        let slab = self.region_bytes.iter().copied().map(extent_bytes).max().unwrap_or(0);
        match limit.saturating_sub(self.idle()) / self.rails / (self.endpoint_bytes + slab) {
            0 => Err(FabricError::LockLimit { needed, limit }),
            fit => Ok(usize::try_from(fit).map_or(wanted, |fit| fit.min(wanted))),
        }
    }

    /// How much of a staging area of `wanted` bytes fits into `limit`. It gets only what `lanes` lanes leave over.
    pub(crate) fn staging_bytes(&self, wanted: u64, lanes: usize, limit: u64) -> u64 {
        let spare = limit.saturating_sub(self.peak(lanes)) / self.rails;
        wanted.min(spare - spare % STAGING_UNIT_BYTES)
    }

    /// The bytes that are locked without any writer: on each rail, all regions and one endpoint for reads.
    fn idle(&self) -> u64 {
        self.rails * (self.region_bytes.iter().sum::<u64>() + self.endpoint_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_low_limit_costs_lanes_and_one_without_room_for_a_lane_is_refused() {
        let budget = LockBudget { region_bytes: &[256 * MIB], endpoint_bytes: 17 * MIB, rails: 1 };
        let needed = (2 * 256 + 257 * 17) * MIB;
        assert_eq!(budget.lanes(256, needed), Ok(256));
        assert_eq!(LockBudget { rails: 8, ..budget }.peak(4), (9 * 256 + 8 * 5 * 17) * MIB);
        assert_eq!(budget.lanes(256, 1024 * MIB), Ok(22));
        assert_eq!(budget.lanes(4, 500 * MIB), Ok(4));
        assert_eq!(budget.lanes(256, (256 + 17 + 17 + 16) * MIB), Ok(1));
        assert_eq!(budget.lanes(256, 264 * MIB), Err(FabricError::LockLimit { needed, limit: 264 * MIB }));
    }

    #[test]
    fn the_staging_area_takes_no_locked_memory_from_writers() {
        let budget = LockBudget { region_bytes: &[256 * MIB], endpoint_bytes: 17 * MIB, rails: 1 };
        let fitted = |limit| budget.staging_bytes(128 * MIB, 4, limit) / MIB;
        let peak = budget.peak(4);
        assert_eq!([peak - MIB, peak + 3 * MIB, peak + 9 * MIB, u64::MAX].map(fitted), [0, 0, 8, 128]);
    }
}

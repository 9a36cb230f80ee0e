//! Decides how a write is dealt over slabs, and how many slabs to open for it. No I/O.
//!
//! Each slab takes one contiguous *share* of a write. The shard places consecutive slabs of a pool on different nodes,
//! so the shares travel over different links. With a single path, a write fills one slab after the other.

/// The most slabs that take shares of one write.
pub(crate) const PATHS_MAX: u32 = 8;

/// The limits of dealing in one pool, in slots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Dealer {
    /// The number of links over which a write can be spread.
    pub(crate) paths: u32,
    /// A smaller share is not worth its commit. A slab with this many slots in flight is *busy*.
    pub(crate) share_min: u32,
    share_max: u32,
}

/// The next `shares` reservations of a write, of up to `share` slots each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Deal {
    pub(crate) shares: u32,
    pub(crate) share: u32,
}

/// What a pool has or will soon have.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Supply {
    /// Slabs with free slots.
    pub(crate) slabs: u32,
    /// Those of them that are busy.
    pub(crate) busy: u32,
    /// Their free slots.
    pub(crate) free: u32,
    /// Slabs that are being opened.
    pub(crate) opening: u32,
    /// Further ones that take too long to count on.
    pub(crate) stalled: u32,
}

/// Slabs to open side by side.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Shortfall {
    pub(crate) slabs: u32,
    /// The slots needed in each.
    pub(crate) needed: u32,
    /// The number of slabs that the pool then writes to at once.
    pub(crate) width: u32,
}

impl Dealer {
    /// One slab at a time.
    pub(crate) const SINGLE: Self = Self { paths: 1, share_min: u32::MAX, share_max: u32::MAX };

    /// The shares of one deal take at most `slab_bytes_max` together, unless they would be too small.
    pub(crate) fn new(paths: u32, share_bytes_min: u64, slab_bytes_max: u64, slot_size: u32) -> Self {
        if paths <= 1 {
            return Self::SINGLE;
        }
        let slots = |bytes: u64| u32::try_from(bytes.div_ceil(slot_size.into())).unwrap_or(u32::MAX).max(1);
        let share_min = slots(share_bytes_min);
        Self { paths, share_min, share_max: slots(slab_bytes_max / u64::from(paths)).max(share_min.saturating_mul(2)) }
    }

    /// Deals `slots` evenly. If they exceed the shares, the rest gets a new deal.
    pub(crate) fn deal(self, slots: u32) -> Deal {
        let shares = (slots / self.share_min).clamp(1, self.paths);
        let share = slots.div_ceil(shares).clamp(self.share_min, self.share_max);
        Deal { shares: slots.div_ceil(share).clamp(1, shares), share }
    }

    /// The slabs to open so that `wanted` slots find room in shares of `share`, each on a slab that is not busy.
    pub(crate) fn shortfall(self, supply: Supply, wanted: u32, share: u32) -> Shortfall {
        let Supply { slabs, busy, free, opening, stalled } = supply;
        let wanted = wanted.min(share.saturating_mul(self.paths));
        // Slabs are needed for two reasons: to have enough free slots, and to give each share a link of its own.
        let for_room = wanted.saturating_sub(free).div_ceil(share).saturating_sub(opening);
        let width = (wanted.div_ceil(share) + busy).min(self.paths);
        let for_links = if wanted == 0 { 0 } else { width.saturating_sub(slabs + opening) };
        let slabs = for_room.max(for_links).min(self.paths.saturating_sub(opening + stalled));
        Shortfall { slabs, needed: wanted.min(share), width }
    }
}

/// The slots of one of `width` slabs that together stand for a slab of `whole` slots. They are a multiple of `needed`,
/// because a remainder would make a later deal uneven.
pub(crate) fn slots_of_one(whole: u32, width: u32, needed: u32) -> u32 {
    let needed = needed.max(1);
    (whole / width.max(1) / needed).max(1) * needed
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MIB: u64 = 1 << 20;

    /// Four slots make the smallest share, and 32 the largest.
    fn dealer(paths: u32) -> Dealer {
        Dealer::new(paths, MIB, 64 * MIB, (256 << 10) + 128)
    }

    #[test]
    fn a_write_gets_as_many_shares_as_its_size_and_the_paths_allow() {
        let deal = |paths, slots| {
            let Deal { shares, share } = dealer(paths).deal(slots);
            (shares, share)
        };
        assert_eq!([1, 7, 8, 32, 128].map(|slots| deal(8, slots)), [(1, 4), (1, 7), (2, 4), (8, 4), (8, 16)]);
        assert_eq!(deal(8, 4_000), (8, 32), "a huge write takes several deals");
        assert_eq!(deal(3, 32), (3, 11));
        assert_eq!(deal(1, 4_000), (1, u32::MAX));
    }

    #[test]
    fn slabs_are_opened_for_room_and_for_links() {
        let open = |supply, wanted| dealer(8).shortfall(supply, wanted, 4).slabs;
        let none = Supply::default();
        assert_eq!([0, 1, 32, 999].map(|wanted| open(none, wanted)), [0, 1, 8, 8]);
        assert_eq!(open(Supply { opening: 8, ..none }, 32), 0);
        assert_eq!(open(Supply { slabs: 1, free: 100, ..none }, 32), 7, "one slab has room but only one link");
        assert_eq!(open(Supply { slabs: 8, free: 8, ..none }, 32), 6, "eight slabs are nearly full");
        assert_eq!(open(Supply { slabs: 2, busy: 2, free: 100, ..none }, 1), 1, "concurrent calls widen the pool");
        assert_eq!(open(Supply { slabs: 8, busy: 8, free: 100, ..none }, 32), 0);
        assert_eq!(open(Supply { stalled: 1, ..none }, 4), 1, "a holder that does not reply delays no write for long");
        assert_eq!(open(Supply { stalled: 8, ..none }, 4), 0);
    }

    #[test]
    fn slabs_are_smaller_the_more_there_are() {
        assert_eq!([1, 2, 8].map(|width| slots_of_one(255, width, 4)), [252, 124, 28]);
        assert_eq!(slots_of_one(16, 8, 16), 16, "a share always fits");
    }

    proptest! {
        #[test]
        fn a_write_without_slabs_always_opens_one(paths in 2..=PATHS_MAX, slots in 1..=u32::MAX) {
            let Deal { shares, share } = dealer(paths).deal(slots);
            prop_assert!((1..=paths).contains(&shares) && share >= 4);
            prop_assert_eq!(dealer(paths).shortfall(Supply::default(), slots, share).slabs, shares);
        }
    }
}

//! Calculates whether the pages of an object fit under a limit. It does no I/O: `outlook.rs` measures the room, and
//! `reservations.rs` decides which puts start.
//!
//! A [`Budget`] here is the room in bytes under one [`Constraint`]. It is divided into places, such as journals, and
//! the copies of a page must go to different places.

use super::admission::{JOURNALS, UNUPLOADED, unuploaded_share};
use quarry_proto::refusal::QUOTA;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{object::PAGE_PAYLOAD_BYTES, page::RECORD_OVERHEAD_BYTES};

/// The room that a full page needs before it is granted.
pub(super) const PAGE_COST: u64 = PAGE_PAYLOAD_BYTES.next_power_of_two() + RECORD_OVERHEAD_BYTES;

/// What limits a put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Constraint {
    Journals,
    /// The journals' share for pages that await an upload.
    Unuploaded,
    /// The shard's share of the namespace's quota.
    Quota,
}

impl Constraint {
    /// A `NoSpace::resource` with this explanation.
    pub(crate) fn resource(self, namespace: &str, why: &str) -> String {
        match self {
            Self::Journals => format!("{JOURNALS} ({why}; raise journal.size, free their disks or add data nodes)"),
            Self::Unuploaded => {
                format!("{UNUPLOADED} ({why}; raise journal.size or objects.unuploaded_share, or add data nodes)")
            }
            Self::Quota => format!("{QUOTA} {namespace} ({why}; raise the quota, which the shards share evenly)"),
        }
    }
}

/// The room under one limit, as one put sees it.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    pub(super) limit: Constraint,
    /// One per journal. A quota counts as one place for each copy.
    pub(super) places: Vec<Place>,
    /// The copies without which the put fails. At least one, and at most one per place.
    pub(super) least: u8,
    /// The bytes that eviction can free in all places together, now or after an upload.
    pub(super) reclaimable_bytes: u64,
}

/// Room for one copy of each page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) size_bytes: u64,
    pub(super) free_bytes: u64,
}

impl Budget {
    /// The length of the largest object that would fit if all places were empty.
    fn length_max(&self) -> u64 {
        let mut sizes: Vec<u64> = self.places.iter().map(|place| place.size_bytes).collect();
        sizes.sort_unstable();
        // However large a place is, it takes only one copy. The smaller ones must hold the other copies.
        let spread = |copies: u8| {
            let smaller = sizes.iter().rev().skip(usize::from(self.least - copies));
            smaller.fold(0, |sum, size| size.saturating_add(sum)) / u64::from(copies)
        };
        (1..=self.least).map(spread).min().unwrap_or(u64::MAX)
    }

    /// Whether the free room and `extra_bytes` hold all these numbers of pages, each with its copies.
    pub(super) fn holds(&self, demands: impl IntoIterator<Item = (u64, u8)>, extra_bytes: u64) -> bool {
        let mut pages = 0;
        let mut copies = 0;
        for (count, each) in demands {
            pages += count;
            copies += count * u64::from(each).min(self.places.len() as u64);
        }
        let free: u64 = self.places.iter().map(|place| pages.min(place.free_bytes / PAGE_COST)).sum();
        free + extra_bytes / PAGE_COST >= copies
    }
}

/// Refuses an object of `length` bytes that no upload, eviction or delete can make room for.
pub(crate) fn check_fits(budgets: &[Budget], namespace: &str, length: u64) -> Result<(), Refusal> {
    let tightest = budgets.iter().map(|budget| (budget.length_max(), budget)).min_by_key(|(most, _)| *most);
    let Some((most, budget)) = tightest.filter(|(most, _)| length > *most) else { return Ok(()) };
    let why = format!("an object of {length} bytes can never fit: the largest that does has {most}");
    let resource = budget.limit.resource(namespace, &why);
    let needed_bytes = length;
    let free_bytes = most;
    Err(Refusal::NoSpace(v1::NoSpace { resource, retry_after_ms: 0, needed_bytes, free_bytes, terminal: true }))
}

/// Whether `used_bytes` of pages that await an upload leave less than a tenth of their share, or less than a page.
pub(crate) fn is_unuploaded_share_full(journal: &v1::JournalStatus, percent: u8, used_bytes: u64) -> bool {
    let share = unuploaded_share(journal, percent);
    used_bytes > 0 && share.saturating_sub(used_bytes) < PAGE_COST.max(share / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(least: u8, pages: &[u64]) -> Budget {
        let place = |pages: &u64| Place { size_bytes: pages * PAGE_COST, free_bytes: pages * PAGE_COST };
        Budget { limit: Constraint::Journals, places: pages.iter().map(place).collect(), least, reclaimable_bytes: 0 }
    }

    #[test]
    fn copies_spread_over_all_journals_but_never_share_one() {
        for (least, journals, most) in
            [(2, &[10, 10][..], 10), (2, &[10, 10, 10], 15), (2, &[100, 4, 3], 7), (1, &[5, 6], 11), (3, &[9, 9, 2], 2)]
        {
            let budget = budget(least, journals);
            assert!(budget.holds([(most, least)], 0) && !budget.holds([(most + 1, least)], 0), "{journals:?}");
            let check = |length| check_fits(std::slice::from_ref(&budget), "saved", length);
            assert_eq!(check(most * PAGE_COST), Ok(()));
            assert!(matches!(check(most * PAGE_COST + 1), Err(Refusal::NoSpace(it)) if it.terminal), "{journals:?}");
        }
    }

    #[test]
    fn a_refusal_names_the_tightest_limit() {
        let budgets = [budget(1, &[9]), Budget { limit: Constraint::Unuploaded, ..budget(1, &[7]) }];
        assert_eq!(check_fits(&budgets, "saved", 10 * PAGE_COST).unwrap_err().resource(), UNUPLOADED);
    }
}

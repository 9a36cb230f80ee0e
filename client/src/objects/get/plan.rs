//! Cuts a read of an object into requests for pages, and lets the pages of a scan share their `Locate` calls.
//!
//! A *scan* is a long read, or a long streak of short ones. It reads from the journals, so that it evicts nothing from
//! memory. `Locate` asks the shard which data nodes hold some pages.

use crate::read::{Access, Located};
use quarry_wire::{
    limits::STREAMED_BYTES_MAX,
    object::{PAGE_PAYLOAD_BYTES, PageMap},
};
use std::{ops::Range, sync::Arc};
use tokio::sync::OnceCell;

/// A read of more pages than this is a scan.
const SCAN_PAGES: usize = 8;
/// The pages that one call locates, for a scan or for many ranges.
pub(super) const LOCATED_PAGES: u32 = 32;

/// The requests of one read, in order.
#[derive(Debug)]
pub(crate) struct ReadPlan {
    layout: PageMap,
    range: Range<u64>,
    access: Access,
    is_sequential: bool,
    /// The pages that are not requested yet.
    pub(crate) pages: Range<u32>,
    group: Option<Arc<PageGroup>>,
}

/// The read of one page.
#[derive(Debug)]
pub(crate) struct PageRequest {
    /// Its index in the [`PageMap`].
    pub(crate) number: u32,
    pub(crate) access: Access,
    /// The bytes that the read needs, as offsets in the page.
    pub(crate) wanted: Range<u64>,
    /// Whether they are worth reading without the rest of the page.
    pub(crate) is_ranged: bool,
    pub(crate) group: Option<Arc<PageGroup>>,
}

/// Consecutive pages, which the first of their reads locates.
#[derive(Debug)]
pub(crate) struct PageGroup {
    pub(crate) pages: Range<u32>,
    pub(crate) located: OnceCell<Vec<Option<Located>>>,
}

/// The bytes that the latest reads of an object have covered, each from the end of the one before.
#[derive(Debug, Default)]
pub(super) struct Streak(Range<u64>);

impl Streak {
    /// Adds the read of `range`. Returns its `access`, unless the streak has become a scan.
    pub(super) fn extend(&mut self, range: &Range<u64>, access: Access) -> Access {
        self.0 = if range.start == self.0.end { self.0.start..range.end } else { range.clone() };
        if self.0.end - self.0.start > SCAN_PAGES as u64 * PAGE_PAYLOAD_BYTES { Access::Scan } else { access }
    }
}

impl ReadPlan {
    /// Plans a read of `range`, which lies within the object. `access` applies unless the read is a scan.
    ///
    /// A read that `is_sequential` takes whole pages, because the next one will need the rest.
    pub(crate) fn new(layout: PageMap, range: Range<u64>, access: Access, is_sequential: bool) -> Self {
        let pages = layout.pages_of(range.clone());
        let access = if pages.len() > SCAN_PAGES { Access::Scan } else { access };
        Self { layout, range, access, is_sequential, pages, group: None }
    }
}

impl Iterator for ReadPlan {
    type Item = PageRequest;

    fn next(&mut self) -> Option<PageRequest> {
        let number = self.pages.next()?;
        if self.access == Access::Scan && self.group.as_ref().is_none_or(|group| !group.pages.contains(&number)) {
            let pages = number..self.pages.end.min(number + LOCATED_PAGES);
            self.group = Some(Arc::new(PageGroup { pages, located: OnceCell::new() }));
        }
        let page = self.layout.page(number);
        let wanted = self.range.start.max(page.start) - page.start..self.range.end.min(page.end) - page.start;
        // Only a journal serves a range, while a whole page may come from memory. So a range is requested only for at
        // most half of a page, and not of a short page.
        let is_small = 2 * (wanted.end - wanted.start) <= page.end - page.start;
        let is_ranged = is_small && page.end - page.start > STREAMED_BYTES_MAX && !self.is_sequential;
        Some(PageRequest { number, access: self.access, wanted, is_ranged, group: self.group.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::object::{Layout, PAGE_PAYLOAD_BYTES as PAGE};

    fn plan(range: Range<u64>, is_sequential: bool) -> ReadPlan {
        ReadPlan::new(Layout::new(40 * PAGE + 100).unwrap().into(), range, Access::Fresh, is_sequential)
    }

    #[test]
    fn only_a_small_part_of_a_large_page_is_read_as_a_range() {
        let parts = |plan: ReadPlan| plan.map(|it| (it.wanted, it.is_ranged)).collect::<Vec<_>>();
        let expected = [(PAGE - 3..PAGE, true), (0..PAGE, false), (0..PAGE - 1, false)];
        assert_eq!(parts(plan(PAGE - 3..3 * PAGE - 1, false)), expected);
        assert_eq!(parts(plan(40 * PAGE..40 * PAGE + 1, false)), [(0..1, false)]);
        assert_eq!(parts(plan(5..9, true)), [(5..9, false)]);
    }

    #[test]
    fn short_reads_become_a_scan_until_one_leaves_their_streak() {
        let mut streak = Streak::default();
        let reads = [PAGE..5 * PAGE, 5 * PAGE..9 * PAGE, 9 * PAGE..9 * PAGE + 1, 9 * PAGE + 2..10 * PAGE];
        let are_scans = reads.map(|range| streak.extend(&range, Access::Fresh) == Access::Scan);
        assert_eq!(are_scans, [false, false, true, false]);
    }

    #[test]
    fn a_scan_locates_its_pages_in_groups() {
        let mut groups: Vec<_> = plan(PAGE..40 * PAGE, false).map(|it| it.group.unwrap().pages.clone()).collect();
        groups.dedup();
        assert_eq!(groups, [1..33, 33..40]);
        assert!(plan(0..8 * PAGE, false).all(|it| it.group.is_none() && it.access == Access::Fresh));
    }
}

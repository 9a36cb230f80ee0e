//! How an object is divided into pages, and into the parts of its upload. The length alone determines both, so every
//! uploader makes the same parts.

use std::ops::Range;

/// Payload of every page but the last. With its header a page fits a slot of 4 MiB, and its offset in a file is aligned.
pub const PAGE_PAYLOAD_BYTES: u64 = (4 << 20) - 4096;
/// Largest object, in bytes.
pub const OBJECT_BYTES_MAX: u64 = 1 << 40;
/// S3 takes at most this many parts, and Azure five times as many.
pub const PARTS_MAX: u32 = 10_000;
const PART_PAGES_MIN: u32 = 4;

// S3 refuses parts under 5 MiB, except the last.
const _: () = assert!(PART_PAGES_MIN as u64 * PAGE_PAYLOAD_BYTES >= 5 << 20);

/// The pages and parts of an object. Both are numbered from 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    length: u64,
}

impl Layout {
    /// The layout of an object of `length` bytes; `None` above [`OBJECT_BYTES_MAX`].
    #[must_use]
    pub const fn new(length: u64) -> Option<Self> {
        if length <= OBJECT_BYTES_MAX { Some(Self { length }) } else { None }
    }

    /// The object's length in bytes.
    #[must_use]
    pub const fn length(self) -> u64 {
        self.length
    }

    /// The number of pages. An empty object has none.
    #[must_use]
    pub fn pages(self) -> u32 {
        u32::try_from(self.length.div_ceil(PAGE_PAYLOAD_BYTES)).expect("the length is limited")
    }

    /// The bytes of the object that a run of pages holds.
    #[must_use]
    pub fn bytes_of(self, pages: Range<u32>) -> Range<u64> {
        let start = |page: u32| (u64::from(page) * PAGE_PAYLOAD_BYTES).min(self.length);
        start(pages.start)..start(pages.end)
    }

    /// The bytes of the object that one page holds.
    #[must_use]
    pub fn page(self, number: u32) -> Range<u64> {
        self.bytes_of(number..number.saturating_add(1))
    }

    /// The pages that hold a range of bytes. Bytes past the end are ignored.
    #[must_use]
    pub fn pages_of(self, bytes: Range<u64>) -> Range<u32> {
        let end = bytes.end.min(self.length);
        if bytes.start >= end {
            return 0..0;
        }
        let first = u32::try_from(bytes.start / PAGE_PAYLOAD_BYTES).expect("the length is limited");
        first..Self { length: end }.pages()
    }

    /// The number of parts. An empty object has one empty part.
    #[must_use]
    pub fn parts(self) -> u32 {
        self.pages().div_ceil(self.pages_per_part()).max(1)
    }

    /// The pages of one part.
    #[must_use]
    pub fn part(self, number: u32) -> Range<u32> {
        let start = |part: u32| part.saturating_mul(self.pages_per_part()).min(self.pages());
        start(number)..start(number.saturating_add(1))
    }

    fn pages_per_part(self) -> u32 {
        self.pages().div_ceil(PARTS_MAX).max(PART_PAGES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_objects_of_every_size_within_the_limits_of_the_origins() {
        let page = PAGE_PAYLOAD_BYTES;
        for length in [0, 1, page, page + 1, 4 * page, 4 * page + 1, 40_000 * page + 1, 100 << 30, OBJECT_BYTES_MAX] {
            let layout = Layout::new(length).unwrap();
            assert!((1..=PARTS_MAX).contains(&layout.parts()), "{length}");
            let mut next = 0;
            for part in 0..layout.parts() {
                let bytes = layout.bytes_of(layout.part(part));
                assert_eq!(bytes.start, next);
                assert!(bytes.end - bytes.start >= 8 << 20 || part + 1 == layout.parts());
                assert!(bytes.end - bytes.start <= 108 << 20);
                next = bytes.end;
            }
            assert_eq!(next, length);
        }
        assert_eq!(Layout::new(OBJECT_BYTES_MAX + 1), None);
    }

    #[test]
    fn a_range_needs_exactly_the_pages_that_it_touches() {
        let page = PAGE_PAYLOAD_BYTES;
        let layout = Layout::new(2 * page + 5).unwrap();
        assert_eq!(layout.pages_of(0..page), 0..1);
        assert_eq!(layout.pages_of(page - 1..page + 1), 0..2);
        assert_eq!(layout.pages_of(2 * page..u64::MAX), 2..3);
        assert!(layout.pages_of(7..7).is_empty() && layout.pages_of(2 * page + 5..u64::MAX).is_empty());
        assert_eq!(layout.page(2), 2 * page..2 * page + 5);
    }
}

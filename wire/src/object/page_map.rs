//! Which page holds which bytes of an object.
//!
//! The pages of an ordinary put follow from its length. Each part of a multipart upload has pages of its own, of which
//! the last may be short, so such an object needs a table. A page's *index* is its position in the object, and its
//! *number* is the one in its key.

use super::layout::{Layout, OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES, PARTS_MAX};
use serde::{Deserialize, Serialize};
use std::{ops::Range, sync::Arc};

/// The lowest page number of a part. No offset in an object leads to it, so a client that does not know the table
/// finds no page instead of a wrong one.
pub const PART_PAGES_START: u32 = 1 << 20;

const _: () = assert!(PART_PAGES_START as u64 * PAGE_PAYLOAD_BYTES > OBJECT_BYTES_MAX);

/// The pages of one part, which have consecutive numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartPages {
    /// The number of its first page.
    pub first_page: u32,
    /// Its length in bytes.
    pub length: u64,
}

impl PartPages {
    /// The numbers of its pages; `None` if no part can have them.
    #[must_use]
    pub fn numbers(self) -> Option<Range<u32>> {
        let end = self.first_page.checked_add(Layout::new(self.length)?.pages())?;
        (self.first_page >= PART_PAGES_START).then_some(self.first_page..end)
    }
}

/// The parts of an object, in order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Vec<PartPages>", into = "Vec<PartPages>")]
pub struct PartTable {
    /// The parts that have bytes.
    rows: Vec<Row>,
    length: u64,
    pages: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Row {
    part: PartPages,
    /// The offset and the index of its first page.
    offset: u64,
    index: u32,
}

/// The parts exceed the limits of an object, or have impossible page numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an object has at most {PARTS_MAX} parts and 1 TiB, in pages from number {PART_PAGES_START}")]
pub struct InvalidPartTable;

impl TryFrom<Vec<PartPages>> for PartTable {
    type Error = InvalidPartTable;

    fn try_from(parts: Vec<PartPages>) -> Result<Self, InvalidPartTable> {
        let mut table = Self { rows: Vec::with_capacity(parts.len()), length: 0, pages: 0 };
        for part in parts.into_iter().filter(|part| part.length > 0) {
            let numbers = part.numbers().ok_or(InvalidPartTable)?;
            table.rows.push(Row { part, offset: table.length, index: table.pages });
            table.length += part.length;
            table.pages += numbers.end - numbers.start;
            if table.length > OBJECT_BYTES_MAX || table.rows.len() > PARTS_MAX as usize {
                return Err(InvalidPartTable);
            }
        }
        Ok(table)
    }
}

impl From<PartTable> for Vec<PartPages> {
    fn from(table: PartTable) -> Self {
        table.parts().collect()
    }
}

impl PartTable {
    /// The parts that have bytes, in order.
    pub fn parts(&self) -> impl Iterator<Item = PartPages> {
        self.rows.iter().map(|row| row.part)
    }

    /// The part with page `index`, which exists.
    fn row_of(&self, index: u32) -> &Row {
        &self.rows[self.rows.partition_point(|row| row.index <= index) - 1]
    }

    /// The index of the page with the byte at `offset`, which exists.
    fn index_at(&self, offset: u64) -> u32 {
        let row = &self.rows[self.rows.partition_point(|row| row.offset <= offset) - 1];
        row.index + u32::try_from((offset - row.offset) / PAGE_PAYLOAD_BYTES).expect("the length is limited")
    }
}

/// The pages of an object in the cluster, by index. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageMap {
    layout: Layout,
    table: Option<Arc<PartTable>>,
}

impl From<Layout> for PageMap {
    fn from(layout: Layout) -> Self {
        Self { layout, table: None }
    }
}

impl From<Arc<PartTable>> for PageMap {
    fn from(table: Arc<PartTable>) -> Self {
        Self { layout: Layout::new(table.length).expect("the table was validated"), table: Some(table) }
    }
}

impl PageMap {
    /// The object's length, and its pages and parts in an origin.
    #[must_use]
    pub const fn layout(&self) -> Layout {
        self.layout
    }

    /// The table, if the pages differ from those of the [`layout`](Self::layout).
    #[must_use]
    pub fn table(&self) -> Option<&PartTable> {
        self.table.as_deref()
    }

    /// The number of pages.
    #[must_use]
    pub fn pages(&self) -> u32 {
        self.table().map_or_else(|| self.layout.pages(), |table| table.pages)
    }

    /// The bytes of the object that a page holds. Empty past the last page.
    #[must_use]
    pub fn page(&self, index: u32) -> Range<u64> {
        let Some(table) = self.table() else { return self.layout.page(index) };
        if index >= table.pages {
            return table.length..table.length;
        }
        let row = table.row_of(index);
        let start = row.offset + u64::from(index - row.index) * PAGE_PAYLOAD_BYTES;
        start..(start + PAGE_PAYLOAD_BYTES).min(row.offset + row.part.length)
    }

    /// The indexes of the pages that hold a range of bytes. Bytes past the end are ignored.
    #[must_use]
    pub fn pages_of(&self, bytes: Range<u64>) -> Range<u32> {
        let Some(table) = self.table() else { return self.layout.pages_of(bytes) };
        let end = bytes.end.min(table.length);
        if bytes.start < end { table.index_at(bytes.start)..table.index_at(end - 1) + 1 } else { 0..0 }
    }

    /// The number in the key of page `index`. Past the last page, it is a number that no page of the object has.
    #[must_use]
    pub fn number(&self, index: u32) -> u32 {
        match self.table() {
            None => index,
            // The numbers in a table begin at `PART_PAGES_START`, so no page has the number 0.
            Some(table) if index >= table.pages => 0,
            Some(table) => {
                let row = table.row_of(index);
                row.part.first_page + (index - row.index)
            }
        }
    }

    /// The index of the page with this number in its key.
    #[must_use]
    pub fn index(&self, number: u32) -> Option<u32> {
        let Some(table) = self.table() else {
            return if number < self.pages() { Some(number) } else { None };
        };
        let row = table.rows.iter().find(|row| row.part.numbers().is_some_and(|numbers| numbers.contains(&number)))?;
        Some(row.index + (number - row.part.first_page))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PAGE: u64 = PAGE_PAYLOAD_BYTES;

    /// Later parts have lower page numbers.
    fn table(lengths: &[u64]) -> Result<PartTable, InvalidPartTable> {
        let part = |(at, &length): (u32, _)| PartPages { first_page: u32::MAX - 300_000 * (at + 1), length };
        (0..).zip(lengths).map(part).collect::<Vec<_>>().try_into()
    }

    proptest! {
        #[test]
        fn the_pages_of_any_parts_cover_the_object_once(
            lengths in prop::collection::vec(prop::sample::select(vec![0, 1, PAGE - 1, PAGE, 8 << 20]), 0..12),
        ) {
            let table = table(&lengths).unwrap();
            prop_assert_eq!(&postcard::from_bytes::<PartTable>(&postcard::to_allocvec(&table).unwrap()).unwrap(), &table);
            let map = PageMap::from(Arc::new(table));
            let mut next = 0;
            for index in 0..map.pages() {
                let page = map.page(index);
                prop_assert!(page.start == next && (1..=PAGE).contains(&(page.end - page.start)));
                prop_assert_eq!(map.pages_of(page.clone()), index..index + 1);
                prop_assert_eq!(map.pages_of(page.end - 1..page.end + 1), index..map.pages().min(index + 2));
                prop_assert_eq!(map.index(map.number(index)), Some(index));
                next = page.end;
            }
            prop_assert_eq!((next, map.layout().length()), (lengths.iter().sum::<u64>(), next));
            prop_assert!(map.page(map.pages()).is_empty() && map.pages_of(next..u64::MAX).is_empty());
            prop_assert_eq!(map.index(map.number(map.pages())), None);
        }
    }

    #[test]
    fn a_table_beyond_the_limits_of_an_object_is_refused() {
        assert!(table(&[OBJECT_BYTES_MAX - 1, 1]).is_ok() && table(&[1; 10_000]).is_ok());
        assert!(table(&[OBJECT_BYTES_MAX, 1]).is_err() && table(&[u64::MAX]).is_err() && table(&[1; 10_001]).is_err());
        for first_page in [0, PART_PAGES_START - 1, u32::MAX] {
            assert!(PartTable::try_from(vec![PartPages { first_page, length: 1 }]).is_err());
        }
    }
}

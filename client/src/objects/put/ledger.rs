//! The pages of one put: which were accepted and stored, and whether they form an object. No I/O.
//!
//! `PageWriter` accepts each page before it writes it, and takes the total for the publish.

use crate::objects::error::ObjectError;
use quarry_wire::object::{Checksum, OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES};
use std::collections::BTreeMap;

/// Invariant: only the page with the highest number may be short.
#[derive(Debug, Default)]
pub(crate) struct Ledger(BTreeMap<u32, Entry>);

#[derive(Clone, Copy, Debug)]
struct Entry {
    bytes: u64,
    /// Set once the page is stored.
    crc: Option<u32>,
}

impl Ledger {
    /// Accepts page `number` with a length of `bytes`. A refused page changes nothing.
    pub(crate) fn accept(&mut self, number: u32, bytes: u64) -> Result<(), ObjectError> {
        if !(1..=PAGE_PAYLOAD_BYTES).contains(&bytes) {
            return Err(invalid(number, format!("must have 1 to {PAGE_PAYLOAD_BYTES} bytes, found {bytes}")));
        }
        check_length(u64::from(number) * PAGE_PAYLOAD_BYTES + bytes)?;
        if self.0.contains_key(&number) {
            return Err(invalid(number, "was written before: write each page once".to_owned()));
        }
        if let Some((&last, entry)) = self.0.last_key_value() {
            // Of the new page and the highest one so far, the lower is not the object's last, and must be full.
            let (inner, bytes, later) = if number < last { (number, bytes, last) } else { (last, entry.bytes, number) };
            if bytes < PAGE_PAYLOAD_BYTES {
                let rule = format!("every page but the last has {PAGE_PAYLOAD_BYTES}");
                return Err(invalid(inner, format!("has {bytes} bytes, but page {later} follows it: {rule}")));
            }
        }
        self.0.insert(number, Entry { bytes, crc: None });
        Ok(())
    }

    /// Records that an accepted page is stored.
    pub(crate) fn stored(&mut self, number: u32, crc: u32) {
        self.0.get_mut(&number).expect("the page was accepted").crc = Some(crc);
    }

    /// The length and checksum of the object.
    pub(crate) fn total(&self) -> Result<(u64, Checksum), ObjectError> {
        let mut length = 0;
        let mut checksum = Checksum::default();
        for (expected, (number, entry)) in (0..).zip(&self.0) {
            let crc = match entry.crc {
                Some(crc) if *number == expected => crc,
                _ => return Err(invalid(expected, "was not written: an object has no gaps".to_owned())),
            };
            length += entry.bytes;
            checksum = checksum.append(crc, entry.bytes);
        }
        Ok((length, checksum))
    }
}

pub(crate) fn check_length(found: u64) -> Result<(), ObjectError> {
    if found > OBJECT_BYTES_MAX { Err(ObjectError::TooLarge { limit: OBJECT_BYTES_MAX, found }) } else { Ok(()) }
}

const fn invalid(number: u32, why: String) -> ObjectError {
    ObjectError::InvalidPage { number, why }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: u64 = PAGE_PAYLOAD_BYTES;

    fn blamed<T: std::fmt::Debug>(result: Result<T, ObjectError>) -> u32 {
        match result {
            Err(ObjectError::InvalidPage { number, .. }) => number,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn pages_in_any_order_add_up_to_the_whole() {
        let full = usize::try_from(FULL).unwrap();
        let bytes: Vec<u8> = (0..251).cycle().take(2 * full + 9).collect();
        let pages: Vec<&[u8]> = bytes.chunks(full).collect();
        let mut ledger = Ledger::default();
        assert_eq!(ledger.total().unwrap(), (0, Checksum(0)));
        for number in [2, 0, 1] {
            let page = pages[number as usize];
            ledger.accept(number, page.len() as u64).unwrap();
            assert_eq!(blamed(ledger.total()), u32::from(number == 1));
            ledger.stored(number, crc32c::crc32c(page));
        }
        assert_eq!(ledger.total().unwrap(), (bytes.len() as u64, Checksum(crc32c::crc32c(&bytes))));
    }

    #[test]
    fn a_page_that_cannot_be_part_of_the_object_is_refused_at_once() {
        let mut ledger = Ledger::default();
        ledger.accept(3, 7).unwrap();
        assert_eq!(blamed(ledger.accept(3, 7)), 3);
        assert_eq!(blamed(ledger.accept(4, FULL)), 3);
        assert_eq!(blamed(ledger.accept(1, FULL - 1)), 1);
        assert_eq!(blamed(ledger.accept(1, FULL + 1)), 1);
        assert_eq!(blamed(ledger.accept(1, 0)), 1);
        assert!(matches!(ledger.accept(u32::MAX, 1), Err(ObjectError::TooLarge { .. })));
        ledger.accept(1, FULL).unwrap();
    }
}

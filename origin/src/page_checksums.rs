//! The CRCs of an object's pages, which a hidden file keeps in the origin. They let a data node verify any range.
//!
//! ```text
//! name  = .quarry/checksums/XX/HASH-VERSION    HASH: SHA-256 of the key; XX: its first two digits
//! bytes = "quarry-page-checksums 1\n" ‖ the CRC-32C of each page (4, little-endian)
//!       | "quarry-damaged-object 1\n" ‖ the ETag under which a scan has found another checksum
//! ```
//! The CRCs must add up to the checksum in the object's metadata, so the file needs no checksum of its own. An object of
//! one page has no file.

use crate::{Origin, OriginError, Stored, common::version_text};
use bytes::Bytes;
use quarry_wire::{
    object::{Checksum, Layout, ObjectKey},
    version::Version,
};
use ring::digest::{SHA256, digest};
use std::ops::Range;

pub(crate) const FOLDER: &str = ".quarry/checksums/";
const HEADER: &[u8] = b"quarry-page-checksums 1\n";
const DAMAGE_HEADER: &str = "quarry-damaged-object 1\n";
/// Exceeds the file of the largest object.
pub(crate) const FILE_BYTES_MAX: u64 = 2 << 20;

/// The CRCs of all pages of one object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageChecksums {
    layout: Layout,
    crcs: Vec<u32>,
}

/// What the hidden file says about an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChecksumFile {
    /// These are its checksums.
    Valid(PageChecksums),
    /// It had no page checksums, and a scan has found it damaged.
    ReportsDamage,
    /// The file is missing or damaged itself.
    Missing,
}

impl PageChecksums {
    /// `None` unless there is one CRC per page, and they add up to `checksum`.
    #[must_use]
    pub fn new(layout: Layout, checksum: Checksum, crcs: Vec<u32>) -> Option<Self> {
        let append = |sum: Checksum, (number, crc): (u32, &u32)| {
            let page = layout.page(number);
            sum.append(*crc, page.end - page.start)
        };
        let fits = crcs.len() == layout.pages() as usize;
        if fits && (0..).zip(&crcs).fold(Checksum::default(), append) == checksum {
            Some(Self { layout, crcs })
        } else {
            None
        }
    }

    /// The CRC of `bytes`, if they are one page.
    #[must_use]
    pub fn of(&self, bytes: Range<u64>) -> Option<u32> {
        let number = self.layout.pages_of(bytes.clone()).start;
        if self.layout.page(number) == bytes { self.crcs.get(number as usize).copied() } else { None }
    }

    /// The memory that the CRCs take.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        size_of_val(&self.crcs[..]) as u64
    }

    /// Reads the file of `object`.
    ///
    /// # Errors
    /// The failure of the request.
    pub async fn load(origin: &dyn Origin, key: &ObjectKey, object: &Stored) -> Result<ChecksumFile, OriginError> {
        let Some(((version, checksum), layout)) = object.uploaded_as.zip(Layout::new(object.length)) else {
            return Ok(ChecksumFile::Missing);
        };
        let file = origin.read_hidden(&name(key, version)).await?.unwrap_or_default();
        if file == damage_report(object) {
            return Ok(ChecksumFile::ReportsDamage);
        }
        Ok(Self::decode(layout, checksum, &file).map_or(ChecksumFile::Missing, ChecksumFile::Valid))
    }

    /// Tells all nodes that a scan has found `object` damaged. A file with another ETag is scanned again.
    ///
    /// # Errors
    /// The failure of the request.
    pub async fn report_damage(origin: &dyn Origin, key: &ObjectKey, object: &Stored) -> Result<(), OriginError> {
        let Some((version, _)) = object.uploaded_as else { return Ok(()) };
        origin.write_hidden(&name(key, version), damage_report(object).into()).await
    }

    /// Writes the file. All writers of one version write the same bytes, so the order of their requests is irrelevant.
    ///
    /// # Errors
    /// The failure of the request.
    pub async fn store(&self, origin: &dyn Origin, key: &ObjectKey, version: Version) -> Result<(), OriginError> {
        origin.write_hidden(&name(key, version), self.encode()).await
    }

    /// Removes the file of a version that the origin no longer has.
    ///
    /// # Errors
    /// The failure of the request.
    pub async fn remove(origin: &dyn Origin, key: &ObjectKey, version: Version) -> Result<(), OriginError> {
        origin.remove_hidden(&name(key, version)).await
    }

    /// Computes the CRCs of `object` from the pages that `read` returns. `None` if they do not add up to its checksum,
    /// or as soon as one differs from `expected`.
    ///
    /// # Errors
    /// The failure of a read.
    pub async fn scan<F: Future<Output = Result<Bytes, OriginError>>>(
        object: &Stored,
        expected: Option<&Self>,
        read: impl Fn(Range<u64>) -> F,
    ) -> Result<Option<Self>, OriginError> {
        let Some(((_, checksum), layout)) = object.uploaded_as.zip(Layout::new(object.length)) else {
            return Ok(None);
        };
        let mut crcs = Vec::new();
        for page in (0..layout.pages()).map(|number| layout.page(number)) {
            let crc = crc_fast::crc32_iscsi(&read(page.clone()).await?);
            if expected.is_some_and(|expected| expected.of(page) != Some(crc)) {
                return Ok(None);
            }
            crcs.push(crc);
        }
        Ok(Self::new(layout, checksum, crcs))
    }

    fn encode(&self) -> Bytes {
        HEADER.iter().copied().chain(self.crcs.iter().flat_map(|crc| crc.to_le_bytes())).collect()
    }

    fn decode(layout: Layout, checksum: Checksum, file: &[u8]) -> Option<Self> {
        let (crcs, []) = file.strip_prefix(HEADER)?.as_chunks() else { return None };
        Self::new(layout, checksum, crcs.iter().copied().map(u32::from_le_bytes).collect())
    }
}

fn damage_report(object: &Stored) -> String {
    format!("{DAMAGE_HEADER}{}", object.etag)
}

fn name(key: &ObjectKey, version: Version) -> String {
    let hash = hex::encode(digest(&SHA256, key.as_ref()));
    format!("{FOLDER}{}/{hash}-{}", &hash[..2], version_text(version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::object::{OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES};

    #[test]
    fn a_file_keeps_its_bytes_and_is_refused_after_any_flipped_bit_or_cut() {
        let layout = Layout::new(PAGE_PAYLOAD_BYTES + 5).unwrap();
        let checksum = Checksum(0x0403_0201).append(9, 5);
        let checksums = PageChecksums::new(layout, checksum, vec![0x0403_0201, 9]).unwrap();
        let file = checksums.encode().to_vec();
        assert_eq!(file, b"quarry-page-checksums 1\n\x01\x02\x03\x04\x09\0\0\0");
        assert_eq!([layout.page(1), 0..5].map(|bytes| checksums.of(bytes)), [Some(9), None]);
        assert_eq!(PageChecksums::decode(layout, checksum, &file), Some(checksums));
        for bit in 0..8 * file.len() {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(PageChecksums::decode(layout, checksum, &damaged), None);
            assert_eq!(PageChecksums::decode(layout, checksum, &file[..bit / 8]), None);
        }
        assert!(4 * u64::from(Layout::new(OBJECT_BYTES_MAX).unwrap().pages()) + 100 < FILE_BYTES_MAX);
    }
}

//! The digests that a writer states for an object or a part. Quarry stores them, and computes and verifies none.
//!
//! ```text
//! digests = for each kind, in ascending order: code (1) ‖ digest (the length of that kind)
//! ```

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, iter};

/// The algorithm of a digest, and what it covers. A CRC is big-endian.
///
/// The kinds that end in `OfParts` cover the concatenated digests of a multipart upload's parts, like the composite
/// checksums of S3. All others cover the bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum DigestKind {
    /// MD5.
    Md5 = 0,
    /// SHA-1.
    Sha1 = 1,
    /// SHA-256.
    Sha256 = 2,
    /// BLAKE3 with 32 bytes of output.
    Blake3 = 3,
    /// The CRC-32 of zlib.
    Crc32 = 4,
    /// CRC-32C.
    Crc32c = 5,
    /// CRC-64/NVME.
    Crc64Nvme = 6,
    /// The SHA-1 of the parts' SHA-1.
    Sha1OfParts = 7,
    /// The SHA-256 of the parts' SHA-256.
    Sha256OfParts = 8,
    /// The CRC-32 of the parts' CRC-32.
    Crc32OfParts = 9,
    /// The CRC-32C of the parts' CRC-32C.
    Crc32cOfParts = 10,
    /// An MD5 that a reader has computed after the put. Unlike [`Self::Md5`], it is not the object's ETag in S3.
    ComputedMd5 = 11,
}

impl DigestKind {
    /// All kinds, in ascending order.
    pub const ALL: &[Self] = &[
        Self::Md5,
        Self::Sha1,
        Self::Sha256,
        Self::Blake3,
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1OfParts,
        Self::Sha256OfParts,
        Self::Crc32OfParts,
        Self::Crc32cOfParts,
        Self::ComputedMd5,
    ];

    /// The name in messages and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Md5 => "md5",
            Self::Sha1 => "sha1",
            Self::Sha256 => "sha256",
            Self::Blake3 => "blake3",
            Self::Crc32 => "crc32",
            Self::Crc32c => "crc32c",
            Self::Crc64Nvme => "crc64nvme",
            Self::Sha1OfParts => "sha1-of-parts",
            Self::Sha256OfParts => "sha256-of-parts",
            Self::Crc32OfParts => "crc32-of-parts",
            Self::Crc32cOfParts => "crc32c-of-parts",
            Self::ComputedMd5 => "computed-md5",
        }
    }

    /// The length of a digest.
    #[must_use]
    pub const fn bytes(self) -> usize {
        match self {
            Self::Crc32 | Self::Crc32c | Self::Crc32OfParts | Self::Crc32cOfParts => 4,
            Self::Crc64Nvme => 8,
            Self::Md5 | Self::ComputedMd5 => 16,
            Self::Sha1 | Self::Sha1OfParts => 20,
            Self::Sha256 | Self::Sha256OfParts | Self::Blake3 => 32,
        }
    }
}

/// At most one digest of each kind. An empty set allocates nothing.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Digests(Box<[u8]>);

impl Digests {
    /// The empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds `digest`, in place of an earlier one of this kind.
    ///
    /// # Panics
    /// If `digest` does not have the [length](DigestKind::bytes) of its kind.
    #[must_use]
    pub fn with(self, kind: DigestKind, digest: &[u8]) -> Self {
        assert_eq!(digest.len(), kind.bytes(), "the length of a digest of kind {}", kind.name());
        let all: BTreeMap<_, _> = self.iter().chain([(kind, digest)]).collect();
        Self(all.into_iter().flat_map(|(kind, digest)| iter::once(kind as u8).chain(digest.iter().copied())).collect())
    }

    /// The digest of this kind.
    #[must_use]
    pub fn get(&self, kind: DigestKind) -> Option<&[u8]> {
        self.iter().find_map(|(found, digest)| (found == kind).then_some(digest))
    }

    /// The digests in the order of their kinds.
    pub fn iter(&self) -> impl Iterator<Item = (DigestKind, &[u8])> {
        let mut rest = &*self.0;
        iter::from_fn(move || {
            let (code, tail) = rest.split_first()?;
            let kind = *DigestKind::ALL.get(usize::from(*code))?;
            let (digest, tail) = tail.split_at_checked(kind.bytes())?;
            rest = tail;
            Some((kind, digest))
        })
    }

    /// Whether there is no digest.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Digests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        for (kind, digest) in self.iter() {
            map.entry(&kind, &format_args!("{digest:02x?}"));
        }
        map.finish()
    }
}

/// A part of an object that a multipart upload has made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CompletedPart {
    /// Its number in the upload.
    pub number: u32,
    /// Its size in bytes.
    pub length: u64,
    /// The digests that its writer stated.
    pub digests: Digests,
}

impl CompletedPart {
    /// Describes a part.
    #[must_use]
    pub const fn new(number: u32, length: u64, digests: Digests) -> Self {
        Self { number, length, digests }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_the_last_digest_of_each_kind_in_any_order_of_insertion() {
        let add = |set: Digests, kind: &DigestKind| set.with(*kind, &vec![*kind as u8; kind.bytes()]);
        let all = DigestKind::ALL.iter().fold(Digests::new(), add);
        assert_eq!(all, DigestKind::ALL.iter().rev().fold(Digests::new().with(DigestKind::Crc32, b"else"), add));
        assert!(all.iter().map(|(kind, _)| kind).eq(DigestKind::ALL.iter().copied()));
        assert_eq!(all.get(DigestKind::Crc64Nvme), Some(&[6; 8][..]));
        assert_eq!(Digests::new().with(DigestKind::Crc32, b"abcd").0[..], *b"\x04abcd");
    }
}

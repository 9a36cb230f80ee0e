//! Rules that all origins share.
//!
//! S3, Azure and folders store an object's version, checksum and MD5 in the same text forms, and verify a part in the
//! same way. A *receipt* is what an origin returns for a part, and what the upload's final request must present.

use crate::{FailureKind, OriginError, OriginTime, Part, Upload};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use futures::{StreamExt as _, stream::BoxStream};
use quarry_wire::{
    ids::WriterId,
    object::Checksum,
    units::millis,
    version::{HybridClock, Version},
};
use ring::rand::{SecureRandom as _, SystemRandom};
use std::time::{SystemTime, UNIX_EPOCH};

impl FailureKind {
    pub(crate) fn because(self, why: impl Into<String>) -> OriginError {
        OriginError { kind: self, why: why.into() }
    }
}

impl OriginTime {
    /// This host's clock.
    #[expect(clippy::disallowed_methods, reason = "a folder's clock is the real one, and so is that of signatures")]
    pub(crate) fn local() -> Self {
        Self::of(SystemTime::now())
    }

    pub(crate) fn of(time: SystemTime) -> Self {
        Self(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
    }

    pub(crate) fn of_http_date(text: &str) -> Option<Self> {
        httpdate::parse_http_date(text).ok().map(Self::of)
    }

    pub(crate) fn of_rfc_3339(text: &str) -> Option<Self> {
        text.parse::<reqsign_core::time::Timestamp>().ok().map(|time| Self::of(time.as_system_time()))
    }
}

pub(crate) fn too_late() -> OriginError {
    FailureKind::Unavailable.because("the request's deadline has passed; if this repeats, check the data node's clock")
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the system has random numbers");
    bytes
}

/// A version as 48 hexadecimal digits.
pub(crate) fn version_text(version: Version) -> String {
    format!("{:016x}{}", version.clock.0, hex::encode(version.writer.0))
}

pub(crate) fn crc_text(crc: u32) -> String {
    format!("{crc:08x}")
}

/// Decodes an object's metadata; `None` if Quarry did not write it.
pub(crate) fn uploaded_as(version: &str, checksum: &str) -> Option<(Version, Checksum)> {
    let (clock, id) = version.split_at_checked(16)?;
    let mut writer = [0; 16];
    hex::decode_to_slice(id, &mut writer).ok()?;
    let version = Version { clock: HybridClock(u64::from_str_radix(clock, 16).ok()?), writer: WriterId(writer) };
    Some((version, Checksum(u32::from_str_radix(checksum, 16).ok()?)))
}

/// Decodes [`Upload::md5_text`]; `None` unless it was written for an object of this length.
pub(crate) fn stated_md5(text: &str, length: u64) -> Option<[u8; 16]> {
    hex::decode(text.strip_suffix(&format!("-{length}"))?).ok()?.try_into().ok()
}

impl Upload {
    /// The MD5 in hexadecimal digits, a dash and the length.
    pub(crate) fn md5_text(&self) -> Option<String> {
        self.md5.map(|md5| format!("{}-{}", hex::encode(md5), self.layout.length()))
    }

    pub(crate) fn part_bytes(&self, number: u32) -> std::ops::Range<u64> {
        self.layout.bytes_of(self.layout.part(number))
    }

    /// Whether a listed part is one of this upload and has its full length.
    pub(crate) fn has_part(&self, number: u32, length: &str) -> bool {
        let bytes = self.part_bytes(number);
        number < self.layout.parts() && length.parse() == Ok(bytes.end - bytes.start)
    }

    pub(crate) fn check_receipts(&self, receipts: &[String]) -> Result<(), OriginError> {
        let found = receipts.len();
        let parts = self.layout.parts();
        if found == parts as usize {
            return Ok(());
        }
        Err(FailureKind::PartsMissing.because(format!("the commit has {found} receipts for {parts} parts")))
    }
}

/// The bytes of a part. It withholds the last chunk until the length and the CRC are verified, so an origin never
/// receives a complete part with wrong bytes.
pub(crate) struct CheckedPart {
    pub(crate) length: u64,
    body: BoxStream<'static, std::io::Result<Bytes>>,
    left: u64,
    crc: u32,
    digest: Digest,
}

impl CheckedPart {
    pub(crate) fn new(upload: &Upload, part: Part) -> Result<Self, OriginError> {
        if part.number >= upload.layout.parts() {
            return Err(FailureKind::Refused.because(format!("the object has no part {}", part.number)));
        }
        let bytes = upload.part_bytes(part.number);
        let length = bytes.end - bytes.start;
        let digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        Ok(Self { length, body: part.body.fuse().boxed(), left: length, crc: part.crc, digest })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, OriginError> {
        if self.left == 0 {
            return Ok(None);
        }
        let wrong = |what| FailureKind::Unavailable.because(format!("the bytes of a part do not match its {what}"));
        let chunk = self.pull().await?.ok_or_else(|| wrong("length"))?;
        self.left = self.left.checked_sub(chunk.len() as u64).ok_or_else(|| wrong("length"))?;
        self.digest.update(&chunk);
        if self.left == 0 && self.pull().await?.is_some() {
            return Err(wrong("length"));
        }
        if self.left == 0 && self.digest.finalize() != u64::from(self.crc) {
            return Err(wrong("checksum"));
        }
        Ok(Some(chunk))
    }

    async fn pull(&mut self) -> Result<Option<Bytes>, OriginError> {
        loop {
            match self.body.next().await.transpose() {
                Ok(Some(chunk)) if chunk.is_empty() => {}
                Ok(chunk) => return Ok(chunk),
                Err(error) => return Err(FailureKind::Unavailable.because(format!("cannot read a part: {error}"))),
            }
        }
    }
}

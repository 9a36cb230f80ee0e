//! A recorded part, and the two ways in which a completion names it.

use super::wall_time;
use quarry_proto::v1;
use std::time::SystemTime;

/// A recorded part of a [`Multipart`](super::Multipart).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Part {
    /// Its number, from 1 to 10,000.
    pub number: u32,
    /// Its size in bytes.
    pub length: u64,
    /// The CRC-32C of its bytes.
    pub checksum: u32,
    /// When it was recorded, by the shard leader's clock.
    pub modified: SystemTime,
    /// Identifies the attempt that wrote it. An attempt that repeats the bytes of the recorded one keeps this number.
    /// `None` if the part was recorded before state version 10.
    pub attempt: Option<u32>,
}

/// Names a part by its checksum in [`Multipart::complete`](super::Multipart::complete). Attempts with the same bytes
/// have the same ID, but attempts with different bytes can have it too. [`PartChoice`] tells them apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartId {
    /// The part's number.
    pub number: u32,
    /// The CRC-32C of its bytes.
    pub checksum: u32,
}

/// Names one attempt at a part in [`Multipart::complete_with`](super::Multipart::complete_with).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartChoice {
    /// The part's number.
    pub number: u32,
    /// The CRC-32C of its bytes.
    pub checksum: u32,
    /// As in [`Part::attempt`]. `None` accepts any attempt with the checksum.
    pub attempt: Option<u32>,
}

impl Part {
    /// The ID for [`Multipart::complete`](super::Multipart::complete).
    #[must_use]
    pub const fn id(&self) -> PartId {
        PartId { number: self.number, checksum: self.checksum }
    }

    /// Names this attempt for [`Multipart::complete_with`](super::Multipart::complete_with).
    #[must_use]
    pub const fn choice(&self) -> PartChoice {
        PartChoice::new(self.number, self.checksum, self.attempt)
    }

    pub(super) fn decode(info: &v1::PartInfo) -> Self {
        let v1::PartInfo { number, length, checksum, recorded_ms, attempt, .. } = *info;
        let attempt = if attempt > 0 { Some(attempt) } else { None };
        Self { number, length, checksum, modified: wall_time(recorded_ms), attempt }
    }
}

impl PartChoice {
    /// Names a part by the fields of a [`Part`], which another process may have sent.
    #[must_use]
    pub const fn new(number: u32, checksum: u32, attempt: Option<u32>) -> Self {
        Self { number, checksum, attempt }
    }
}

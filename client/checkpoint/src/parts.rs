//! Judges whether an object is the part that a marker requires, and how long the marker may last.
//!
//! A checkpoint's marker is its `.metadata`, and its *parts* are the files that the marker refers to. Runs use these
//! rules to judge a checkpoint, and Python calls them too.

use crate::File;
use quarry_wire::{object::UploadState, version::Version};
use std::time::Duration;

/// The time by which a marker ends before its parts, at most a tenth of what they have left.
const TTL_MARGIN: Duration = Duration::from_secs(5);

/// The TTL of a marker whose parts are never uploaded, if the first of them expires in `left`. With a TTL of its own,
/// the checkpoint would look complete while its parts vanish. `None` if it is too late for a marker.
#[must_use]
pub fn marker_ttl(left: Duration) -> Option<Duration> {
    let ttl = left - TTL_MARGIN.min(left / 10);
    if ttl.as_millis() == 0 { None } else { Some(ttl) }
}

/// What a marker requires of one of its parts.
#[derive(Clone, Copy, Debug)]
pub struct RequiredPart {
    /// The version on the marker's list, if it has a list.
    pub version: Option<Version>,
    /// The end of the last item that the marker's bytes locate in the part.
    pub length_min: u64,
}

/// The object or file that has the name of a part.
#[derive(Clone, Copy, Debug)]
pub struct FoundPart {
    /// Its version; `None` unless Quarry wrote it.
    pub version: Option<Version>,
    /// Its size in bytes.
    pub length: u64,
    /// Whether its TTL has ended before an upload.
    pub is_expired: bool,
}

/// Why a part breaks its checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum PartFault {
    /// It is shorter than the marker's bytes say.
    Truncated,
    /// It has another version than the marker names.
    Replaced,
    /// Its bytes are gone.
    Expired,
}

impl RequiredPart {
    /// Checks the object or file that has the part's name.
    ///
    /// # Errors
    /// The reason why it cannot serve.
    pub fn check(self, found: FoundPart) -> Result<(), PartFault> {
        if self.version.is_some() && self.version != found.version {
            Err(PartFault::Replaced)
        } else if found.length < self.length_min {
            Err(PartFault::Truncated)
        } else if found.is_expired {
            Err(PartFault::Expired)
        } else {
            Ok(())
        }
    }
}

impl From<&File> for FoundPart {
    fn from(stat: &File) -> Self {
        Self { version: stat.version, length: stat.length, is_expired: stat.state == Some(UploadState::Expired) }
    }
}

impl PartFault {
    /// The words that follow the part's name in a message.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Truncated => "is truncated",
            Self::Replaced => "was replaced",
            Self::Expired => "has expired",
        }
    }
}

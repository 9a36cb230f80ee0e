//! Converts the client's stats into the facts that `quarry_checkpoint` decides on.

use crate::objects::ObjectStat;
use quarry_checkpoint::{File, parts::FoundPart, save::Seen};

impl From<&ObjectStat> for File {
    fn from(stat: &ObjectStat) -> Self {
        Self {
            key: stat.key.clone(),
            length: stat.length,
            version: stat.version,
            state: stat.state,
            metadata: stat.metadata.clone(),
            modified: stat.modified,
            copies: stat.copies,
            cached: stat.cached,
            has_lost_page: stat.lost_page.is_some(),
            is_held: stat.hold_left.is_some(),
            is_archived: stat.is_archived,
            is_marker: stat.is_marker,
            detail: stat.detail.clone(),
        }
    }
}

impl From<&ObjectStat> for FoundPart {
    fn from(stat: &ObjectStat) -> Self {
        Self::from(&File::from(stat))
    }
}

impl From<&ObjectStat> for Seen {
    fn from(stat: &ObjectStat) -> Self {
        Self { version: stat.version, state: stat.state }
    }
}

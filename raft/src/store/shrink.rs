//! Replaces a log database that is mostly unused by a copy, at startup, if the disk needs the space.
//!
//! sled reuses the space of purged entries, but rarely returns it. Its file can therefore be far too large after an
//! older build, which did not limit the log in bytes, or after other files have taken most of the disk.
//!
//! The copy has the same keys and values, so the journal and the checkpoint fit both databases. It takes the place of
//! the original by the crash-safe steps of `encryption/convert.rs`.

use std::{fs, io};

use super::Database;
use super::disk::FileSystem;
use super::encryption::convert;
use crate::compaction::space::SLACK_BYTES;
use crate::config::HostConfig;

/// A smaller file would soon grow back.
const FILE_BYTES_MIN: u64 = 32 << 20;
/// The most file bytes that sled needs for a byte of the log.
const AMPLIFICATION: u64 = 4;

/// Whether the file is large for its disk, and a copy both fits and has at most half its size.
pub(super) fn is_worthwhile(config: &HostConfig, database: &Database) -> io::Result<bool> {
    let file_bytes = fs::metadata(config.dir.join("log/db"))?.len();
    let free_bytes = FileSystem::of(&config.dir)?.free_bytes.saturating_sub(SLACK_BYTES);
    if file_bytes < FILE_BYTES_MIN || file_bytes < free_bytes / 4 {
        return Ok(false);
    }

    let mut copy_bytes = SLACK_BYTES;
    for item in database.log.all() {
        let (key, value) = item?;
        copy_bytes += AMPLIFICATION * (key.len() + value.len()) as u64;
    }
    Ok(copy_bytes <= free_bytes.min(file_bytes / 2))
}

/// Replaces `database`, which was just opened. The caller opens the copy.
pub(super) fn replace_log(config: &HostConfig, database: Database) -> io::Result<()> {
    convert::replace_by_copy(config, database, |from, log| {
        for item in from.log.all() {
            let (key, value) = item?;
            log.insert(key, value)?;
        }
        Ok(())
    })
}

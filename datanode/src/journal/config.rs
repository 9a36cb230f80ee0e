//! The journal's settings.

use super::error::JournalError;

const CAPACITY_BYTES_MIN: u64 = 1 << 20;

/// Settings of a data node's journal. They may change between restarts.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct JournalConfig {
    /// The disk space that segments may take, including the cleaning reserve. Files are allocated on demand.
    pub capacity_bytes: u64,
    /// The rate at which the scrub verifies pages; 0 turns it off.
    pub scrub_bytes_per_second: u64,
    /// The memory from which clients read pages of the journal and of origins by RDMA. With 0, they are streamed.
    pub staging_bytes: u64,
    /// Whether a reboot or the removal of a container would take the folder. The journal then accepts no new pages.
    pub is_volatile: bool,
}

impl Default for JournalConfig {
    fn default() -> Self {
        Self { capacity_bytes: 64 << 30, scrub_bytes_per_second: 8 << 20, staging_bytes: 128 << 20, is_volatile: false }
    }
}

impl JournalConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// [`JournalError::Invalid`].
    pub fn check(&self) -> Result<(), JournalError> {
        match self.capacity_bytes {
            CAPACITY_BYTES_MIN.. => Ok(()),
            found => Err(JournalError::Invalid(format!("journal.size must be at least 1 MiB, found {found} bytes"))),
        }
    }
}

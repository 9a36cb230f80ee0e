//! Reads private key files and rejects those that other users can access.
//!
//! The rule follows PostgreSQL and libpq: only the owner may have access, but a file owned by root may also be
//! group-readable. Kubernetes Secrets and systemd credentials are mounted that way, and an unprivileged process cannot
//! change their owner or mode.

use std::{
    fs::File,
    io::{self, Read as _},
    os::unix::fs::MetadataExt as _,
    path::Path,
};

/// The permissions that a file with a private key must have, for error messages.
pub const EXPECTED: &str = "expected: 600 or less (run chmod 600), or 640 or less if root owns the file, as in a Kubernetes Secret with defaultMode 0440 and the fsGroup of its pod";

/// Why a file with a private key was not read.
#[derive(Debug)]
pub enum SecretError {
    /// The file cannot be opened or read.
    Io(io::Error),
    /// The file is accessible to other users.
    Open {
        /// The file's permission bits.
        found: u32,
    },
}

/// Reads the file at `path`, following symbolic links.
///
/// # Errors
/// [`SecretError`] if the file is unreadable or accessible to other users.
pub fn read(path: &Path) -> Result<Vec<u8>, SecretError> {
    // Check the mode on the open file: the path may be replaced at any time.
    let mut file = File::open(path).map_err(SecretError::Io)?;
    let it = file.metadata().map_err(SecretError::Io)?;
    let found = it.mode() & 0o777;
    if !is_private(it.uid(), found) {
        return Err(SecretError::Open { found });
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(SecretError::Io)?;
    Ok(bytes)
}

const fn is_private(owner: u32, mode: u32) -> bool {
    const ROOT: u32 = 0;
    const GROUP_READS: u32 = 0o040;
    let by_others = mode & 0o077;
    by_others == 0 || (owner == ROOT && by_others == GROUP_READS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_owned_by_root_may_be_group_readable() {
        for mode in [0o400, 0o600, 0o700] {
            assert!(is_private(0, mode) && is_private(7400, mode), "{mode:o}");
        }
        for mode in [0o440, 0o640] {
            assert!(is_private(0, mode) && !is_private(7400, mode), "{mode:o}");
        }
        for mode in [0o444, 0o644, 0o604, 0o602, 0o601, 0o660, 0o620, 0o650, 0o610, 0o777] {
            assert!(!is_private(0, mode) && !is_private(7400, mode), "{mode:o}");
        }
    }
}

//! Encrypts a local cluster with one master key, which lies in its folder.

use crate::{LocalCluster, LocalError, Member};
use quarry_daemon::config::is_encrypted;
use quarry_keys::master_key::MasterKeyFile;
use std::{io, path::PathBuf};

const MASTER_KEY: &str = "master.key";

impl LocalCluster {
    /// Turns encryption on for each member that lacks it, from its next start and for good.
    ///
    /// # Errors
    /// [`LocalError`] if a file cannot be written, or a configuration is invalid.
    pub fn encrypt(&self) -> Result<(), LocalError> {
        self.members().into_iter().try_for_each(|member| self.encrypt_member(member))
    }

    /// The file of master keys that [`Self::encrypt`] creates.
    #[must_use]
    pub fn master_key_file(&self) -> PathBuf {
        self.dir().join(MASTER_KEY)
    }

    /// Configures one node with the cluster's master key, which is created if necessary. A node that is already
    /// encrypted is left alone, so that a new key never takes the place of a missing one.
    pub(super) fn encrypt_member(&self, member: Member) -> Result<(), LocalError> {
        let config = self.member_dir(member).join("config.toml");
        if is_encrypted(&config).map_err(|error| LocalError::Layout { path: config, why: error.to_string() })? {
            return Ok(());
        }
        let path = self.master_key_file();
        if let Err(source) = MasterKeyFile::new(&path).create()
            && source.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(LocalError::Io { path, source });
        }
        // The path is relative so that the cluster can be moved.
        self.configure(member, "encryption.master_key_file", &format!("../{MASTER_KEY}"))
    }
}

//! The section `[encryption]` of both kinds of node. Without it a node writes plain files.

use super::InvalidSetting;
use quarry_encryption::MasterKeySource;
use quarry_keys::master_key;
use serde::Deserialize;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// Encryption at rest. Either setting turns it on; the node then needs its master key at every start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EncryptionSection {
    /// The file with the master keys, one per line. The first is current.
    pub master_key_file: Option<PathBuf>,
    /// A program and its arguments, which print such a file. It runs without a shell.
    pub master_key_command: Option<Vec<String>>,
}

impl EncryptionSection {
    /// Where the master keys come from. `None` without encryption.
    #[must_use]
    pub fn source(&self) -> Option<Arc<dyn MasterKeySource>> {
        master_key::source(self.master_key_file.as_deref(), self.master_key_command.as_deref())
    }

    pub(super) fn first_invalid(&self) -> Option<InvalidSetting> {
        let (key, expected, found) = match (&self.master_key_file, &self.master_key_command) {
            (Some(_), Some(_)) => ("encryption", "either master_key_file or master_key_command", "both"),
            // An empty variable must not turn encryption off silently.
            (Some(file), None) if file.as_os_str().is_empty() => ("encryption.master_key_file", "a path", "nothing"),
            (None, Some(words)) if words.first().is_none_or(String::is_empty) => {
                ("encryption.master_key_command", "a program and its arguments", "no program")
            }
            _ => return None,
        };
        Some(InvalidSetting { key, expected: expected.to_owned(), found: found.to_owned() })
    }

    pub(super) fn resolve_paths(&mut self, base: &Path) {
        self.master_key_file = self.master_key_file.take().map(|file| base.join(file));
        // A bare name is searched in `PATH`.
        if let Some(program) = self.master_key_command.as_mut().and_then(|words| words.first_mut())
            && program.contains('/')
        {
            *program = base.join(&*program).display().to_string();
        }
    }
}

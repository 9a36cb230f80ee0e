//! The sources of master keys: a file, or a command that prints one.
//!
//! No error and no `Debug` output of this module contains a key, or text that might be one.

mod command;
mod file;

pub use command::MasterKeyCommand;
pub use file::MasterKeyFile;

use quarry_encryption::{MasterKeySource, MasterKeys};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

// The flags of commands that open encrypted files. A doc comment would replace their description.
#[expect(missing_docs, reason = "clap would show it as the command's description")]
#[derive(Clone, Debug, Default, clap::Args)]
#[non_exhaustive]
pub struct MasterKeyArgs {
    /// The file with the master keys, for encrypted data
    #[arg(long, value_name = "FILE", conflicts_with = "master_key_command")]
    pub master_key_file: Option<PathBuf>,
    /// A command that prints them: words, or a list such as '["sh", "-c", "..."]'
    #[arg(long, value_name = "COMMAND")]
    pub master_key_command: Option<MasterKeyCommand>,
}

impl MasterKeyArgs {
    /// Where the master keys come from. `None` without either flag.
    #[must_use]
    pub fn source(&self) -> Option<Arc<dyn MasterKeySource>> {
        source(self.master_key_file.as_deref(), self.master_key_command.as_ref().map(MasterKeyCommand::words))
    }
}

pub(crate) fn source(file: Option<&Path>, command: Option<&[String]>) -> Option<Arc<dyn MasterKeySource>> {
    match (file, command) {
        (Some(file), _) => Some(Arc::new(MasterKeyFile::new(file))),
        (None, Some(words)) => Some(Arc::new(MasterKeyCommand::new(words.to_vec()))),
        (None, None) => None,
    }
}

/// The name of a file or program for messages. A key that was given in its place, perhaps after a folder, is hidden.
fn printable(name: &str) -> &str {
    let ends_with_key = |length: usize| {
        let end = name.len().checked_sub(length).and_then(|start| name.get(start..));
        end.is_some_and(|end| MasterKeys::parse(end.as_bytes()).is_ok())
    };
    // The lengths of a key in hexadecimal, and in Base64 with padding.
    if ends_with_key(64) || (name.ends_with('=') && ends_with_key(44)) { "(its name looks like a key)" } else { name }
}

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

/// The source that a file or a command names; the file if both do.
#[must_use]
pub fn source(file: Option<&Path>, command: Option<&[String]>) -> Option<Arc<dyn MasterKeySource>> {
    match (file, command) {
        (Some(file), _) => Some(Arc::new(MasterKeyFile::new(file))),
        (None, Some(words)) => Some(Arc::new(MasterKeyCommand::new(words.to_vec()))),
        (None, None) => None,
    }
}

/// A message that quotes a setting, with every master key in it replaced.
#[must_use]
pub fn without_keys(mut text: &str) -> String {
    let mut shown = String::new();
    while let Some(first) = text.chars().next() {
        let key = KEY_LENGTHS.into_iter().filter_map(|length| text.get(..length)).find(|start| is_key(start));
        match key {
            Some(_) => shown.push_str("(a key)"),
            None => shown.push(first),
        }
        text = &text[key.map_or_else(|| first.len_utf8(), str::len)..];
    }
    shown
}

/// The lengths of a key in hexadecimal, and in Base64 with padding.
const KEY_LENGTHS: [usize; 2] = [64, 44];

/// Base64 without padding is left out: many names would pass for it.
fn is_key(word: &str) -> bool {
    let is_spelled_so = word.ends_with('=') || word.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_spelled_so && MasterKeys::parse(word.as_bytes()).is_ok()
}

/// The name of a file or program for messages. A key that was given in its place, perhaps after a folder, is hidden.
fn printable(name: &str) -> &str {
    let mut suffixes = KEY_LENGTHS.into_iter().filter_map(|length| name.get(name.len().checked_sub(length)?..));
    if suffixes.any(is_key) { "(its name looks like a key)" } else { name }
}

//! Opens the data keys of a folder, and turns encryption on.
//!
//! A folder is *marked* as encrypted in its owner records, the small files that name its cluster and node. Encryption
//! makes the journal's records larger, so it needs room.
//!
//! The order is: the check for room, the file `keys`, the mark in the owner records, the first encrypted byte. A
//! refusal therefore changes nothing, and a marked folder always had its keys.

use crate::{
    DataNodeError,
    folder::{disk, disk::DataDir},
    journal::{self, Folder, JournalConfig, JournalError},
};
use quarry_encryption::{KeyError, KeyStore, KeyStoreFile, MasterKeySource};
use std::{path::Path, sync::Arc};

const FILE: &str = "keys";
/// A running node may delete a segment while [`check_room_for_encryption`] reads the journal.
const LIVE_READS_MAX: usize = 5;

/// Reads the data keys of a stopped node, and changes nothing. `dir` is its folder or the journal's.
///
/// # Errors
/// The master key is missing or wrong, or the file of data keys is missing or unusable.
pub fn inspect_keys(dir: &Path, source: Arc<dyn MasterKeySource>) -> Result<KeyStore, KeyError> {
    let path = if dir.join(journal::FOLDER).is_dir() { dir.join(FILE) } else { dir.join("..").join(FILE) };
    KeyStore::inspect(Box::new(KeyStoreFile(path)), source)
}

/// Checks that the plain journal in `data_dir` has room for its encrypted records. Changes nothing, and works beside a
/// running node.
///
/// # Errors
/// The journal has no room, or cannot be read.
pub fn check_room_for_encryption(data_dir: &Path, config: &JournalConfig) -> Result<(), DataNodeError> {
    if !data_dir.join(journal::FOLDER).exists() {
        return Ok(());
    }
    let mut reads = 1;
    loop {
        match check_room(data_dir, config, None) {
            Err(DataNodeError::Journal { source: JournalError::Io(_), .. }) if reads < LIVE_READS_MAX => reads += 1,
            result => return result,
        }
    }
}

fn check_room(data_dir: &Path, config: &JournalConfig, keys: Option<&KeyStore>) -> Result<(), DataNodeError> {
    let path = data_dir.join(journal::FOLDER);
    journal::check_room_for_encryption(Arc::new(Folder::new(&path)), config.capacity_bytes, keys)
        .map_err(|source| DataNodeError::Journal { path, source })
}

/// Opens or creates the keys in the locked `folder`, which is marked on return. `None` for a plain folder without
/// `source`. Blocks on the disk and on `source`. The caller completes this with [`KeyStore::update_file`], once
/// the keys have opened its files.
pub(crate) fn open(
    folder: &DataDir,
    config: &JournalConfig,
    source: Option<Arc<dyn MasterKeySource>>,
) -> Result<Option<Arc<KeyStore>>, DataNodeError> {
    let refusal =
        |problem: &str| DataNodeError::Encryption { path: folder.path().to_owned(), problem: problem.to_owned() };
    let Some(source) = source else {
        let problem = "the folder is encrypted, and encryption cannot be turned off; set encryption.master_key_file or \
                       encryption.master_key_command";
        return if folder.is_encrypted() { Err(refusal(problem)) } else { Ok(None) };
    };
    let path = folder.path().join(FILE);
    let file = || Box::new(KeyStoreFile(path.clone()));
    let existing = disk::read(&path)?.map(|_| KeyStore::inspect(file(), Arc::clone(&source)));
    let existing = existing.transpose().map_err(|error| refusal(&error.to_string()))?;
    if !folder.is_encrypted() {
        check_room(folder.path(), config, existing.as_ref())?;
    } else if existing.is_none() {
        return Err(refusal(
            "the folder is encrypted, but its file `keys` is missing; put that file back, because nothing in the \
             folder can be read without its data keys",
        ));
    }
    let keys =
        existing.map_or_else(|| KeyStore::open(file(), source), Ok).map_err(|error| refusal(&error.to_string()))?;
    folder.mark_encrypted()?;
    // A crash during a change of the file leaves a copy, which would keep a key after its destruction.
    folder.remove_files_starting_with(&format!("{FILE}.new-"));
    Ok(Some(Arc::new(keys)))
}

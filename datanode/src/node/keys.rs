//! Opens the data keys of a folder, and turns encryption on.
//!
//! The order is: the check for room, the file `keys`, the mark in the owner records, the first encrypted byte. A
//! refusal therefore changes nothing, and a marked folder always had its keys.

use super::disk::{self, DataDir};
use crate::{
    DataNodeError,
    journal::{self, Folder, JournalConfig},
};
use quarry_encryption::{KeyError, KeyStore, KeyStoreFile, MasterKeySource};
use std::{path::Path, sync::Arc};

const FILE: &str = "keys";

/// Reads the data keys of a stopped node, and changes nothing. `dir` is its folder or the journal's.
///
/// # Errors
/// The master key is missing or wrong, or the file of data keys is missing or unusable.
pub fn inspect_keys(dir: &Path, source: Arc<dyn MasterKeySource>) -> Result<KeyStore, KeyError> {
    let path = if dir.join(journal::FOLDER).is_dir() { dir.join(FILE) } else { dir.join("..").join(FILE) };
    KeyStore::inspect(Box::new(KeyStoreFile(path)), source)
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
        let path = folder.path().join(journal::FOLDER);
        journal::check_room_for_encryption(Arc::new(Folder::new(&path)), config.capacity_bytes, existing.as_ref())
            .map_err(|source| DataNodeError::Journal { path, source })?;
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

//! Encrypts *evidence*: the damaged files that the journal has set aside for the operator. Such a file may hold the
//! only copy of a damaged page, so `rewrite` has it encrypted instead of removed.
//!
//! `NAME.damaged` becomes `NAME.damaged.encrypted`, one envelope of the whole file. The journal cannot know what a
//! damaged file holds, so each counts as plain until then.

use crate::journal::{
    disk::{Disk, buffer::Pool, is_full, read_range},
    error::{JournalError, Result},
};
use bytes::Bytes;
use quarry_encryption::{DataKey, DataKeyId, KeyStore};
use std::io;

const PLAIN: &str = ".damaged";
const ENCRYPTED: &str = ".encrypted";
const ASSOCIATED: &[u8] = b"quarry journal evidence 1";

/// One file of evidence.
#[derive(Debug)]
pub(crate) struct Evidence {
    file: String,
    pub(crate) bytes: u64,
    /// `None` if the file is plain.
    pub(crate) key: Option<DataKeyId>,
}

/// Lists the evidence on `disk`. Omits an encrypted file that names none of `keys`, because its first bytes are then
/// damaged or unreadable.
pub(crate) fn list(disk: &dyn Disk, keys: &KeyStore) -> Result<Vec<Evidence>> {
    let describe = |(file, bytes): (String, u64)| {
        if file.ends_with(PLAIN) {
            return Some(Evidence { file, bytes, key: None });
        }
        let is_encrypted_evidence = file.strip_suffix(ENCRYPTED).is_some_and(|name| name.ends_with(PLAIN));
        if !is_encrypted_evidence {
            return None;
        }
        let key = DataKeyId::of_envelope(&read_range(disk, &Pool::default(), &file, 0..4).ok()?)?;
        keys.ids().contains(&key).then_some(Evidence { file, bytes, key: Some(key) })
    };
    Ok(disk.list().map_err(JournalError::io("list", "the folder"))?.into_iter().filter_map(describe).collect())
}

impl Evidence {
    /// The file's name before its encryption.
    pub(crate) fn plain_name(&self) -> &str {
        self.file.strip_suffix(ENCRYPTED).unwrap_or(&self.file)
    }

    /// The file's bytes before its encryption. A file that no longer decrypts is returned as it is.
    pub(crate) fn read(&self, disk: &dyn Disk, keys: &KeyStore) -> io::Result<Bytes> {
        let bytes = read_range(disk, &Pool::default(), &self.file, 0..self.bytes)?;
        let plain = self.key.and_then(|id| keys.get(id).ok()?.decrypt(ASSOCIATED, &bytes).ok());
        Ok(plain.map_or(bytes, Bytes::from))
    }

    /// Replaces the file with one under `key`.
    pub(super) fn encrypt(&self, disk: &dyn Disk, keys: &KeyStore, key: &DataKey) -> Result<()> {
        let file = &self.file;
        let stuck = |error: io::Error| {
            JournalError::Io(format!("cannot encrypt {file}, which is evidence of damage and safe to delete: {error}"))
        };
        let envelope = match self.read(disk, keys) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => key.encrypt(ASSOCIATED, &read.map_err(stuck)?),
        };
        let target = format!("{}{ENCRYPTED}", self.plain_name());
        match disk.replace(&target, &envelope) {
            Err(error) if is_full(&error) => return Err(stuck(error)),
            replaced => replaced.map_err(JournalError::failed("write", &target))?,
        }
        if self.key.is_none() {
            disk.remove(file).and_then(|()| disk.sync_folder()).map_err(JournalError::failed("remove", file))?;
        }
        Ok(())
    }
}

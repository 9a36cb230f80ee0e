//! The data keys of an encrypted Raft folder. [`KeyList`] is their list in the FORMAT file, and [`DataKeys`] gives the
//! log and the snapshots the key for each record.

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use quarry_encryption::{DataKey, DataKeyId, KeyError, KeyStore};

/// The part of the FORMAT file that only an encrypted folder has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyList {
    /// The data keys that the folder may need, oldest first. Never empty.
    pub(crate) ids: Vec<DataKeyId>,
    /// Whether the files of the log may still hold plain entries.
    pub(crate) has_plain_log: bool,
}

impl KeyList {
    /// The list of a folder that begins to use `store`.
    pub(crate) fn new(store: &KeyStore, has_plain_log: bool) -> Self {
        Self { ids: vec![store.current().id()], has_plain_log }
    }

    /// The last line of the FORMAT file: `keys ID.. [plain-log] crc CRC-32C`.
    pub(crate) fn line(&self) -> String {
        let ids: Vec<String> = self.ids.iter().map(DataKeyId::to_string).collect();
        let line = format!("keys {}{}", ids.join(" "), if self.has_plain_log { " plain-log" } else { "" });
        format!("{line} crc {:08x}", crc32c::crc32c(line.as_bytes()))
    }

    /// Reverses [`Self::line`]; `None` for a damaged line.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let words = line.strip_prefix("keys ")?.split(' ');
        let ids = words.map_while(|word| DataKeyId::new(u32::from_str_radix(word, 16).ok()?)).collect();
        let list = Self { ids, has_plain_log: line.contains("plain-log") };
        (!list.ids.is_empty() && list.line() == line).then_some(list)
    }
}

/// The data keys of an open folder.
#[derive(Debug)]
pub(crate) struct DataKeys {
    pub(super) store: Arc<KeyStore>,
    /// The newest listed key. It follows the store's current key once the FORMAT file names that.
    pub(super) current: RwLock<Arc<DataKey>>,
    /// The keys that the FORMAT file lists. `retire.rs` holds this lock while it moves the folder to a new key.
    pub(super) listed: Mutex<Vec<DataKeyId>>,
}

impl DataKeys {
    /// Checks that `store` has every key of the list.
    pub(crate) fn new(store: &Arc<KeyStore>, list: &KeyList) -> Result<Arc<Self>, KeyError> {
        let mut keys = list.ids.iter().map(|id| store.get(*id)).collect::<Result<Vec<_>, _>>()?;
        let current = RwLock::new(keys.pop().expect("a list has a key"));
        Ok(Arc::new(Self { store: Arc::clone(store), current, listed: Mutex::new(list.ids.clone()) }))
    }

    /// The key for new records. Hold it until the record has reached the committer, or its final file name.
    pub(crate) fn current(&self) -> Arc<DataKey> {
        Arc::clone(&self.current.read())
    }

    /// The key of an existing record.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`]: the record is damaged, or outdated.
    pub(crate) fn get(&self, id: DataKeyId) -> io::Result<Arc<DataKey>> {
        let unknown = |_| io::Error::new(io::ErrorKind::InvalidData, format!("data key {id} is not this folder's"));
        self.store.get(id).map_err(unknown)
    }
}

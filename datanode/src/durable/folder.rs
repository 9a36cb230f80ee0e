//! Ties the journal to the lock of the data folder, so that two journals never write the same files.

use super::positions::Positions;
use crate::{
    DataNodeConfig, DataNodeError,
    folder::{disk::DataDir, keys},
    journal,
    journal::{Journal, JournalConfig},
};
use quarry_encryption::{KeyStore, MasterKeySource};
use std::{
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

/// How long a drop waits for the journal to close.
const CLOSE_MAX: Duration = Duration::from_secs(5);

/// A locked data folder and its open journal. Dropping it blocks until the journal is closed, or for [`CLOSE_MAX`].
pub(crate) struct OpenFolder {
    journal: Journal,
    pub(crate) positions: Arc<Positions>,
    /// `None` without encryption.
    pub(crate) keys: Option<Arc<KeyStore>>,
    /// `None` only during the drop.
    lock: Option<DataDir>,
}

impl OpenFolder {
    /// Locks the folder and replays its journal. Blocks on disk I/O.
    pub(crate) fn open(
        node: &DataNodeConfig,
        config: &JournalConfig,
        master_keys: Option<Arc<dyn MasterKeySource>>,
    ) -> Result<Self, DataNodeError> {
        let lock = DataDir::open(&node.data_dir, node.cluster, node.node)?;
        let keys = keys::open(&lock, config, master_keys)?;
        let positions = Arc::new(Positions::open(&node.data_dir, keys.clone())?);
        let path = node.data_dir.join(journal::FOLDER);
        let journal = Journal::open_with(&path, config, keys.clone())
            .map_err(|source| DataNodeError::Journal { path, source })?;
        let folder = Self { journal, positions, keys, lock: Some(lock) };
        // The keys have opened the journal, so they belong to this folder. Only now may their file be repaired, or
        // wrapped in a new master key.
        let updated = folder.keys.as_deref().map_or(Ok(()), KeyStore::update_file);
        updated
            .map_err(|error| DataNodeError::Encryption { path: node.data_dir.clone(), problem: error.to_string() })?;
        Ok(folder)
    }

    pub(crate) const fn journal(&self) -> &Journal {
        &self.journal
    }
}

impl Drop for OpenFolder {
    fn drop(&mut self) {
        let journal = self.journal.clone();
        let lock = self.lock.take();
        let (sender, closed) = mpsc::channel();
        // If the disk hangs, this thread keeps the lock for as long as the journal can still write.
        thread::spawn(move || {
            futures::executor::block_on(journal.close());
            drop(lock);
            // The receiver may have stopped waiting.
            let _ = sender.send(());
        });
        if closed.recv_timeout(CLOSE_MAX).is_err() {
            tracing::warn!("the journal is still closing; the data folder stays locked until then");
        }
    }
}

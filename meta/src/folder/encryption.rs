//! Encryption of the data folder: opens its keys, reports their use, and has `quarry-raft` rewrite what is outdated.
//!
//! A Raft folder that a recovery kept is never changed. It counts as plain or keeps its data keys alive, until the
//! operator removes it.

use crate::{error::MetaError, folder::disk};
use parking_lot::Mutex;
use quarry_encryption::{DataKeyId, KeyStore, KeyStoreFile, MasterKeySource, Usage};
use quarry_raft::{Host, RaftError, folder_usage, needed_keys};
use quarry_trust::EncryptedFolder;
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::Notify, task::spawn_blocking, time::timeout};

/// The pause before another attempt, after a failure, or while an older key remains.
const RETRY: Duration = Duration::from_secs(1);

/// The keys of the Raft folder `raft` within the data folder `dir`, or `None` if it is plain. Writes nothing. Blocks.
pub(crate) fn existing_keys(
    dir: &Path,
    raft: &Path,
    source: Option<&Arc<dyn MasterKeySource>>,
) -> Result<Option<Arc<KeyStore>>, MetaError> {
    let needed = needed_keys(raft)?;
    if needed.is_empty() {
        return Ok(None);
    }
    let file = KeyStoreFile(disk::keys(dir));
    if !file.0.exists() {
        return Err(MetaError::NoDataKeys { file: file.0 });
    }
    let Some(source) = source else {
        return Err(MetaError::NoMasterKey { dir: dir.to_owned(), needed: KeyStore::master_of(&file)? });
    };
    let keys = KeyStore::inspect(Box::new(file), Arc::clone(source))?;
    needed.into_iter().try_for_each(|id| keys.get(id).map(drop))?;
    Ok(Some(Arc::new(keys)))
}

/// The keys for a folder that becomes encrypted now. They are durable on return. Blocks.
pub(crate) fn new_keys(dir: &Path, source: &Arc<dyn MasterKeySource>) -> Result<Arc<KeyStore>, MetaError> {
    let creating = |source| MetaError::Disk { operation: format!("create {}", dir.display()), source };
    quarry_crashsafe::create_dir_all(dir).map_err(creating)?;
    Ok(Arc::new(KeyStore::open(Box::new(KeyStoreFile(disk::keys(dir))), Arc::clone(source))?))
}

/// The keys with which a node starts. Blocks.
pub(crate) fn keys_at_start(
    dir: &Path,
    source: Option<&Arc<dyn MasterKeySource>>,
) -> Result<Option<Arc<KeyStore>>, MetaError> {
    match existing_keys(dir, &disk::raft(dir), source)? {
        Some(keys) => Ok(Some(keys)),
        None => source.map(|source| new_keys(dir, source)).transpose(),
    }
}

/// The encryption of a running node's folder, which may be plain.
pub(crate) struct Encryption {
    dir: PathBuf,
    keys: Option<Arc<KeyStore>>,
    rotated: Notify,
    /// The error of the last attempt to rewrite.
    failure: Mutex<Option<String>>,
}

impl Encryption {
    /// Wraps the data keys in the current master key, if they are not yet. `host` has locked the folder.
    pub(crate) async fn start(dir: PathBuf, host: &Host) -> Result<Arc<Self>, MetaError> {
        let keys = host.keys().cloned();
        if let Some(keys) = keys.clone() {
            spawn_blocking(move || keys.update_file()).await.expect("writing the keys does not panic")?;
        }
        Ok(Arc::new(Self { dir, keys, rotated: Notify::new(), failure: Mutex::new(None) }))
    }

    /// Rewrites the folder after the start and after each rotation, until dropped. All groups must have started.
    pub(crate) async fn run(self: Arc<Self>, host: Host) {
        let Some(keys) = &self.keys else { return };
        loop {
            let attempt = self.rewrite(&host, keys).await;
            let is_done = matches!(attempt, Ok(true));
            let failure = attempt.err().map(|error| error.to_string());
            let before = std::mem::replace(&mut *self.failure.lock(), failure.clone());
            if let Some(error) = failure.filter(|failure| before.as_ref() != Some(failure)) {
                tracing::warn!(error, "the folder is not rewritten under the current data key");
            }
            if is_done {
                self.rotated.notified().await;
            } else {
                timeout(RETRY, self.rotated.notified()).await.ok();
            }
        }
    }

    /// Returns whether nothing is left to do.
    async fn rewrite(self: &Arc<Self>, host: &Host, keys: &KeyStore) -> Result<bool, RaftError> {
        let stopping = |_| RaftError::ShuttingDown;
        let this = Arc::clone(self);
        let kept = spawn_blocking(move || this.kept_keys()).await.map_err(stopping)?;
        // A kept folder that cannot be read may need any key.
        host.retire_keys(kept.unwrap_or_else(|| keys.ids())).await?;
        let raft = disk::raft(&self.dir);
        let own = spawn_blocking(move || folder_usage(&raft)).await.map_err(stopping)??;
        if own.plain_bytes > 0 {
            let operation = format!("encrypt {}", disk::raft(&self.dir).join("snapshots").display());
            let source = io::Error::other("it holds a plain file that this node does not use; remove that file");
            return Err(RaftError::Storage { operation, source });
        }
        Ok(keys.ids().len() == 1)
    }

    fn kept_keys(&self) -> Option<Vec<DataKeyId>> {
        let folders = disk::kept(&self.dir).ok()?;
        let keys = folders.iter().map(|folder| needed_keys(folder).ok());
        Some(keys.collect::<Option<Vec<_>>>()?.concat())
    }

    fn measure(&self, total: &mut Usage) -> Result<(), RaftError> {
        *total = folder_usage(&disk::raft(&self.dir))?;
        let current = self.keys.as_ref().and_then(|keys| keys.ids().pop());
        let listing = |source| RaftError::Storage { operation: format!("list {}", self.dir.display()), source };
        for folder in disk::kept(&self.dir).map_err(listing)? {
            let kept = folder_usage(&folder)?;
            let is_plain = kept.plain_bytes > 0;
            if is_plain || needed_keys(&folder)?.iter().any(|id| Some(*id) != current) {
                total.stalled = Some(format!(
                    "{} was kept by a recovery and {}: delete it once you no longer need it",
                    folder.display(),
                    if is_plain { "is plain" } else { "needs an older data key" }
                ));
            }
            total.plain_bytes += kept.plain_bytes;
            kept.by_key.into_iter().for_each(|(id, bytes)| total.add(Some(id), bytes));
        }
        Ok(())
    }
}

impl EncryptedFolder for Encryption {
    fn keys(&self) -> Option<&KeyStore> {
        self.keys.as_deref()
    }

    fn usage(&self) -> Usage {
        let mut usage = Usage::default();
        if let Err(error) = self.measure(&mut usage) {
            // What cannot be measured may be plain.
            usage.plain_bytes = usage.plain_bytes.max(1);
            usage.stalled = Some(error.to_string());
        }
        Usage { stalled: self.failure.lock().clone().or(usage.stalled), ..usage }
    }

    fn data_key_rotated(&self) {
        self.rotated.notify_one();
    }
}

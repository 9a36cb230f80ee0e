//! Accounts for the data keys of all files in the folder, and destroys the older keys once no file needs them.

use crate::{durable::positions::Positions, journal::Journal, origins::PageCache, tier::DiskTier};
use parking_lot::Mutex;
use quarry_encryption::{KeyStore, Usage};
use quarry_trust::EncryptedFolder;
use std::{sync::Arc, time::Duration};
use tokio::{task::spawn_blocking, time::sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The state of encryption in a data folder, which may be plain.
pub(crate) struct FolderEncryption {
    keys: Option<Arc<KeyStore>>,
    journal: Journal,
    positions: Arc<Positions>,
    page_cache: Arc<PageCache>,
    pub(crate) tier: Option<Arc<DiskTier>>,
    /// Why the last attempt to destroy a key failed.
    failure: Mutex<Option<String>>,
}

impl FolderEncryption {
    pub(crate) fn new(
        keys: Option<Arc<KeyStore>>,
        journal: Journal,
        positions: Arc<Positions>,
        page_cache: Arc<PageCache>,
        tier: Option<Arc<DiskTier>>,
    ) -> Self {
        Self { keys, journal, positions, page_cache, tier, failure: Mutex::default() }
    }

    pub(crate) fn record_metrics(&self) {
        self.usage().record(self.keys());
    }

    /// Destroys unused keys, until cancelled. The journal's writer does not do this, because the key store may be
    /// waiting for the master key's command.
    pub(crate) async fn retire_keys(self: Arc<Self>) {
        let Some(keys) = self.keys.clone() else { return };
        loop {
            sleep(CHECK_INTERVAL).await;
            let folder = Arc::clone(&self);
            let keys = Arc::clone(&keys);
            if keys.ids().len() > 1 && spawn_blocking(move || folder.destroy_unused(&keys)).await.is_err() {
                return;
            }
        }
    }

    fn destroy_unused(&self, keys: &KeyStore) {
        self.positions.follow_rotation();
        let destroyed = keys.destroy_unused(|key| self.usage().by_key.contains_key(&key));
        destroyed.iter().flatten().for_each(|data_key| tracing::info!(%data_key, "destroyed a data key"));
        let failure = destroyed.err().map(|error| error.to_string());
        let mut last = self.failure.lock();
        if let Some(error) = failure.as_ref()
            && failure != *last
        {
            tracing::warn!(error, "an unused data key is not destroyed yet");
        }
        *last = failure;
    }
}

impl EncryptedFolder for FolderEncryption {
    fn keys(&self) -> Option<&KeyStore> {
        self.keys.as_deref()
    }

    fn usage(&self) -> Usage {
        let mut usage = self.journal.usage();
        self.positions.add_usage(&mut usage);
        self.page_cache.add_usage(&mut usage);
        if let Some(tier) = &self.tier {
            tier.add_usage(&mut usage);
        }
        let has_work = usage.plain_bytes > 0 || self.keys().is_some_and(|keys| keys.ids().len() > 1);
        if !has_work {
            usage.stalled = None;
        } else if usage.stalled.is_none() {
            usage.stalled = self.failure.lock().clone();
        }
        usage
    }

    fn data_key_rotated(&self) {
        self.positions.follow_rotation();
    }
}

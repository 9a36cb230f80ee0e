//! How much of a node's folder is under which data key. After a rotation, the node rewrites its files under the new
//! key. This account shows the progress, and which older keys are still needed.

use crate::{DataKeyId, KeyStore};
use metrics::{Unit, describe_gauge, gauge};
use std::collections::BTreeMap;

const BYTES: &str = "quarry_encryption_bytes";
const DATA_KEYS: &str = "quarry_encryption_data_keys";

/// Registers this crate's metric descriptions with the installed recorder.
pub fn describe_metrics() {
    describe_gauge!(BYTES, Unit::Bytes, "Bytes in the data folder, by data key: current, older, plain (no key).");
    describe_gauge!(DATA_KEYS, Unit::Count, "Data keys of this node: 0 without encryption, above 1 during a rotation.");
}

/// A node's account of its files.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The bytes under each data key that has any.
    pub by_key: BTreeMap<DataKeyId, u64>,
    /// The unencrypted bytes. 0 only when no file holds a user's key or value in plain.
    pub plain_bytes: u64,
    /// Why the rewriting makes no progress.
    pub stalled: Option<String>,
}

impl Usage {
    /// Counts `bytes` under `key`, or as plain.
    pub fn add(&mut self, key: Option<DataKeyId>, bytes: u64) {
        match key {
            Some(key) => *self.by_key.entry(key).or_default() += bytes,
            None => self.plain_bytes += bytes,
        }
    }

    /// The bytes under `key`.
    #[must_use]
    pub fn bytes_under(&self, key: DataKeyId) -> u64 {
        self.by_key.get(&key).copied().unwrap_or(0)
    }

    /// Sets the gauges. `keys` is `None` on a node without encryption.
    #[expect(clippy::cast_precision_loss, reason = "gauges are approximate")]
    pub fn record(&self, keys: Option<&KeyStore>) {
        let ids = keys.map(KeyStore::ids).unwrap_or_default();
        let current = ids.last().map_or(0, |id| self.bytes_under(*id));
        let older = self.by_key.values().sum::<u64>() - current;
        for (key, bytes) in [("current", current), ("older", older), ("plain", self.plain_bytes)] {
            gauge!(BYTES, "key" => key).set(bytes as f64);
        }
        gauge!(DATA_KEYS).set(ids.len() as f64);
    }
}

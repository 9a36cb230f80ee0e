//! Stores the last history position that each shard has sent this node. The node shows it in its reports and
//! heartbeats. A shard that does not find the position in its own history has lost changes, as in a rollback.
//!
//! ```text
//! history = magic "QRYH" ‖ version (1) ‖ length-delimited `HistoryPosition` per shard ‖ CRC-32C of all before (4)
//! ```
//! In version 2, the positions are in an envelope under a data key.
//!
//! The file is written in the background. An older or missing position only weakens the detection.

use crate::{DataNodeError, folder::disk};
use parking_lot::Mutex;
use prost::Message as _;
use quarry_encryption::{DataKey, DataKeyId, KeyError, KeyStore, Usage};
use quarry_proto::v1::HistoryPosition;
use quarry_wire::ids::ShardId;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::Notify, task::spawn_blocking, time::sleep};

const FILE: &str = "history";
const HEAD: &[u8] = b"QRYH\x01";
const ENCRYPTED_HEAD: &[u8] = b"QRYH\x02";
/// The pause after each write, which bounds the syncs that compete with the journal's.
const WRITE_PAUSE: Duration = Duration::from_millis(500);

type ByShard = BTreeMap<u32, HistoryPosition>;

/// The positions and their file.
pub(crate) struct Positions {
    path: PathBuf,
    held: Mutex<ByShard>,
    changed: Notify,
    keys: Option<Arc<KeyStore>>,
    /// The key and size of the file. Until a write under a new key is durable, the old file is possible too.
    stored: Mutex<BTreeMap<Option<DataKeyId>, u64>>,
    /// Why the last write failed.
    failure: Mutex<Option<String>>,
}

impl Positions {
    /// Reads the file in a locked data folder. Blocks on disk I/O.
    ///
    /// # Errors
    /// The file is under a key that `keys` lacks, so they are those of another folder.
    pub(crate) fn open(folder: &Path, keys: Option<Arc<KeyStore>>) -> Result<Self, DataNodeError> {
        let path = folder.join(FILE);
        let read = match disk::read(&path) {
            Ok(None) => Ok((ByShard::new(), None)),
            Ok(Some(bytes)) => decode(&bytes, keys.as_deref())
                .map_err(|error| DataNodeError::Encryption { path: path.clone(), problem: error.to_string() })?
                .ok_or_else(|| "damaged".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        let (held, key) = read.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "history positions not read: starting without them");
            (ByShard::new(), None)
        });
        // The next write also replaces a temporary file that a crash has left.
        let files = [path.clone(), path.with_extension("aside")];
        let bytes: u64 = files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        let stored = Mutex::new(BTreeMap::from([(key, bytes)]));
        let positions =
            Self { path, held: Mutex::new(held), changed: Notify::new(), keys, stored, failure: Mutex::default() };
        positions.follow_rotation();
        Ok(positions)
    }

    /// Schedules a write if the file is not under the current key.
    pub(crate) fn follow_rotation(&self) {
        let current = self.keys.as_ref().map(|keys| keys.current().id());
        if self.stored.lock().keys().any(|key| *key != current) {
            self.changed.notify_one();
        }
    }

    pub(crate) fn add_usage(&self, usage: &mut Usage) {
        self.stored.lock().iter().for_each(|(key, bytes)| usage.add(*key, *bytes));
        usage.stalled = usage.stalled.take().or_else(|| self.failure.lock().clone());
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<HistoryPosition> {
        self.held.lock().get(&shard.0).cloned()
    }

    /// All positions for a heartbeat, without the names of namespaces that they carry.
    pub(crate) fn brief(&self) -> Vec<HistoryPosition> {
        self.held.lock().values().map(|it| HistoryPosition { names: BTreeMap::new(), ..*it }).collect()
    }

    pub(super) fn replace(&self, position: HistoryPosition) {
        self.held.lock().insert(position.shard, position);
        self.changed.notify_one();
    }

    /// Writes the file after each change, until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            let positions = Arc::clone(&self);
            let Ok(written) = spawn_blocking(move || positions.write()).await else { return };
            let failure = written.err().map(|error| error.to_string());
            if let Some(error) = &failure {
                if failure != *self.failure.lock() {
                    tracing::warn!(error, "history positions not written, retrying");
                }
                self.changed.notify_one();
            }
            *self.failure.lock() = failure;
            sleep(WRITE_PAUSE).await;
        }
    }

    fn write(&self) -> Result<(), DataNodeError> {
        let key = self.keys.as_ref().map(|keys| keys.current());
        let id = key.as_ref().map(|key| key.id());
        let bytes = encode(&self.held.lock(), key.as_deref());
        self.stored.lock().insert(id, bytes.len() as u64);
        // The old file is under the same key, so it does no harm if a power cut brings it back.
        if self.stored.lock().len() == 1 {
            return disk::replace_lazily(&self.path, &bytes);
        }
        // A power cut must not bring back a file whose key has been destroyed.
        disk::replace(&self.path, &bytes)?;
        self.stored.lock().retain(|other, _| *other == id);
        Ok(())
    }
}

fn encode(held: &ByShard, key: Option<&DataKey>) -> Vec<u8> {
    let positions: Vec<u8> = held.values().flat_map(HistoryPosition::encode_length_delimited_to_vec).collect();
    let mut bytes = match key {
        Some(key) => [ENCRYPTED_HEAD, &key.encrypt(ENCRYPTED_HEAD, &positions)].concat(),
        None => [HEAD, &positions].concat(),
    };
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// The positions and the key of a file. `None` if it is damaged.
fn decode(bytes: &[u8], keys: Option<&KeyStore>) -> Result<Option<(ByShard, Option<DataKeyId>)>, KeyError> {
    let intact = bytes.split_last_chunk::<4>().filter(|(body, crc)| **crc == crc32c::crc32c(body).to_le_bytes());
    let Some((body, _)) = intact else { return Ok(None) };
    let Some(envelope) = body.strip_prefix(ENCRYPTED_HEAD) else {
        return Ok(body.strip_prefix(HEAD).and_then(decode_positions).map(|held| (held, None)));
    };
    let Some(id) = DataKeyId::of_envelope(envelope) else { return Ok(None) };
    let positions = keys.ok_or(KeyError::MissingDataKey(id))?.get(id)?.decrypt(ENCRYPTED_HEAD, envelope).ok();
    Ok(positions.as_deref().and_then(decode_positions).map(|held| (held, Some(id))))
}

fn decode_positions(mut rest: &[u8]) -> Option<ByShard> {
    let mut held = ByShard::new();
    while !rest.is_empty() {
        let position = HistoryPosition::decode_length_delimited(&mut rest).ok()?;
        held.insert(position.shard, position);
    }
    Some(held)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::SimDisk;
    use quarry_encryption::{MasterKey, MasterKeys};

    #[test]
    fn positions_are_read_back_and_every_damaged_file_is_refused() {
        let names = BTreeMap::from([(1, "alpha".to_owned())]);
        let position =
            |shard| HistoryPosition { shard, root: 7, branch: 8, changes: 9, generation: 1, names: names.clone() };
        let held = ByShard::from([(1, position(1)), (2, position(2))]);
        let master = Arc::new(MasterKeys::new(MasterKey::generate(), []));
        let keys = KeyStore::open(Box::new(SimDisk::new(0)), master).unwrap();
        let read = |bytes: &[u8]| decode(bytes, Some(&keys)).unwrap();
        for key in [None, Some(keys.current())] {
            let bytes = encode(&held, key.as_deref());
            assert_eq!(bytes.windows(5).any(|it| it == b"alpha"), key.is_none());
            assert_eq!(decode(&bytes, None).is_ok(), key.is_none());
            assert_eq!(read(&bytes), Some((held.clone(), key.map(|key| key.id()))));
            for index in 0..bytes.len() {
                let mut flipped = bytes.clone();
                flipped[index] ^= 1;
                assert_eq!((read(&flipped), read(&bytes[..index])), (None, None));
            }
        }
    }
}

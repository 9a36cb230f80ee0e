//! The last position in each shard's history that this node has received. A shard that does not know it was rolled back.
//!
//! ```text
//! history = magic "QRYH" ‖ version (1) ‖ length-delimited `HistoryPosition` per shard ‖ CRC-32C of all before (4)
//! ```
//! The file is written in the background. An older or missing position only weakens the detection.

use crate::node::disk;
use parking_lot::Mutex;
use prost::Message as _;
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
/// The pause after each write, which bounds the syncs that compete with the journal's.
const WRITE_PAUSE: Duration = Duration::from_millis(500);

type ByShard = BTreeMap<u32, HistoryPosition>;

/// The positions and their file.
pub(crate) struct Positions {
    path: PathBuf,
    held: Mutex<ByShard>,
    changed: Notify,
}

impl Positions {
    /// Reads the file in a locked data folder. Blocks on disk I/O.
    pub(crate) fn open(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let read = disk::read(&path).map_err(|error| error.to_string()).and_then(|bytes| {
            bytes.map_or_else(|| Ok(ByShard::new()), |bytes| decode(&bytes).ok_or_else(|| "damaged".to_owned()))
        });
        let held = read.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "history positions not read: starting without them");
            ByShard::new()
        });
        Self { path, held: Mutex::new(held), changed: Notify::new() }
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<HistoryPosition> {
        self.held.lock().get(&shard.0).cloned()
    }

    /// All positions without their names, for a heartbeat.
    pub(crate) fn brief(&self) -> Vec<HistoryPosition> {
        self.held.lock().values().map(|it| HistoryPosition { names: BTreeMap::new(), ..*it }).collect()
    }

    pub(super) fn replace(&self, position: HistoryPosition) {
        self.held.lock().insert(position.shard, position);
        self.changed.notify_one();
    }

    /// Writes the file after each change, until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut last_error = None;
        loop {
            self.changed.notified().await;
            let (path, bytes) = (self.path.clone(), encode(&self.held.lock()));
            let Ok(written) = spawn_blocking(move || disk::replace_lazily(&path, &bytes)).await else { return };
            let failure = written.err().map(|error| error.to_string());
            if let Some(error) = &failure {
                if failure != last_error {
                    tracing::warn!(error, "history positions not written, retrying");
                }
                self.changed.notify_one();
            }
            last_error = failure;
            sleep(WRITE_PAUSE).await;
        }
    }
}

fn encode(held: &ByShard) -> Vec<u8> {
    let mut bytes = HEAD.to_vec();
    bytes.extend(held.values().flat_map(HistoryPosition::encode_length_delimited_to_vec));
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<ByShard> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    let mut rest = body.strip_prefix(HEAD).filter(|_| *crc == crc32c::crc32c(body).to_le_bytes())?;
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

    #[test]
    fn positions_are_read_back_and_every_damaged_file_is_refused() {
        let names = BTreeMap::from([(1, "alpha".to_owned())]);
        let position =
            |shard| HistoryPosition { shard, root: 7, branch: 8, changes: 9, generation: 1, names: names.clone() };
        let held = ByShard::from([(1, position(1)), (2, position(2))]);
        let bytes = encode(&held);
        assert_eq!(decode(&bytes), Some(held));
        for index in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[index] ^= 1;
            assert_eq!((decode(&flipped), decode(&bytes[..index])), (None, None));
        }
    }
}

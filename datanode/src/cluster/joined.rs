//! The file `generation`, which has the last generation in which this node has registered.
//!
//! ```text
//! generation = magic "QRYG" ‖ version u32 ‖ generation u32 ‖ CRC-32C
//! ```
//!
//! A backup knows nothing of later restores, so a restored directory learns from the data nodes which generations are
//! used up (*No number twice*).

use super::small_file::{load_file, save};
use quarry_wire::ids::Generation;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

const FILE: &str = "generation";
/// The magic, with version 1.
const HEAD: &[u8; 8] = b"QRYG\x01\0\0\0";

/// The last generation that this node has joined. It is 0 for a new folder, and `None` if a used one does not say.
pub(crate) struct Joined {
    path: PathBuf,
    loaded: Option<Generation>,
    last: watch::Sender<Option<Generation>>,
}

impl Joined {
    /// Blocks. Without the file, the folder is new unless it `has_contents`, as one of 0.5.0 may.
    pub(crate) fn load(data_dir: &Path, has_contents: bool) -> Self {
        let (path, mut loaded) = (data_dir.join(FILE), None);
        load_file(&path, |bytes| decode(bytes).map(|found| loaded = Some(found)));
        let last = if has_contents { loaded } else { loaded.max(Some(Generation(0))) };
        Self { path, loaded, last: watch::Sender::new(last) }
    }

    pub(crate) fn last(&self) -> Option<Generation> {
        *self.last.borrow()
    }

    pub(crate) fn record(&self, generation: Generation) {
        self.last.send_modify(|last| *last = Some(generation).max(*last));
    }

    /// Rewrites the file after each change, until cancelled. A failed disk thus delays no registration.
    pub(crate) async fn keep_saved(&self) {
        let (mut changes, mut saved) = (self.last.subscribe(), self.loaded);
        loop {
            saved = *changes.wait_for(|last| *last > saved).await.expect("`self` has the sender");
            save(&self.path, &encode(saved.expect("it is above another option"))).await;
        }
    }
}

fn encode(generation: Generation) -> Vec<u8> {
    let mut bytes = [HEAD.as_slice(), &generation.0.to_le_bytes()].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Generation> {
    let generation = Generation(u32::from_le_bytes(*bytes.strip_prefix(HEAD)?.first_chunk()?));
    (encode(generation) == bytes).then_some(generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_round_trips_and_any_damage_is_noticed() {
        let file = encode(Generation(7));
        assert_eq!(decode(&file), Some(Generation(7)));
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert_eq!((decode(&damaged), decode(&file[..at])), (None, None));
        }
    }
}

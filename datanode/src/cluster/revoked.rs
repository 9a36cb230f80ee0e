//! The files `revoked` and `revocations`, which keep revocations across restarts.
//!
//! ```text
//! revoked     = magic "QRYR" ‖ version u32 ‖ serial u64 … ‖ CRC-32C
//! revocations = magic "QRYL" ‖ version u32 ‖ Signed<Revocations>
//! ```
//!
//! `revoked` has the serials of credentials from all lists that the node has seen. A node accepts connections before its
//! first heartbeat, and the meta nodes may be away for long. Without the file, a revoked client could read the journal
//! meanwhile.
//!
//! `revocations` has the newest list, which the node offers to the directory when it registers. It needs the root's
//! signature for that: otherwise one data node could lock out everyone.

use super::{
    small_file::{load_file, save},
    view::NodeView,
};
use quarry_trust::Trust;
use quarry_wire::{ids::CertificateSerial, signed::Signed};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

const SERIALS_FILE: &str = "revoked";
const LIST_FILE: &str = "revocations";
/// The magics, each with version 1.
const SERIALS_HEAD: &[u8; 8] = b"QRYR\x01\0\0\0";
const LIST_HEAD: &[u8; 8] = b"QRYL\x01\0\0\0";

/// Makes `trust` and `view` refuse what the files list. Blocks.
pub(crate) fn load(data_dir: &Path, trust: &Trust, view: &NodeView) {
    load_file(&data_dir.join(SERIALS_FILE), |bytes| decode(bytes).map(|serials| trust.revoke(serials)));
    load_file(&data_dir.join(LIST_FILE), |bytes| {
        view.resume_revocations(&Signed::decode(bytes.strip_prefix(LIST_HEAD)?).ok()?).ok()
    });
}

/// Rewrites each file whenever its contents change, until cancelled.
pub(crate) async fn keep_saved(data_dir: PathBuf, trust: Trust, view: Arc<NodeView>) {
    loop {
        tokio::select! {
            () = trust.more_revoked() => save(&data_dir.join(SERIALS_FILE), &encode(&trust.revoked())).await,
            () = view.revocations_changed() => {
                let list = view.revocations().expect("a list has arrived").encode();
                save(&data_dir.join(LIST_FILE), &[LIST_HEAD.as_slice(), &list].concat()).await;
            }
        }
    }
}

fn encode(serials: &[CertificateSerial]) -> Vec<u8> {
    let mut bytes = SERIALS_HEAD.to_vec();
    bytes.extend(serials.iter().flat_map(|serial| serial.0.to_le_bytes()));
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Vec<CertificateSerial>> {
    let (covered, crc) = bytes.split_last_chunk()?;
    if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
        return None;
    }
    let body = covered.strip_prefix(SERIALS_HEAD)?;
    Some(body.as_chunks().0.iter().map(|serial| CertificateSerial(u64::from_le_bytes(*serial))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_round_trips_and_any_damage_is_noticed() {
        let serials = vec![CertificateSerial(1 << 52), CertificateSerial((1 << 53) - 1)];
        let file = encode(&serials);
        assert_eq!(decode(&file), Some(serials));
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert_eq!((decode(&damaged), decode(&file[..at])), (None, None));
        }
    }
}

//! The file `revoked`, which keeps the serials of revoked credentials across restarts.
//!
//! ```text
//! file = magic "QRYR" ‖ version u32 ‖ serial u64 … ‖ CRC-32C
//! ```
//!
//! A node accepts connections before its first heartbeat, and the meta nodes may be away for long. Without the file, a
//! revoked client could read the journal meanwhile.

use crate::folder::disk;
use quarry_trust::Trust;
use quarry_wire::ids::CertificateSerial;
use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{task::spawn_blocking, time::sleep};

const FILE: &str = "revoked";
/// The magic and version 1.
const HEAD: &[u8; 8] = b"QRYR\x01\0\0\0";
const RETRY: Duration = Duration::from_secs(5);

/// Makes `trust` refuse the credentials that the file lists. Blocks. An unusable file does not stop the node, because
/// the first heartbeat brings the list again.
pub(crate) fn load(data_dir: &Path, trust: &Trust) {
    let problem = match disk::read(&data_dir.join(FILE)).map(|file| file.map(|bytes| decode(&bytes))) {
        Ok(None) => return,
        Ok(Some(Some(serials))) => return trust.revoke(serials),
        Ok(Some(None)) => format!("the file `{FILE}` is damaged"),
        Err(error) => error.to_string(),
    };
    tracing::warn!(problem, "revoked credentials are unknown until a meta node replies");
}

/// Rewrites the file whenever more credentials are revoked, until cancelled.
pub(crate) async fn keep_saved(data_dir: PathBuf, trust: Trust) {
    loop {
        trust.more_revoked().await;
        while let Err(error) = save(data_dir.join(FILE), encode(&trust.revoked())).await {
            tracing::warn!(%error, "the revoked credentials are not saved yet");
            sleep(RETRY).await;
        }
    }
}

async fn save(path: PathBuf, bytes: Vec<u8>) -> io::Result<()> {
    spawn_blocking(move || disk::replace(&path, &bytes)).await?.map_err(io::Error::other)
}

fn encode(serials: &[CertificateSerial]) -> Vec<u8> {
    let mut bytes = HEAD.to_vec();
    bytes.extend(serials.iter().flat_map(|serial| serial.0.to_le_bytes()));
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Vec<CertificateSerial>> {
    let (covered, crc) = bytes.split_last_chunk()?;
    if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
        return None;
    }
    let body = covered.strip_prefix(HEAD)?;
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

//! Loads and saves a small file whose contents the meta nodes can bring again, so that its failure stops no node.

use crate::folder::disk;
use std::{path::Path, time::Duration};
use tokio::{task::spawn_blocking, time::sleep};

const RETRY: Duration = Duration::from_secs(5);

/// `apply` returns `None` for damage. Blocks.
pub(super) fn load_file(path: &Path, apply: impl FnOnce(&[u8]) -> Option<()>) {
    let problem = match disk::read(path).map(|file| file.map(|bytes| apply(&bytes))) {
        Ok(None | Some(Some(()))) => return,
        Ok(Some(None)) => format!("the file {} is damaged", path.display()),
        Err(error) => error.to_string(),
    };
    tracing::warn!(problem, "ignoring a file whose contents the meta nodes bring again");
}

/// Retries until the file is written.
pub(super) async fn save(path: &Path, bytes: &[u8]) {
    loop {
        let (target, bytes) = (path.to_owned(), bytes.to_vec());
        let error = match spawn_blocking(move || disk::replace(&target, &bytes)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, file = %path.display(), "a file is not saved yet");
        sleep(RETRY).await;
    }
}

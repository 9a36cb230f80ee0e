//! Decides whether a file with a new time still has the content that Quarry uploaded, as after a plain copy of the folder.
//!
//! A *comparison* reads the whole file, so it runs in a task that outlasts the head request. If the content is the same,
//! it binds the metadata to the new file, and no node compares again. Otherwise the metadata stay, and count for nothing.

use super::{
    dir::Result,
    operations::{Folder, Sharing},
};
use crate::{ChecksumFile, FailureKind, Origin as _, PageChecksums, Stored};
use parking_lot::Mutex;
use quarry_wire::object::ObjectKey;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{OnceCell, Semaphore},
    time::timeout,
};

/// How long a head request waits for its comparison.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The pages that all comparisons read at once. They take turns, so a large file does not hold up the small ones.
const READS_MAX: usize = 4;
/// A forgotten result costs another comparison.
const RESULTS_MAX: usize = 1 << 14;

/// Whether a file has the uploaded content. Empty while its comparison runs.
type Verdict = Arc<OnceCell<bool>>;

/// The running and ended comparisons, by key and ETag.
#[derive(Debug)]
pub(super) struct Comparisons {
    results: Mutex<BTreeMap<(ObjectKey, String), Verdict>>,
    reads: Semaphore,
}

impl Default for Comparisons {
    fn default() -> Self {
        Self { results: Mutex::default(), reads: Semaphore::new(READS_MAX) }
    }
}

impl Comparisons {
    fn verdict(&self, key: &ObjectKey, etag: &str) -> Verdict {
        let mut results = self.results.lock();
        if results.len() >= RESULTS_MAX {
            results.retain(|_, verdict| Arc::strong_count(verdict) > 1);
        }
        Arc::clone(results.entry((key.clone(), etag.to_owned())).or_default())
    }
}

impl Folder {
    /// Whether the file has the checksum of `recorded`, which is that file with the metadata in question.
    pub(super) async fn has_content(&self, key: &ObjectKey, recorded: &Stored) -> Result<bool> {
        let verdict = self.comparisons.verdict(key, &recorded.etag);
        let (folder, name, recorded) = (self.clone(), key.clone(), recorded.clone());
        let compare = async move { verdict.get_or_try_init(|| folder.compare(name, recorded)).await.copied() };
        match timeout(WAIT_MAX, tokio::spawn(compare)).await {
            // Another program is writing to it.
            Ok(Ok(Err(error))) if error.kind == FailureKind::Changed => Ok(false),
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(FailureKind::Unavailable.because(format!(
                "the file {key} has a new modification time, and the data node is still comparing it with its checksum"
            ))),
        }
    }

    async fn compare(&self, key: ObjectKey, recorded: Stored) -> Result<bool> {
        let expected = match PageChecksums::load(self, &key, &recorded).await? {
            ChecksumFile::Valid(checksums) => Some(checksums),
            ChecksumFile::ReportsDamage | ChecksumFile::Missing => None,
        };
        let read = |page| async {
            let _turn = self.comparisons.reads.acquire().await;
            self.read(&key, &recorded.etag, page).await
        };
        if PageChecksums::scan(&recorded, expected.as_ref(), read).await?.is_none() {
            return Ok(false);
        }
        // In a read-only folder, each node compares once.
        let _ = self.locked(Sharing::Exclusive, move |tree| tree.rebind(&key, &recorded)).await;
        Ok(true)
    }
}

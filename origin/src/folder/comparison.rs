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
use std::{collections::BTreeMap, time::Duration};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

/// How long a head request waits for its comparison.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The pages that all comparisons read at once. They take turns, so a large file does not hold up the small ones.
const READS_MAX: usize = 4;
/// A forgotten result costs another comparison.
const RESULTS_MAX: usize = 1 << 14;

/// Whether a file has the uploaded content. `None` while its comparison runs.
type Verdict = watch::Receiver<Option<Result<bool>>>;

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

impl Folder {
    /// Whether the file has the checksum of `recorded`, which is that file with the metadata in question.
    pub(super) async fn has_content(&self, key: &ObjectKey, recorded: &Stored) -> Result<bool> {
        let mut verdict = self.verdict(key, recorded);
        let result = timeout(WAIT_MAX, verdict.wait_for(Option::is_some)).await;
        match result.ok().and_then(|ended| ended.ok()?.clone()) {
            // Another program is writing to it.
            Some(Err(error)) if error.kind == FailureKind::Changed => Ok(false),
            Some(result) => result,
            None => Err(FailureKind::Unavailable.because(format!(
                "the file {key} has a new modification time, and the data node is still comparing it with its checksum"
            ))),
        }
    }

    /// Starts a comparison, unless one is running or has succeeded.
    fn verdict(&self, key: &ObjectKey, recorded: &Stored) -> Verdict {
        let (mut results, id) = (self.comparisons.results.lock(), (key.clone(), recorded.etag.clone()));
        if let Some(verdict) = results.get(&id).filter(|it| !matches!(*it.borrow(), Some(Err(_)))) {
            return verdict.clone();
        }
        if results.len() >= RESULTS_MAX {
            results.retain(|_, verdict| verdict.borrow().is_none());
        }
        let (sender, verdict) = watch::channel(None);
        let (folder, key, recorded) = (self.clone(), key.clone(), recorded.clone());
        tokio::spawn(async move { sender.send_replace(Some(folder.compare(key, recorded).await)) });
        results.insert(id, verdict.clone());
        verdict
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

//! The folder origin. This module waits for locks and moves the file operations off the runtime.
//!
//! A commit or a delete checks its deadline and acts under one lock, and `head` reads the clock before it takes that
//! lock. A `head` reply that is dated after a deadline therefore sees every change made under it.
//!
//! A data node calls this code through the trait `Origin`.

use super::{
    blocks::Block,
    comparison::Comparisons,
    dir::{Result, failure},
    staging::Staging,
    tree::{Found, Tree},
};
use crate::{
    Change, FailureKind, HeadReply, ListRequest, Listing, Origin, OriginTime, Part, PutReply, Reply, Settings, Upload,
    common::{CheckedPart, crc_text, too_late},
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use quarry_wire::object::{ObjectKey, OriginUrl};
use std::{
    fs::{File, TryLockError},
    ops::Range,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::RwLock,
    task::spawn_blocking,
    time::{sleep, timeout},
};

const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_POLL_MAX: Duration = Duration::from_millis(16);

#[derive(Clone, Debug)]
pub(crate) struct Folder {
    tree: Arc<Tree>,
    /// Queues this process's requests for the lock file, so that `head` requests cannot starve a commit.
    queue: Arc<RwLock<()>>,
    pub(super) comparisons: Arc<Comparisons>,
}

#[derive(Clone, Copy)]
pub(super) enum Sharing {
    Shared,
    Exclusive,
}

/// An upload, and the locked file of one of its parts.
struct LockedPart {
    staging: Staging,
    file: File,
}

impl Folder {
    pub(crate) fn new(url: &OriginUrl, settings: &Settings) -> Result<Self> {
        let tree = Tree::new(settings, url.container(), url.prefix())?;
        Ok(Self { tree: Arc::new(tree), queue: Arc::default(), comparisons: Arc::default() })
    }

    /// Runs `work` to its end, even if the caller stops waiting.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Tree) -> Result<T> + Send + 'static) -> Result<T> {
        let tree = Arc::clone(&self.tree);
        match spawn_blocking(move || work(&tree)).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(FailureKind::Unavailable.because("the data node is stopping")),
        }
    }

    /// Waits for a lock, which ends when the file is dropped.
    async fn lock(&self, mut file: File, sharing: Sharing) -> Result<File> {
        let mut pause = Duration::from_millis(1);
        loop {
            let attempt = move |_: &Tree| match sharing {
                Sharing::Shared => Ok((file.try_lock_shared(), file)),
                Sharing::Exclusive => Ok((file.try_lock(), file)),
            };
            file = match self.run(attempt).await? {
                (Ok(()), file) => return Ok(file),
                (Err(TryLockError::WouldBlock), file) => file,
                (Err(TryLockError::Error(error)), _) => return Err(failure("lock a file in", &self.tree.root, error)),
            };
            sleep(pause).await;
            pause = LOCK_POLL_MAX.min(pause * 2);
        }
    }

    /// Runs `work` under the folder's lock.
    pub(super) async fn locked<T: Send + 'static>(
        &self,
        sharing: Sharing,
        work: impl FnOnce(&Tree) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let acquire = async {
            let (queue_guard, file) = match sharing {
                Sharing::Shared => ((Some(self.queue.read().await), None), self.run(Tree::existing_lock).await?),
                Sharing::Exclusive => {
                    ((None, Some(self.queue.write().await)), Some(self.run(Tree::writable_lock).await?))
                }
            };
            let Some(file) = file else { return Ok((queue_guard, None)) };
            self.lock(file, sharing).await.map(|file| (queue_guard, Some(file)))
        };
        let (_queue_guard, lock) = timeout(LOCK_TIMEOUT, acquire).await.map_err(|_| {
            let path = self.tree.root.join(&self.tree.name);
            FailureKind::Unavailable.because(format!("{} stayed locked for {LOCK_TIMEOUT:?}", path.display()))
        })??;
        self.run(move |tree| {
            let _lock = lock;
            work(tree)
        })
        .await
    }

    fn id(&self, upload: &Upload) -> String {
        self.tree.upload_id(&upload.key, upload.version)
    }

    /// Writes one part into the upload's file under the part's lock. Returns its receipt, which is its CRC.
    async fn stage_part(&self, upload: &Upload, part: Part) -> Result<String> {
        let id = self.id(upload);
        let number = part.number;
        let receipt = crc_text(part.crc);
        let mut part = CheckedPart::new(upload, part)?;
        let open = move |tree: &Tree| tree.staging(&id).and_then(|staging| Ok((staging.part_file(number)?, staging)));
        let (file, staging) = self.run(open).await?;
        let Ok(file) = timeout(LOCK_TIMEOUT, self.lock(file, Sharing::Exclusive)).await else {
            // A stopped writer may continue at any time, so only a new file is safe from it.
            self.abort(upload).await?;
            return Err(FailureKind::PartsMissing.because(format!("another writer of part {number} does not finish")));
        };
        // Each operation shares the part's lock, which must outlast it if this future is dropped.
        let held = Arc::new(LockedPart { staging, file: file? });
        let writer = Arc::clone(&held);
        match self.run(move |_| writer.staging.receipt(number)).await? {
            Some(found) if found == receipt => return Ok(receipt),
            Some(_) => return Err(FailureKind::Refused.because(format!("part {number} is staged with other bytes"))),
            None => {}
        }
        let write = |mut block: Block| {
            let writer = Arc::clone(&held);
            self.run(move |_| {
                writer.staging.write(&block)?;
                block.advance();
                Ok(block)
            })
        };
        let bytes = upload.part_bytes(number);
        let mut block = Block::new(bytes.start, bytes.end - bytes.start);
        while let Some(chunk) = part.next().await? {
            let mut rest = block.fill(&chunk);
            while !rest.is_empty() {
                block = write(block).await?;
                rest = block.fill(rest);
            }
        }
        write(block).await?;
        self.run(move |_| held.staging.confirm(&held.file, &receipt).map(|()| receipt)).await
    }

    /// Verifies and syncs the staged parts without the folder's lock, and then creates the object under it.
    async fn commit_parts(&self, upload: &Upload, receipts: &[String], not_after: OriginTime) -> Result<Change> {
        let id = self.id(upload);
        let sealed = upload.clone();
        let receipts = receipts.to_vec();
        let seal = move |tree: &Tree| {
            if tree.head(&sealed.key)?.map(|found| found.object.etag) != sealed.replaces {
                return Ok(None);
            }
            let staging = tree.staging(&id)?;
            Ok(Some((staging.seal(&sealed, &receipts)?, staging)))
        };
        let key = upload.key.clone();
        let change = match self.run(seal).await? {
            Some((metadata, staging)) => {
                let replaces = upload.replaces.clone();
                let commit = move |tree: &Tree| match replaces {
                    None => tree.commit(&key, &staging, &metadata, not_after),
                    Some(etag) => tree.replace(&key, &etag, &staging, &metadata, not_after),
                };
                self.locked(Sharing::Exclusive, commit).await?
            }
            // The key does not have what the upload expects. The commit that made its object may still have to sync it,
            // and `head` waits for that.
            None => self.head(&key).await.map(|_| Change::ConditionFailed)?,
        };
        if matches!(change, Change::Done | Change::ConditionFailed) {
            // The outcome stands even if the parts remain.
            let _ = self.abort(upload).await;
        }
        Ok(change)
    }

    /// Stages the only part of a small object, unless the request is late: no abort would follow it.
    async fn stage_whole(&self, upload: &Upload, bytes: Bytes, not_after: OriginTime) -> Result<String> {
        if OriginTime::local() >= not_after {
            return Err(too_late());
        }
        self.begin(upload).await?;
        let body = stream::iter([Ok(bytes)]).boxed();
        self.stage_part(upload, Part { number: 0, crc: upload.checksum.0, body }).await
    }
}

impl Origin for Folder {
    fn head<'a>(&'a self, key: &'a ObjectKey) -> Reply<'a, HeadReply> {
        Box::pin(async move {
            let at = OriginTime::local();
            let name = key.clone();
            let object = match self.locked(Sharing::Shared, move |tree| tree.head(&name)).await? {
                Some(Found { in_doubt: Some(recorded), .. }) if self.has_content(key, &recorded).await? => {
                    Some(recorded)
                }
                found => found.map(|found| found.object),
            };
            Ok(HeadReply { object, at })
        })
    }

    fn read<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, bytes: Range<u64>) -> Reply<'a, Bytes> {
        let key = key.clone();
        let etag = etag.to_owned();
        Box::pin(self.run(move |tree| tree.read(&key, &etag, bytes)))
    }

    fn list<'a>(&'a self, request: ListRequest<'a>) -> Reply<'a, Listing> {
        let after = request.after.max(request.resume.unwrap_or_default()).to_owned();
        let prefix = request.prefix.to_owned();
        let limit = request.limit.max(1) as usize;
        Box::pin(self.run(move |tree| tree.list(&prefix, &after, limit)))
    }

    fn check_writable(&self) -> Reply<'_, ()> {
        Box::pin(self.run(Tree::check_writable))
    }

    fn begin<'a>(&'a self, upload: &'a Upload) -> Reply<'a, String> {
        let key = upload.key.clone();
        let version = upload.version;
        Box::pin(self.run(move |tree| tree.begin(&key, version)))
    }

    fn staged<'a>(&'a self, upload: &'a Upload) -> Reply<'a, Vec<(u32, String)>> {
        let id = self.id(upload);
        Box::pin(self.run(move |tree| tree.staging(&id)?.receipts()))
    }

    fn stage<'a>(&'a self, upload: &'a Upload, part: Part) -> Reply<'a, String> {
        Box::pin(self.stage_part(upload, part))
    }

    fn commit<'a>(
        &'a self,
        upload: &'a Upload,
        receipts: &'a [String],
        not_after: OriginTime,
    ) -> BoxFuture<'a, Change> {
        Box::pin(async move { self.commit_parts(upload, receipts, not_after).await.unwrap_or_else(Change::Failed) })
    }

    fn put<'a>(&'a self, upload: &'a Upload, bytes: Bytes, not_after: OriginTime) -> BoxFuture<'a, PutReply> {
        Box::pin(async move {
            let change = match self.stage_whole(upload, bytes, not_after).await {
                Ok(receipt) => self.commit(upload, &[receipt], not_after).await,
                Err(error) => Change::Failed(error),
            };
            if change != Change::Done {
                return change.into();
            }
            let key = upload.key.clone();
            let found = self.run(move |tree| tree.head(&key)).await.ok().flatten().map(|found| found.object);
            let ours = found.filter(|found| found.uploaded_as == Some((upload.version, upload.checksum)));
            PutReply { change, etag: ours.map(|ours| ours.etag) }
        })
    }

    fn abort<'a>(&'a self, upload: &'a Upload) -> Reply<'a, ()> {
        let id = self.id(upload);
        Box::pin(self.run(move |tree| tree.discard(&id)))
    }

    fn delete<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, not_after: OriginTime) -> BoxFuture<'a, Change> {
        let key = key.clone();
        let etag = etag.to_owned();
        let delete = self.locked(Sharing::Exclusive, move |tree| tree.delete(&key, &etag, not_after));
        Box::pin(async move { delete.await.unwrap_or_else(Change::Failed) })
    }

    fn read_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        let name = name.to_owned();
        Box::pin(self.run(move |tree| tree.read_hidden(&name)))
    }

    fn write_hidden<'a>(&'a self, name: &'a str, bytes: Bytes) -> Reply<'a, ()> {
        let name = name.to_owned();
        Box::pin(self.run(move |tree| tree.write_hidden(&name, &bytes)))
    }

    fn remove_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        let name = name.to_owned();
        Box::pin(self.run(move |tree| tree.remove_hidden(&name)))
    }
}

//! The asynchronous interface of the journal.

use super::{
    config::JournalConfig,
    contents::{Contents, Scrubbed, Status},
    disk::{Disk, folder::Folder, latency::Pace},
    error::{JournalError, Result},
    format::batch::Batch,
    located::Located,
    log::{
        Log,
        writer::{self, Operation, Request},
    },
    read_queue::ReadQueue,
    reservation::Reservation,
    shortcuts::PlainPage,
};
use crate::entropy;
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_encryption::{KeyStore, Usage};
use quarry_fabric::Activity;
use quarry_wire::page::{Content, Page, PageName};
use std::{
    path::Path,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};
use tokio::sync::{Semaphore, oneshot};
use tracing::warn;

const IN_FLIGHT_BYTES_MAX: u32 = 128 << 20;
/// The size of the smallest buffer.
const BATCH_BYTES_MIN: u32 = 8 << 10;
const READS_MAX: usize = 32;
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to an open journal.
///
/// Appends and forgets take effect in the order of their first poll, even if their futures are then dropped. They wait
/// as long as the disk does, so callers set their own deadlines.
#[derive(Clone, Debug)]
pub struct Journal {
    contents: Arc<Contents>,
    in_flight: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    read_queue: Arc<ReadQueue>,
    /// See [`JournalConfig::is_volatile`].
    pub(crate) is_volatile: bool,
    /// Records each page that is read, even if its caller has gone.
    pub(crate) read_activity: Arc<Activity>,
    /// Declared before `_thread`, because dropping the last sender stops the thread.
    requests: mpsc::Sender<Request>,
    _thread: Arc<ThreadExit>,
}

impl Journal {
    /// Recovers the journal in `dir`, which the first append creates. Blocks on the disk. The caller must keep other
    /// processes out of `dir`.
    ///
    /// # Errors
    /// [`JournalError::Invalid`], or as [`Log::open`].
    pub fn open(dir: &Path, config: &JournalConfig) -> Result<Self> {
        Self::open_with(dir, config, None)
    }

    /// Like [`Self::open`], and encrypted if there are `keys`.
    pub(crate) fn open_with(dir: &Path, config: &JournalConfig, keys: Option<Arc<KeyStore>>) -> Result<Self> {
        Self::start(Arc::new(Folder::new(dir)), config, keys)
    }

    fn start(disk: Arc<dyn Disk>, config: &JournalConfig, keys: Option<Arc<KeyStore>>) -> Result<Self> {
        config.check()?;
        let log = Log::open_with(disk, config.capacity_bytes, entropy::key(), keys)?;
        let contents = Arc::clone(log.contents());
        let (requests, queue) = mpsc::channel();
        let (running, exited) = mpsc::channel();
        let run = move || {
            writer::run(log, &queue);
            drop(running);
        };
        thread::Builder::new().name("journal".to_owned()).spawn(run).map_err(JournalError::io("start", "a thread"))?;
        Ok(Self {
            contents,
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX as usize)),
            reads: Arc::new(Semaphore::new(READS_MAX)),
            read_queue: Arc::default(),
            is_volatile: config.is_volatile,
            read_activity: Arc::default(),
            requests,
            _thread: Arc::new(ThreadExit(exited.into())),
        })
    }

    /// Reserves space for future appends.
    ///
    /// # Errors
    /// [`JournalError::Volatile`], or as [`Contents::reserve`].
    pub fn reserve(&self, payload_bytes: u64, pages: u64) -> Result<Reservation> {
        if self.is_volatile {
            return Err(JournalError::Volatile);
        }
        self.contents.reserve(payload_bytes, pages)
    }

    /// Returns an empty batch for `pages` pages with `payload_bytes` in total. Waits while too many bytes are in
    /// flight, so a task must not hold another batch.
    pub async fn batch(&self, payload_bytes: u64, pages: u64) -> Batch {
        let bytes = u32::try_from(self.contents.layout().records_bytes_max(payload_bytes, pages)).unwrap_or(u32::MAX);
        let bytes = bytes.clamp(BATCH_BYTES_MIN, IN_FLIGHT_BYTES_MAX);
        let permit = Arc::clone(&self.in_flight).acquire_many_owned(bytes).await.ok();
        let mut batch = self.contents.batch(bytes.into());
        batch.permit = permit;
        batch
    }

    /// Returns when all pages of `batch` are synced and in the index. See [`Log::append`].
    ///
    /// # Errors
    /// [`JournalError::NoSpace`], [`JournalError::Mismatch`], [`JournalError::Failed`] or [`JournalError::Closed`].
    pub async fn append(&self, batch: Batch, reservation: &Reservation) -> Result<()> {
        self.request(Operation::Append(batch, reservation.clone())).await
    }

    /// Returns when the removal of the pages is synced.
    ///
    /// # Errors
    /// [`JournalError::Closed`], or as [`Log::forget`].
    pub async fn forget(&self, names: Vec<PageName>) -> Result<()> {
        self.request(Operation::Forget(names)).await
    }

    /// Reads and verifies a page. Returns `None` if it is unknown or damaged.
    ///
    /// # Errors
    /// As [`Contents::read`].
    pub async fn read(&self, name: &PageName) -> Result<Option<(Content, Bytes)>> {
        let bytes = self.content(name).map_or(0, |content| content.payload_bytes);
        let admitted = self.read_queue.admit(name.namespace, bytes).await;
        let name = name.clone();
        let activity = Arc::clone(&self.read_activity);
        let read = move |contents: &Contents| {
            let _admitted = admitted;
            let page = contents.read(&name)?;
            activity.record();
            Ok(page)
        };
        let page = self.read_with(read).await?;
        if page.is_none() {
            self.record_damage().await;
        }
        Ok(page)
    }

    /// Runs `read`, which takes `bytes` of `page` from the disk, on a blocking thread. Returns `None` if it fails, or if
    /// the page is encrypted. Only [`Self::read`] then tells whether the page is intact.
    pub(crate) async fn read_plain<T: Send + 'static>(
        &self,
        page: &Page,
        bytes: u64,
        read: impl FnOnce(&PlainPage<'_>) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        self.contents.plain(page)?;
        let admitted = self.read_queue.admit(page.name.namespace, bytes).await;
        let page = page.clone();
        let activity = Arc::clone(&self.read_activity);
        let read = move |contents: &Contents| {
            let found = contents.plain(&page).and_then(|page| read(&page));
            match (&found, admitted) {
                (Some(_), _) => activity.record(),
                (None, Some(admitted)) => admitted.cancel(),
                (None, None) => {}
            }
            Ok(found)
        };
        self.read_with(read).await.ok()?
    }

    /// Looks up the position of `page`, if the journal has it intact.
    pub(crate) fn locate(&self, page: &Page) -> Option<Located> {
        let entry = self.contents.entry(&page.name).filter(|entry| entry.page == *page)?;
        Some(Located { contents: Arc::clone(&self.contents), entry })
    }

    /// Verifies about `bytes` of the pages after `after`. The caller paces the steps.
    ///
    /// # Errors
    /// As [`Contents::scrub`].
    pub async fn scrub(&self, after: Option<PageName>, bytes: u64) -> Result<Scrubbed> {
        let scrubbed = self.read_with(move |contents| contents.scrub(after, bytes)).await;
        self.record_damage().await;
        scrubbed
    }

    /// See [`Contents::content`].
    #[must_use]
    pub fn content(&self, name: &PageName) -> Option<Content> {
        self.contents.content(name)
    }

    /// See [`Contents::pages`].
    #[must_use]
    pub fn pages(&self, after: Option<&PageName>, limit: usize) -> Vec<Page> {
        self.contents.pages(after, limit)
    }

    /// See [`Contents::damaged`].
    #[must_use]
    pub fn damaged(&self, limit: usize) -> Vec<PageName> {
        self.contents.damaged(limit)
    }

    /// See [`Contents::status`].
    #[must_use]
    pub fn status(&self) -> Status {
        self.contents.status()
    }

    /// Whether new records are encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.contents.keys.is_some()
    }

    /// See [`Contents::is_hung`].
    pub(crate) fn is_hung(&self) -> bool {
        self.contents.is_hung()
    }

    /// How long the recent writes took.
    pub(crate) fn pace(&self) -> Pace {
        self.contents.state.lock().latency.pace()
    }

    /// Sets the pace of the cluster's disks, against which this one is judged.
    pub(crate) fn set_usual_pace(&self, usual: Pace) {
        self.contents.state.lock().latency.set_usual_pace(usual);
    }

    /// See [`Contents::usage`].
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.contents.usage()
    }

    /// Finishes the queued requests, writes a checkpoint and stops the writer thread.
    pub async fn close(&self) {
        match self.request(Operation::Close).await {
            Ok(()) | Err(JournalError::Closed) => {}
            Err(error) => warn!(%error, "journal closed without a checkpoint"),
        }
    }

    async fn request(&self, operation: Operation) -> Result<()> {
        let (reply, outcome) = oneshot::channel();
        self.requests.send((operation, reply)).map_err(|_| JournalError::Closed)?;
        outcome.await.map_err(|_| JournalError::Closed)?
    }

    async fn record_damage(&self) {
        if !self.contents.state.lock().unrecorded.is_empty() {
            // An error here does not concern the reader. Background work reports it and tries again.
            drop(self.request(Operation::RecordDamage).await);
        }
    }

    async fn read_with<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Contents) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = Arc::clone(&self.reads).acquire_owned().await;
        let contents = Arc::clone(&self.contents);
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            read(&contents)
        });
        task.await.map_err(|_| JournalError::Closed)?
    }
}

/// Waits for the writer thread when dropped, so that the folder can be opened again.
#[derive(Debug)]
struct ThreadExit(Mutex<mpsc::Receiver<()>>);

impl Drop for ThreadExit {
    fn drop(&mut self) {
        if self.0.get_mut().recv_timeout(STOP_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
            warn!("journal writer is still waiting for the disk");
        }
    }
}

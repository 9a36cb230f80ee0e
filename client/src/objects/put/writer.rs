//! The handle of one put. It divides its input into pages and publishes them.
//!
//! `Objects::create` returns it, and the other puts of `Objects` use it internally.

use super::{
    ledger::check_length,
    page_writer::PageWriter,
    room,
    session::{PutSession, SessionGuard},
    source::{FileWindow, Source},
};
use crate::{
    boxed,
    limits::TimeLimit,
    objects::{Objects, error::ObjectError, markers, persist, types::ObjectStat},
    session::calls::Scope,
};
use bytes::{BufMut as _, Bytes};
use quarry_wire::{
    object::{Checksum, Digests, ObjectKey, PAGE_PAYLOAD_BYTES},
    version::Version,
};
use std::{
    fmt,
    fs::File,
    io, mem,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;

#[expect(clippy::cast_possible_truncation, reason = "a page has less than 4 MiB")]
const PAGE_BYTES: usize = PAGE_PAYLOAD_BYTES as usize;
/// The buffer starts with this size, so that a small object takes little memory.
const BUFFER_BYTES_FIRST: usize = 64 << 10;
/// A marker whose put takes longer sends its list again, because a named object may have expired meanwhile.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// A put in progress; see [`Objects::create`]. The object appears, whole, with [`finish`](Self::finish).
///
/// Use either [`write`](Self::write) or [`write_page`](Self::write_page). Once a page could not be stored, all further
/// calls return that error. Dropping the writer aborts the put.
pub struct ObjectWriter {
    objects: Objects,
    pages: Arc<PageWriter>,
    /// Renews the object session, and aborts it on drop. `None` once the session needs no abort.
    session_guard: Option<SessionGuard>,
    /// Runs [`room::report`] until all pages are stored. A part has none.
    reporter: Option<AbortOnDropHandle<()>>,
    /// The bytes of page `next` so far; shorter than a page between calls.
    buffer: Vec<u8>,
    next: u32,
    /// Set during a write. If it stays set, that write took an unknown part of its bytes.
    is_interrupted: bool,
    has_numbered_pages: AtomicBool,
    opened_at: Instant,
}

impl ObjectWriter {
    /// Opens a put, and waits for room if its `length` is known.
    #[boxed]
    pub(crate) async fn open(objects: &Objects, key: ObjectKey, length: Option<u64>) -> Result<Self, ObjectError> {
        let shared = &objects.shared;
        let options = &objects.options;
        options.check(objects.policy())?;
        objects.check_put(&key, length)?;
        length.map(check_length).transpose()?;
        let session = PutSession::begin(objects, key, options).await?;
        let pages = Arc::new(PageWriter::new(Arc::clone(shared), session, options));
        let halt = Arc::clone(&pages.halt);
        let session_guard = pages.session.keep(move |error| halt.fail(error));
        Box::pin(markers::store(&pages.session, &options.after, objects.limit()?)).await?;
        let opened_at = Instant::now();
        // A put of one page holds no journal room while it waits, so it skips the reservation.
        let reserved = length.filter(|length| *length > PAGE_PAYLOAD_BYTES);
        if let Some(length) = reserved {
            pages.halt.guard(Box::pin(room::reserve(&pages, length, objects.limit()?))).await??;
        }
        let report = Scope::current().run(room::report(Arc::clone(&pages), reserved));
        Ok(Self {
            objects: objects.clone(),
            session_guard: Some(session_guard),
            reporter: Some(AbortOnDropHandle::new(shared.runtime.spawn(report))),
            pages,
            buffer: Vec::new(),
            next: 0,
            is_interrupted: false,
            has_numbered_pages: AtomicBool::new(false),
            opened_at,
        })
    }

    /// Writes the pages of one part. Its session is open already, and outlives this writer.
    pub(crate) fn of_part(objects: &Objects, pages: PageWriter) -> Self {
        Self {
            objects: objects.clone(),
            pages: Arc::new(pages),
            session_guard: None,
            reporter: None,
            buffer: Vec::new(),
            next: 0,
            is_interrupted: false,
            has_numbered_pages: AtomicBool::new(false),
            opened_at: Instant::now(),
        }
    }

    /// The object's key.
    #[must_use]
    pub fn key(&self) -> &ObjectKey {
        &self.pages.session.key
    }

    /// The version that the object will have.
    #[must_use]
    pub fn version(&self) -> Version {
        self.pages.session.version
    }

    /// Appends `bytes`. Full pages are stored in the background; the call waits only while too many are in flight.
    ///
    /// A write that fails or is cancelled ends the put.
    ///
    /// # Errors
    /// [`ObjectError::TooLarge`], or the error of an earlier page.
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), ObjectError> {
        let limit = self.usable()?;
        if *self.has_numbered_pages.get_mut() {
            return Err(mixed(self.next));
        }
        self.is_interrupted = true;
        while !bytes.is_empty() {
            let (taken, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - self.buffer.len()));
            self.grow_buffer(taken.len());
            self.buffer.extend_from_slice(taken);
            bytes = rest;
            if self.buffer.len() == PAGE_BYTES {
                self.flush(limit).await?;
            }
        }
        self.is_interrupted = false;
        Ok(())
    }

    /// Stores page `number`, counted from 0, and returns when it is durable. Pages may be written in any order and
    /// concurrently, each once. Every page but the last has [`PAGE_PAYLOAD_BYTES`], and none is empty.
    ///
    /// # Errors
    /// [`ObjectError::InvalidPage`], after which the put may continue, or the error of any page.
    pub async fn write_page(&self, number: u32, bytes: impl Into<Bytes>) -> Result<(), ObjectError> {
        let source = Source::Memory(bytes.into());
        let limit = self.usable()?;
        if self.next > 0 || !self.buffer.is_empty() {
            return Err(mixed(number));
        }
        let task = self.pages.start(number, source, limit).await?;
        self.has_numbered_pages.store(true, Ordering::Relaxed);
        crate::objects::task_output(task.await)?;
        self.pages.halt.check()
    }

    /// Appends a range of a file as [`Objects::put_file`] does, and returns when its pages are durable. This must be
    /// the only write of the put. If it fails or is cancelled, the put ends.
    ///
    /// # Errors
    /// [`ObjectError::InvalidPage`] after another write; otherwise as for [`Objects::put_file`].
    pub async fn write_file(&mut self, file: &File, range: Range<u64>) -> Result<(), ObjectError> {
        let limit = self.usable()?;
        if self.next > 0 || !self.buffer.is_empty() || *self.has_numbered_pages.get_mut() {
            let why = "follows another write: write_file must be the only write of a put".to_owned();
            return Err(ObjectError::InvalidPage { number: self.next, why });
        }
        self.is_interrupted = true;
        self.append_window(&FileWindow::open(file, range, limit.step()).await?, limit).await?;
        self.is_interrupted = false;
        Ok(())
    }

    /// Waits for all pages and publishes the object.
    ///
    /// # Errors
    /// [`ObjectError::InvalidPage`] if a page is missing, [`ObjectError::Exists`] if another put of the key finished
    /// first; otherwise see [`ObjectError`].
    pub async fn finish(self) -> Result<ObjectStat, ObjectError> {
        self.finish_with(Digests::new()).await
    }

    /// Like [`finish`](Self::finish), and states the digests that the caller has computed of the written bytes. Quarry
    /// does not verify them. It returns them in [`ObjectStat::digests`].
    ///
    /// # Errors
    /// As for [`finish`](Self::finish).
    pub async fn finish_with(self, digests: Digests) -> Result<ObjectStat, ObjectError> {
        let objects = self.objects.clone();
        objects.call("finish_object", self.publish(digests)).await
    }

    /// Ends the put and frees its pages.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if the shard did not reply. It then frees the pages within a minute.
    pub async fn abort(mut self) -> Result<(), ObjectError> {
        let session = &self.pages.session;
        self.pages.halt.fail(session.ended());
        let result = session.abort(self.objects.limit()?.step()).await;
        self.release();
        Ok(result?)
    }

    pub(crate) async fn append_bytes(&mut self, mut bytes: Bytes) -> Result<(), ObjectError> {
        let limit = self.usable()?;
        while !bytes.is_empty() {
            self.append(Source::Memory(bytes.split_to(bytes.len().min(PAGE_BYTES))), limit).await?;
        }
        Ok(())
    }

    pub(crate) async fn append_reader(&mut self, mut reader: impl AsyncRead + Unpin) -> Result<(), ObjectError> {
        let limit = self.usable()?;
        loop {
            self.grow_buffer(1);
            let room = PAGE_BYTES - self.buffer.len();
            match self.pages.halt.guard(reader.read_buf(&mut (&mut self.buffer).limit(room))).await? {
                Ok(0) => return Ok(()),
                Ok(read) if read == room => self.flush(limit).await?,
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
    }

    pub(crate) async fn append_file(&mut self, window: &FileWindow) -> Result<(), ObjectError> {
        self.append_window(window, self.usable()?).await
    }

    #[boxed]
    async fn append_window(&mut self, window: &FileWindow, limit: TimeLimit) -> Result<(), ObjectError> {
        for page in window.pages(PAGE_BYTES) {
            self.append(page, limit).await?;
        }
        self.pages.drain().await?;
        Ok(window.check_unchanged(limit.step()).await?)
    }

    /// Stores the rest, waits for all pages, and returns their length and checksum.
    pub(crate) async fn drain(&mut self) -> Result<(u64, Checksum), ObjectError> {
        let limit = self.usable()?;
        if !self.buffer.is_empty() {
            self.flush(limit).await?;
        }
        self.pages.drain().await
    }

    #[boxed]
    pub(crate) async fn publish(mut self, digests: Digests) -> Result<ObjectStat, ObjectError> {
        let limit = self.usable()?;
        let (length, checksum) = self.drain().await?;
        drop(self.reporter.take());
        if self.opened_at.elapsed() > RECHECK_AFTER {
            Box::pin(markers::store(&self.pages.session, &self.objects.options.after, limit)).await?;
        }
        let result = self.pages.session.publish(length, checksum, &digests, limit).await;
        let result = result.map_err(|error| self.objects.after_publish(error));
        // Do not abort after `Indeterminate` either: that publish may still succeed.
        if matches!(result, Ok(_) | Err(ObjectError::Indeterminate { .. })) {
            self.release();
        }
        match self.objects.options.wait_for_origin {
            Some(timeout) => persist::await_upload(&self.objects, result?, timeout, limit).await,
            None => result,
        }
    }

    /// The limits of a call that begins now, unless the put has failed.
    fn usable(&self) -> Result<TimeLimit, ObjectError> {
        self.pages.halt.check()?;
        if self.is_interrupted {
            let why = "is incomplete, because a write failed or was cancelled: put the object again".to_owned();
            return Err(ObjectError::InvalidPage { number: self.next, why });
        }
        self.objects.limit()
    }

    /// Grows the buffer in at most two steps to a whole page.
    fn grow_buffer(&mut self, bytes: usize) {
        let is_small = self.next == 0 && self.buffer.len() + bytes <= BUFFER_BYTES_FIRST;
        if !is_small && self.buffer.capacity() < PAGE_BYTES {
            let begun = mem::replace(&mut self.buffer, self.objects.shared.objects.page_buffers.take());
            self.buffer.extend_from_slice(&begun);
        }
        self.buffer.reserve_exact(if is_small { BUFFER_BYTES_FIRST } else { PAGE_BYTES } - self.buffer.len());
    }

    #[boxed]
    async fn flush(&mut self, limit: TimeLimit) -> Result<(), ObjectError> {
        let page = self.objects.shared.objects.page_buffers.freeze(mem::take(&mut self.buffer));
        self.append(Source::Memory(page), limit).await
    }

    #[boxed]
    async fn append(&mut self, page: Source, limit: TimeLimit) -> Result<(), ObjectError> {
        self.pages.start(self.next, page, limit).await?;
        self.next += 1;
        Ok(())
    }

    fn release(&mut self) {
        if let Some(session_guard) = self.session_guard.take() {
            session_guard.release();
        }
    }
}

impl Drop for ObjectWriter {
    fn drop(&mut self) {
        self.pages.halt.fail(self.pages.session.ended());
    }
}

impl fmt::Debug for ObjectWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectWriter")
            .field("key", self.key())
            .field("version", &self.version())
            .finish_non_exhaustive()
    }
}

fn mixed(number: u32) -> ObjectError {
    ObjectError::InvalidPage { number, why: "mixes write and write_page: use one of them for an object".to_owned() }
}

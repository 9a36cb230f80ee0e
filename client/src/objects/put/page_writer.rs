//! Stores the pages of one put, each in a task of its own. The first failure ends the put.
//!
//! Only this put writes its page keys, and each with one content. An attempt with an unknown outcome is therefore
//! repeated. A page that exists already is stored, unless its source has changed since the attempt that wrote it.

use super::{
    ledger::Ledger,
    read_back,
    session::PutSession,
    source::{self, Source},
};
use crate::{
    checksum,
    error::{CallError, PutError},
    limits::{TimeLimit, deadline::Deadline},
    metrics,
    objects::{
        batch::{self, Flight, Turn},
        error::ObjectError,
        options::{ObjectOptions, Progress},
    },
    session::{calls::Scope, retry},
    shared::Shared,
    write::page::{PageMemory, slot_bytes},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_wire::object::Checksum;
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
};
use tokio::{task::JoinHandle, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// A page that has advanced and still failed gets its timeout anew only once. Repeating that is no progress.
const SETBACKS_MAX: u32 = 1;

#[derive(Debug)]
pub(crate) struct PageWriter {
    shared: Arc<Shared>,
    pub(crate) session: PutSession,
    /// The number in the key of page 0.
    first_page: u32,
    /// As on the wire, 0 selects the namespace's default.
    copies: u8,
    progress: Option<Progress>,
    ledger: Mutex<Ledger>,
    stored_bytes: AtomicU64,
    /// The last progress, which starts the deadlines of the pages anew.
    progress_at: Mutex<Option<Instant>>,
    /// The first failed attempt since the last progress.
    first_failure: Mutex<Option<String>>,
    tasks: TaskTracker,
    pub(crate) halt: Arc<Halt>,
}

/// Ends the tasks of a put, and keeps the first reason.
#[derive(Debug, Default)]
pub(crate) struct Halt {
    reason: OnceLock<ObjectError>,
    token: CancellationToken,
}

impl Halt {
    pub(crate) fn fail(&self, error: ObjectError) {
        self.reason.get_or_init(|| error);
        self.token.cancel();
    }

    pub(crate) fn check(&self) -> Result<(), ObjectError> {
        self.reason.get().cloned().map_or(Ok(()), Err)
    }

    /// Runs `work` unless the put fails first.
    pub(crate) async fn guard<T>(&self, work: impl Future<Output = T>) -> Result<T, ObjectError> {
        let output = self.token.run_until_cancelled(work).await;
        self.check()?;
        Ok(output.expect("the reason is set before the token is cancelled"))
    }
}

impl PageWriter {
    pub(crate) fn new(shared: Arc<Shared>, session: PutSession, options: &ObjectOptions) -> Self {
        Self {
            shared,
            session,
            first_page: 0,
            copies: options.copies.unwrap_or(0),
            progress: options.progress.clone(),
            ledger: Mutex::default(),
            stored_bytes: AtomicU64::new(0),
            progress_at: Mutex::default(),
            first_failure: Mutex::default(),
            tasks: TaskTracker::new(),
            halt: Arc::default(),
        }
    }

    /// Writes the pages of a part, whose keys have the numbers from `first_page` on.
    pub(crate) fn starting_at(self, first_page: u32) -> Self {
        Self { first_page, ..self }
    }

    /// Waits for the client's budget, then starts to store a page. If this is cancelled, the page is not accepted.
    pub(crate) async fn start(
        self: &Arc<Self>,
        number: u32,
        source: Source,
        limit: TimeLimit,
    ) -> Result<JoinHandle<()>, ObjectError> {
        // The wait counts as busy, because the stalled pages of another put may hold all permits.
        let admit = self.shared.objects.admit_page(slot_bytes(source.len()), limit, &self.shared.session.counters);
        let admit = self.tasks.track_future(admit);
        let permit = self.halt.guard(admit).await?;
        let permit = match permit {
            Ok(permit) => permit,
            Err(error) => {
                // The pages in flight are about to time out as well, and their errors name the cause.
                let grace = limit.after(self.shared.session.options.attempt_timeout);
                if !self.tasks.is_empty() {
                    let _ = tokio::time::timeout_at(grace, self.halt.token.cancelled()).await;
                }
                self.halt.check()?;
                return Err(error.into());
            }
        };
        self.ledger.lock().accept(number, source.len() as u64)?;
        let this = Arc::clone(self);
        let task = async move {
            if let Ok(Err(error)) = this.halt.guard(Box::pin(this.store(number, &source, limit))).await {
                this.halt.fail(error);
            }
            drop((source, permit));
        };
        Ok(self.tasks.spawn_on(Scope::current().run(task), &self.shared.runtime))
    }

    /// Waits for all pages, and returns the object's length and checksum.
    pub(crate) async fn drain(&self) -> Result<(u64, Checksum), ObjectError> {
        self.tasks.close();
        self.halt.guard(self.tasks.wait()).await?;
        self.ledger.lock().total()
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    /// Whether a page is in flight or waits for the client's budget.
    pub(crate) fn is_busy(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Records progress, so that the waiting pages do not time out.
    pub(crate) fn extend_deadlines(&self) {
        *self.progress_at.lock() = Some(Instant::now());
        *self.first_failure.lock() = None;
        self.shared.objects.record_stored_page();
    }

    /// Adds the first failure to a timeout. The last attempt may have had too little time to meet the cause.
    fn with_first_failure(&self, error: ObjectError) -> ObjectError {
        match (error, &*self.first_failure.lock()) {
            (ObjectError::Put(PutError::Deadline { last }), Some(first)) if last != *first => {
                PutError::Deadline { last: format!("{first}; after that, {last}") }.into()
            }
            (error, _) => error,
        }
    }

    /// Retries until the deadline, which starts anew after any progress.
    async fn store(&self, number: u32, source: &Source, limit: TimeLimit) -> Result<(), ObjectError> {
        let deadline = Deadline::moving(limit).with_setbacks(SETBACKS_MAX);
        let mut crc = None;
        let mut attempts = 0;
        let written_bytes = &self.shared.session.counters.written_bytes;
        loop {
            let written = written_bytes.read();
            let earlier_progress = *self.progress_at.lock();
            let error = match self.attempt(number, source, &mut crc, &deadline).await {
                Ok(()) => break,
                Err(error) => error,
            };
            tracing::debug!(key = %self.session.key, number, %error, "page not stored");
            let progress_at = *self.progress_at.lock();
            if let Some(at) = progress_at
                && progress_at != earlier_progress
            {
                // After a failed holder, another one needs time of its own. A wait for space would only be repeated.
                let lacks_space = matches!(error, ObjectError::Put(PutError::NoSpace { .. }));
                deadline.restart_at(if lacks_space { at } else { Instant::now() });
            }
            let pause = retry::pause(attempts);
            // On a congested link, no page may have finished although bytes still move.
            let is_congested =
                matches!(error, ObjectError::Put(PutError::TooFewHolders { .. })) && written_bytes.read() > written;
            if is_congested && deadline.left() <= 2 * pause {
                deadline.record_setback();
            }
            if !error.is_retryable() || deadline.left() <= 2 * pause {
                return Err(self.with_first_failure(error));
            }
            self.first_failure.lock().get_or_insert_with(|| match error {
                ObjectError::Put(PutError::Deadline { last }) => last,
                other => other.to_string(),
            });
            self.shared.session.control.pause(pause).await;
            attempts += 1;
            deadline.record_failure();
        }
        self.ledger.lock().stored(number, crc.expect("the page was filled"));
        self.stored_bytes.fetch_add(source.len() as u64, Ordering::Relaxed);
        self.extend_deadlines();
        metrics::record_page_put(source.len() as u64);
        if let Some(progress) = &self.progress {
            progress.add(source.len() as u64);
        }
        Ok(())
    }

    /// One attempt. `first_crc` is the checksum that the first attempt found.
    async fn attempt(
        &self,
        number: u32,
        source: &Source,
        first_crc: &mut Option<u32>,
        deadline: &Deadline,
    ) -> Result<(), ObjectError> {
        let until = deadline.at();
        let writer = &self.shared.writer;
        let PutSession { shards, key, version } = &self.session;
        if self.shared.session.is_closing() {
            return Err(CallError::Closed.into());
        }
        let key = key.page(*version, self.first_page + number);
        let _flight = match (source, *first_crc) {
            (Source::Memory(bytes), None) if bytes.len() <= batch::PAGE_BYTES_MAX => {
                // The batch may outlive this put, and thus the caller's memory.
                let copy = || {
                    let copy = Bytes::copy_from_slice(bytes);
                    *first_crc = Some(checksum::of(&copy));
                    copy
                };
                let page = (key.to_key(), bytes.len());
                match Box::pin(shards.store_in_batch(&self.shared, self.copies, page, copy, until)).await {
                    Turn::Answered(()) => return Ok(()),
                    Turn::Alone(flight) => flight,
                }
            }
            _ => Flight::default(),
        };
        let (memory, crc) = match source {
            Source::Memory(bytes) if writer.may_lend(bytes) => {
                (PageMemory::Lent(key.to_key(), bytes.clone()), checksum::of(bytes))
            }
            Source::Memory(_) | Source::File { .. } => {
                let frame = writer.reserve_page(key.to_key(), source.len(), until).await?;
                let (frame, crc) = source.fill(frame, until).await?;
                (PageMemory::Frame(frame), crc)
            }
        };
        if *first_crc.get_or_insert(crc) != crc {
            return Err(source::changed().into());
        }
        match writer.put_page(shards.namespace, self.copies, memory, crc, deadline).await {
            Ok(()) => Ok(()),
            Err(PutError::Exists { .. }) => Box::pin(self.confirm_stored(number, source, deadline.at())).await,
            // The shard accepts a page only while its object session is open.
            Err(PutError::CompareFailed { .. }) => Err(self.session.ended()),
            // No object exists without a publish, so this failure is definite for the user.
            Err(PutError::Indeterminate { why, .. }) => Err(PutError::Deadline { last: why }.into()),
            Err(PutError::TooLarge { .. }) => {
                let slot = slot_bytes(source.len());
                let resource = format!("the data nodes' memory: a page needs regions of 16 slots of {slot} bytes");
                Err(PutError::NoSpace { resource, retry_after: None }.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks that the page which an earlier attempt has stored has the bytes that `source` has now.
    async fn confirm_stored(&self, number: u32, source: &Source, deadline: Instant) -> Result<(), ObjectError> {
        let why = match read_back::page(&self.shared, &self.session, self.first_page + number, deadline).await {
            Ok(Some(stored)) => return Ok(source.check_equals(stored, deadline).await?),
            Ok(None) => "it is gone".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(PutError::Deadline { last: format!("page {number} of an earlier attempt cannot be read: {why}") }.into())
    }
}

//! Runs transfers concurrently and reports them in order. A signal aborts the unfinished ones.

mod compare;
mod existing;
mod requested;

use super::{
    super::{
        close,
        interrupt::{end, interruption},
        progress::{Progress, REFRESH_INTERVAL},
        tally::Tally,
    },
    input::{Input, SMALL_BYTES, Source},
    output::{Output, prepare},
    state_name,
};
use crate::{
    cli::{ByteRange, UploadArgs},
    exit::{Code, Failure},
};
use existing::confirm;
use futures::{StreamExt as _, stream};
use quarry::stdout::line;
use quarry_client::{Client, ObjectError, ObjectKey, ObjectOptions, ObjectStat, Objects, UploadMode, UploadState};
use requested::Requested;
use std::{
    cell::Cell,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

/// The most transfers at once: enough small ones to fill the batches of all their steps. The others take
/// [`SLOTS_PER_MIB`] slots per MiB, and at most half of them, which bounds the memory.
const SLOTS: u32 = 256;
const SLOTS_PER_MIB: u32 = 4;
/// The transfers at once at the start. Each that ends within [`QUICK`] admits one more, so that a slow cluster or origin
/// gets no queue that outlasts the timeout.
const WINDOW_FIRST: usize = 64;
const QUICK: Duration = Duration::from_millis(500);
/// How often a download starts over because its object was overwritten.
const RESTARTS_MAX: u32 = 32;
pub(super) const ORIGIN_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) enum Target {
    Object(Objects, ObjectKey),
    /// The file that the user named.
    File(PathBuf),
    /// A relative path in the folder that the user named.
    InFolder(PathBuf, PathBuf),
    Stdout,
}

/// One transfer, or the reason why it cannot start.
pub(super) struct Job {
    /// The name in messages.
    pub(super) name: String,
    pub(super) plan: Result<(Source, Target), Failure>,
}

/// The result of a transfer.
#[derive(Clone)]
pub(super) struct Copied {
    /// The target if that is an object, else the source.
    pub(super) stat: ObjectStat,
    /// The source, if that is an object.
    pub(super) source: Option<ObjectStat>,
    pub(super) bytes: u64,
    /// The target had these bytes before.
    pub(super) already: bool,
}

/// The settings and shared counters of one command's transfers.
#[derive(Default)]
pub(super) struct Transfers {
    /// Whether a target that has the same bytes counts as copied.
    pub(super) skip_same: bool,
    /// Only compare. The targets in a namespace must exist.
    pub(super) dry_run: bool,
    pub(super) range: Option<ByteRange>,
    pub(super) options: ObjectOptions,
    /// Whether `options` has a condition on the existing object.
    is_conditional: bool,
    requested: Requested,
    wait_origin: Option<Duration>,
    stored: quarry_client::Progress,
    downloaded: Cell<u64>,
    is_pipe_closed: Cell<bool>,
    is_interrupted: Arc<AtomicBool>,
}

impl Transfers {
    pub(super) fn with_put_options(copies: Option<u8>, hold: Option<Duration>, args: &UploadArgs) -> Self {
        let wait_origin = args.wait_origin.then(|| args.origin_timeout.unwrap_or(ORIGIN_TIMEOUT));
        // A wait needs an upload, also where the namespace's default is manual.
        let upload = args.upload.map(Into::into).or_else(|| wait_origin.map(|_| UploadMode::Auto));
        let options = copies.into_iter().fold(ObjectOptions::new(), ObjectOptions::copies);
        let options = hold.into_iter().fold(options, ObjectOptions::hold);
        let options = upload.into_iter().fold(options, ObjectOptions::upload);
        let options = args.content_type.iter().fold(options, ObjectOptions::content_type);
        let options = wait_origin.into_iter().fold(options, ObjectOptions::wait_for_origin);
        let options = args.metadata.iter().cloned().fold(options, ObjectOptions::metadata);
        let content_type = args.content_type.clone();
        let metadata = args.metadata.clone();
        let requested = Requested { copies, hold, upload, content_type, metadata };
        let options = args.if_version.into_iter().fold(options, ObjectOptions::if_version);
        let options = if args.if_absent { options.if_absent() } else { options };
        let is_conditional = args.if_absent || args.if_version.is_some();
        Self { options, is_conditional, requested, wait_origin, ..Self::default() }
    }

    /// Runs `jobs`, prints what `row` returns for each job's index and result, and closes the client.
    pub(super) async fn run(
        self,
        client: Client,
        jobs: Vec<Job>,
        progress: Progress,
        mut tally: Tally,
        row: impl Fn(usize, &Result<Copied, Failure>) -> Option<String>,
    ) -> Result<(), Failure> {
        let printed = self.copy_all(&client, jobs, progress, &mut tally, row).await;
        close(client).await;
        printed?;
        tally.end()
    }

    /// Like [`run`](Self::run), but leaves the results in `tally`, and closes the client only after a signal.
    pub(super) async fn copy_all(
        self,
        client: &Client,
        jobs: Vec<Job>,
        mut progress: Progress,
        tally: &mut Tally,
        mut row: impl FnMut(usize, &Result<Copied, Failure>) -> Option<String>,
    ) -> Result<(), Failure> {
        let mut interrupted = interruption(&self.is_interrupted)?;
        let concatenates = jobs.iter().any(|job| matches!(job.plan, Ok((_, Target::Stdout))));
        let slots = Semaphore::new(SLOTS as usize);
        let window = Semaphore::new(WINDOW_FIRST);
        let start = |(index, Job { name, plan })| {
            let transfers = &self;
            let slots = &slots;
            let window = &window;
            async move {
                let _turn = window.acquire().await;
                let began = Instant::now();
                let result = Box::pin(transfers.copy(plan, slots)).await;
                window.add_permits(usize::from(result.is_ok() && began.elapsed() < QUICK));
                (index, name, result)
            }
        };
        let width = if concatenates { 1 } else { SLOTS as usize };
        let mut results = stream::iter(jobs).enumerate().map(start).buffered(width);
        let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
        let mut printed = Ok(());
        let signal = loop {
            tokio::select! {
                Some(signal) = interrupted.recv() => break Some(signal),
                _ = refresh.tick() => {}
                next = results.next() => {
                    let Some((index, name, result)) = next else { break None };
                    if let Some(row) = row(index, &result) {
                        progress.clear();
                        printed = line(row);
                    }
                    match &result {
                        Ok(Copied { already: true, .. }) => progress.already(),
                        Ok(_) => progress.add(0),
                        Err(_) => {}
                    }
                    tally.record(name, result.map(drop));
                }
            }
            progress.set_bytes(self.stored.bytes() + self.downloaded.get());
            if printed.is_err() || self.is_pipe_closed.get() {
                break None;
            }
            progress.show();
        };
        // This removes the temporary files and starts to abort the sessions. The close waits for the aborts.
        drop(results);
        // A signal that arrived with the last result must stop what follows the transfers.
        interrupted.close();
        if let Some(signal) = signal.or_else(|| interrupted.try_recv().ok()) {
            close(client.clone()).await;
            progress.interrupted();
            end(signal);
        }
        progress.end();
        Ok(printed?)
    }

    async fn copy(&self, plan: Result<(Source, Target), Failure>, slots: &Semaphore) -> Result<Copied, Failure> {
        let (source, target) = plan?;
        let object = source.again();
        let mut input = Input::open(source, self.range).await?;
        let mebibytes = input.length.and_then(|length| u32::try_from(length >> 20).ok()).unwrap_or(u32::MAX);
        let is_small = input.length.is_some_and(|length| length <= SMALL_BYTES);
        let needed = if is_small { 1 } else { mebibytes.max(1).saturating_mul(SLOTS_PER_MIB).min(SLOTS / 2) };
        let _slots = slots.acquire_many(needed).await.map_err(Failure::error)?;
        let path = match target {
            Target::Object(objects, key) if objects.overwrites() && self.skip_same && !self.is_conditional => {
                return self.replace(input, object, &objects, key).await;
            }
            Target::Object(objects, key) => {
                return self.upload(input, &objects, key, self.options.clone(), &mut false).await;
            }
            Target::File(path) => Some(path),
            Target::InFolder(root, relative) => Some(prepare(&root, &relative, self.dry_run)?),
            Target::Stdout => None,
        };
        let mut is_visible = false;
        let Some(Source::Object(objects, key)) = object else { unreachable!("a local target has an object as source") };
        let open = async || Input::open(Source::Object(objects.clone(), key.clone()), self.range).await;
        let mut restarts = 0;
        loop {
            let version = |input: &Input| input.stat.as_ref().and_then(|stat| stat.version);
            let read = version(&input);
            let failure = match self.download(input, path.as_deref(), &mut is_visible).await {
                Err(failure) if !is_visible && restarts < RESTARTS_MAX => failure,
                result => return result,
            };
            // Another program may have replaced the origin's object, or a put the cluster's.
            let has_changed = failure.code == Code::Conflict && restarts == 0;
            let may_be_overwritten = objects.overwrites() && matches!(failure.code, Code::Conflict | Code::NotFound);
            if !has_changed && !may_be_overwritten {
                return Err(failure);
            }
            input = open().await?;
            if !has_changed && version(&input) == read {
                return Err(failure);
            }
            restarts += 1;
        }
    }

    /// Stores `input` in a namespace with the option overwrite, unless the object is the same. Only a `source` that can
    /// be read twice is compared first.
    async fn replace(
        &self,
        mut input: Input,
        source: Option<Source>,
        objects: &Objects,
        key: ObjectKey,
    ) -> Result<Copied, Failure> {
        if let Some(source) = source.filter(|_| input.length.is_some()) {
            let mut exists = false;
            let failure =
                match self.upload(input, objects, key.clone(), self.options.clone().if_absent(), &mut exists).await {
                    Err(failure) if exists && matches!(failure.code, Code::Conflict | Code::Error) => failure,
                    result => return result,
                };
            if self.dry_run {
                let stat = objects.stat(&key).await?.filter(|stat| stat.version.is_some()).ok_or(failure)?;
                return Ok(Copied { bytes: stat.length, stat, source: None, already: false });
            }
            input = Input::open(source, self.range).await?;
        }
        self.upload(input, objects, key, self.options.clone(), &mut false).await
    }

    /// Stores `input`, or compares it with the existing object. Sets `is_taken` in that case.
    async fn upload(
        &self,
        mut input: Input,
        objects: &Objects,
        key: ObjectKey,
        options: ObjectOptions,
        is_taken: &mut bool,
    ) -> Result<Copied, Failure> {
        let inherited = input.stat.as_ref().and_then(|stat| stat.content_type.as_ref());
        let inherits = self.requested.content_type.is_none();
        let inherited = inherited.filter(|text| inherits && quarry_wire::object::is_content_type(text));
        let options = inherited.into_iter().fold(options, ObjectOptions::content_type);
        let inherited = input.stat.as_ref().filter(|_| self.requested.metadata.is_none());
        let options = inherited.into_iter().map(|stat| stat.metadata.clone()).fold(options, ObjectOptions::metadata);
        let options = input.length.into_iter().fold(options, ObjectOptions::expected_length);
        let objects = objects.with_options(options.progress(self.stored.clone()));
        let source = input.stat.clone();
        let stored = match self.dry_run {
            true => Err(ObjectError::Exists { key: key.clone(), version: None }),
            false => write(&mut input, &objects, &key, &self.is_interrupted).await?,
        };
        let exists = match stored {
            Ok(stat) => return Ok(Copied { bytes: stat.length, stat, source, already: false }),
            Err(error @ ObjectError::Exists { .. }) => Failure::from(error),
            Err(error) => return Err(error.into()),
        };
        *is_taken = true;
        let Some(mut stat) = (if self.skip_same { objects.stat(&key).await? } else { None }) else {
            return Err(exists);
        };
        if matches!(stat.state, Some(UploadState::Expired | UploadState::Conflict)) {
            return Err(exists.about(|_| format!("the object {key} exists already, in state {}", state_name(&stat))));
        }
        if !input.rewind() {
            return Err(exists.about(|_| format!("another put has created the object {key} meanwhile")));
        }
        let is_same = match compare::by_record(&input, &stat) {
            Some(is_same) => is_same,
            None => {
                let mut theirs = Input::open(Source::Object(objects.clone(), key.clone()), None).await?;
                stat = theirs.stat.clone().unwrap_or(stat);
                compare::by_bytes(&mut input, &mut theirs).await?
            }
        };
        if !is_same {
            let message = format!("the object {key} exists with other bytes");
            return Err(exists.about(|_| message));
        }
        if let Some(difference) = self.requested.difference(&objects, &stat, self.wait_origin.is_some()) {
            let message = format!("the object {key} exists with the same bytes, but {difference}");
            return Err(exists.about(|_| message));
        }
        let confirmed = if self.dry_run { Ok(stat) } else { confirm(&objects, stat, self.wait_origin).await };
        let stat = match confirmed {
            Err(error @ ObjectError::Changed { .. }) => return Err(exists.about(|it| format!("{it}, but {error}"))),
            result => result?,
        };
        Ok(Copied { bytes: stat.length, stat, source, already: true })
    }

    /// Writes an object to `path`, or to standard output. Sets `is_visible` if a failure would leave bytes there.
    async fn download(&self, mut input: Input, path: Option<&Path>, is_visible: &mut bool) -> Result<Copied, Failure> {
        let stat = input.stat.clone().expect("a local target has an object as its source");
        if let Some(path) = path.filter(|path| self.skip_same && input.length == Some(stat.length) && path.is_file()) {
            let is_same = async {
                let mut old = Input::open(Source::File(path.to_owned()), None).await?;
                match compare::by_record(&old, &stat) {
                    Some(is_same) => Ok(is_same),
                    None => compare::by_bytes(&mut old, &mut input).await,
                }
            };
            match is_same.await {
                Ok(true) => return Ok(Copied { bytes: stat.length, source: Some(stat.clone()), stat, already: true }),
                Err(failure) if failure.code == Code::Unavailable => return Err(failure),
                // An unreadable file is replaced, and the download reports an unreadable object.
                Ok(false) | Err(_) => input.rewind(),
            };
        }
        if self.dry_run {
            return Ok(Copied { bytes: stat.length, source: Some(stat.clone()), stat, already: false });
        }
        // Fetch first, so that an unreadable object does not open a pipe or truncate a device.
        let mut next = input.next().await?;
        let mut bytes = 0;
        let output =
            path.map_or_else(|| Ok(Output::standard()), |path| Output::open(path, input.length.unwrap_or(0)))?;
        *is_visible = !output.is_temporary();
        while let Some(chunk) = next {
            let length = chunk.len() as u64;
            let (written, read) = tokio::join!(output.write(chunk), input.next());
            if !written? {
                self.is_pipe_closed.set(true);
                break;
            }
            bytes += length;
            self.downloaded.update(|downloaded| downloaded + length);
            next = read?;
        }
        output.finish().await?;
        Ok(Copied { source: Some(stat.clone()), stat, bytes, already: false })
    }
}

/// Stores `input` under `key`. The outer error is that of the source.
async fn write(
    input: &mut Input,
    objects: &Objects,
    key: &ObjectKey,
    is_interrupted: &AtomicBool,
) -> Result<Result<ObjectStat, ObjectError>, Failure> {
    if let Some(bytes) = input.whole().cloned() {
        return Ok(objects.put(key, bytes).await);
    }
    if let Some(window) = input.window() {
        return Ok(objects.host_write(key, &window.file, window.range.clone()).await);
    }
    let mut writer = match objects.create(key).await {
        Ok(writer) => writer,
        Err(error) => return Ok(Err(error)),
    };
    while let Some(chunk) = input.next().await? {
        if let Err(error) = writer.write(&chunk).await {
            return Ok(Err(error));
        }
    }
    // Ctrl-C also kills the writer of a pipe, and that end of input may arrive before the signal is handled.
    if is_interrupted.load(Ordering::SeqCst) {
        std::future::pending::<()>().await;
    }
    Ok(writer.finish().await)
}

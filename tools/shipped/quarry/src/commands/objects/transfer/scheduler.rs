//! Runs the transfers of one command, such as `cp` or `sync`, concurrently, and reports them in order. A signal aborts
//! the unfinished ones. `upload` and `download` move the bytes.
//!
//! Two semaphores admit a transfer. The *window* limits their number, and grows while they end quickly. The *slots*,
//! which are unrelated to those of a slab, limit their memory.

use super::{
    job::{Blocked, Copied, Job, Step, Target},
    requested::Requested,
    rotation::Rotation,
};
use crate::{
    cli::{ByteRange, UploadArgs},
    commands::{
        objects::{
            input::{Input, SMALL_BYTES, Source},
            markers::Markers,
            output::{prepare, write_marks},
            watches::{Watches, replaceable},
        },
        values::{
            close,
            interrupt::{end, interruption},
            progress::{Progress, REFRESH_INTERVAL},
            tally::Tally,
        },
    },
};
use futures::{FutureExt as _, StreamExt as _, stream};
use quarry_client::{Client, ObjectOptions, UploadMode};
use quarry_tools_common::{
    exit::{Code, Failure},
    stdout::line,
};
use std::{
    cell::Cell,
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

/// The slots that all transfers share. A small transfer takes one, so enough of them run at once to fill the client's
/// batches. A larger one takes [`SLOTS_PER_MIB`] per MiB, and at most half of all slots.
const SLOTS: u32 = 256;
const SLOTS_PER_MIB: u32 = 4;
/// The transfers at once at the start. Each that ends within [`QUICK`] admits one more, so that a slow cluster or origin
/// gets no queue that outlasts the timeout.
const WINDOW_FIRST: usize = 64;
const QUICK: Duration = Duration::from_millis(500);
pub(in crate::commands::objects) const ORIGIN_TIMEOUT: Duration = Duration::from_secs(3600);

/// The settings and shared counters of one command's transfers.
#[derive(Default)]
pub(in crate::commands::objects) struct Transfers {
    /// Whether a target that has the same bytes counts as copied.
    pub(crate) skip_same: bool,
    /// Whether most targets exist, so that a stat precedes each put.
    pub(crate) expects_targets: bool,
    /// Only compare. The targets in a namespace must exist.
    pub(crate) dry_run: bool,
    /// Whether the sources are deleted afterwards, so that an existing copy must have their metadata too.
    pub(crate) is_move: bool,
    /// Whether large objects get a SHA-256 too, which slows the first copy and spares the next one their reads.
    pub(crate) hashes: bool,
    pub(crate) markers: Markers,
    /// Set for `sync --delete` into a namespace.
    pub(crate) rotation: Option<Rotation>,
    pub(crate) range: Option<ByteRange>,
    pub(crate) options: ObjectOptions,
    /// Whether `options` has a condition on the existing object.
    pub(super) is_conditional: bool,
    pub(super) requested: Requested,
    pub(super) wait_origin: Option<Duration>,
    pub(super) stored: quarry_client::Progress,
    pub(super) downloaded: Cell<u64>,
    pub(super) is_pipe_closed: Cell<bool>,
    pub(super) is_interrupted: Arc<AtomicBool>,
}

impl Transfers {
    pub(crate) fn with_put_options(copies: Option<u8>, hold: Option<Duration>, args: &UploadArgs) -> Self {
        let wait_origin = if args.wait_origin { Some(args.origin_timeout.unwrap_or(ORIGIN_TIMEOUT)) } else { None };
        // A wait needs an upload, also where the namespace's default is manual.
        let upload = args.upload.map(Into::into).or_else(|| wait_origin.map(|_| UploadMode::Auto));
        let options = copies.into_iter().fold(ObjectOptions::new(), ObjectOptions::copies);
        let options = hold.into_iter().fold(options, ObjectOptions::ttl);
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
    pub(crate) async fn run(
        self,
        client: Client,
        jobs: Vec<Job>,
        progress: Progress,
        mut tally: Tally,
        row: impl Fn(usize, &Result<Copied, Failure>) -> Option<String>,
    ) -> Result<(), Failure> {
        let watches = Watches::begin(replaceable(&jobs)).await;
        let printed = self.copy_all(&client, jobs, None, progress, &mut tally, row).await;
        self.markers.remove_replaced_files().await;
        watches.warn_after_copy(self.markers.format).await;
        close(client).await;
        printed?;
        tally.end()
    }

    /// Like [`run`](Self::run), but leaves the results in `tally`, and closes the client only after a signal.
    pub(crate) async fn copy_all(
        &self,
        client: &Client,
        jobs: Vec<Job>,
        blocked: Option<Blocked<'_>>,
        mut progress: Progress,
        tally: &mut Tally,
        mut row: impl FnMut(usize, &Result<Copied, Failure>) -> Option<String>,
    ) -> Result<(), Failure> {
        let mut interrupted = interruption(&self.is_interrupted)?;
        let concatenates = jobs.iter().any(|job| matches!(job.plan, Ok((_, Target::Stdout))));
        let slots = Semaphore::new(SLOTS as usize);
        let window = Semaphore::new(WINDOW_FIRST);
        let (blocked, clear) = blocked.map(|it| (it.jobs, it.clear.shared())).unzip();
        let blocked = blocked.unwrap_or_default();
        // The first of the blocked jobs runs `clear`, which deletes what is in their way.
        let start = async |(index, Job { name, plan })| {
            let cleared = match &clear {
                Some(clear) if plan.is_ok() && blocked.contains(&index) => clear.clone().await,
                _ => Ok(()),
            };
            let result = Box::pin(self.copy(index, cleared.and(plan), &window, &slots)).await;
            self.markers.finish(index, &result);
            if let Some(rotation) = &self.rotation
                && result.is_err()
            {
                rotation.has_failure.set(true);
            }
            (index, name, result)
        };
        let width = if concatenates { 1 } else { SLOTS as usize };
        let run = |jobs: Vec<(usize, Job)>| stream::iter(jobs).map(&start).buffered(width);
        let mut results = stream::iter(self.phases(jobs, &blocked)).flat_map(run);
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

    /// Divides `jobs` into phases, each of which starts when the previous one has ended. No marker precedes its parts.
    fn phases(&self, jobs: Vec<Job>, blocked: &BTreeSet<usize>) -> Vec<Vec<(usize, Job)>> {
        let late = match &self.rotation {
            Some(rotation) => vec![&rotation.existing, blocked, &rotation.pointers],
            None => vec![blocked],
        };
        let plan = &self.markers.plan;
        let late: Vec<_> = late.iter().map(|it| BTreeSet::from_iter(plan.with_markers(it.iter().copied()))).collect();

        let mut phases: Vec<Vec<(usize, Job)>> = (0..=late.len()).map(|_| Vec::new()).collect();
        let mut jobs: Vec<Option<Job>> = jobs.into_iter().map(Some).collect();
        for index in plan.copy_order(0..jobs.len()) {
            let phase = late.iter().rposition(|jobs| jobs.contains(&index)).map_or(0, |at| at + 1);
            phases[phase].extend(jobs[index].take().map(|job| (index, job)));
        }
        phases
    }

    /// Runs one job. `window` and `slots` admit it.
    async fn copy(
        &self,
        job: usize,
        plan: Result<(Source, Target), Failure>,
        window: &Semaphore,
        slots: &Semaphore,
    ) -> Result<Copied, Failure> {
        let (source, target) = plan?;
        if let Some(rotation) = &self.rotation {
            rotation.before_start(job).await?;
        }
        // A marker does not queue behind the parts of later checkpoints, which might take the last room.
        if let Some(naming) = self.markers.wait(job).await? {
            let step = Step { job, source: Some(&source), naming: Some(&naming) };
            return self.transfer(step, self.reopen(step).await?, &target).await;
        }
        let _permit = window.acquire().await;
        let began = Instant::now();
        let again = source.again();
        let input = Input::open(source, self.range).await?;
        let mebibytes = input.length.and_then(|length| u32::try_from(length >> 20).ok()).unwrap_or(u32::MAX);
        let is_small = input.length.is_some_and(|length| length <= SMALL_BYTES);
        let needed = if is_small { 1 } else { mebibytes.max(1).saturating_mul(SLOTS_PER_MIB).min(SLOTS / 2) };
        let _slots = slots.acquire_many(needed).await.map_err(Failure::error)?;
        let copied = self.transfer(Step { job, source: again.as_ref(), naming: None }, input, &target).await?;
        if began.elapsed() < QUICK {
            window.add_permits(1);
        }
        Ok(copied)
    }

    async fn transfer(&self, step: Step<'_>, input: Input, target: &Target) -> Result<Copied, Failure> {
        match target {
            Target::Object(objects, key) => Box::pin(self.upload(step, input, objects, key)).await,
            Target::File(path) => Box::pin(self.download(step, input, Some(path))).await,
            Target::InFolder(root, relative) => {
                let path = prepare(root, relative, self.dry_run)?;
                if !self.dry_run
                    && let Some(stat) = &input.stat
                {
                    write_marks(&path, &stat.metadata)?;
                }
                Box::pin(self.download(step, input, Some(&path))).await
            }
            Target::Stdout => Box::pin(self.download(step, input, None)).await,
        }
    }

    /// Opens a source that can be read twice. A marker must still be the one whose parts were copied.
    pub(super) async fn reopen(&self, step: Step<'_>) -> Result<Input, Failure> {
        let source = step.source.and_then(Source::again).expect("the source is no stream");
        let input = Input::open(source, self.range).await?;
        if step.naming.is_some_and(|naming| naming.stamp != Some(input.stamp())) {
            return Err(Failure::new(
                Code::Conflict,
                "it is not copied, because it has changed since its files were listed",
            ));
        }
        Ok(input)
    }
}

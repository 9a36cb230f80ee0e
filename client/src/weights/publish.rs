//! The steps of a trainer. One rank begins, all write, and the first one commits or aborts.

use super::{
    error::WeightsError,
    files::Files,
    handle::{POLL_PAUSE_MAX, Weights},
    layout::Layout,
    tensor::Slice,
    write::put,
};
use crate::{boxed, types::PutItem};
use bytes::Bytes;
use quarry_head::{Attempt, Head, Rewind, VersionId, VersionInfo};
use quarry_wire::key::Key;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The size of the values of a manifest, and of the small files.
pub(super) const PART_BYTES: usize = 1 << 20;
/// With more old versions than this that a new leader cannot vouch for, a publish waits until it can. A fast trainer
/// would otherwise fill its quota after a failover.
const UNSURE_MAX: usize = 1;

impl Weights {
    /// Begins to publish a version, and deletes what earlier ones have left.
    ///
    /// A client's first attempt makes it the model's trainer, and fences the one before. Each attempt ends the last one.
    ///
    /// # Errors
    /// [`WeightsError::Fenced`], [`WeightsError::StepBehind`], or a failed call.
    #[boxed]
    pub async fn begin(&self, step: u64, rewind: Rewind) -> Result<Attempt, WeightsError> {
        let model = &self.model;
        model.check_changeable()?;
        let id = VersionId { step, random: model.session().options.entropy.bits().max(1) };
        let trainer = model.trainer();
        let seen = model.change(&|head| head.begin(trainer, id, rewind)).await?;
        model.record_claim();
        let attempt = Attempt { id, revision: seen.revision };

        let mut spare = seen.head.spare();
        if spare > 0 {
            spare = self.settle(attempt).await?;
        }
        if spare + model.collect().await?.unsure > UNSURE_MAX {
            sleep(Duration::from_millis(model.readers().await?.unsure_for_ms.into())).await;
            self.settle(attempt).await?;
            model.collect().await?;
        }
        Ok(attempt)
    }

    /// Retires the versions that have lost their tag, or were kept for a new leader that knows better by now. Returns how
    /// many remain.
    #[boxed]
    async fn settle(&self, attempt: Attempt) -> Result<usize, WeightsError> {
        let reports = self.model.reports().await?;
        Ok(self.model.change(&|head| Ok(head.settle(attempt, &reports))).await?.head.spare())
    }

    /// Writes the part of `rank`. `sources` are the slices that it gave for the layout, each with its elements in C order.
    /// The client's threads share the copies, and its timeout limits the time without progress.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] if the slices do not match; [`WeightsError::NoSpace`]; another failed put.
    pub async fn write(
        &self,
        attempt: Attempt,
        layout: &Layout,
        rank: usize,
        sources: &[(Slice, impl AsRef<[u8]>)],
    ) -> Result<(), WeightsError> {
        let sources = Vec::from_iter(sources.iter().map(|(slice, memory)| (slice, memory.as_ref())));
        match Box::pin(self.model.write_packs(attempt, layout, rank, &sources)).await {
            Ok(()) => Ok(()),
            Err(error) => Err(Box::pin(self.model.advise(error, layout)).await),
        }
    }

    /// Makes the attempt the current version, if the cluster has all its values. The version before it stays, and so do
    /// tagged ones and the newest one that a server has served. It then deletes the others that no reader holds.
    ///
    /// # Errors
    /// [`WeightsError::Lost`] if a rank has not written, or a value has no copy left; [`WeightsError::Fenced`];
    /// [`WeightsError::Superseded`]. After a failed call, the version may or may not be published.
    pub async fn commit(&self, attempt: Attempt, layout: &Layout) -> Result<VersionInfo, WeightsError> {
        self.commit_with_files(attempt, layout, &Files::default()).await
    }

    /// Like [`commit`](Self::commit), for a version that carries small files.
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    #[boxed]
    pub async fn commit_with_files(
        &self,
        attempt: Attempt,
        layout: &Layout,
        files: &Files,
    ) -> Result<VersionInfo, WeightsError> {
        let model = &self.model;
        let mut items = parts(&layout.encode(files).into(), |part| model.keys.manifest(attempt, part));
        let manifest_parts = items.len();
        items.extend(parts(&files.join(), |part| model.keys.files(attempt, part)));
        let values = layout.packs(None).len() + items.len();
        if let Err(error) = put(model.namespace.clone(), items).await {
            return Err(model.advise(error, layout).await);
        }
        self.commit_values(attempt, layout.bytes() as u64, values, manifest_parts).await
    }

    /// The rest of a commit, once all values are stored.
    #[boxed]
    pub(super) async fn commit_values(
        &self,
        attempt: Attempt,
        bytes: u64,
        values: usize,
        manifest_parts: usize,
    ) -> Result<VersionInfo, WeightsError> {
        let model = &self.model;
        let version = VersionInfo::new(attempt, bytes, model.session().options.clock.wall_ms(), values, manifest_parts);
        let (is_whole, reports) = tokio::try_join!(model.is_whole(&version), model.reports())?;
        let trainer = model.trainer();
        let commit = |head: &Head| head.commit(trainer, version, &reports);
        if !is_whole {
            // A successor deletes the values of this attempt, so a refusal of the head names the real cause.
            commit(&model.read().await?.head).map_err(|error| model.refused(error))?;
            return Err(WeightsError::Lost { version: version.id });
        }
        model.change(&commit).await?;
        if let Err(error) = model.collect().await {
            tracing::warn!(model = model.name, %error, "old weights not deleted; the next publish tries again");
        }
        Ok(version)
    }

    /// Ends an attempt that was not committed, and deletes its values. Otherwise the next [`begin`](Self::begin) does that.
    ///
    /// # Errors
    /// A failed call.
    #[boxed]
    pub async fn abort(&self, attempt: Attempt) -> Result<(), WeightsError> {
        self.model.change(&|head| Ok(head.abort(attempt))).await?;
        self.model.collect().await.map(drop)
    }

    /// Makes a kept version the current one, until the next publish. Servers follow it like a new one.
    ///
    /// # Errors
    /// [`WeightsError::NotFound`] if it is retired; [`WeightsError::Lost`]; [`WeightsError::Fenced`].
    #[boxed]
    pub async fn activate(&self, id: VersionId) -> Result<(), WeightsError> {
        let model = &self.model;
        model.check_changeable()?;
        let version = model.read().await?.head.version(id).ok_or_else(|| model.not_found(Some(id)))?;
        self.check_whole(&version).await?;
        let trainer = model.trainer();
        model.change(&|head| head.activate(trainer, id)).await.map(drop)
    }

    /// Removes the model with all its versions. Servers keep the weights that they have, and a later publish may have any
    /// step.
    ///
    /// # Errors
    /// [`WeightsError::Tagged`]. [`WeightsError::NotFound`] if nothing of it is left. [`WeightsError::Timeout`] if readers hold versions for longer
    /// than the client's timeout; a repeat then deletes those.
    #[boxed]
    pub async fn remove(&self) -> Result<(), WeightsError> {
        let model = &self.model;
        model.check_changeable()?;
        let deadline = model.session().deadline()?;
        let has_values = !model.namespace.list(&model.keys.prefix, None, 1).await?.entries.is_empty();
        if !has_values && !model.read().await?.head.exists() {
            return Err(model.not_found(None));
        }
        model.change(&Head::remove).await?;
        loop {
            let left = model.collect().await?;
            if left.unsure > 0 {
                sleep(left.unsure_for).await;
            } else if left.held == 0 {
                return Ok(());
            } else if Instant::now() < deadline {
                sleep(POLL_PAUSE_MAX).await;
            } else {
                let what = "the model is removed, but its readers have not let go of its values in time".to_owned();
                return Err(WeightsError::Timeout { what });
            }
        }
    }
}

fn parts(bytes: &Bytes, key: impl Fn(usize) -> Key) -> Vec<PutItem> {
    let parts = bytes.chunks(PART_BYTES).enumerate();
    parts.map(|(part, chunk)| PutItem::replace(key(part), bytes.slice_ref(chunk))).collect()
}

//! Keeps versions beyond their training run: tags, and copies in other models.

use super::{error::WeightsError, handle::Weights, held::HeldVersion, model::Model, read::present, write::put};
use crate::{
    boxed,
    error::NamespaceError,
    types::{Listed, PutItem},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quarry_head::{Attempt, Head, Rewind, VersionId, VersionInfo, VersionName};
use quarry_wire::key::Key;
use std::collections::BTreeMap;

/// A copy moves batches of about this size, or of this many values, and this many at once.
const BATCH_BYTES: u64 = 16 << 20;
const BATCH_VALUES: usize = 256;
const BATCHES: usize = 4;

impl Weights {
    /// The tags, each with its version.
    ///
    /// # Errors
    /// A failed call.
    pub async fn tags(&self) -> Result<BTreeMap<String, VersionInfo>, WeightsError> {
        let head = self.model.read().await?.head;
        Ok(head.tags().filter_map(|(tag, id)| Some((tag.to_owned(), head.version(id)?))).collect())
    }

    /// Gives a kept version a tag, or moves the tag to it. The version stays while it has one. This fences no trainer.
    ///
    /// # Errors
    /// [`WeightsError::NotFound`] if it is retired; [`WeightsError::Lost`]; [`WeightsError::Invalid`] for a malformed tag
    /// or more than 16; [`NamespaceError::UpgradeUnfinished`].
    #[boxed]
    pub async fn tag(&self, id: VersionId, tag: &str) -> Result<(), WeightsError> {
        let model = &self.model;
        model.require_write_formats().await?;
        let version = model.read().await?.head.version(id).ok_or_else(|| model.not_found(Some(id)))?;
        self.check_whole(&version).await?;
        model.change(&|head| head.tag(id, tag)).await.map(drop)
    }

    /// Removes a tag. The next publish or copy deletes its version, unless that stays for another reason.
    ///
    /// # Errors
    /// [`WeightsError::UnknownName`], or a failed call.
    #[boxed]
    pub async fn untag(&self, tag: &str) -> Result<(), WeightsError> {
        self.find(&VersionName::Tag(tag.to_owned())).await?;
        self.model.change(&|head| Ok(head.untag(tag))).await.map(drop)
    }

    /// Makes a version of another model the current one of this model, with its ID and its files. Like a publish, it
    /// fences the trainer.
    ///
    /// If this model keeps that version, the call only activates it, and fences no trainer. It first restores one that is lost.
    /// It then also succeeds if the step is behind, and the current version stays.
    ///
    /// # Errors
    /// As for [`begin`](Self::begin) and [`commit`](Self::commit), and [`NamespaceError::UpgradeUnfinished`].
    #[boxed]
    pub async fn copy(&self, source: &HeldVersion, rewind: Rewind) -> Result<VersionInfo, WeightsError> {
        let (model, id) = (&self.model, source.info().id);
        model.check_changeable()?;
        model.require_write_formats().await?;
        let kept = model.read().await?.head.version(id);
        let is_restored = match &kept {
            Some(kept) => !model.is_whole(kept).await?,
            None => false,
        };
        if (kept.is_none() || is_restored) && !source.model.is_whole(source.info()).await? {
            return Err(WeightsError::Lost { version: id });
        }
        if let Some(kept) = kept {
            if is_restored {
                // A key has only one content, so its version needs no attempt to get it back.
                if let Err(error) = model.copy_values(source, kept.attempt()).await {
                    return Err(model.advise(error, &source.layout).await);
                }
                self.check_whole(&kept).await?;
            }
            // A repeated script must not move the servers back either.
            let trainer = model.trainer();
            let activate = |head: &Head| head.begin(trainer, id, rewind).and_then(|_| head.activate(trainer, id));
            return match model.change(&activate).await {
                Err(WeightsError::StepBehind { .. }) if is_restored => Ok(kept),
                changed => changed.map(|_| kept),
            };
        }

        let begun = self.begin(id.step, rewind).await?;
        let (trainer, attempt) = (model.trainer(), Attempt { id, ..begun });
        model.change(&|head| head.begin_copy(trainer, begun, id)).await?;
        let copied = match model.copy_values(source, attempt).await {
            Ok(()) => {
                let VersionInfo { bytes, values, manifest_parts, .. } = *source.info();
                self.commit_values(attempt, bytes, values, manifest_parts).await
            }
            Err(error) => Err(model.advise(error, &source.layout).await),
        };
        if copied.is_err() {
            // The next attempt cleans up if this fails too.
            drop(self.abort(attempt).await);
        }
        copied
    }
}

impl Model {
    /// A leader of release 0.5.0 would ignore a write format.
    async fn require_write_formats(&self) -> Result<(), WeightsError> {
        if self.readers().await?.has_write_formats { Ok(()) } else { Err(NamespaceError::UpgradeUnfinished.into()) }
    }

    #[boxed]
    async fn copy_values(&self, source: &HeldVersion, attempt: Attempt) -> Result<(), WeightsError> {
        let from = source.info().attempt();
        let (old_folder, new_folder) = (source.model.keys.folder(from), self.keys.folder(attempt));
        let renamed = |key: &Key| {
            let name = &key.as_bytes()[old_folder.len()..];
            Key::new([new_folder.as_bytes(), name].concat()).map_err(|error| WeightsError::invalid(error.to_string()))
        };
        let copy = |keys: Vec<Key>| async move {
            let mut items = Vec::new();
            for (key, value) in keys.iter().zip(source.model.namespace.cached().get_many(&keys).await) {
                items.push(PutItem::replace(renamed(key)?, present(from, value)?.bytes));
            }
            put(self.namespace.clone(), items).await
        };
        let batches = batches(source.model.values_in(&old_folder).await?);
        stream::iter(batches).map(copy).buffer_unordered(BATCHES).try_collect().await
    }
}

fn batches(values: Vec<Listed>) -> Vec<Vec<Key>> {
    let (mut batches, mut filled) = (Vec::<Vec<Key>>::new(), 0);
    for Listed { key, payload_bytes, .. } in values {
        filled += payload_bytes;
        match batches.last_mut() {
            Some(batch) if filled <= BATCH_BYTES && batch.len() < BATCH_VALUES => batch.push(key),
            _ => {
                batches.push(vec![key]);
                filled = payload_bytes;
            }
        }
    }
    batches
}

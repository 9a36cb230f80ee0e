//! A version that a reader holds, and reads slices of.

use super::{
    error::WeightsError,
    files::{self, Files},
    index::PackIndex,
    layout::Layout,
    model::Model,
    parts::Part,
    publish::PART_BYTES,
    read::present,
    readers::Entry,
    tensor::{Slice, Tensor},
};
use crate::boxed;
use quarry_head::{Attempt, VersionId, VersionInfo};
use quarry_proto::v1;
use quarry_wire::key::Key;
use std::sync::Arc;

/// A version that is not collected until this is dropped, or the client has not reached the meta nodes for 15 s.
#[derive(Debug)]
pub struct HeldVersion {
    pub(super) model: Arc<Model>,
    info: VersionInfo,
    pub(super) layout: Layout,
    index: PackIndex,
    _hold: Entry,
}

impl HeldVersion {
    /// Returns `None` if the version is retired.
    #[boxed]
    pub(super) async fn open(model: &Arc<Model>, id: VersionId) -> Result<Option<Self>, WeightsError> {
        let (hold, seen) = Entry::open(model, v1::HeadReader { version: id.random, ..Default::default() }).await?;
        let Some(info) = seen.head.version(id) else { return Ok(None) };
        let keys = Vec::from_iter((0..info.manifest_parts).map(|part| model.keys.manifest(info.attempt(), part)));
        let layout = Layout::decode(&joined(model, info.attempt(), &keys).await?)?;
        Ok(Some(Self { model: Arc::clone(model), info, index: PackIndex::new(&layout), layout, _hold: hold }))
    }

    /// Which version it is.
    #[must_use]
    pub const fn info(&self) -> &VersionInfo {
        &self.info
    }

    /// All its tensors.
    #[must_use]
    pub fn tensors(&self) -> &[Tensor] {
        self.layout.tensors()
    }

    /// The names of its small files.
    pub fn file_names(&self) -> impl Iterator<Item = &str> {
        self.layout.manifest.files.keys().map(String::as_str)
    }

    /// Whether it has only an adapter, which its file `adapter_config.json` describes.
    #[must_use]
    pub fn is_adapter(&self) -> bool {
        files::is_adapter(&self.layout.manifest.files)
    }

    /// Reads its small files.
    ///
    /// # Errors
    /// [`WeightsError::Lost`], or a failed get.
    #[boxed]
    pub async fn files(&self) -> Result<Files, WeightsError> {
        let (lengths, attempt) = (&self.layout.manifest.files, self.info.attempt());
        let parts = lengths.values().sum::<usize>().div_ceil(PART_BYTES);
        let keys = Vec::from_iter((0..parts).map(|part| self.model.keys.files(attempt, part)));
        Files::split(lengths, joined(&self.model, attempt, &keys).await?.into())
            .ok_or(WeightsError::Lost { version: attempt.id })
    }

    /// Cuts `slices` into batches of parts, for a reader that passes them through a small buffer with one
    /// [`read_into`](Self::read_into) for each batch. No two batches need the same pack, so each byte is read once. A
    /// batch has at most `bytes_max`, unless it needs only one pack.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] if a slice is not of this version's tensors.
    pub fn batches(&self, slices: &[Slice], bytes_max: usize) -> Result<Vec<Vec<Part>>, WeightsError> {
        let mut batches = self.layout.parts(slices, bytes_max)?;
        // In an order of its own, each reader avoids the nodes from which the others are reading.
        let entropy = &self.model.session().options.entropy;
        batches.sort_by_cached_key(|_| entropy.bits());
        Ok(batches)
    }

    /// Fills each memory with the elements of its slice, in C order. It reads only the packs that the slices overlap, and
    /// verifies each. The client's threads share the copies, and its timeout limits the time without progress.
    ///
    /// Calls may run side by side; [`batches`](Self::batches) divides slices among them. No memory is written after the
    /// future is dropped.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] before any memory is written. After [`WeightsError::Lost`], a failed get or a
    /// cancellation, the contents of the memory are **undefined**.
    pub async fn read_into(&self, targets: &mut [(Slice, impl AsMut<[u8]>)]) -> Result<(), WeightsError> {
        let targets = Vec::from_iter(targets.iter_mut().map(|(slice, memory)| (&*slice, memory.as_mut())));
        Box::pin(self.model.read_packs(self.info.attempt(), &self.layout, &self.index, targets)).await
    }
}

/// The values of `keys`, back to back.
async fn joined(model: &Model, attempt: Attempt, keys: &[Key]) -> Result<Vec<u8>, WeightsError> {
    let mut bytes = Vec::new();
    for part in model.namespace.cached().get_many(keys).await {
        bytes.extend_from_slice(&present(attempt, part)?.bytes);
    }
    Ok(bytes)
}

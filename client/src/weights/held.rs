//! A version that a reader holds, and reads slices of.

use super::{
    error::WeightsError,
    head::{VersionId, VersionInfo},
    layout::Layout,
    model::Model,
    readers::Entry,
    tensor::{Slice, Tensor},
    transfer::present,
};
use crate::boxed;
use quarry_proto::v1;
use std::sync::Arc;

/// A version that is not collected until this is dropped, or the client has not reached the meta nodes for 15 s.
#[derive(Debug)]
pub struct HeldVersion {
    model: Arc<Model>,
    info: VersionInfo,
    layout: Layout,
    _hold: Entry,
}

impl HeldVersion {
    /// Returns `None` if the version is retired.
    #[boxed]
    pub(super) async fn open(model: &Arc<Model>, id: VersionId) -> Result<Option<Self>, WeightsError> {
        let (hold, seen) = Entry::open(model, v1::HeadReader { version: id.random, ..Default::default() }).await?;
        let Some(info) = seen.head.version(id) else { return Ok(None) };
        let keys = Vec::from_iter((0..info.manifest_parts).map(|part| model.keys.manifest(info.attempt(), part)));
        let mut manifest = Vec::new();
        for part in model.namespace.cached().get_many(&keys).await {
            manifest.extend_from_slice(&present(info.attempt(), part)?.bytes);
        }
        Ok(Some(Self { model: Arc::clone(model), info, layout: Layout::decode(&manifest)?, _hold: hold }))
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

    /// Fills each memory with the elements of its slice, in C order. It reads only the packs that the slices overlap, and
    /// copies only verified bytes. The client's timeout limits each batch of about 8 MiB.
    ///
    /// # Errors
    /// [`WeightsError::Invalid`] before any memory is written. After [`WeightsError::Lost`] or a failed get, some
    /// elements are of this version and the others are unchanged.
    pub async fn read_into(&self, targets: &mut [(Slice, impl AsMut<[u8]>)]) -> Result<(), WeightsError> {
        let mut targets = Vec::from_iter(targets.iter_mut().map(|(slice, memory)| (&*slice, memory.as_mut())));
        Box::pin(self.model.read_packs(self.info.attempt(), &self.layout, &mut targets)).await
    }
}

//! Lists what fills a namespace's quota beside the kept versions.

use super::{error::WeightsError, handle::Weights};
use crate::{boxed, client::Client};
use quarry_head::{Keys, VersionId};
use std::collections::BTreeSet;

/// The values of a version or an attempt that its model does not keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Leftover {
    /// The version.
    pub id: VersionId,
    /// Why they are there.
    pub state: LeftoverState,
    /// Their size, without copies.
    pub bytes: u64,
}

/// Why a [`Leftover`] exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeftoverState {
    /// Its publish is running, or its trainer has died.
    Unfinished,
    /// A reader holds it.
    Held,
    /// The next publish deletes it.
    Retired,
}

/// Everything in a namespace of weights.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Contents {
    /// The models, with those of which only values are left.
    pub models: BTreeSet<String>,
    /// The size of the values that belong to no model, without copies.
    pub other_bytes: u64,
}

impl Client {
    /// Like [`models`](Self::models), but lists all keys of the namespace.
    ///
    /// # Errors
    /// As for [`weights`](Self::weights).
    #[boxed]
    pub async fn weights_contents(&self, namespace: &str) -> Result<Contents, WeightsError> {
        let mut contents = Contents { models: self.models(namespace).await?.into_iter().collect(), other_bytes: 0 };
        let namespace = self.namespace(namespace).await?;
        let mut after = None;
        loop {
            let page = namespace.list("", after.as_ref(), usize::MAX).await?;
            for entry in page.entries {
                match Keys::model_of(&entry.key) {
                    Some(model) => _ = contents.models.insert(model.to_owned()),
                    None => contents.other_bytes += entry.payload_bytes,
                }
            }
            after = page.after;
            if after.is_none() {
                return Ok(contents);
            }
        }
    }
}

impl Weights {
    /// What the model stores beside its kept versions.
    ///
    /// # Errors
    /// A failed call.
    #[boxed]
    pub async fn leftovers(&self) -> Result<Vec<Leftover>, WeightsError> {
        let model = &self.model;
        let stored = model.stored().await?;
        let (head, known) = (model.read().await?.head, model.readers().await?);
        let mut leftovers = Vec::new();
        for attempt in stored.into_iter().filter(|attempt| !head.keeps(*attempt)) {
            let state = if head.is_running(attempt) {
                LeftoverState::Unfinished
            } else if super::collect::is_held(&known, attempt) {
                LeftoverState::Held
            } else {
                LeftoverState::Retired
            };
            let values = model.values_in(&model.keys.folder(attempt)).await?;
            leftovers.push(Leftover { id: attempt.id, state, bytes: values.iter().map(|it| it.payload_bytes).sum() });
        }
        Ok(leftovers)
    }
}

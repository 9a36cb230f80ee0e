//! The result of a job.

use crate::failure::Exception;
use pyo3::prelude::*;

/// The fields of `quarry_store.blocks.Outcome`, as a dictionary.
#[derive(IntoPyObject)]
pub(super) struct Outcome {
    /// For each block, whether it was found, loaded or stored.
    pub(super) ok: Vec<bool>,
    /// The first error.
    pub(super) error: Option<Exception>,
}

impl Outcome {
    pub(super) fn misses(blocks: usize) -> Self {
        Self { ok: vec![false; blocks], error: None }
    }

    /// Returns the value of `result`, or records its error.
    pub(super) fn check<T>(&mut self, result: Result<T, impl Into<Exception>>) -> Option<T> {
        result.map_err(|error| self.error.get_or_insert_with(|| error.into())).ok()
    }
}

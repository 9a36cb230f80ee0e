//! The result of a job.

use super::BlockError;

/// The result of a lookup, load or store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// For each block, whether it was found, loaded or stored. A failed load may leave any bytes in its buffers.
    pub ok: Vec<bool>,
    /// The first error. A missing block is not an error.
    pub error: Option<BlockError>,
}

impl Outcome {
    pub(super) fn misses(blocks: usize) -> Self {
        Self { ok: vec![false; blocks], error: None }
    }

    /// Returns the value of `result`, or records its error.
    pub(super) fn check<T>(&mut self, result: Result<T, impl Into<BlockError>>) -> Option<T> {
        result.map_err(|error| self.fail(error)).ok()
    }

    pub(super) fn fail(&mut self, error: impl Into<BlockError>) {
        self.error.get_or_insert_with(|| error.into());
    }
}

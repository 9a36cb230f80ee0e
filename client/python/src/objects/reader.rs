//! Reads of one version of an object.

use super::Stat;
use crate::{call::Call, memory::Exported, process::ProcessLocal};
use futures::FutureExt as _;
use pyo3::prelude::*;
use quarry_client::Object;

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Reader(ProcessLocal<Object>);

impl Reader {
    pub(super) fn new(object: Object) -> Self {
        Self(ProcessLocal::new(object))
    }

    /// The client copies verified pages only while the call is polled, so a cancelled call has no loan to reclaim.
    fn fill(&self, start: u64, mut target: Exported) -> PyResult<Call> {
        let object = self.0.get()?.clone();
        Call::new(None, async move { Ok(object.read_into(start, target.as_mut_slice()).await?) }.boxed())
    }
}

#[pymethods]
impl Reader {
    fn stat(&self) -> Stat {
        self.0.inherited().stat().clone().into()
    }

    fn read_into(&self, start: u64, buffer: &Bound<'_, PyAny>, length: usize) -> PyResult<Call> {
        self.fill(start, Exported::writable(buffer)?.truncated(length))
    }

    /// A new `bytes` of `length`, and the call that fills it. The caller must not use it before the call has succeeded.
    fn read<'py>(&self, py: Python<'py>, start: u64, length: usize) -> PyResult<(Bound<'py, PyAny>, Call)> {
        let (bytes, target) = Exported::new_bytes(py, length)?;
        Ok((bytes, self.fill(start, target)?))
    }
}

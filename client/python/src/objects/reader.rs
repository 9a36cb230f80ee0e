//! The native class through which Python reads one version of an object. `Objects::open` returns it.

use super::Stat;
use crate::{call::Call, connection::Connection, loans::Loans, memory::Exported, process::ProcessLocal};
use futures::FutureExt as _;
use pyo3::prelude::*;
use quarry_client::{Object, PAGE_PAYLOAD_BYTES};

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Reader {
    object: ProcessLocal<Object>,
    connection: ProcessLocal<Connection>,
}

impl Reader {
    pub(super) fn new(object: Object, connection: Connection) -> Self {
        Self { object: ProcessLocal::new(object), connection: ProcessLocal::new(connection) }
    }

    /// Returns the call that reads from `start` into `target`. A target of a page or more is written by the fabric, so
    /// `Loans` tracks it, and a cancellation waits for those reads.
    fn fill(&self, start: u64, mut target: Exported) -> PyResult<Call> {
        let object = self.object.get()?.clone();
        if (target.len() as u64) < PAGE_PAYLOAD_BYTES {
            // The client copies verified bytes only while the call is polled, so there is no loan to reclaim.
            return Call::new(None, async move { Ok(object.read_into(start, target.as_mut_slice()).await?) }.boxed());
        }
        let Connection { client, registry } = self.connection.get()?.clone();
        let loans = Loans::default();
        let call_loans = loans.clone();
        let read =
            async move { Ok(object.read_into_buffer(start, call_loans.target(&client, &registry, target)?).await.1?) };
        Call::lending(loans, None, read.boxed())
    }
}

#[pymethods]
impl Reader {
    fn stat(&self) -> Stat {
        self.object.inherited().stat().clone().into()
    }

    fn size(&self) -> u64 {
        self.object.inherited().stat().length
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

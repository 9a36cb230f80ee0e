//! The native class through which Python puts an object in pieces. `Objects::create` returns it.

use super::Stat;
use crate::{
    call::Call,
    failure::{Exception, Kind},
    loans::Loans,
    memory::Exported,
    process::{ProcessLocal, runtime},
};
use futures::FutureExt as _;
use pyo3::prelude::*;
use quarry_client::ObjectWriter;
use std::sync::Arc;
use tokio::sync::RwLock;

/// A write takes the client's writer and returns it on success. A failed or cancelled write thus drops it, which aborts
/// the put: the object cannot be published with a gap.
#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Writer(ProcessLocal<Arc<RwLock<Option<ObjectWriter>>>>);

impl Writer {
    pub(super) fn new(writer: ObjectWriter) -> Self {
        Self(ProcessLocal::new(Arc::new(RwLock::new(Some(writer)))))
    }
}

#[pymethods]
impl Writer {
    fn write(&self, data: &Bound<'_, PyAny>) -> PyResult<Call> {
        let slot = Arc::clone(self.0.get()?);
        let data = Exported::readable(data)?;
        let write = async move {
            let mut slot = slot.write().await;
            let mut writer = slot.take().ok_or_else(ended)?;
            writer.write(data.as_ref()).await?;
            *slot = Some(writer);
            Ok(data.len())
        };
        Call::new(None, write.boxed())
    }

    /// Stores a page from the caller's memory, without a copy in between. Calls may overlap.
    fn write_page(&self, number: u32, data: &Bound<'_, PyAny>) -> PyResult<Call> {
        let slot = Arc::clone(self.0.get()?);
        let loans = Loans::default();
        let bytes = loans.source(Exported::readable(data)?);
        let write = async move {
            let slot = slot.read().await;
            let length = bytes.len();
            slot.as_ref().ok_or_else(ended)?.write_page(number, bytes).await?;
            Ok(length)
        };
        Call::lending(loans, None, write.boxed())
    }

    fn finish(&self) -> PyResult<Call> {
        let slot = Arc::clone(self.0.get()?);
        let finish = async move {
            let writer = slot.write().await.take().ok_or_else(ended)?;
            Ok(Stat::from(writer.finish().await?))
        };
        Call::new(None, finish.boxed())
    }

    /// Ends the put in the background. Does nothing in a forked child.
    fn abort(&self, py: Python<'_>) -> PyResult<()> {
        if let Ok(slot) = self.0.get().map(Arc::clone) {
            runtime(py)?.spawn(async move { drop(slot.write().await.take()) });
        }
        Ok(())
    }
}

fn ended() -> Exception {
    Exception::new(Kind::Closed, "the put has ended")
}

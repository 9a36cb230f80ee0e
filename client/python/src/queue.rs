//! A completion queue with an event fd, for asyncio and for engines.
//!
//! Python submits each `Call` with a *tag*, any object by which it recognises the call. When the fd becomes readable,
//! it drains the tags and takes the results from their calls.

use crate::{
    call::Call,
    process::{ProcessLocal, runtime},
};
use parking_lot::Mutex;
use pyo3::prelude::*;
use rustix::event::{EventfdFlags, eventfd};
use std::{
    io, mem,
    os::fd::{AsRawFd as _, OwnedFd, RawFd},
    sync::Arc,
};

/// Runs calls in the background and collects the tags of those that have finished.
#[pyclass(frozen, generic, module = "quarry_store._native")]
pub(crate) struct Queue(ProcessLocal<Arc<Completions>>);

struct Completions {
    event: OwnedFd,
    tags: Mutex<Vec<Py<PyAny>>>,
}

#[pymethods]
impl Queue {
    #[new]
    fn new() -> io::Result<Self> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self(ProcessLocal::new(Arc::new(Completions { event, tags: Mutex::default() }))))
    }

    /// The event fd, which is signalled after each completion.
    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.event.as_raw_fd())
    }

    #[expect(clippy::host_endian_bytes, reason = "an event fd takes a native integer")]
    fn submit(&self, py: Python<'_>, call: &Call, tag: Py<PyAny>) -> PyResult<()> {
        let completions = Arc::clone(self.0.get()?);
        let finished = call.finished()?;
        runtime(py)?.spawn(async move {
            finished.await;
            completions.tags.lock().push(tag);
            rustix::io::write(&completions.event, &1_u64.to_ne_bytes()).expect("the 64-bit counter does not overflow");
        });
        Ok(())
    }

    /// Takes the tags of the finished calls. The thread that polls the event fd resets it first.
    fn drain(&self) -> PyResult<Vec<Py<PyAny>>> {
        Ok(mem::take(&mut self.0.get()?.tags.lock()))
    }
}

//! An operation that has not finished yet. The native methods return a `Call`, and `quarry_store` waits for it.

use crate::{
    arguments,
    failure::{Exception, Kind},
    loans::Loans,
    process::{ProcessLocal, runtime},
};
use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use pyo3::{IntoPyObjectExt as _, exceptions::PyRuntimeError, panic::PanicException, prelude::*};
use std::{
    future::poll_fn,
    mem,
    panic::AssertUnwindSafe,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};
use tokio::{
    runtime::Runtime,
    time::{Instant, timeout},
};

/// How often a blocked thread lets Python run its signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// A result that still needs the GIL to become a Python object.
type Reply = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// An operation. It starts when it is waited for or submitted to a queue.
#[pyclass(frozen, generic, module = "quarry_store._native")]
pub(crate) struct Call {
    state: ProcessLocal<Arc<Mutex<State>>>,
}

enum State {
    Running {
        future: BoxFuture<'static, Reply>,
        loans: Loans,
        waker: Waker,
    },
    Done(Reply),
    /// Cancelled, or the result was taken.
    Over,
}

impl State {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Self::Running { future, waker, .. } = self {
            waker.clone_from(context.waker());
            *self = Self::Done(ready!(future.poll_unpin(context)));
        }
        Poll::Ready(())
    }
}

impl Call {
    /// A call of `work`, with `timeout` in seconds or else the client's own.
    pub(crate) fn new<T>(
        timeout: Option<f64>,
        work: impl Future<Output = Result<T, Exception>> + Send + 'static,
    ) -> PyResult<Self>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Self::lending(Loans::default(), timeout, work)
    }

    /// Like [`Self::new`], for work that accesses Python's memory.
    pub(crate) fn lending<T>(
        loans: Loans,
        timeout: Option<f64>,
        work: impl Future<Output = Result<T, Exception>> + Send + 'static,
    ) -> PyResult<Self>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let reply = |outcome| -> Reply {
            Box::new(|py| match outcome {
                Ok(Ok(value)) => T::into_py_any(value, py),
                Ok(Err(failure)) => Err(Exception::into(failure)),
                Err(_) => Err(PanicException::new_err("the Quarry client panicked")),
            })
        };
        let mut future = AssertUnwindSafe(work).catch_unwind().map(reply).boxed();
        if let Some(timeout) = timeout {
            let deadline = Instant::now() + arguments::seconds("timeout", timeout)?;
            future = quarry_client::with_deadline(deadline, future).boxed();
        }
        let state = State::Running { future, loans, waker: Waker::noop().clone() };
        Ok(Self { state: ProcessLocal::new(Arc::new(Mutex::new(state))) })
    }

    /// Drives the operation until it is done or cancelled.
    pub(crate) fn finished(&self) -> Result<impl Future<Output = ()> + use<>, Exception> {
        let state = Arc::clone(self.state.get()?);
        Ok(poll_fn(move |context| state.lock().poll(context)))
    }
}

#[pymethods]
impl Call {
    /// Runs the operation on this thread without the GIL. An exception from a signal handler cancels it.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let runtime = runtime(py)?;
        let mut finished = self.finished()?;
        // A task takes over a long call, because this thread may have to wait for the GIL.
        let mut task =
            py.detach(|| if finishes_soon(runtime, &mut finished) { None } else { Some(runtime.spawn(finished)) });
        while let Some(task) = &mut task
            && !py.detach(|| finishes_soon(runtime, task))
        {
            if let Err(interrupt) = py.check_signals() {
                self.cancel(py)?;
                return Err(interrupt);
            }
        }
        self.result(py)
    }

    /// Takes the result of a finished operation.
    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let taken = match &mut *self.state.get()?.lock() {
            State::Running { .. } => return Err(PyRuntimeError::new_err("the call has not finished")),
            state => mem::replace(state, State::Over),
        };
        match taken {
            State::Done(reply) => reply(py),
            _ => Err(Exception::new(Kind::Closed, "the call was cancelled, or its result was taken").into()),
        }
    }

    /// Stops the operation. It does not access its buffers after this returns.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let state = self.state.get()?;
        let runtime = runtime(py)?;
        py.detach(|| {
            // Destructors spawn cleanup tasks.
            let _context = runtime.enter();
            let taken = mem::replace(&mut *state.lock(), State::Over);
            if let State::Running { future, loans, waker } = taken {
                drop(future);
                loans.reclaim();
                waker.wake();
            }
        });
        Ok(())
    }
}

fn finishes_soon(runtime: &Runtime, work: impl Future) -> bool {
    runtime.block_on(async { timeout(SIGNAL_INTERVAL, work).await.is_ok() })
}

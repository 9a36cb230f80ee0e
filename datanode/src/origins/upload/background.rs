//! The threads that upload parts, so that checksums and encryption do not occupy the node's main runtime.
//!
//! They have the normal priority: at a lower one, a busy host would leave them almost no CPU. Work on these threads
//! shares no connection and takes no lock that a foreground call needs.

use crate::calls::scope::in_current_call;
use parking_lot::Mutex;
use std::{io, num::NonZero, thread};
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

const WORKERS_MAX: usize = 4;

/// A runtime that starts with its first task.
#[derive(Default)]
pub(crate) struct Background(Mutex<Option<Runtime>>);

impl Background {
    /// Runs `task` until it ends or the handle is dropped.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<AbortOnDropHandle<T>> {
        let mut slot = self.0.lock();
        let runtime = match slot.take() {
            Some(runtime) => runtime,
            None => start()?,
        };
        Ok(AbortOnDropHandle::new(slot.insert(runtime).spawn(in_current_call(task))))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.get_mut().take() {
            runtime.shutdown_background();
        }
    }
}

fn start() -> io::Result<Runtime> {
    let workers = thread::available_parallelism().map_or(1, NonZero::get).min(WORKERS_MAX);
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(workers).thread_name("upload").enable_all().build()
}

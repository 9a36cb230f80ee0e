//! The threads that upload parts. They have the lowest CPU priority, from which Linux also derives the lowest
//! best-effort I/O priority.
//!
//! A busy node may leave such a thread waiting for long. So work on these threads shares no connection and takes no
//! lock that a foreground call needs.

use parking_lot::Mutex;
use std::{io, num::NonZero, thread};
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

const NICE: i32 = 19;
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
        Ok(AbortOnDropHandle::new(slot.insert(runtime).spawn(task)))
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
    builder.worker_threads(workers).thread_name("upload").on_thread_start(lower_priority).enable_all().build()
}

fn lower_priority() {
    // On Linux this sets the priority of the calling thread only.
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::warn!(%error, "cannot lower the priority of an upload thread");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::spawn_blocking;

    #[tokio::test]
    async fn only_the_background_threads_have_the_lowest_priority() {
        let priority = || rustix::process::getpriority_process(None).unwrap();
        let (before, background) = (priority(), Background::default());
        let task = background.spawn(async move { (priority(), spawn_blocking(priority).await.unwrap()) });
        assert_eq!(task.unwrap().await.unwrap(), (NICE, NICE));
        assert_eq!(priority(), before);
    }
}

//! State that belongs to one process. A forked child inherits its parent's sockets but none of its threads.

use crate::failure::{Exception, Kind};
use parking_lot::Mutex;
use pyo3::prelude::*;
use std::{
    env,
    mem::ManuallyDrop,
    process,
    sync::atomic::{AtomicU32, Ordering},
    thread,
};
use tokio::runtime::{Builder, Runtime};

/// Sets the number of the runtime's threads.
const THREADS: &str = "QUARRY_THREADS";
/// Limits their default number, because a host runs one engine process per GPU.
const WORKERS_MAX: usize = 4;

/// This process's ID. Every call checks it several times, so it is cached until a fork.
fn process_id() -> u32 {
    /// Zero before the first call.
    static CACHED: AtomicU32 = AtomicU32::new(0);
    extern "C" fn refresh() {
        CACHED.store(process::id(), Ordering::Relaxed);
    }
    match CACHED.load(Ordering::Relaxed) {
        0 => {
            // SAFETY: the handler is async-signal-safe, and Python never unloads this module.
            if unsafe { libc::pthread_atfork(None, None, Some(refresh)) } == 0 {
                refresh();
            }
            process::id()
        }
        cached => cached,
    }
}

/// This process's runtime, started at the first call. The GIL keeps a fork from copying the lock while it is held.
pub(crate) fn runtime(_gil: Python<'_>) -> PyResult<&'static Runtime> {
    static RUNTIME: Mutex<Option<(u32, &Runtime)>> = Mutex::new(None);
    let mut runtime = RUNTIME.lock();
    match *runtime {
        Some((owner, runtime)) if owner == process_id() => Ok(runtime),
        _ => Ok(runtime.insert((process_id(), Box::leak(Box::new(start()?)))).1),
    }
}

fn start() -> PyResult<Runtime> {
    // Large values live in registered memory, and a child may read those that it inherits.
    quarry_fabric::inherit_memory_on_fork();
    Ok(Builder::new_multi_thread().worker_threads(workers()?).thread_name("quarry").enable_all().build()?)
}

fn workers() -> Result<usize, Exception> {
    let text = env::var_os(THREADS).unwrap_or_default().to_string_lossy().trim().to_owned();
    if text.is_empty() {
        return Ok(thread::available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, WORKERS_MAX));
    }
    let invalid = || Exception::invalid(format!("{THREADS} must be a number from 1 to 256, found {text:?}"));
    text.parse().ok().filter(|threads| (1..=256).contains(threads)).ok_or_else(invalid)
}

/// A value that a forked child neither uses nor drops, because either would disturb the parent's connections.
pub(crate) struct ProcessLocal<T> {
    owner: u32,
    value: ManuallyDrop<T>,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { owner: process_id(), value: ManuallyDrop::new(value) }
    }

    pub(crate) fn get(&self) -> Result<&T, Exception> {
        if self.owner != process_id() {
            return Err(Exception::new(
                Kind::Closed,
                "the connection belongs to the parent process: connect after a fork",
            ));
        }
        Ok(&self.value)
    }

    /// The value, also in a child. Only for reading plain memory.
    pub(crate) fn inherited(&self) -> &T {
        &self.value
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.owner == process_id() {
            // SAFETY: the value is dropped only here.
            unsafe { ManuallyDrop::drop(&mut self.value) }
        }
    }
}

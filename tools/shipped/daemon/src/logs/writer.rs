//! Writes log lines to stderr from a queue, on a thread of its own, so that a slow reader blocks no other thread. The
//! `quarry` command starts that thread first, and flushes the queue before it exits.

use super::queue::Queue;
use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io, panic,
    sync::LazyLock,
    thread,
    time::Duration,
};

pub(crate) const DROPPED: &str = "quarry_log_lines_dropped_total";
/// How long an exit waits for a log that is not read. A supervisor cannot restart the process meanwhile.
const FINISH_MAX: Duration = Duration::from_secs(10);

static QUEUE: LazyLock<Queue> = LazyLock::new(Queue::default);

/// The formatter writes each event in one call.
pub(super) struct Queued;

impl io::Write for Queued {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !QUEUE.push(line) {
            metrics::counter!(DROPPED).increment(1);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines() {
    loop {
        match QUEUE.write_next(&mut io::stderr()) {
            Ok(0) => {}
            Ok(lines) => tracing::error!(
                target: "quarry_daemon::logs",
                lines,
                "log lines were dropped, because standard error did not take them"
            ),
            Err(_) => metrics::counter!(DROPPED).increment(1),
        }
    }
}

/// Makes panics go through the queue too. The default hook would block the thread that panics.
pub fn queue_panics() {
    panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let backtrace = Backtrace::capture();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        if backtrace.status() == BacktraceStatus::Captured {
            text += &backtrace.to_string();
        }
        QUEUE.push_last(text.as_bytes());
        if thread.name() == Some("main") {
            QUEUE.flush(FINISH_MAX);
        }
    }));
}

/// Writes the queued lines and then `last`, unless standard error stays blocked for 10 s.
pub fn finish(last: Option<&str>) {
    if let Some(last) = last {
        QUEUE.push_last(format!("{last}\n").as_bytes());
    }
    QUEUE.flush(FINISH_MAX);
}

/// Starts the thread that writes the lines. Call it once, before anything is logged.
///
/// # Errors
/// If the process may not start another thread.
pub fn start_writer() -> io::Result<()> {
    thread::Builder::new().name("log".to_owned()).spawn(write_lines).map(drop)
}

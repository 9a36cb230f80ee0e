//! Keeps a log that is not read from blocking the process: one thread writes, and the lines wait for it in a queue.
//!
//! Lines that do not fit, or cannot be written, are dropped and counted. The count is logged once the reader has caught
//! up. `tracing-appender` has no limit in bytes, and no way to add a fatal line to a full queue.

use parking_lot::{Condvar, Mutex};
use std::{collections::VecDeque, io::Write, time::Duration};

/// Several thousand lines.
const BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    bytes: usize,
    /// Lines that were dropped and not yet reported.
    dropped: u64,
}

impl Queue {
    /// Queues a line. Returns false if it was dropped.
    pub(super) fn push(&self, line: &[u8]) -> bool {
        let mut state = self.state.lock();
        let fits = state.bytes < BYTES_MAX;
        if fits {
            self.add(&mut state, line);
        } else {
            state.dropped += 1;
        }
        fits
    }

    /// Queues a line even if the queue is full.
    pub(super) fn push_last(&self, line: &[u8]) {
        self.add(&mut self.state.lock(), line);
    }

    fn add(&self, state: &mut State, line: &[u8]) {
        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.filled.notify_one();
    }

    /// Waits for a line and writes it. Returns the number of dropped lines that should be reported now, or an error if
    /// this line was dropped too.
    pub(super) fn write_next(&self, out: &mut impl Write) -> std::io::Result<u64> {
        let mut state = self.state.lock();
        self.filled.wait_while(&mut state, |state| state.lines.is_empty());
        let line = state.lines.pop_front().unwrap_or_default();
        drop(state);
        let written = out.write_all(&line);
        let mut state = self.state.lock();
        state.bytes -= line.len();
        self.written.notify_all();
        written.inspect_err(|_| state.dropped += 1)?;
        Ok(if state.lines.is_empty() { std::mem::take(&mut state.dropped) } else { 0 })
    }

    /// Waits until all lines are written, but no longer than `limit`.
    pub(super) fn flush(&self, limit: Duration) {
        self.written.wait_while_for(&mut self.state.lock(), |state| state.bytes > 0, limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_lines_but_not_the_last_and_reports_them_once_it_is_empty() {
        let (queue, half) = (Queue::default(), vec![b'x'; BYTES_MAX / 2]);
        assert_eq!([(); 5].map(|()| queue.push(&half)), [true, true, false, false, false]);
        queue.push_last(b"fatal");
        queue.flush(Duration::from_millis(1));
        let mut out = Vec::new();
        assert_eq!([(); 3].map(|()| queue.write_next(&mut out).unwrap()), [0, 0, 3]);
        assert!(out.len() == BYTES_MAX + 5 && out.ends_with(b"fatal"));
    }

    #[test]
    fn lines_that_cannot_be_written_are_reported_after_one_that_can() {
        let (queue, mut full): (_, &mut [u8]) = (Queue::default(), &mut []);
        assert!(queue.push(b"lost") && queue.push(b"kept"));
        queue.write_next(&mut full).unwrap_err();
        assert_eq!(queue.write_next(&mut Vec::new()).unwrap(), 1);
    }
}

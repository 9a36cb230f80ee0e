//! Writes diagnostics to standard error. Write errors are ignored, so that a dead log collector or a full disk does not
//! affect the process.

use std::{
    fmt,
    io::{self, Write as _},
};

/// Writes a line to standard error.
pub fn line(text: impl fmt::Display) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// A writer to standard error that ignores errors.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stderr;

impl io::Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = io::stderr().lock().write_all(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

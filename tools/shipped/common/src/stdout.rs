//! Writes command results to standard output.

use std::{
    fmt,
    io::{self, Write as _},
};

/// Writes a line. A closed pipe (`| head`) is not an error.
///
/// # Errors
/// Any other I/O error.
pub fn line(text: impl fmt::Display) -> io::Result<()> {
    part(format!("{text}\n").as_bytes()).map(drop)
}

/// Writes raw bytes. A closed pipe is not an error.
///
/// # Errors
/// Any other I/O error.
pub fn bytes(bytes: &[u8]) -> io::Result<()> {
    part(bytes).map(drop)
}

/// Writes part of a longer output. Returns `false` if the reader has closed the pipe.
///
/// # Errors
/// Any other I/O error.
pub fn part(bytes: &[u8]) -> io::Result<bool> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        // The OS error does not name the file.
        Err(error) => Err(io::Error::new(error.kind(), format!("standard output: {error}"))),
    }
}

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

//! Names for temporary directories.

use rustix::rand::{GetRandomFlags, getrandom};
use std::io;

/// Appends a random suffix to `prefix`.
pub(crate) fn unique_name(prefix: &str) -> io::Result<String> {
    let mut suffix = [0_u8; 6];
    // The kernel never cuts short a request of up to 256 bytes.
    getrandom(&mut suffix[..], GetRandomFlags::empty())?;
    Ok(format!("{prefix}-{}", hex::encode(suffix)))
}

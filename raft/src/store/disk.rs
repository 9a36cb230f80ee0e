//! File operations of the store that survive a power cut, built on `quarry_crashsafe`.

use std::fs::File;
use std::io;
use std::path::Path;

pub(crate) use quarry_crashsafe::{create_dir_all, rename, sync_dir};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// Replaces a small file atomically. The temporary file has the extension `tmp`.
pub(crate) fn write_small(path: &Path, content: &[u8]) -> io::Result<()> {
    Ok(quarry_crashsafe::replace_via(path, &path.with_extension("tmp"), content)?)
}

/// Creates the file if needed, syncs it, and makes all later writes synchronous, as with `O_DSYNC`. Returns whether the
/// file system supports that.
pub(crate) fn sync_each_write(path: &Path) -> io::Result<bool> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    file.sync_all()?;
    let flags = ioctl_getflags(&file).unwrap_or(IFlags::empty());
    Ok(ioctl_setflags(&file, flags | IFlags::SYNC).is_ok())
}

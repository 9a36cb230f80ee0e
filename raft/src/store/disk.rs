//! File operations of the store that survive a power cut, built on `quarry_crashsafe`, and the disk's free space.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

pub(crate) use quarry_crashsafe::{create_dir_all, rename, sync_dir};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// The size of a file system, and what an unprivileged process may still use of it.
pub(crate) struct FileSystem {
    pub(crate) total_bytes: u64,
    pub(crate) free_bytes: u64,
}

impl FileSystem {
    pub(crate) fn of(dir: &Path) -> io::Result<Self> {
        let found = rustix::fs::statvfs(dir)?;
        // A file system without a limit, such as ramfs, reports no blocks at all.
        let bytes = |blocks: u64| if found.f_blocks == 0 { u64::MAX } else { blocks.saturating_mul(found.f_frsize) };
        Ok(Self { total_bytes: bytes(found.f_blocks), free_bytes: bytes(found.f_bavail) })
    }
}

/// Takes all access to `dir` from other users. This also protects the files that sled creates, whatever the umask is.
pub(crate) fn make_private(dir: &Path) -> io::Result<()> {
    let mode = fs::metadata(dir)?.permissions().mode();
    let private = mode & !0o077;
    if mode == private { Ok(()) } else { fs::set_permissions(dir, Permissions::from_mode(private)) }
}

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

//! An open directory. Every step below it is relative to its descriptor and follows no symbolic link, so no name can
//! lead out of the origin. Every function blocks on the disk.

use crate::{FailureKind, OriginError, OriginTime, common::random};
use rustix::{
    fs::{self, AtFlags, FileType, Mode, OFlags, Stat},
    io::Errno,
};
use std::{
    ffi::CString,
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::SystemTime,
};

pub(super) type Result<T> = std::result::Result<T, OriginError>;

#[derive(Debug)]
pub(super) struct Dir {
    pub(super) file: File,
    /// For messages.
    pub(super) path: PathBuf,
}

impl Dir {
    pub(super) fn root(path: &Path) -> Result<Self> {
        match fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
            Ok(fd) => Ok(Self { file: fd.into(), path: path.to_owned() }),
            Err(Errno::NOENT | Errno::NOTDIR) => Err(FailureKind::NoContainer
                .because(format!("origin.folder is {}, which is not a folder: create or mount it", path.display()))),
            Err(error) => Err(failure("open", path, error)),
        }
    }

    /// The directory at a relative path; `None` if a segment is missing or is a file.
    pub(super) fn find(&self, path: &str) -> Result<Option<Self>> {
        let mut dir = self.duplicate()?;
        for name in path.split_terminator('/') {
            let Some(child) = dir.child(name)? else { return Ok(None) };
            dir = child;
        }
        Ok(Some(dir))
    }

    /// The directory at a relative path. Creates missing segments durably.
    pub(super) fn ensure(&self, path: &str) -> Result<Self> {
        let mut dir = self.duplicate()?;
        for name in path.split_terminator('/') {
            dir = if let Some(child) = dir.child(name)? {
                child
            } else {
                match fs::mkdirat(&dir.file, name, Mode::from_raw_mode(0o777)) {
                    Ok(()) | Err(Errno::EXIST) => dir.sync()?,
                    Err(error) => return Err(dir.failure("create", name, error)),
                }
                dir.child(name)?.ok_or_else(|| dir.file_in_the_way(name))?
            };
        }
        Ok(dir)
    }

    pub(super) fn child(&self, name: &str) -> Result<Option<Self>> {
        match fs::openat(&self.file, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Ok(fd) => Ok(Some(Self { file: fd.into(), path: self.path.join(name) })),
            Err(Errno::NOENT) => Ok(None),
            // The name is no directory. A regular file counts as missing, and `regular` fails for anything else.
            Err(Errno::NOTDIR | Errno::LOOP) => self.regular(name).map(|_| None),
            Err(error) => Err(self.failure("open", name, error)),
        }
    }

    pub(super) fn stat(&self, name: &str) -> Result<Option<Stat>> {
        match fs::statat(&self.file, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => Ok(Some(stat)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(self.failure("inspect", name, error)),
        }
    }

    /// The status of a regular file; `None` if the name is free or is a directory.
    pub(super) fn regular(&self, name: &str) -> Result<Option<Stat>> {
        let Some(stat) = self.stat(name)? else { return Ok(None) };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => Ok(Some(stat)),
            FileType::Directory => Ok(None),
            FileType::Symlink => Err(self.collision(name, "a symbolic link, which a folder origin does not follow")),
            _ => Err(self.collision(name, "not a regular file")),
        }
    }

    /// Opens a file; `None` if it is missing, or if this directory was removed.
    pub(super) fn open(&self, name: &str, flags: OFlags) -> Result<Option<File>> {
        // Opening a named pipe would wait for its other end.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match fs::openat(&self.file, name, flags, Mode::from_raw_mode(0o666)) {
            Ok(fd) => Ok(Some(fd.into())),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(self.failure("open", name, error)),
        }
    }

    /// The start of a small file; empty if it is missing or is not text.
    pub(super) fn read(&self, name: &str) -> Result<String> {
        Ok(self.read_bytes(name, 4096)?.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default())
    }

    /// The first bytes of a file, up to `limit`; `None` if it is missing.
    pub(super) fn read_bytes(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>> {
        let Some(file) = self.open(name, OFlags::RDONLY)? else { return Ok(None) };
        let mut bytes = Vec::new();
        io::copy(&mut io::Read::take(file, limit), &mut bytes).map_err(|error| self.failure("read", name, error))?;
        Ok(Some(bytes))
    }

    /// Creates or replaces a file in one step, durably. Without `modified`, its time is the present one.
    pub(super) fn write(&self, name: &str, bytes: &[u8], modified: Option<SystemTime>) -> Result<()> {
        let failed = |error: io::Error| self.failure("write", name, error);
        let temporary = format!("new-{}", hex::encode(random::<8>()));
        let file = self.open(&temporary, OFlags::WRONLY | OFlags::CREATE)?;
        let mut file = file.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        let written = file
            .write_all(bytes)
            .and_then(|()| modified.map_or(Ok(()), |time| file.set_modified(time)))
            .and_then(|()| file.sync_all());
        if let Err(error) = written.and_then(|()| Ok(fs::renameat(&self.file, &temporary, &self.file, name)?)) {
            let _ = self.unlink(&temporary);
            return Err(failed(error));
        }
        self.sync()
    }

    /// The entries whose names are text, in any order.
    pub(super) fn entries(&self) -> Result<Vec<(String, FileType)>> {
        let text = |(name, kind): (CString, FileType)| Some((name.into_string().ok()?, kind));
        Ok(self.all_entries()?.into_iter().filter_map(text).collect())
    }

    /// All entries, in any order.
    pub(super) fn all_entries(&self) -> Result<Vec<(CString, FileType)>> {
        let failed = |error| failure("list", &self.path, error);
        let mut entries = Vec::new();
        for entry in fs::Dir::read_from(&self.file).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let kind = match (entry.file_name().to_str(), entry.file_type()) {
                (Ok("." | ".."), _) => None,
                (Ok(name), FileType::Unknown) => self.stat(name)?.map(|stat| FileType::from_raw_mode(stat.st_mode)),
                (_, kind) => Some(kind),
            };
            entries.extend(kind.map(|kind| (entry.file_name().to_owned(), kind)));
        }
        Ok(entries)
    }

    /// Removes a file if it exists.
    pub(super) fn unlink(&self, name: &str) -> Result<()> {
        match fs::unlinkat(&self.file, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(self.failure("remove", name, error)),
        }
    }

    /// Removes a directory if it is empty. Returns true if it was removed.
    pub(super) fn remove_if_empty(&self, name: &str) -> bool {
        fs::unlinkat(&self.file, name, AtFlags::REMOVEDIR).is_ok()
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.file.sync_all().map_err(|error| failure("fsync", &self.path, error))
    }

    pub(super) fn failure(&self, operation: &str, name: &str, error: impl Into<io::Error>) -> OriginError {
        failure(operation, &self.path.join(name), error)
    }

    pub(super) fn collision(&self, name: &str, what: &str) -> OriginError {
        FailureKind::Refused.because(format!("{} is {what}", self.path.join(name).display()))
    }

    pub(super) fn file_in_the_way(&self, name: &str) -> OriginError {
        self.collision(name, "a file, but the key needs a folder there; the upload goes on once that file is deleted")
    }

    fn duplicate(&self) -> Result<Self> {
        let file = self.file.try_clone().map_err(|error| failure("open", &self.path, error))?;
        Ok(Self { file, path: self.path.clone() })
    }
}

pub(super) fn failure(operation: &str, path: &Path, error: impl Into<io::Error>) -> OriginError {
    use io::ErrorKind::{
        CrossesDevices, FileTooLarge, InvalidFilename, PermissionDenied, ReadOnlyFilesystem, Unsupported,
    };
    let error = error.into();
    let kind = match error.kind() {
        PermissionDenied | ReadOnlyFilesystem => FailureKind::Denied,
        CrossesDevices | FileTooLarge | InvalidFilename | Unsupported => FailureKind::Refused,
        _ => FailureKind::Unavailable,
    };
    kind.because(format!("cannot {operation} {}: {error}", path.display()))
}

/// A file's ETag. It omits the change time, which a link alters, and the device, which differs between hosts.
pub(super) fn etag(stat: &Stat) -> String {
    format!("{:x}-{:x}.{:x}-{:x}", stat.st_ino, stat.st_mtime, stat.st_mtime_nsec, stat.st_size)
}

/// The time of a file's last change, unless that is before 1970.
pub(super) fn modified(stat: &Stat) -> Option<OriginTime> {
    let millis = i128::from(stat.st_mtime) * 1000 + i128::from(stat.st_mtime_nsec) / 1_000_000;
    u64::try_from(millis).ok().map(OriginTime)
}

//! Writes the output of `get -O`. A regular file is replaced atomically by renaming a temporary file.
//!
//! A file is overwritten in place if a rename cannot replace it faithfully: it has other hard links, its owner or ACL
//! cannot be copied, its folder is not writable, or it is a mount point. In that case space is reserved first, and
//! signals are deferred until the write completes.
//!
//! Devices, pipes and process descriptors (`/dev/stdout`) are written directly.

use quarry_tools_common::{
    exit::{Code, Failure},
    stdout,
};
use rustix::{
    fs::{
        FallocateFlags, Gid, NFS_SUPER_MAGIC, Uid, XattrFlags, fallocate, fchown, fgetxattr, fremovexattr, fsetxattr,
        fstatfs,
    },
    io::Errno,
};
use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions},
    io::{self, ErrorKind, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

/// Maximum number of symlinks to follow, as in the kernel.
const LINKS_MAX: usize = 40;
/// The extended attribute that holds a file's ACL.
const ACCESS_LIST: &str = "system.posix_acl_access";

/// Shares the temporary file's path with the signal handler, which removes the file.
pub(crate) trait SignalGate {
    /// Runs `step` with signal handling deferred. `step` may set or clear the path.
    fn defer_signals<T>(&self, step: impl FnOnce(&mut Option<PathBuf>) -> T) -> T;
}

/// Writes a value to `path`. With `sync` the data is synced before it replaces an existing file, so that a power cut
/// leaves the old or the new contents. A sync takes milliseconds, which is too slow for thousands of files.
pub(crate) fn write(path: &Path, bytes: &[u8], sync: bool, gate: &impl SignalGate) -> Result<(), Failure> {
    let failed = |error: io::Error| match error.kind() {
        ErrorKind::IsADirectory => in_the_way(path, "a folder"),
        _ => Failure::of_file(path, &error),
    };
    match Target::of(path).map_err(failed)? {
        Target::StandardOutput => Ok(stdout::bytes(bytes)?),
        Target::Stream(mut stream) => stream.write_all(bytes).map_err(failed),
        Target::New(target) => write_and_rename(&target, None, bytes, false, gate).map_err(failed),
        Target::Old(target, old) => match write_and_rename(&target, Some(&old), bytes, sync, gate) {
            Err(error) if prevents_rename(&error) => {
                gate.defer_signals(|_| write_in_place(&old, bytes)).map_err(failed)
            }
            other => other.map_err(failed),
        },
    }
}

/// Creates `folder` and its ancestors.
pub(crate) fn make_folders(folder: &Path) -> Result<(), Failure> {
    fs::create_dir_all(folder).map_err(|error| {
        let mut above: Vec<&Path> = folder.ancestors().filter(|it| !it.as_os_str().is_empty()).collect();
        above.reverse();
        match above.into_iter().find(|it| it.symlink_metadata().is_ok() && !it.is_dir()) {
            Some(file) => in_the_way(file, "not a folder"),
            None => Failure::of_file(folder, &error),
        }
    })
}

/// Removes `folder` and those below it, as far as they are empty. Fails if `folder` stays.
pub(crate) fn remove_empty_folders(folder: &Path) -> io::Result<()> {
    for entry in folder.read_dir()?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            // A subfolder that stays makes the last step fail.
            let _ = remove_empty_folders(&entry.path());
        }
    }
    fs::remove_dir(folder)
}

pub(crate) fn in_the_way(path: &Path, kind: &str) -> Failure {
    Failure::new(Code::Conflict, format!("{} is in the way: it is {kind}", path.display()))
        .hint("remove or rename it, or write into another folder or file")
}

/// The target of a path after following symlinks.
pub(crate) enum Target {
    StandardOutput,
    /// A device, a pipe, or a descriptor of a process.
    Stream(File),
    /// The file does not exist yet.
    New(PathBuf),
    /// A regular file, open for writing.
    Old(PathBuf, File),
}

impl Target {
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        let stream = |path: &Path| OpenOptions::new().write(true).truncate(true).open(path).map(Self::Stream);
        let mut target = path.to_owned();
        for _ in 0..LINKS_MAX {
            let metadata = match fs::symlink_metadata(&target) {
                Ok(metadata) => metadata,
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::New(target)),
                Err(error) => return Err(error),
            };
            if metadata.is_dir() {
                return Err(ErrorKind::IsADirectory.into());
            }
            if metadata.is_file() {
                let old = OpenOptions::new().write(true).open(&target)?;
                return Ok(Self::Old(target, old));
            }
            if !metadata.is_symlink() {
                return stream(&target);
            }
            let folder = folder_of(&target).canonicalize()?;
            if folder.starts_with("/proc") {
                let own = Path::new("/proc").join(std::process::id().to_string()).join("fd/1");
                let name = target.file_name().unwrap_or_default();
                return if folder.join(name) == own { Ok(Self::StandardOutput) } else { stream(&target) };
            }
            target = folder.join(fs::read_link(&target)?);
        }
        Err(Errno::LOOP.into())
    }
}

pub(crate) fn folder_of(file: &Path) -> &Path {
    match file.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    }
}

/// Writes a temporary file next to `target` and renames it.
fn write_and_rename(
    target: &Path,
    old: Option<&File>,
    bytes: &[u8],
    sync: bool,
    gate: &impl SignalGate,
) -> io::Result<()> {
    let metadata = old.map(File::metadata).transpose()?;
    // After a rename the other hard links would keep the old contents. `PERM` makes the caller write in place.
    if metadata.as_ref().is_some_and(|metadata| metadata.nlink() > 1) {
        return Err(Errno::PERM.into());
    }
    let (path, mut file) = gate.defer_signals(|temporary| {
        let made = create(folder_of(target), if old.is_some() { 0o600 } else { 0o666 })?;
        *temporary = Some(made.0.clone());
        io::Result::Ok(made)
    })?;
    let written = (|| {
        if let (Some(old), Some(metadata)) = (old, &metadata) {
            copy_permissions(&file, old, metadata)?;
        }
        file.write_all(bytes)?;
        // NFS may report a full disk only on sync.
        if sync || fstatfs(&file)?.f_type == NFS_SUPER_MAGIC {
            file.sync_data()?;
        }
        Ok(())
    })();
    gate.defer_signals(|temporary| {
        *temporary = None;
        written.and_then(|()| fs::rename(&path, target)).inspect_err(|_| {
            // Report the original error, not a failed cleanup.
            let _ = fs::remove_file(&path);
        })
    })
}

/// Creates a temporary file with a name that identifies it if it is left behind.
pub(crate) fn create(folder: &Path, mode: u32) -> io::Result<(PathBuf, File)> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!(".quarry-get-{}-{number}.partial", std::process::id()));
        match OpenOptions::new().write(true).create_new(true).mode(mode).open(&path) {
            // The same pid may belong to another host or container, or to a killed process.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
            Ok(file) => {
                // The lock only tells `remove_abandoned` that the file is in use.
                let _ = file.try_lock();
                return Ok((path, file));
            }
        }
    }
}

/// Whether `path` has the name of a file from [`create`].
pub(crate) fn is_temporary(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.starts_with(".quarry-get-") && name.ends_with(".partial")
}

/// Removes a temporary file unless its writer may still be running.
pub(crate) fn remove_abandoned(path: &Path) -> io::Result<()> {
    match File::open(path).map(|file| file.try_lock_shared()) {
        Ok(Err(fs::TryLockError::WouldBlock)) => Ok(()),
        // It is another user's, whose download may be running.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        _ => {
            fs::remove_file(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
        }
    }
}

/// Copies the owner, group, ACL and mode, or fails with `PermissionDenied`.
fn copy_permissions(file: &File, old: &File, metadata: &Metadata) -> io::Result<()> {
    if !change_owner(file, metadata.uid(), metadata.gid())? {
        return Err(Errno::PERM.into());
    }
    copy_access(file, old, metadata.mode())
}

/// Like [`copy_permissions`], but the caller stays the owner if it may not give the file away. If the group changes
/// too, the new one gets no more rights than other users had.
pub(crate) fn copy_allowed_permissions(file: &File, old: &File) -> io::Result<()> {
    let metadata = old.metadata()?;
    let keeps_group = change_owner(file, metadata.uid(), metadata.gid())?
        || change_owner(file, file.metadata()?.uid(), metadata.gid())?;
    let mode = metadata.mode();
    let group_only = 0o070 & !(mode << 3);
    copy_access(file, old, if keeps_group { mode } else { mode & !group_only })
}

/// Returns `false` if the process lacks the privilege, or if its user namespace does not map an id.
fn change_owner(file: &File, user: u32, group: u32) -> io::Result<bool> {
    let current = file.metadata()?;
    if (current.uid(), current.gid()) == (user, group) {
        return Ok(true);
    }
    match fchown(file, Some(Uid::from_raw(user)), Some(Gid::from_raw(group))) {
        Ok(()) => Ok(true),
        Err(Errno::PERM | Errno::INVAL) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Copies the ACL and sets `mode`. The set-user-ID bit is dropped, because it was granted to the old contents.
fn copy_access(file: &File, old: &File, mode: u32) -> io::Result<()> {
    let mut list = vec![0; 64 << 10];
    match fgetxattr(old, ACCESS_LIST, &mut list[..]) {
        Ok(length) => fsetxattr(file, ACCESS_LIST, &list[..length], XattrFlags::empty())?,
        Err(Errno::NODATA) => match fremovexattr(file, ACCESS_LIST) {
            Ok(()) | Err(Errno::NODATA) => {}
            Err(error) => return Err(error.into()),
        },
        // The file system does not support ACLs.
        Err(_) => {}
    }
    file.set_permissions(Permissions::from_mode(mode & 0o777))
}

/// Whether the error rules out a rename but may still allow writing in place.
fn prevents_rename(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ResourceBusy | ErrorKind::ReadOnlyFilesystem)
}

/// Overwrites a file. Space is reserved first, so that a full disk leaves the old contents intact.
fn write_in_place(mut old: &File, bytes: &[u8]) -> io::Result<()> {
    let before = old.metadata()?.len();
    let length = bytes.len() as u64;
    if length > 0
        && let Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::FBIG)) =
            fallocate(old, FallocateFlags::KEEP_SIZE, 0, length)
    {
        // Release any space reserved past the end.
        let _ = old.set_len(before);
        return Err(error.into());
    }
    old.seek(SeekFrom::Start(0))?;
    old.write_all(bytes)?;
    old.set_len(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::{io::Read as _, os::unix::fs::symlink};

    /// Records the file's contents at each point where a signal could stop the command.
    struct Watched<'a> {
        file: &'a Path,
        seen: Mutex<(Option<PathBuf>, Vec<Vec<u8>>)>,
    }

    impl<'a> Watched<'a> {
        fn new(file: &'a Path) -> Self {
            Self { file, seen: Mutex::default() }
        }
    }

    impl SignalGate for Watched<'_> {
        fn defer_signals<T>(&self, step: impl FnOnce(&mut Option<PathBuf>) -> T) -> T {
            let mut seen = self.seen.lock();
            assert!(seen.0.as_ref().is_none_or(|file| file.exists()), "the registered temporary file exists");
            seen.1.push(fs::read(self.file).unwrap_or_default());
            let result = step(&mut seen.0);
            seen.1.push(fs::read(self.file).unwrap_or_default());
            result
        }
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<String> = entries.map(|it| it.unwrap().file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_is_replaced_atomically() {
        let dir = tempfile::tempdir().unwrap();
        // The maximum file name length.
        let file = dir.path().join("f".repeat(255));
        fs::write(&file, b"old bytes").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o4641)).unwrap();
        let gate = Watched::new(&file);
        write(&file, b"new", true, &gate).unwrap();
        let seen = gate.seen.into_inner();
        assert_eq!(seen.0, None);
        assert_eq!(seen.1, [&b"old bytes"[..], b"old bytes", b"old bytes", b"new"]);
        assert_eq!(file.metadata().unwrap().mode() & 0o7777, 0o641, "the mode stays, without set-user-ID");
        assert_eq!(names(dir.path()).len(), 1);
    }

    #[test]
    fn symlinks_and_hard_links_are_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("deep")).unwrap();
        fs::write(at("deep/file"), b"old bytes").unwrap();
        symlink("deep/file", at("link")).unwrap();
        symlink("deep/new", at("dangling")).unwrap();
        symlink("round", at("round")).unwrap();
        for (to, found) in [("link", "deep/file"), ("dangling", "deep/new")] {
            write(&at(to), b"new", false, &Watched::new(&at(found))).unwrap();
            assert!(at(to).is_symlink());
            assert_eq!(fs::read(at(found)).unwrap(), b"new");
        }
        assert!(write(&at("round"), b"new", false, &Watched::new(&at("round"))).is_err());
        fs::hard_link(at("deep/file"), at("other")).unwrap();
        write(&at("other"), b"x", false, &Watched::new(&at("other"))).unwrap();
        assert_eq!(fs::read(at("deep/file")).unwrap(), b"x");
        assert_eq!((names(dir.path()).len(), names(&at("deep"))), (5, vec!["file".to_owned(), "new".to_owned()]));
    }

    #[test]
    fn devices_and_pipes_take_the_bytes_directly() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &Path| write(file, b"new", true, &Watched::new(Path::new("/dev/null")));
        write(Path::new("/dev/null")).unwrap();
        assert!(!Path::new("/dev/null").is_file());
        let full = write(Path::new("/dev/full")).unwrap_err();
        assert_eq!(full.code, Code::NoSpace);
        assert!(full.to_string().starts_with("/dev/full: "), "{full}");
        // A descriptor path, as in the shell's `>(command)`.
        let (mut reader, writer) = io::pipe().unwrap();
        let number = std::os::fd::AsRawFd::as_raw_fd(&writer);
        write(&PathBuf::from(format!("/dev/fd/{number}"))).unwrap();
        drop(writer);
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, b"new");
        assert!(names(dir.path()).is_empty());
    }

    #[test]
    fn a_temporary_file_is_abandoned_once_its_writer_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let (path, file) = create(dir.path(), 0o600).unwrap();
        remove_abandoned(&path).unwrap();
        assert!(is_temporary(&path) && path.exists());
        // A child of another test may share the descriptor for a moment, so closing it is not enough.
        file.unlock().unwrap();
        remove_abandoned(&path).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn a_conflict_names_the_blocking_path() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("run"), b"").unwrap();
        fs::create_dir(at("folder")).unwrap();
        for folder in ["run", "run/deep/er"] {
            let failure = make_folders(&at(folder)).unwrap_err();
            assert_eq!(failure.code, Code::Conflict);
            assert_eq!(failure.to_string(), format!("{} is in the way: it is not a folder", at("run").display()));
        }
        let failure = write(&at("folder"), b"", false, &Watched::new(&at("run"))).unwrap_err();
        assert_eq!(failure.code, Code::Conflict);
        assert_eq!(failure.to_string(), format!("{} is in the way: it is a folder", at("folder").display()));
    }
}

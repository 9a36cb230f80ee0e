//! Crash-safe file updates.
//!
//! An update writes a temporary file, syncs it, renames it and syncs the directory. After a crash, a power cut or a
//! full disk, the path holds either the old contents or the new ones. Every function blocks on the disk.
//!
//! | use case | function |
//! | --- | --- |
//! | a path that a user chose | [`replace`], [`create`] |
//! | a file of another user | [`replace_keeping_owner`] |
//! | a file with a single writer | [`replace_via`] |
//! | a large file that the caller writes and syncs | [`rename`] |
//! | directories | [`create_dir_all`], [`sync_dir`] |
#![warn(missing_docs)]

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

/// File mode that only the umask restricts.
pub const PUBLIC: u32 = 0o666;
/// File mode that gives access to the owner only.
pub const SECRET: u32 = 0o600;

/// The step of [`replace_via`] that failed.
#[derive(Debug, thiserror::Error)]
#[error("{operation} {}: {source}", path.display())]
pub struct StepError {
    /// The start of the message, such as `cannot fsync`.
    pub operation: &'static str,
    /// The file or directory that the step used.
    pub path: PathBuf,
    /// The system's error.
    pub source: io::Error,
}

/// Keeps only the system's error, for callers that add their own context.
impl From<StepError> for io::Error {
    fn from(error: StepError) -> Self {
        error.source
    }
}

/// Creates or replaces a file atomically. Writes to a device or a pipe directly.
///
/// Follows a symbolic link if its target exists, and replaces the link otherwise.
///
/// # Errors
/// Any I/O error. The temporary file is removed.
pub fn replace(path: &Path, mode: u32, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if !found.is_file() => fs::write(path, bytes),
        Ok(_) => {
            let path = fs::canonicalize(path)?;
            write(&path, mode, bytes.as_ref(), |temp| fs::rename(temp, &path))
        }
        Err(_) => write(path, mode, bytes.as_ref(), |temp| fs::rename(temp, path)),
    }
}

/// Replaces a regular file atomically. The new one has the same owner and group, and `mode` whatever the umask is.
///
/// # Errors
/// Any I/O error, also if this user may not give a file away. The temporary file is removed.
pub fn replace_keeping_owner(path: &Path, mode: u32, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let old = fs::metadata(&path)?;
    let fill = |file: &mut File| {
        fchown(&*file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(bytes.as_ref())
    };
    write_with(&path, SECRET, fill, |temp| fs::rename(temp, &path))
}

/// Creates a new file atomically.
///
/// # Errors
/// [`io::ErrorKind::AlreadyExists`] or any other I/O error. The temporary file is removed.
pub fn create(path: &Path, mode: u32, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let is_taken = || path.symlink_metadata().is_ok();
    if is_taken() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    write(path, mode, bytes.as_ref(), |temp| match fs::hard_link(temp, path) {
        Ok(()) => fs::remove_file(temp),
        // Some file systems have no hard links.
        Err(_) if !is_taken() => fs::rename(temp, path),
        Err(error) => Err(error),
    })
}

/// Creates or replaces a file atomically through `temp`, which must be in the same directory.
///
/// The caller must be the only writer. With a fixed `temp`, the next update overwrites any file left by a crash.
///
/// # Errors
/// [`StepError`]. The temporary file may remain.
pub fn replace_via(path: &Path, temp: &Path, bytes: &[u8]) -> Result<(), StepError> {
    let mut file = File::create(temp).map_err(step("cannot create", temp))?;
    file.write_all(bytes).map_err(step("cannot write", temp))?;
    file.sync_all().map_err(step("cannot fsync", temp))?;
    fs::rename(temp, path).map_err(step("cannot rename to", path))?;
    let dir = parent_dir(path);
    File::open(dir).map_err(step("cannot open", dir))?.sync_all().map_err(step("cannot fsync", dir))
}

/// Renames a file or directory that is already synced, then syncs the directory that contains `to`.
///
/// # Errors
/// Any I/O error.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_dir(parent_dir(to))
}

/// Creates a directory and its missing parents, and makes each new entry durable.
///
/// # Errors
/// Any I/O error.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(parent) = named_parent(dir) {
        create_dir_all(parent)?;
    }
    match fs::create_dir(dir) {
        // Another process may have created it meanwhile. This fails for a file or a dangling link.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => drop(fs::read_dir(dir)?),
        result => result?,
    }
    sync_dir(parent_dir(dir))
}

/// Makes the entries of a directory durable.
///
/// # Errors
/// Any I/O error.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// The directory that contains `path`: `.` for a bare file name.
#[must_use]
pub fn parent_dir(path: &Path) -> &Path {
    named_parent(path).unwrap_or_else(|| Path::new("."))
}

fn named_parent(path: &Path) -> Option<&Path> {
    path.parent().filter(|parent| !parent.as_os_str().is_empty())
}

fn step(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StepError {
    move |source| StepError { operation, path: path.to_owned(), source }
}

/// Writes and syncs a temporary file beside `path`, has `publish` move it there, and syncs the directory.
fn write(path: &Path, mode: u32, bytes: &[u8], publish: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    write_with(path, mode, |file| file.write_all(bytes), publish)
}

fn write_with(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
    publish: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let temp = path.with_added_extension(format!("new-{}-{number}", std::process::id()));
    // A killed process with the same id may have left this file behind.
    match fs::remove_file(&temp) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let steps = || {
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp)?;
        fill(&mut file)?;
        file.sync_all()?;
        publish(&temp)?;
        sync_dir(parent_dir(path))
    };
    steps().inspect_err(|_| drop(fs::remove_file(&temp)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writers_of_one_path_publish_whole_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("file");
        std::thread::scope(|scope| {
            for byte in 0..4_u8 {
                scope.spawn(move || {
                    for _ in 0..10 {
                        replace(path, PUBLIC, [byte; 4096]).unwrap();
                        let found = fs::read(path).unwrap();
                        assert_eq!(found, [found[0]; 4096]);
                    }
                });
            }
        });
    }

    fn names(dir: &Path) -> Vec<String> {
        fs::read_dir(dir).unwrap().map(|item| item.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn replace_via_overwrites_the_leftover_of_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temp) = (dir.path().join("file"), dir.path().join("file.tmp"));
        fs::write(&temp, "a longer leftover").unwrap();
        replace_via(&path, &temp, b"new").unwrap();
        assert_eq!((fs::read(&path).unwrap(), names(dir.path())), (b"new".to_vec(), vec!["file".to_owned()]));
    }

    #[test]
    fn replace_via_reports_the_failed_step_and_keeps_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temp) = (dir.path().join("file"), dir.path().join("file.tmp"));
        fs::write(&path, "old").unwrap();
        fs::create_dir(&temp).unwrap();
        let error = replace_via(&path, &temp, b"new").unwrap_err();
        assert_eq!((error.operation, &error.path), ("cannot create", &temp));
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::IsADirectory);
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn nested_directories_can_be_created_twice_and_renamed() {
        let dir = tempfile::tempdir().unwrap();
        create_dir_all(&dir.path().join("a/b")).unwrap();
        create_dir_all(&dir.path().join("a/b")).unwrap();
        rename(&dir.path().join("a"), &dir.path().join("c")).unwrap();
        assert_eq!(names(dir.path()), ["c"]);
        assert!(dir.path().join("c/b").is_dir());
    }

    #[test]
    fn a_file_or_a_dangling_link_does_not_count_as_a_created_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        std::os::unix::fs::symlink("missing", dir.path().join("link")).unwrap();
        assert_eq!(create_dir_all(&dir.path().join("file")).unwrap_err().kind(), io::ErrorKind::NotADirectory);
        assert_eq!(create_dir_all(&dir.path().join("link")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn the_parent_of_a_bare_name_is_the_working_directory() {
        assert_eq!(parent_dir(Path::new("file")), Path::new("."));
        assert_eq!(parent_dir(Path::new("dir/file")), Path::new("dir"));
    }

    #[test]
    fn create_is_exclusive_and_no_temporary_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        create(&path, SECRET, "one").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(create(&path, SECRET, "two").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"one");
        replace(&path, SECRET, "three").unwrap();
        assert_eq!((fs::read(&path).unwrap(), names(dir.path())), (b"three".to_vec(), vec!["key".to_owned()]));
    }

    #[test]
    fn replace_follows_a_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&file, "old").unwrap();
        std::os::unix::fs::symlink("file", &link).unwrap();
        replace(&link, PUBLIC, "new").unwrap();
        assert_eq!((fs::read(&file).unwrap(), fs::read_link(&link).unwrap()), (b"new".to_vec(), "file".into()));
    }

    #[test]
    fn a_write_that_fails_leaves_the_old_file_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, PUBLIC, "old").unwrap();
        write(&path, PUBLIC, b"new", |_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
        assert_eq!((fs::read(&path).unwrap(), names(dir.path())), (b"old".to_vec(), vec!["file".to_owned()]));
    }
}

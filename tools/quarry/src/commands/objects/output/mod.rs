//! The local target of a transfer. A regular file is written under a temporary name and then renamed.

mod direct;

use crate::commands::values::destination::{
    Target, copy_allowed_permissions, create, folder_of, in_the_way, make_folders,
};
use bytes::Bytes;
use direct::DirectWriter;
use parking_lot::Mutex;
use quarry_tools_common::{exit::Failure, stdout};
use rustix::fs::{NFS_SUPER_MAGIC, fstatfs};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};
use tokio::task::spawn_blocking;

/// A smaller file is written through the page cache, where its reader will probably find it.
const DIRECT_BYTES_MIN: u64 = 32 << 20;

/// An open target. Dropping it removes its temporary file.
pub(super) struct Output {
    /// The name in messages.
    path: PathBuf,
    /// `None` for standard output.
    file: Option<Arc<File>>,
    rename: Option<Rename>,
    direct: Option<Arc<Mutex<DirectWriter>>>,
}

struct Rename {
    from: PathBuf,
    to: PathBuf,
    /// Sync first, so that a power cut leaves the old or the new contents, and NFS reports a full disk.
    sync: bool,
}

impl Output {
    pub(super) const fn standard() -> Self {
        Self { path: PathBuf::new(), file: None, rename: None, direct: None }
    }

    /// Opens the target for `length` bytes.
    pub(super) fn open(path: &Path, length: u64) -> Result<Self, Failure> {
        Self::open_file(path, length).map_err(|error| match error.kind() {
            ErrorKind::IsADirectory => in_the_way(path, "a folder"),
            _ => Failure::of_file(path, &error),
        })
    }

    fn open_file(path: &Path, length: u64) -> io::Result<Self> {
        let opened = |file, rename| Self { path: path.to_owned(), file: Some(Arc::new(file)), rename, direct: None };
        let (to, old) = match Target::of(path)? {
            Target::StandardOutput => return Ok(Self::standard()),
            Target::Stream(file) => return Ok(opened(file, None)),
            Target::New(to) => (to, None),
            Target::Old(to, old) => (to, Some(old)),
        };
        let (from, file) = create(folder_of(&to), if old.is_some() { 0o600 } else { 0o666 })?;
        let is_nfs = fstatfs(&file).is_ok_and(|it| it.f_type == NFS_SUPER_MAGIC);
        let sync = old.is_some() || is_nfs;
        let copied = old.map_or(Ok(()), |old| copy_allowed_permissions(&file, &old));
        let mut output = opened(file, Some(Rename { from, to, sync }));
        // On NFS each direct write would wait for the server's disk.
        let large = output.file.clone().filter(|_| length >= DIRECT_BYTES_MIN && !is_nfs);
        output.direct = large.and_then(DirectWriter::new).map(|writer| Arc::new(Mutex::new(writer)));
        // Fail only now, so that dropping `output` removes the temporary file.
        copied.map(|()| output)
    }

    pub(super) const fn is_temporary(&self) -> bool {
        self.rename.is_some()
    }

    /// Appends `chunk`. Returns `false` if the reader of standard output has closed the pipe.
    pub(super) async fn write(&self, chunk: Bytes) -> Result<bool, Failure> {
        let Some(file) = self.file.clone() else {
            return Ok(spawn_blocking(move || stdout::part(&chunk)).await.map_err(Failure::error)??);
        };
        if let Some(direct) = self.direct.clone() {
            return self.blocking(move || direct.lock().write(&chunk)).await.map(|()| true);
        }
        self.blocking(move || (&*file).write_all(&chunk)).await.map(|()| true)
    }

    /// Gives the file its name, and the time `modified` instead of the present one.
    pub(super) async fn finish(mut self, modified: Option<SystemTime>) -> Result<(), Failure> {
        let (Some(file), Some(Rename { from, to, sync })) = (self.file.clone(), &self.rename) else { return Ok(()) };
        if let Some(direct) = self.direct.clone() {
            self.blocking(move || direct.lock().finish()).await?;
        }
        if let Some(time) = modified {
            // Some file systems keep no times, which harms no byte.
            let _ = file.set_modified(time);
        }
        if *sync {
            self.blocking(move || file.sync_data()).await?;
        }
        fs::rename(from, to).map_err(|error| Failure::of_file(&self.path, &error))?;
        self.rename = None;
        Ok(())
    }

    async fn blocking(&self, step: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result<(), Failure> {
        spawn_blocking(step).await.map_err(Failure::error)?.map_err(|error| Failure::of_file(&self.path, &error))
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if let Some(Rename { from, .. }) = &self.rename {
            // Best effort: a leftover file is recognizable by its name.
            let _ = fs::remove_file(from);
        }
    }
}

/// Creates the folders for the file `relative` in `root`, except in a dry run, and returns its path. Below `root` it
/// follows no link, so a key never leads out of it.
pub(super) fn prepare(root: &Path, relative: &Path, dry_run: bool) -> Result<PathBuf, Failure> {
    if !relative.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(Failure::error(format!("{} is not a path inside the destination", relative.display())));
    }
    let mut path = root.to_owned();
    for part in relative {
        path.push(part);
        match path.symlink_metadata() {
            Ok(about) if about.is_symlink() => return Err(in_the_way(&path, "a symbolic link")),
            Ok(about) if !about.is_dir() && !about.is_file() => return Err(in_the_way(&path, "a special file")),
            Ok(_) | Err(_) => {}
        }
    }
    if !dry_run {
        make_folders(folder_of(&path))?;
    }
    Ok(path)
}

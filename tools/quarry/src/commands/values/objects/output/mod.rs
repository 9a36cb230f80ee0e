//! The local target of a transfer. A regular file is written under a temporary name and then renamed.

use super::super::destination::{Target, copy_permissions, create, folder_of, in_the_way, make_folders};
use crate::exit::Failure;
use bytes::Bytes;
use quarry::stdout;
use rustix::fs::{NFS_SUPER_MAGIC, fstatfs};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    path::{Component, Path, PathBuf},
    sync::Arc,
};
use tokio::task::spawn_blocking;

/// An open target. Dropping it removes its temporary file.
pub(super) struct Output {
    /// The name in messages.
    path: PathBuf,
    /// `None` for standard output.
    file: Option<Arc<File>>,
    rename: Option<Rename>,
}

struct Rename {
    from: PathBuf,
    to: PathBuf,
    /// Sync first, so that a power cut leaves the old or the new contents, and NFS reports a full disk.
    sync: bool,
}

impl Output {
    pub(super) const fn standard() -> Self {
        Self { path: PathBuf::new(), file: None, rename: None }
    }

    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        Self::open_file(path).map_err(|error| match error.kind() {
            ErrorKind::IsADirectory => in_the_way(path, "a folder"),
            _ => Failure::of_file(path, &error),
        })
    }

    fn open_file(path: &Path) -> io::Result<Self> {
        let opened = |file, rename| Self { path: path.to_owned(), file: Some(Arc::new(file)), rename };
        let (to, old) = match Target::of(path)? {
            Target::StandardOutput => return Ok(Self::standard()),
            Target::Stream(file) => return Ok(opened(file, None)),
            Target::New(to) => (to, None),
            Target::Old(to, old) => (to, Some(old)),
        };
        let (from, file) = create(folder_of(&to), if old.is_some() { 0o600 } else { 0o666 })?;
        let sync = old.is_some() || fstatfs(&file).is_ok_and(|it| it.f_type == NFS_SUPER_MAGIC);
        let copied = old.map_or(Ok(()), |old| copy_permissions(&file, &old, &old.metadata()?));
        let output = opened(file, Some(Rename { from, to, sync }));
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
        self.blocking(move || (&*file).write_all(&chunk)).await.map(|()| true)
    }

    /// Gives the file its name.
    pub(super) async fn finish(mut self) -> Result<(), Failure> {
        let (Some(file), Some(Rename { from, to, sync })) = (self.file.clone(), &self.rename) else { return Ok(()) };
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

/// Creates the folders for the file `relative` in `root`, and returns its path. Below `root` it follows no link, so a
/// key never leads out of it.
pub(super) fn prepare(root: &Path, relative: &Path) -> Result<PathBuf, Failure> {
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
    make_folders(folder_of(&path))?;
    Ok(path)
}

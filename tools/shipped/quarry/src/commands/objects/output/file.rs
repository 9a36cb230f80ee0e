//! Writes a downloaded object to a local file or to standard output, for `Transfers`. A regular file is written under a
//! temporary name and then renamed, so that no reader sees a part of it.

use super::direct::DirectWriter;
use crate::commands::values::destination::{Target, copy_allowed_permissions, create, folder_of, in_the_way};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_tools_common::{exit::Failure, stdout};
use rustix::fs::{NFS_SUPER_MAGIC, fstatfs};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};
use tokio::task::spawn_blocking;

/// A smaller file is written through the page cache, where its reader will probably find it.
const DIRECT_BYTES_MIN: u64 = 32 << 20;

/// An open target. Dropping it removes its temporary file.
pub(in crate::commands::objects) struct Output {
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
    pub(crate) const fn standard() -> Self {
        Self { path: PathBuf::new(), file: None, rename: None, direct: None }
    }

    /// Opens the target for `length` bytes.
    pub(crate) fn open(path: &Path, length: u64) -> Result<Self, Failure> {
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
        if length >= DIRECT_BYTES_MIN && !is_nfs {
            output.direct = output.file.clone().and_then(DirectWriter::new).map(|writer| Arc::new(Mutex::new(writer)));
        }
        // Fail only now, so that dropping `output` removes the temporary file.
        copied.map(|()| output)
    }

    pub(crate) const fn is_temporary(&self) -> bool {
        self.rename.is_some()
    }

    /// Appends `chunk`. Returns `false` if the reader of standard output has closed the pipe.
    pub(crate) async fn write(&self, chunk: Bytes) -> Result<bool, Failure> {
        let Some(file) = self.file.clone() else {
            return Ok(spawn_blocking(move || stdout::part(&chunk)).await.map_err(Failure::error)??);
        };
        if let Some(direct) = self.direct.clone() {
            return self.blocking(move || direct.lock().write(&chunk)).await.map(|()| true);
        }
        self.blocking(move || (&*file).write_all(&chunk)).await.map(|()| true)
    }

    /// Gives the file its name, and the time `modified` instead of the present one.
    pub(crate) async fn finish(mut self, modified: Option<SystemTime>) -> Result<(), Failure> {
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

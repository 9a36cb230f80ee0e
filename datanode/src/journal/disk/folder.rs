//! The [`Disk`] of a real folder. It uses direct I/O where the file system supports it.
#![expect(clippy::disallowed_methods, reason = "this module is the journal's only access to files and real time")]

use super::{Disk, DiskSpace, buffer::ALIGN_BYTES};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use quarry_fabric::Memory;
use rustix::{
    fs::{FallocateFlags, Mode, OFlags},
    io::{Errno, retry_on_intr},
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, IoSlice},
    ops::Range,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

#[derive(Debug)]
pub(crate) struct Folder {
    dir: PathBuf,
    opened: Instant,
    /// The file written last. A sync must use the descriptor of the writes, or it could miss their errors.
    written: Mutex<Option<(String, File)>>,
    /// The folder as it was first found. It stays open, so that no other folder can get its inode number.
    first_found: Mutex<Option<File>>,
}

impl Folder {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), opened: Instant::now(), written: Mutex::default(), first_found: Mutex::default() }
    }

    fn open(&self, file: &str, flags: OFlags) -> Result<File, Errno> {
        let path = self.dir.join(file);
        retry_on_intr(|| rustix::fs::open(&path, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)).map(File::from)
    }

    fn open_direct(&self, file: &str, flags: OFlags) -> Result<File, Errno> {
        match self.open(file, flags | OFlags::DIRECT) {
            Err(Errno::INVAL) => self.open(file, flags),
            result => result,
        }
    }

    fn for_writing(&self, file: &str) -> io::Result<MappedMutexGuard<'_, File>> {
        let mut written = self.written.lock();
        let open = match written.take() {
            Some(open) if open.0 == file => open,
            _ => (file.to_owned(), self.open_direct(file, OFlags::WRONLY)?),
        };
        Ok(MutexGuard::map(written, |written| &mut written.insert(open).1))
    }
}

impl Disk for Folder {
    fn block_bytes(&self) -> u64 {
        ALIGN_BYTES as u64
    }

    fn now(&self) -> Duration {
        self.opened.elapsed()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        space_of(&self.dir)
    }

    fn check_folder(&self) -> io::Result<()> {
        let mut first_found = self.first_found.lock();
        if let Some(folder) = &*first_found {
            return check_same(folder, &self.dir);
        }
        match File::open(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            opened => opened.map(|folder| *first_found = Some(folder)),
        }
    }

    fn list(&self) -> io::Result<BTreeMap<String, u64>> {
        let describe = |entry: fs::DirEntry| Ok((entry.file_name().to_string_lossy().into(), entry.metadata()?.len()));
        match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            entries => entries?.map(|entry| describe(entry?)).collect(),
        }
    }

    fn read(&self, file: &str, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let file = self.open_direct(file, OFlags::RDONLY)?;
        let mut filled = 0;
        while filled < into.len() {
            let count = retry_on_intr(|| rustix::io::pread(&file, &mut into[filled..], offset + filled as u64))?;
            filled += count;
            // A direct read at the unaligned end of a file can fail instead of returning 0.
            if count == 0 || (filled < into.len() && offset + filled as u64 >= file.metadata()?.len()) {
                break;
            }
        }
        Ok(filled)
    }

    fn read_into(
        &self,
        file: &str,
        offset: u64,
        memory: &Memory,
        parts: (&mut [u8], Range<usize>, &mut [u8]),
    ) -> io::Result<usize> {
        memory.read_file(self.open_direct(file, OFlags::RDONLY)?, offset, parts)
    }

    fn write(&self, file: &str, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let file = self.for_writing(file)?;
        let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            let count = retry_on_intr(|| rustix::io::pwritev(&*file, rest, offset))?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            offset += count as u64;
            IoSlice::advance_slices(&mut rest, count);
        }
        Ok(())
    }

    fn sync(&self, file: &str) -> io::Result<()> {
        let written = self.for_writing(file)?;
        written.sync_data()?;
        // The sync of a removed file succeeds, but a restart would not find the records.
        check_same(&written, &self.dir.join(file))
    }

    fn sync_folder(&self) -> io::Result<()> {
        quarry_crashsafe::sync_dir(&self.dir)
    }

    fn resize(&self, file: &str, bytes: u64) -> io::Result<()> {
        let file = self.open(file, OFlags::WRONLY | OFlags::CREATE)?;
        let old = file.metadata()?.len();
        if bytes <= old {
            return file.set_len(bytes);
        }
        // An allocation that cannot succeed would fill the file system for a moment, and fail other writers.
        if bytes - old > self.space()?.available_bytes {
            return Err(Errno::NOSPC.into());
        }
        match retry_on_intr(|| rustix::fs::fallocate(&file, FallocateFlags::empty(), old, bytes - old)) {
            Ok(()) => Ok(()),
            Err(Errno::OPNOTSUPP) => file.set_len(bytes),
            Err(error) => {
                // A failed allocation keeps the blocks that it obtained.
                file.set_len(old)?;
                Err(error.into())
            }
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        // Another file may get this name.
        self.written.lock().take_if(|(written, _)| written == from);
        quarry_crashsafe::rename(&self.dir.join(from), &self.dir.join(to))
    }

    fn remove(&self, file: &str) -> io::Result<()> {
        self.written.lock().take_if(|(written, _)| written == file);
        fs::remove_file(self.dir.join(file))
    }

    fn replace(&self, file: &str, bytes: &[u8]) -> io::Result<()> {
        quarry_crashsafe::create_dir_all(&self.dir)?;
        let path = self.dir.join(file);
        let temp = path.with_added_extension("new");
        Ok(quarry_crashsafe::replace_via(&path, &temp, bytes).inspect_err(|_| drop(fs::remove_file(&temp)))?)
    }
}

/// Checks that `path` still names the file or folder `open`.
fn check_same(open: &File, path: &Path) -> io::Result<()> {
    let own = open.metadata()?;
    match fs::metadata(path) {
        Ok(found) if (found.dev(), found.ino()) == (own.dev(), own.ino()) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Err(io::Error::other(format!("{} was removed or replaced while the node ran", path.display()))),
    }
}

/// The size of the file system that holds `dir`, or would hold it.
pub(crate) fn space_of(dir: &Path) -> io::Result<DiskSpace> {
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or_else(|| Path::new("."));
    let found = rustix::fs::statvfs(existing)?;
    // File systems without a size limit report no blocks.
    let bytes = |blocks: u64| if found.f_blocks == 0 { u64::MAX } else { blocks.saturating_mul(found.f_frsize) };
    Ok(DiskSpace { total_bytes: bytes(found.f_blocks), available_bytes: bytes(found.f_bavail) })
}

//! Keeps the parts of one upload to a folder origin until they are committed.
//!
//! ```text
//! .quarry/uploads/ID/data      the object, each part at its offset; a commit links this file under the key
//! .quarry/uploads/ID/NUMBER    the lock of a part's writer, and its receipt once the part is synced
//! ```
//! A part is written only under its lock and while it has no receipt. A commit needs all receipts, so no writer can
//! change a committed object.
//!
//! A *receipt* is the part's CRC in hexadecimal digits. The *commit* is the step that makes the file an object.

use super::{
    blocks::{ALIGN_BYTES, Block},
    dir::{Dir, Result, etag},
    metadata,
};
use crate::{FailureKind, OriginError, Upload, common::random};
use rustix::{
    fs::{self, AtFlags, OFlags},
    io::Errno,
};
use std::{
    fs::File,
    io::ErrorKind,
    os::unix::fs::FileExt as _,
    time::{Duration, UNIX_EPOCH},
};

const UPLOADS: &str = ".quarry/uploads";
const TRASH: &str = ".quarry/trash";
const DATA: &str = "data";
const RECEIPT_BYTES: usize = 8;

pub(super) struct Staging {
    dir: Dir,
    data: File,
    /// The same file for direct I/O, if the file system has it.
    direct: Option<File>,
}

impl Staging {
    /// Creates the upload unless it exists.
    pub(super) fn create(container: &Dir, id: &str) -> Result<()> {
        let dir = container.ensure(&format!("{UPLOADS}/{id}"))?;
        dir.open(DATA, OFlags::WRONLY | OFlags::CREATE)?.ok_or_else(gone)?;
        dir.sync()
    }

    pub(super) fn open(container: &Dir, id: &str) -> Result<Self> {
        let dir = container.find(&format!("{UPLOADS}/{id}"))?.ok_or_else(gone)?;
        let data = dir.open(DATA, OFlags::WRONLY)?.ok_or_else(gone)?;
        let direct = dir.open(DATA, OFlags::WRONLY | OFlags::DIRECT).ok().flatten();
        Ok(Self { dir, data, direct })
    }

    pub(super) fn exists(container: &Dir, id: &str) -> Result<bool> {
        Ok(container.find(&format!("{UPLOADS}/{id}"))?.is_some())
    }

    /// Removes the upload. A rename comes first, so that a new upload with this ID finds no old receipt.
    pub(super) fn discard(container: &Dir, id: &str) -> Result<()> {
        let Some(uploads) = container.find(UPLOADS)? else { return Ok(()) };
        let trash = container.ensure(TRASH)?;
        match fs::renameat(&uploads.file, id, &trash.file, hex::encode(random::<16>())) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(uploads.failure("remove", id, error)),
        }
        // This includes the remains of a crash.
        for (name, _) in trash.entries()? {
            let Some(dir) = trash.child(&name)? else { continue };
            dir.entries()?.iter().try_for_each(|(file, _)| dir.unlink(file))?;
            trash.remove_if_empty(&name);
        }
        Ok(())
    }

    pub(super) fn receipts(&self) -> Result<Vec<(u32, String)>> {
        let mut receipts = Vec::new();
        for number in self.dir.entries()?.iter().filter_map(|(name, _)| name.parse().ok()) {
            receipts.extend(self.receipt(number)?.map(|receipt| (number, receipt)));
        }
        receipts.sort();
        Ok(receipts)
    }

    pub(super) fn receipt(&self, number: u32) -> Result<Option<String>> {
        let is_whole = |text: &String| text.len() == RECEIPT_BYTES && text.bytes().all(|it| it.is_ascii_hexdigit());
        Ok(Some(self.dir.read(&number.to_string())?).filter(is_whole))
    }

    /// The file to lock before writing a part.
    pub(super) fn part_file(&self, number: u32) -> Result<File> {
        self.dir.open(&number.to_string(), OFlags::RDWR | OFlags::CREATE)?.ok_or_else(gone)
    }

    /// Bypasses the page cache if possible. Filling it would evict other data for bytes that are not read again.
    pub(super) fn write(&self, block: &Block) -> Result<()> {
        let bytes = block.bytes();
        let offset = block.offset();
        let failed = |error| self.dir.failure("write", DATA, error);
        let aligned = &bytes[..bytes.len() / ALIGN_BYTES * ALIGN_BYTES];
        let written = match self.direct.as_ref().map(|file| file.write_all_at(aligned, offset)) {
            Some(Ok(())) => aligned.len(),
            Some(Err(error)) if error.kind() != ErrorKind::InvalidInput => return Err(failed(error)),
            // The file system has no direct I/O, or needs a larger alignment.
            Some(Err(_)) | None => 0,
        };
        self.data.write_all_at(&bytes[written..], offset + written as u64).map_err(failed)
    }

    /// Syncs the data and then records the receipt in the part's file.
    pub(super) fn confirm(&self, part_file: &File, receipt: &str) -> Result<()> {
        self.data.sync_data().map_err(|error| self.dir.failure("fsync", DATA, error))?;
        let written = part_file.write_all_at(receipt.as_bytes(), 0).and_then(|()| part_file.sync_data());
        written.map_err(|error| self.dir.failure("write a receipt beside", DATA, error))
    }

    /// Verifies the parts, fixes the ETag and writes the metadata. Returns the name of the metadata's file.
    pub(super) fn seal(&self, upload: &Upload, receipts: &[String]) -> Result<String> {
        upload.check_receipts(receipts)?;
        for (number, receipt) in (0..).zip(receipts) {
            if self.receipt(number)?.as_ref() != Some(receipt) {
                return Err(FailureKind::PartsMissing.because(format!("part {number} is not staged")));
            }
        }
        // The kernel's times are coarse, and inode numbers are reused. With a time from the version, no other file
        // gets this ETag by chance, and two commits of this upload agree on it.
        let [low, high, ..] = upload.version.writer.0;
        let nanos = (u64::from(u16::from_le_bytes([low, high])) + upload.version.clock.0 % 65_536) | 1;
        let time = UNIX_EPOCH + Duration::from_millis(upload.version.clock.wall_ms()) + Duration::from_nanos(nanos);
        let failed = |error: std::io::Error| self.dir.failure("seal", DATA, error);
        self.data.set_modified(time).and_then(|()| self.data.sync_all()).map_err(failed)?;
        let stat = fs::fstat(&self.data).map_err(|error| failed(error.into()))?;
        if stat.st_size.cast_unsigned() != upload.layout.length() {
            return Err(FailureKind::Refused.because("the staged file has another length than the object"));
        }
        let text = metadata::encode(upload, &etag(&stat));
        let name = format!("metadata-{}", hex::encode(random::<8>()));
        let file = self.dir.open(&name, OFlags::WRONLY | OFlags::CREATE)?.ok_or_else(gone)?;
        file.write_all_at(text.as_bytes(), 0)
            .and_then(|()| file.set_modified(time))
            .and_then(|()| file.sync_all())
            .map_err(failed)?;
        Ok(name)
    }

    /// Moves the metadata's file to its place, durably.
    pub(super) fn move_metadata(&self, from: &str, dir: &Dir, name: &str) -> Result<()> {
        match fs::renameat(&self.dir.file, from, &dir.file, name) {
            Ok(()) => dir.sync(),
            Err(Errno::NOENT) => Err(gone()),
            Err(error) => Err(dir.failure("write", name, error)),
        }
    }

    /// Links the data under `name` and returns true, unless the name is taken.
    pub(super) fn link(&self, dir: &Dir, name: &str) -> Result<bool> {
        match fs::linkat(&self.dir.file, DATA, &dir.file, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(Errno::EXIST) => Ok(false),
            Err(Errno::NOENT) => Err(gone()),
            Err(error) => Err(dir.failure("create the hard link", name, error)),
        }
    }

    /// Puts the data in the place of the file `name`, in one step.
    pub(super) fn swap(&self, dir: &Dir, name: &str) -> Result<()> {
        let link = format!("link-{}", hex::encode(random::<8>()));
        self.link(&self.dir, &link)?;
        match fs::renameat(&self.dir.file, &link, &dir.file, name) {
            Ok(()) => Ok(()),
            Err(Errno::NOENT) => Err(gone()),
            Err(error) => Err(dir.failure("replace", name, error)),
        }
    }
}

pub(super) fn gone() -> OriginError {
    FailureKind::PartsMissing.because("the folder no longer has this upload")
}

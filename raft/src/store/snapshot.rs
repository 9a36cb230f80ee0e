//! Writes, verifies and replaces the snapshot files of one Raft group. The group's replica builds and restores them,
//! and the transport sends them to followers.
//!
//! ```text
//! <dir>/snapshots/group-<g>/<index>-<term>.snap
//!   0      8   magic "QRYSNAP\n"
//!   8      4   storage version, u32 LE = 1
//!  12      4   group, u32 LE
//!  16      4   length h of the record, u32 LE
//!  20      h   postcard(SnapshotRecord): last entry, members
//!  20+h    n   the machine's state
//!  20+h+n  8   n, u64 LE
//!  +8     32   SHA-256 of all before
//! ```
//!
//! Followers receive these bytes, also from a node that stores them encrypted (`file.rs`). Each group keeps its two
//! newest snapshots, or only one on a disk that is short of space.
//!
//! Invariant *Whole or absent*: a file gets its final name only when complete and synced, and its digest is verified
//! before a machine reads it.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use quarry_encryption::{Stream, StreamHeader};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::disk::{self, FileSystem};
use super::encryption::DataKeys;
use super::file::{self, Output};
use super::incoming::{IncomingSnapshots, SnapshotId};
use super::keys::SnapshotRecord;
use super::unfinished::lost;
use crate::compaction::space::SLACK_BYTES;
use crate::ids::GroupId;
use crate::machine::SnapshotWriter;
use crate::metrics;
use crate::types::{LogId, SnapshotMeta, StoredMembership, term_of};

const MAGIC: &[u8; 8] = b"QRYSNAP\n";
const VERSION: u32 = 1;
const FIXED_BYTES: u64 = 20;
const RECORD_BYTES_MAX: u32 = 1 << 20;
const TRAILER_BYTES: u64 = 40;
const KEPT: usize = 2;

/// A complete, verified snapshot. It stays readable after the file is unlinked.
#[derive(Debug)]
pub(crate) struct SnapshotFile {
    path: PathBuf,
    content: Stream,
    meta: SnapshotMeta,
    state_at: u64,
    state_bytes: u64,
    digest: [u8; 32],
}

/// How much of a file is verified when it is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// Only its header and trailer.
    Layout,
    /// Every byte.
    Digest,
}

impl SnapshotFile {
    /// Opens and fully verifies a file.
    pub(crate) fn open(path: &Path, group: GroupId, keys: Option<&DataKeys>) -> io::Result<Self> {
        Self::verify(path, file::open(path, keys)?, group, Check::Digest)
            .map_err(|error| file::name_damage(path, error))
    }

    fn verify(path: &Path, content: Stream, group: GroupId, check: Check) -> io::Result<Self> {
        let length = content.length();
        let mut file = content.reader(0..length);
        let damaged = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        if length < FIXED_BYTES + TRAILER_BYTES {
            return Err(damaged(format!("too short for a snapshot ({length} B)")));
        }
        let mut fixed = [0; 20];
        file.read_exact(&mut fixed)?;
        let number = |at: usize| u32::from_le_bytes([fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]]);
        if &fixed[..8] != MAGIC || number(8) != VERSION {
            return Err(damaged(format!("not a snapshot of version {VERSION}")));
        }
        if number(12) != group.0 {
            return Err(damaged(format!("a snapshot of group {}, expected group {group}", number(12))));
        }
        let record_bytes = number(16);
        if record_bytes > RECORD_BYTES_MAX || FIXED_BYTES + u64::from(record_bytes) + TRAILER_BYTES > length {
            return Err(damaged(format!("a record of {record_bytes} bytes does not fit")));
        }
        let mut record = vec![0; record_bytes as usize];
        file.read_exact(&mut record)?;

        let mut trailer = content.reader(length - TRAILER_BYTES..length);
        let mut state_bytes = [0; 8];
        let mut digest = [0; 32];
        trailer.read_exact(&mut state_bytes)?;
        trailer.read_exact(&mut digest)?;
        if check == Check::Digest && digest_of(content.reader(0..length - 32))? != digest {
            return Err(damaged("the digest does not match".to_owned()));
        }

        let state_bytes = u64::from_le_bytes(state_bytes);
        let state_at = FIXED_BYTES + u64::from(record_bytes);
        if state_at + state_bytes + TRAILER_BYTES != length {
            return Err(damaged(format!("a state of {state_bytes} bytes does not fit")));
        }
        let record: SnapshotRecord =
            postcard::from_bytes(&record).map_err(|error| damaged(format!("the record does not decode: {error}")))?;
        let (last_log_id, last_membership) = record.into_parts()?;
        let meta = SnapshotMeta { last_log_id, last_membership };
        Ok(Self { path: path.to_owned(), content, meta, state_at, state_bytes, digest })
    }

    pub(crate) fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    #[cfg(feature = "sim")]
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Plain bytes of the whole file.
    pub(crate) fn length(&self) -> u64 {
        self.content.length()
    }

    pub(crate) fn identity(&self) -> SnapshotId {
        SnapshotId { length: self.length(), digest: self.digest }
    }

    /// The file from `at` on.
    pub(crate) fn bytes(&self, at: u64) -> impl Read + Send + use<> {
        self.content.reader(at..self.length())
    }

    /// The machine's state.
    pub(crate) fn state(&self) -> impl Read + use<> {
        BufReader::with_capacity(1 << 20, self.content.reader(self.state_at..self.state_at + self.state_bytes))
    }
}

fn digest_of(input: impl Read) -> io::Result<[u8; 32]> {
    let mut digest = Sha256::new();
    io::copy(&mut BufReader::with_capacity(1 << 20, input), &mut HashWriter(&mut digest, io::sink()))?;
    Ok(digest.finalize().into())
}

struct HashWriter<'a, W>(&'a mut Sha256, W);

impl<W: Write> Write for HashWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.1.write(bytes)?;
        self.0.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1.flush()
    }
}

/// One group's snapshots.
pub(crate) struct Snapshots {
    group: GroupId,
    dir: PathBuf,
    /// The newest complete snapshot, used for restarts and for lagging followers.
    current: Mutex<Option<PathBuf>>,
    /// Whether a transfer has met damage since the current snapshot was last verified.
    is_suspect: AtomicBool,
    next_temp: AtomicU64,
    keys: Option<Arc<DataKeys>>,
    incoming: IncomingSnapshots,
}

impl Snapshots {
    /// Finds the newest valid snapshot and removes temporary files. Blocks while it reads the snapshot.
    pub(crate) fn open(dir: PathBuf, group: GroupId, keys: Option<Arc<DataKeys>>) -> io::Result<Arc<Self>> {
        disk::create_dir_all(&dir)?;
        let mut current = None;
        for path in list_files(&dir, "tmp")? {
            fs::remove_file(path)?;
        }
        for path in list_files(&dir, "snap")?.into_iter().rev() {
            match SnapshotFile::open(&path, group, keys.as_deref()) {
                Ok(_) => {
                    current = Some(path);
                    break;
                }
                Err(error) => tracing::error!(%error, "a snapshot is damaged; trying the one before it"),
            }
        }
        let incoming = IncomingSnapshots::new(group, dir.clone(), keys.clone());
        Ok(Arc::new(Self {
            group,
            dir,
            current: Mutex::new(current),
            is_suspect: AtomicBool::new(false),
            next_temp: AtomicU64::new(0),
            keys,
            incoming,
        }))
    }

    pub(crate) fn incoming(&self) -> &IncomingSnapshots {
        &self.incoming
    }

    /// A unique path for a temporary file.
    pub(crate) fn temp_path(&self) -> PathBuf {
        self.dir.join(format!("{}.tmp", self.next_temp.fetch_add(1, Ordering::Relaxed)))
    }

    /// Opens and fully verifies the current snapshot.
    pub(crate) fn current(&self) -> io::Result<Option<SnapshotFile>> {
        self.open_current(Check::Digest)
    }

    /// Opens the current snapshot, which was verified when it became current. A leader does so for every attempt to
    /// reach a stopped follower, and applies no entry meanwhile, so it reads the whole file only on suspicion.
    pub(crate) fn reopen(&self) -> io::Result<Option<SnapshotFile>> {
        let is_suspect = self.is_suspect.swap(false, Ordering::Relaxed);
        self.open_current(if is_suspect { Check::Digest } else { Check::Layout })
    }

    /// Makes the next [`Self::reopen`] verify the digest.
    pub(crate) fn suspect_damage(&self) {
        self.is_suspect.store(true, Ordering::Relaxed);
    }

    fn open_current(&self, check: Check) -> io::Result<Option<SnapshotFile>> {
        let current = self.current.lock();
        let Some(path) = current.clone() else { return Ok(None) };
        // Open it under the lock, so that its key is not destroyed in between.
        let content = file::open(&path, self.keys.as_deref())?;
        drop(current);
        SnapshotFile::verify(&path, content, self.group, check)
            .map(Some)
            .map_err(|error| file::name_damage(&path, error))
    }

    /// The bytes of all files but the current snapshot: the one before it, and unfinished ones. Blocks.
    pub(crate) fn spare_bytes(&self) -> io::Result<u64> {
        let current = self.current.lock();
        let mut bytes = 0;
        for item in fs::read_dir(&self.dir)? {
            let item = item?;
            if Some(item.path()) != *current {
                // An unfinished file may be gone already.
                bytes += item.metadata().map_or(0, |file| file.len());
            }
        }
        Ok(bytes)
    }

    /// Removes the snapshots before the current one, and an interrupted transfer. Blocks.
    pub(crate) fn remove_spares(&self) -> io::Result<()> {
        self.incoming.remove_partial()?;
        let current = self.current.lock();
        let older = list_files(&self.dir, "snap")?.into_iter().filter(|path| Some(path) < current.as_ref());
        for path in older {
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Checks that `bytes` more fit the disk, if necessary without the spare files. Blocks.
    pub(crate) fn make_room(&self, bytes: u64) -> io::Result<()> {
        let fits = || FileSystem::of(&self.dir).map(|disk| disk.free_bytes.saturating_sub(SLACK_BYTES) >= bytes);
        if fits()? {
            return Ok(());
        }
        self.remove_spares()?;
        if fits()? {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, format!("the disk has no space for its {bytes} bytes")))
    }

    /// The last index of the newest file, valid or not.
    pub(crate) fn newest_index(&self) -> io::Result<Option<u64>> {
        let newest = list_files(&self.dir, "snap")?.pop();
        Ok(newest.and_then(|path| path.file_name()?.to_str()?.split_once('-')?.0.parse().ok()))
    }

    /// Checks that a valid snapshot covers all purged entries, and that no damaged one is ahead of the log's `last`
    /// entry: an installed snapshot is acknowledged before the log is purged.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`], naming the damaged file or its folder.
    pub(crate) fn check_covers(&self, purged: Option<&LogId>, last: Option<&LogId>) -> io::Result<()> {
        let current = self.current.lock().clone();
        // `open` chose the newest valid file, so any newer one is damaged. File names compare like log positions.
        if let Some(damaged) = list_files(&self.dir, "snap")?.pop().filter(|newest| Some(newest) != current.as_ref())
            && last.is_none_or(|last| damaged > self.dir.join(file_name(Some(last))))
        {
            return Err(lost(&damaged, "is damaged"));
        }
        let Some(purged) = purged else { return Ok(()) };
        let oldest_sufficient = file_name(Some(purged));
        let covers_purged = |path: &PathBuf| path.file_name().is_some_and(|name| *name >= *oldest_sufficient);
        if current.as_ref().is_some_and(covers_purged) {
            return Ok(());
        }
        match list_files(&self.dir, "snap")?.into_iter().rfind(covers_purged) {
            Some(damaged) => Err(lost(&damaged, "is damaged")),
            None => Err(lost(
                &self.dir,
                &format!("lacks a snapshot that covers the purged log, at entry {} or later", purged.index()),
            )),
        }
    }

    /// Writes a machine's state and makes it the current snapshot. Blocks.
    pub(crate) fn write(
        &self,
        last: Option<&LogId>,
        members: &StoredMembership,
        state: Box<dyn SnapshotWriter>,
    ) -> io::Result<SnapshotFile> {
        let began = Instant::now();
        let record = postcard::to_stdvec(&SnapshotRecord::new(last, members)).map_err(io::Error::other)?;
        let record_bytes = u32::try_from(record.len()).map_err(io::Error::other)?;
        let temp_path = self.temp_path();
        let mut file = Output::create(&temp_path, self.keys.as_deref())?;
        let mut digest = Sha256::new();
        let mut out = BufWriter::with_capacity(1 << 20, HashWriter(&mut digest, &mut file));
        out.write_all(MAGIC)?;
        for number in [VERSION, self.group.0, record_bytes] {
            out.write_all(&number.to_le_bytes())?;
        }
        out.write_all(&record)?;
        let mut counted = Counted { out: &mut out, bytes: 0 };
        state.write_to(&mut counted)?;
        let state_bytes = counted.bytes;
        out.write_all(&state_bytes.to_le_bytes())?;
        out.flush()?;
        drop(out);
        file.write_all(&digest.finalize())?;
        file.finish()?;
        let written = self.adopt(SnapshotFile::open(&temp_path, self.group, self.keys.as_deref())?)?;
        self.incoming.remove_partial()?;
        metrics::snapshot_written(self.group, written.length(), began.elapsed());
        Ok(written)
    }

    /// Durably renames a complete snapshot into place and makes it current.
    pub(crate) fn adopt(&self, mut snapshot: SnapshotFile) -> io::Result<SnapshotFile> {
        let target = self.dir.join(file_name(snapshot.meta.last_log_id.as_ref()));
        let mut current = self.current.lock();
        if snapshot.path != target {
            disk::rename(&snapshot.path, &target)?;
        }
        snapshot.path.clone_from(&target);
        // A newer snapshot may have been installed while this one was written.
        if current.as_ref().is_none_or(|current| *current < target) {
            *current = Some(target);
        }
        let all = list_files(&self.dir, "snap")?;
        for old in all.iter().rev().skip(KEPT) {
            fs::remove_file(old)?;
        }
        Ok(snapshot)
    }

    /// Replaces one snapshot that is plain or under an older key by a copy under the current key. Returns `false` if
    /// none is left. Blocks.
    pub(super) fn rewrite_one(&self) -> io::Result<bool> {
        let Some(keys) = self.keys.as_deref() else { return Ok(false) };
        self.incoming.remove_unresumable()?;
        for path in list_files(&self.dir, "snap")? {
            let temp_path = self.temp_path();
            let rewritten = self.rewrite(&path, &temp_path, keys);
            if rewritten.is_err() {
                // The copy may not exist yet.
                drop(fs::remove_file(&temp_path));
            }
            match rewritten {
                Ok(false) => {}
                // A newer snapshot has replaced it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                // No start can use this file, so it does not keep its key alive.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::error!(%error, file = %path.display(), "a damaged snapshot is not rewritten");
                }
                rewritten => return rewritten,
            }
        }
        Ok(false)
    }

    fn rewrite(&self, path: &Path, temp_path: &Path, keys: &DataKeys) -> io::Result<bool> {
        if StreamHeader::read(&File::open(path)?, 0)?.is_some_and(|header| header.key() == keys.current().id()) {
            return Ok(false);
        }
        let content = file::open(path, Some(keys))?;
        let mut copy = Output::create(temp_path, Some(keys))?;
        io::copy(&mut BufReader::with_capacity(1 << 20, content.reader(0..content.length())), &mut copy)?;
        copy.finish()?;
        let _current = self.current.lock();
        // Do not bring back a file that `adopt` has removed.
        fs::metadata(path)?;
        disk::rename(temp_path, path)?;
        Ok(true)
    }
}

/// The size that a state would have in a snapshot. Blocks.
pub(crate) fn count_bytes(state: Box<dyn SnapshotWriter>) -> io::Result<u64> {
    let mut counted = Counted { out: io::sink(), bytes: 0 };
    state.write_to(&mut counted)?;
    Ok(counted.bytes)
}

struct Counted<W> {
    out: W,
    bytes: u64,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// The name of the snapshot that ends at `last`.
fn file_name(last: Option<&LogId>) -> String {
    let (term, index) = last.map_or((0, 0), |last| (term_of(last), last.index()));
    format!("{index:020}-{term:020}.snap")
}

/// Lists the files with an extension. Names sort by index, then term.
fn list_files(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for item in fs::read_dir(dir)? {
        let path = item?.path();
        if path.extension().is_some_and(|found| found == extension) {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::types::log_id;

    struct Bytes(Vec<u8>);

    impl SnapshotWriter for Bytes {
        fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&self.0)
        }
    }

    fn write(snapshots: &Snapshots, index: u64, state: &[u8]) -> SnapshotFile {
        snapshots.write(Some(&log_id(1, index)), &StoredMembership::default(), Box::new(Bytes(state.to_vec()))).unwrap()
    }

    fn read(snapshot: &SnapshotFile) -> Vec<u8> {
        let mut bytes = Vec::new();
        snapshot.state().read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn the_newest_snapshot_comes_back_after_reopening_and_two_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path().join("s"), GroupId(7), None).unwrap();
        assert!(snapshots.current().unwrap().is_none());
        for index in [9, 10, 11] {
            write(&snapshots, index, format!("state {index}").as_bytes());
        }
        fs::write(snapshots.temp_path(), b"half").unwrap();
        let snapshots = Snapshots::open(dir.path().join("s"), GroupId(7), None).unwrap();
        let current = snapshots.current().unwrap().unwrap();
        assert_eq!(read(&current), b"state 11");
        assert_eq!(current.meta().last_log_id, Some(log_id(1, 11)));
        let left: Vec<_> = fs::read_dir(dir.path().join("s")).unwrap().collect();
        assert_eq!(left.len(), 2, "{left:?}");
    }

    #[test]
    fn a_snapshot_that_does_not_fit_is_refused_and_costs_only_the_spare() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path().to_owned(), GroupId(7), None).unwrap();
        let older = write(&snapshots, 1, b"older");
        write(&snapshots, 2, b"newer");
        snapshots.make_room(1).unwrap();
        assert_eq!(snapshots.spare_bytes().unwrap(), older.length());

        assert_eq!(snapshots.make_room(u64::MAX).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(snapshots.spare_bytes().unwrap(), 0);
        assert_eq!(read(&snapshots.current().unwrap().unwrap()), b"newer");
    }

    #[test]
    fn a_reopened_snapshot_is_read_in_full_only_on_suspicion() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path().to_owned(), GroupId(7), None).unwrap();
        let written = write(&snapshots, 1, b"state");
        File::options().write(true).open(&written.path).unwrap().write_all_at(b"x", written.state_at).unwrap();
        assert_eq!(snapshots.reopen().unwrap().unwrap().identity(), written.identity());
        snapshots.suspect_damage();
        assert_eq!(snapshots.reopen().unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn a_purged_log_without_a_covering_snapshot_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Snapshots::open(dir.path().to_owned(), GroupId(7), None).unwrap();
        let newest = write(&open(), 11, b"state").path;
        let purged = |index| Some(log_id(1, index));
        open().check_covers(purged(11).as_ref(), None).unwrap();
        let cut = open().check_covers(purged(12).as_ref(), None).unwrap_err().to_string();
        assert!(cut.contains("entry 12 or later"), "{cut}");
        fs::write(&newest, "half").unwrap();
        let damaged = open().check_covers(purged(6).as_ref(), purged(11).as_ref()).unwrap_err().to_string();
        assert!(damaged.starts_with(&newest.display().to_string()), "{damaged}");
        open().check_covers(None, purged(11).as_ref()).unwrap();
        let ahead = open().check_covers(None, purged(10).as_ref()).unwrap_err().to_string();
        assert!(ahead.starts_with(&newest.display().to_string()), "{ahead}");
    }

    #[test]
    fn a_damaged_snapshot_falls_back_to_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path().to_owned(), GroupId(7), None).unwrap();
        write(&snapshots, 1, b"older");
        let newest = write(&snapshots, 2, b"newer");
        let file = File::options().write(true).open(&newest.path).unwrap();
        let whole = fs::read(&newest.path).unwrap();
        for (at, byte) in (0..).zip(&whole) {
            file.write_all_at(&[byte ^ 1], at).unwrap();
            assert!(SnapshotFile::open(&newest.path, GroupId(7), None).is_err(), "byte {at}");
            file.write_all_at(&[*byte], at).unwrap();
        }
        SnapshotFile::open(&newest.path, GroupId(7), None).unwrap();
        assert!(SnapshotFile::open(&newest.path, GroupId(8), None).is_err());
        file.set_len(whole.len() as u64 - 1).unwrap();
        let snapshots = Snapshots::open(dir.path().to_owned(), GroupId(7), None).unwrap();
        assert_eq!(read(&snapshots.current().unwrap().unwrap()), b"older");
    }
}

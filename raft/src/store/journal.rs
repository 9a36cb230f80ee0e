//! The write-ahead journal of the log database. It makes a round of writes durable with one write and one sync. The
//! database holds the same writes in memory and flushes them in the background.
//!
//! A *frame* here is one numbered, atomic record of this journal. The *checkpoint* is a file that names the last frame
//! that the database has flushed. Its `Outline` lists the votes and entries that the database then held.
//!
//! ```text
//! <dir>/journal-0, <dir>/journal-1     SPAN bytes each, zero-filled at creation so that syncs write no metadata
//!   0    magic "QRYRAFTJ" | version u32 = 1 | zeros to 16
//!   16   watermark: frame number u64 | CRC-32C of it u32 | zeros to 512
//!   512  frames, one after the other
//! frame  number u64 | bytes u32 | crc u32 | body    crc: CRC-32C of the other fields; numbers are consecutive
//! body   writes, one after the other:
//!        kind u8 | key bytes u8 | value bytes u32 | key | value
//!        kind 1  the key of tree "log" now has this value
//!        kind 2  the key of tree "meta" now has this value
//!        kind 3  the log of this key's group ends before this key; no value
//! ```
//!
//! The two files alternate. Opening the journal replays the frames of both into the database, in order.
//!
//! A power cut can persist the sectors of the last write in any order, so intact frames behind a bad one do not prove
//! damage. The watermark does: it names the file's last synced frame. It is written after the sync and before the
//! acknowledgement, and becomes durable with the next sync. Builds without watermarks neither read nor move it.
//!
//! Invariants:
//! - *Flush before reuse*: a file is reused only after the database has flushed all its frames.
//! - *Replay is complete*: after a crash the database holds at least all writes that precede the older file, so the
//!   replay restores every acknowledged write.
//! - *Extra writes are harmless*: the database can also hold writes that the journal lacks, but only trailing log
//!   entries and unacknowledged records. `log.rs` waits for the journal before any other kind of write.
//! - *Synced frames are required*: the journal does not open unless its frames lead from the checkpoint to the
//!   watermark without a gap.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use super::checkpoint::{Checkpoint, Outline};
use super::disk;
use super::unfinished::lost;
use crate::config::DiskSync;
use crate::machine::MAX_COMMAND_BYTES;

const MAGIC: &[u8; 8] = b"QRYRAFTJ";
const VERSION: u32 = 1;
const WATERMARK_AT: usize = 16;
const FRAMES_AT: usize = 512;
/// The size of one file. It bounds the replay (two files) and sets the database's flush interval (one file).
const SPAN: usize = 512 << 10;
const FRAME_HEAD: usize = 16;
const WRITE_HEAD: usize = 6;
// One entry with its keys fits in a frame, many times over.
const _: () = assert!(8 * (MAX_COMMAND_BYTES + 4096) < SPAN - FRAMES_AT);

/// The type of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// A part of an entry.
    Log = 1,
    /// A record of a group.
    Meta = 2,
    /// The log ends before this key.
    Cut = 3,
}

/// The writes of one frame, encoded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Body(Vec<u8>);

impl Body {
    pub(crate) fn add(&mut self, kind: Kind, key: &[u8], value: &[u8]) {
        self.0.push(kind as u8);
        self.0.push(u8::try_from(key.len()).expect("keys have at most 13 bytes"));
        self.0.extend_from_slice(&u32::try_from(value.len()).expect("values have a few KiB").to_le_bytes());
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(value);
    }

    pub(crate) fn of(kind: Kind, key: &[u8], value: &[u8]) -> Self {
        let mut body = Self::default();
        body.add(kind, key, value);
        body
    }
}

/// The writes of a frame's body, in order.
fn writes(mut body: &[u8], mut each: impl FnMut(Kind, &[u8], &[u8]) -> io::Result<()>) -> io::Result<()> {
    while !body.is_empty() {
        let Some((head, rest)) = body.split_first_chunk::<WRITE_HEAD>() else {
            return Err(damaged("a write is cut off"));
        };
        let [kind, key, value @ ..] = *head;
        let kind = match kind {
            1 => Kind::Log,
            2 => Kind::Meta,
            3 => Kind::Cut,
            other => return Err(damaged(&format!("write of kind {other}, expected 1 to 3"))),
        };
        let value = usize::try_from(u32::from_le_bytes(value)).unwrap_or(usize::MAX);
        let Some((key, rest)) = rest.split_at_checked(key.into()) else { return Err(damaged("a key is cut off")) };
        let Some((value, rest)) = rest.split_at_checked(value) else { return Err(damaged("a value is cut off")) };
        each(kind, key, value)?;
        body = rest;
    }
    Ok(())
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the journal is damaged: {why}"))
}

fn crc(number: u64, body: &[u8]) -> u32 {
    let head = crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), &length(body).to_le_bytes());
    crc32c::crc32c_append(head, body)
}

fn length(body: &[u8]) -> u32 {
    u32::try_from(body.len()).expect("a frame is shorter than its file")
}

/// A frame read from a file.
struct Frame<'a> {
    number: u64,
    body: &'a [u8],
}

/// Parses the frames of one file, up to the first torn or out-of-sequence one.
fn frames(file: &[u8]) -> Vec<Frame<'_>> {
    let mut found: Vec<Frame<'_>> = Vec::new();
    let mut rest = file.get(FRAMES_AT..).unwrap_or_default();
    while let Some((head, after)) = rest.split_first_chunk::<FRAME_HEAD>() {
        let [number, tail] =
            [&head[..8], &head[8..]].map(|part| u64::from_le_bytes(part.try_into().expect("eight bytes")));
        let [bytes, sum] = [tail & u64::from(u32::MAX), tail >> 32];
        let Some((body, next)) = usize::try_from(bytes).ok().and_then(|bytes| after.split_at_checked(bytes)) else {
            break;
        };
        let follows = found.last().is_none_or(|last| last.number + 1 == number);
        if number == 0 || body.is_empty() || u64::from(crc(number, body)) != sum || !follows {
            break;
        }
        found.push(Frame { number, body });
        rest = next;
    }
    found
}

/// The watermark of a file; 0 if it is absent or damaged.
fn watermark(file: &[u8]) -> u64 {
    let Some(stored) = file.get(WATERMARK_AT..) else { return 0 };
    let number = stored.first_chunk().map(|number| u64::from_le_bytes(*number));
    number.filter(|number| stored.starts_with(&encode_watermark(*number))).unwrap_or(0)
}

fn encode_watermark(number: u64) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes[8..].copy_from_slice(&crc32c::crc32c(&number.to_le_bytes()).to_le_bytes());
    bytes
}

/// The two files and the checkpoint, as read from a folder.
pub(super) struct Contents {
    dir: PathBuf,
    /// An absent file is empty.
    files: [Vec<u8>; 2],
    checkpoint: Option<Checkpoint>,
}

/// The result of a replay.
pub(super) struct Replayed {
    /// What the database must hold now.
    pub(super) expected: Outline,
    /// The file to write next.
    older: usize,
    /// The number of the last frame.
    last: u64,
}

impl Contents {
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        let read = |number| match std::fs::read(path(dir, number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read,
        };
        Ok(Self { dir: dir.to_owned(), files: [read(0)?, read(1)?], checkpoint: Checkpoint::read(dir)? })
    }

    /// Creates absent files, then reads the folder.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        for path in [path(dir, 0), path(dir, 1)] {
            if !path.try_exists()? {
                let mut empty = vec![0; SPAN];
                empty[..8].copy_from_slice(MAGIC);
                empty[8..12].copy_from_slice(&VERSION.to_le_bytes());
                disk::write_small(&path, &empty)?;
            }
        }
        Self::read(dir)
    }

    /// Passes every write to `each`, in order.
    ///
    /// # Errors
    /// [`lost`], before the first write, if synced frames are missing; or the error of `each`.
    pub(super) fn replay(&self, each: impl FnMut(Kind, &[u8], &[u8]) -> io::Result<()>) -> io::Result<Replayed> {
        let (older, frames) = self.complete_frames()?;
        let last = frames.last().map_or(0, |last| last.number);
        Ok(Replayed { expected: self.visit(&frames, each)?, older, last })
    }

    /// Like [`Self::replay`], but a damaged journal yields its frames from the checkpoint to the damage. Also returns
    /// whether the journal is complete.
    pub(super) fn salvage(
        &self,
        each: impl FnMut(Kind, &[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<(Outline, bool)> {
        if let Ok((_, frames)) = self.complete_frames() {
            return Ok((self.visit(&frames, each)?, true));
        }
        let (_, [older, newer]) = self.frames_by_age();
        let mut frames: Vec<_> = older.into_iter().chain(newer).collect();
        let first = match &self.checkpoint {
            Some(checkpoint) => checkpoint.frame + 1,
            None => frames.first().map_or(0, |first| first.number),
        };
        frames.retain(|frame| frame.number >= first);
        frames.truncate(frames.iter().zip(first..).take_while(|(frame, number)| frame.number == *number).count());
        Ok((self.visit(&frames, each)?, false))
    }

    /// The index of the older file, and the frames of the older and the newer one.
    fn frames_by_age(&self) -> (usize, [Vec<Frame<'_>>; 2]) {
        let [zero, one] = self.files.each_ref().map(|file| frames(file));
        let start = |frames: &[Frame<'_>]| frames.first().map(|first| first.number);
        if start(&zero) <= start(&one) { (0, [zero, one]) } else { (1, [one, zero]) }
    }

    /// The index of the older file, and the consecutive frames to replay. Fails if a synced frame is missing: after the
    /// last frame, between the two files, or between the checkpoint and the first frame.
    fn complete_frames(&self) -> io::Result<(usize, Vec<Frame<'_>>)> {
        for (number, file) in self.files.iter().enumerate() {
            check_header(&path(&self.dir, number), file)?;
        }
        let (older, [mut frames, newest]) = self.frames_by_age();
        let newer = 1 - older;
        let lacks = |file, frame: u64| {
            lost(&path(&self.dir, file), &format!("is damaged at frame {frame}, which this node had synced"))
        };
        let flushed = self.checkpoint.as_ref().map(|checkpoint| checkpoint.frame);
        let watermarks = self.files.each_ref().map(|file| watermark(file));
        let last = newest.last().map_or(0, |last| last.number);
        // The frames must reach both watermarks and the checkpoint. The older file's watermark counts too, because the
        // newer file looks empty, and thus older, if its first frame is damaged.
        for (file, synced) in [(older, watermarks[older]), (newer, watermarks[newer].max(flushed.unwrap_or(0)))] {
            if last < synced {
                return Err(lacks(file, last + 1));
            }
        }
        let Some(first) = newest.first().map(|first| first.number) else { return Ok((older, newest)) };
        // A gap between the two files is harmless only if the database has flushed all frames before the newer file.
        if let Some(end) = frames.last().map(|end| end.number).filter(|end| end + 1 != first) {
            if flushed.is_none_or(|flushed| flushed + 1 < first) {
                return Err(lacks(older, end + 1));
            }
            // A torn write that reuses a file can leave its first old frames. The database has flushed them all.
            frames.clear();
        }
        frames.extend(newest);
        // A gap after the checkpoint is damage, unless the newer file has no watermark for its frames. An older build
        // then wrote that file, and such builds do not update the checkpoint either.
        if let Some(flushed) = flushed.filter(|flushed| flushed + 1 < frames[0].number && watermarks[newer] >= first) {
            return Err(lacks(older, flushed + 1));
        }
        Ok((older, frames))
    }

    /// Passes the writes of consecutive frames to `each`, and returns the outline after them.
    fn visit(
        &self,
        frames: &[Frame<'_>],
        mut each: impl FnMut(Kind, &[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<Outline> {
        // A checkpoint that ends before a gap is outdated. The outline then starts empty.
        let is_current = |it: &&Checkpoint| frames.first().is_none_or(|first| first.number <= it.frame + 1);
        let checkpoint = self.checkpoint.as_ref().filter(is_current);
        let (flushed, mut outline) = checkpoint.map(|it| (it.frame, it.outline.clone())).unwrap_or_default();
        for frame in frames {
            writes(frame.body, |kind, key, value| {
                if frame.number > flushed {
                    outline.record(kind, key, value);
                }
                each(kind, key, value)
            })?;
        }
        Ok(outline)
    }

    /// Flushes the database, whose contents after the replay are `outline`, and returns the writable journal.
    pub(super) fn begin(
        self,
        Replayed { older, last, .. }: Replayed,
        outline: Outline,
        mut flush: impl FnMut() -> io::Result<()> + Send + 'static,
        disk: Arc<dyn DiskSync>,
    ) -> io::Result<Journal> {
        let open = |number| OpenOptions::new().write(true).open(path(&self.dir, number));
        let files = [open(0)?, open(1)?];
        // A killed process can leave unsynced frames, and the checkpoint must not name those.
        files[1 - older].sync_data()?;
        flush()?;
        let checkpoint = Checkpoint { frame: last, outline };
        if self.checkpoint.as_ref() != Some(&checkpoint) {
            checkpoint.write(&self.dir)?;
        }
        // Intact frames of a torn write have the numbers that come next, so a later replay could accept them.
        let zeros = vec![0; SPAN - FRAMES_AT];
        if self.files[older][FRAMES_AT..] != zeros {
            files[older].write_all_at(&zeros, FRAMES_AT as u64)?;
            files[older].sync_data()?;
        }
        let dir = self.dir;
        let flusher = Flusher::start(move |checkpoint| flush().and_then(|()| checkpoint.write(&dir)))?;
        Ok(Journal { files, current: older, at: FRAMES_AT, next: last + 1, outline: checkpoint.outline, flusher, disk })
    }
}

fn path(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("journal-{number}"))
}

fn check_header(path: &Path, content: &[u8]) -> io::Result<()> {
    if content.len() < SPAN {
        return Err(lost(path, &format!("is cut short: it has {} of {SPAN} bytes", content.len())));
    }
    let (magic, rest) = content.split_at(MAGIC.len());
    let version = rest.first_chunk::<4>().map(|bytes| u32::from_le_bytes(*bytes));
    if magic != MAGIC || version != Some(VERSION) || content.len() != SPAN {
        // A newer journal comes with a newer FORMAT file, which is checked first.
        let found = format!("{} bytes, magic {magic:?}, version {version:?}", content.len());
        let why = format!("is damaged (expected {SPAN} bytes, magic {MAGIC:?}, version {VERSION}, found {found})");
        return Err(lost(path, &why));
    }
    Ok(())
}

/// The open journal.
pub(crate) struct Journal {
    files: [File; 2],
    /// The index of the active file.
    current: usize,
    /// The offset of the next frame.
    at: usize,
    /// The number of the next frame.
    next: u64,
    /// The database's contents after frame `next - 1`.
    outline: Outline,
    flusher: Flusher,
    disk: Arc<dyn DiskSync>,
}

impl Journal {
    /// Returns once these writes are durable. Each body is atomic.
    ///
    /// # Errors
    /// If a write, a sync or the database flush fails. The journal must not be used afterwards.
    pub(crate) fn write(&mut self, bodies: &[Body]) -> io::Result<()> {
        let mut out = Vec::with_capacity(bodies.iter().map(|body| FRAME_HEAD + body.0.len()).sum());
        for Body(body) in bodies.iter().filter(|body| !body.0.is_empty()) {
            if FRAMES_AT + FRAME_HEAD + body.len() > SPAN {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} bytes in one frame", body.len())));
            }
            if self.at + out.len() + FRAME_HEAD + body.len() > SPAN {
                self.put(&out)?;
                out.clear();
                self.switch_file()?;
            }
            out.extend_from_slice(&self.next.to_le_bytes());
            out.extend_from_slice(&length(body).to_le_bytes());
            out.extend_from_slice(&crc(self.next, body).to_le_bytes());
            out.extend_from_slice(body);
            self.next += 1;
            writes(body, |kind, key, value| {
                self.outline.record(kind, key, value);
                Ok(())
            })?;
        }
        self.put(&out)
    }

    /// Makes the next frame begin the other file. The active file must hold a frame.
    pub(super) fn end_file(&mut self) {
        assert!(self.at > FRAMES_AT, "the next write would replace the only frames");
        self.at = SPAN;
    }

    fn put(&mut self, out: &[u8]) -> io::Result<()> {
        let file = &self.files[self.current];
        file.write_all_at(out, self.at as u64)?;
        self.at += out.len();
        self.disk.sync_data(file)?;
        if out.is_empty() {
            return Ok(());
        }
        file.write_all_at(&encode_watermark(self.next - 1), WATERMARK_AT as u64)
    }

    /// Switches to the other file once its frames are flushed, and starts a flush for the full file.
    fn switch_file(&mut self) -> io::Result<()> {
        self.flusher.finish()?;
        self.flusher.begin(Checkpoint { frame: self.next - 1, outline: self.outline.clone() });
        self.current = 1 - self.current;
        self.at = FRAMES_AT;
        Ok(())
    }
}

/// A thread that flushes the database and then writes the checkpoint, in the background.
struct Flusher {
    /// Dropped to stop the thread.
    requests: Option<Sender<Checkpoint>>,
    results: Receiver<io::Result<()>>,
    in_progress: bool,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    fn start(mut flush: impl FnMut(Checkpoint) -> io::Result<()> + Send + 'static) -> io::Result<Self> {
        let (requests, request_receiver) = channel();
        let (result_sender, results) = channel();
        let thread = std::thread::Builder::new().name("raft-flusher".to_owned()).spawn(move || {
            while let Ok(checkpoint) = request_receiver.recv() {
                // The journal may have been dropped.
                drop(result_sender.send(flush(checkpoint)));
            }
        })?;
        Ok(Self { requests: Some(requests), results, in_progress: false, thread: Some(thread) })
    }

    fn begin(&mut self, checkpoint: Checkpoint) {
        if let Some(requests) = &self.requests {
            // `finish` detects a dead thread.
            requests.send(checkpoint).ok();
        }
        self.in_progress = true;
    }

    /// Waits for the flush in progress, if any.
    fn finish(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.in_progress) {
            return Ok(());
        }
        self.results.recv().unwrap_or_else(|_| Err(io::Error::other("the flusher thread panicked")))
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        drop(self.requests.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the flusher thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::config::Fdatasync;

    type Seen = Vec<(Kind, Vec<u8>, Vec<u8>)>;

    fn begin(dir: &Path, flush: impl FnMut() -> io::Result<()> + Send + 'static) -> (Journal, Seen) {
        let mut seen = Seen::new();
        let each = |kind, key: &[u8], value: &[u8]| {
            seen.push((kind, key.to_vec(), value.to_vec()));
            Ok(())
        };
        let contents = Contents::open(dir).unwrap();
        let replayed = contents.replay(each).unwrap();
        (contents.begin(replayed, Outline::default(), flush, Arc::new(Fdatasync)).unwrap(), seen)
    }

    /// The number of the last frame, or the reason for the refusal.
    fn last_frame(contents: &Contents) -> Result<u64, String> {
        contents.replay(|_, _, _| Ok(())).map(|replayed| replayed.last).map_err(|error| error.to_string())
    }

    /// Writes large frames until the next one would not fit into the file `file`.
    fn fill(journal: &mut Journal, file: usize) {
        while journal.current != file || journal.at + 31_000 < SPAN {
            journal.write(&[put(0, 30_000)]).unwrap();
        }
    }

    fn put(number: u32, bytes: usize) -> Body {
        Body::of(Kind::Log, &number.to_be_bytes(), &vec![7; bytes])
    }

    fn numbers(seen: &Seen) -> Vec<u32> {
        seen.iter().map(|(_, key, _)| u32::from_be_bytes(key[..].try_into().unwrap())).collect()
    }

    #[test]
    fn writes_are_replayed_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, seen) = begin(dir.path(), || Ok(()));
        assert_eq!(seen, []);
        let mut both = Body::of(Kind::Log, b"a", b"1");
        both.add(Kind::Meta, b"b", b"");
        journal.write(&[both, Body::default()]).unwrap();
        journal.write(&[Body::of(Kind::Cut, b"c", b"")]).unwrap();
        drop(journal);
        let (_, seen) = begin(dir.path(), || Ok(()));
        let write = |kind, key: &str, value: &str| (kind, key.as_bytes().to_vec(), value.as_bytes().to_vec());
        assert_eq!(seen, [write(Kind::Log, "a", "1"), write(Kind::Meta, "b", ""), write(Kind::Cut, "c", "")]);
    }

    #[test]
    fn unflushed_frames_are_never_overwritten() {
        // Runs end at varying offsets in both files. Every unflushed write must be replayed.
        let dir = tempfile::tempdir().unwrap();
        let written = Arc::new(Mutex::new(0_u32));
        let flushed = Arc::new(Mutex::new(0_u32));
        let mut switches = 0;
        for run in 0..40_u32 {
            let flush = {
                let (written, flushed) = (Arc::clone(&written), Arc::clone(&flushed));
                move || {
                    *flushed.lock() = *written.lock();
                    Ok(())
                }
            };
            let flushed_before = *flushed.lock();
            let (mut journal, seen) = begin(dir.path(), flush);
            let replayed = numbers(&seen);
            assert!(replayed.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{replayed:?}");
            let last = *written.lock();
            assert_eq!(replayed.last().copied().unwrap_or(0), last, "run {run}: the last writes are lost");
            assert!(
                replayed.first().is_none_or(|first| *first <= flushed_before + 1),
                "run {run}: {flushed_before} flushed, {replayed:?}"
            );
            for step in 0..(run * 7) % 61 {
                let number = *written.lock() + 1;
                // The database has a write before the journal does.
                *written.lock() = number;
                let before = journal.current;
                journal.write(&[put(number, ((step * 9_973) % 40_000) as usize)]).unwrap();
                switches += u32::from(before != journal.current);
            }
        }
        assert!(switches > 5, "the files were hardly ever exchanged: {switches} times");
    }

    #[test]
    fn replay_stops_at_a_torn_frame() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = begin(dir.path(), || Ok(()));
        journal.write(&[put(1, 10), put(2, 20), put(3, 30)]).unwrap();
        let (from, to) = (FRAMES_AT + 2 * (FRAME_HEAD + WRITE_HEAD + 4) + 30, journal.at);
        drop(journal);
        let whole = std::fs::read(path(dir.path(), 0)).unwrap();
        for at in from..to {
            let mut torn = whole.clone();
            torn[at..to].fill(0);
            if torn == whole {
                continue;
            }
            let numbers: Vec<u64> = frames(&torn).iter().map(|frame| frame.number).collect();
            assert_eq!(numbers, [1, 2], "torn at {at}");
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            assert_eq!(frames(&flipped).len(), 2, "flipped at {at}");
        }
    }

    #[test]
    fn every_flipped_bit_of_a_synced_frame_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = begin(dir.path(), || Ok(()));
        journal.write(&[put(1, 10), put(2, 20)]).unwrap();
        journal.write(&[put(3, 30)]).unwrap();
        let mut contents = Contents::read(dir.path()).unwrap();
        for (at, bit) in (0..journal.at + 100).flat_map(|at| (0..8).map(move |bit| (at, 1 << bit))) {
            contents.files[0][at] ^= bit;
            if at < 12 || (FRAMES_AT..journal.at).contains(&at) {
                let refused = last_frame(&contents).unwrap_err();
                assert!(refused.contains("journal-0 is damaged") && refused.contains("replace this node"), "{refused}");
            } else {
                assert_eq!(last_frame(&contents), Ok(3), "byte {at}");
            }
            contents.files[0][at] ^= bit;
        }
    }

    #[test]
    fn any_subset_of_the_last_writes_sectors_opens() {
        const SECTOR: usize = 512;
        for reuses_a_file in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let (mut journal, _) = begin(dir.path(), || Ok(()));
            // Small frames, so that a torn write over them leaves some intact.
            journal.write(&vec![put(0, 200); 20]).unwrap();
            if reuses_a_file {
                fill(&mut journal, 1);
                journal.write(&[put(0, SPAN - journal.at - 100)]).unwrap();
                journal.flusher.finish().unwrap();
            }
            let (mut contents, acknowledged) = (Contents::read(dir.path()).unwrap(), journal.next - 1);
            let before = contents.files[0].clone();
            journal.write(&vec![put(1, 400); 8]).unwrap();
            let after = std::fs::read(path(dir.path(), 0)).unwrap();
            // The watermark in sector 0 moves only after the sync.
            let sectors = (SECTOR..SPAN).step_by(SECTOR).map(|at| at..at + SECTOR);
            let written: Vec<_> = sectors.filter(|it| before[it.clone()] != after[it.clone()]).collect();
            assert!(written.len() >= 7, "{written:?}");
            for subset in 0..1 << written.len() {
                for (bit, sector) in written.iter().enumerate() {
                    let source = if subset >> bit & 1 == 1 { &after } else { &before };
                    contents.files[0][sector.clone()].copy_from_slice(&source[sector.clone()]);
                }
                let last = last_frame(&contents);
                assert!(last.as_ref().is_ok_and(|last| *last >= acknowledged), "sectors {subset:b}: {last:?}");
            }
        }
    }

    #[test]
    fn intact_frames_of_a_torn_write_never_return() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = begin(dir.path(), || Ok(()));
        journal.write(&[put(1, 1_000), put(2, 10)]).unwrap();
        journal.files[0].write_all_at(&[0; 1024 - WATERMARK_AT], WATERMARK_AT as u64).unwrap();
        drop(journal);
        begin(dir.path(), || Ok(())).0.write(&[put(3, 1_000)]).unwrap();
        assert_eq!(numbers(&begin(dir.path(), || Ok(())).1), [3]);
    }

    #[test]
    fn damage_in_the_older_file_is_refused_until_the_database_has_flushed_it() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = begin(dir.path(), || Ok(()));
        let unflushed = Checkpoint::read(dir.path()).unwrap();
        fill(&mut journal, 1);
        let last = journal.next - 1;
        drop(journal);
        for at in [FRAMES_AT, SPAN / 2] {
            let mut contents = Contents::read(dir.path()).unwrap();
            contents.files[0][at] ^= 1;
            assert_eq!(last_frame(&contents), Ok(last));
            contents.checkpoint.clone_from(&unflushed);
            let refused = last_frame(&contents).unwrap_err();
            assert!(refused.contains("journal-0 is damaged"), "{refused}");
        }
    }

    #[test]
    fn a_failed_database_flush_fails_the_journal() {
        let dir = tempfile::tempdir().unwrap();
        let mut calls = 0;
        let (mut journal, _) = begin(dir.path(), move || {
            calls += 1;
            if calls == 1 { Ok(()) } else { Err(io::Error::other("no medium")) }
        });
        let failed = (0..100).map(|number| journal.write(&[put(number, 30_000)])).find_map(Result::err);
        assert!(failed.expect("both files are full long before").to_string().contains("no medium"));
        assert_eq!(journal.current, 1, "the first file was not written anew");
    }

    #[test]
    fn unknown_versions_and_truncated_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(Contents::open(dir.path()).unwrap());
        let file = OpenOptions::new().write(true).open(path(dir.path(), 1)).unwrap();
        file.write_all_at(&2_u32.to_le_bytes(), 8).unwrap();
        let newer = last_frame(&Contents::open(dir.path()).unwrap()).unwrap_err();
        assert!(newer.contains("version Some(2)"), "{newer}");
        file.write_all_at(&1_u32.to_le_bytes(), 8).unwrap();
        file.set_len(1000).unwrap();
        assert!(last_frame(&Contents::open(dir.path()).unwrap()).is_err());
    }
}

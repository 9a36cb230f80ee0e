//! The ring of segment files that holds the frames of the disk tier. New records go to the *head*, and overwrite the
//! oldest, at the *tail*. `DiskTier` runs the methods that use the disk on threads of its own, because they block.
//!
//! The *label* is a small file with the ring's owner, its shape and the number of its next segment. A *lap* is one pass
//! of the head through all files. A `Mutant` is a deliberate bug that only tests and the simulator switch on.
//!
//! A *position* counts the bytes since the ring was created, and segment number n lies in the file n modulo the number
//! of files. The ring has no index and syncs no frame: the shards know the positions, and what each must contain.
//!
//! ```text
//! record = frame                          in a plain ring
//!        = salt ‖ tag ‖ encrypted frame   with the disk ID and the position as associated data
//! ```
//! Records begin at multiples of 64. Only the label is synced, before a segment is begun, and each start begins a new
//! segment, so positions do not repeat.

use super::label::{self, Label, Owner, Shape, Unreadable};
#[cfg(any(test, feature = "sim"))]
use crate::journal::Mutant;
use crate::{
    copies::own_slab::frame_bytes,
    entropy,
    journal::{
        self, Disk,
        disk::{
            buffer::{Pool, size},
            is_data_loss, is_full, read_range, read_range_mut,
        },
    },
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_encryption::{DataKey, SALT_BYTES, TAG_BYTES};
use quarry_wire::frame::{FrameHeader, HEADER_BYTES_MAX};
use std::{
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

const SEGMENT_PREFIX: &str = "segment-";
/// A ring has segments of at least this size, unless that makes too few. Beginning a segment discards all the values
/// that its file held.
const SEGMENT_BYTES: u64 = 32 << 20;
const SEGMENTS_MIN: u64 = 8;
const SEGMENTS_MAX: u64 = 256;
const RECORD_ALIGN: u64 = 64;
/// The size of one read or write, unless a single record is larger.
const PIECE_BYTES: u64 = 4 << 20;
/// One read covers two records if they are at most this far apart.
const GAP_BYTES_MAX: u64 = 64 << 10;
const ENVELOPE_BYTES: usize = SALT_BYTES + TAG_BYTES;

/// A position, and the frame that must be there.
#[derive(Clone)]
pub(super) struct Wanted {
    pub(super) position: u64,
    pub(super) header: FrameHeader,
}

/// The result of [`Ring::append`].
pub(super) struct Appended {
    /// The position of each frame. `None` if the frame was too large, could not be copied, or failed its check.
    pub(super) positions: Vec<Option<u64>>,
    /// The bytes that went to the disk, including padding.
    pub(super) written_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error("{0}")]
    Foreign(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(super) struct Ring {
    disk: Arc<dyn Disk>,
    pool: Pool,
    key: Option<Arc<DataKey>>,
    owner: Owner,
    pub(super) id: u64,
    shape: Shape,
    /// The label as it is on disk. An append holds this lock, so appends run one at a time.
    label: Mutex<Label>,
    /// Where the next write begins. Invariant: at most the start of the label's next segment.
    head: AtomicU64,
    /// The oldest valid position. `begin_segment` raises it before anything below it is overwritten.
    tail: AtomicU64,
    /// Whether a segment was skipped in the last lap, because the file system had no room for it.
    is_full: AtomicBool,
    /// Whether the file system has too little room for the segments that the first lap has yet to allocate.
    lacks_room: AtomicBool,
}

impl Ring {
    /// Opens the ring in `disk`. If its size or key has changed, an empty one with a new ID replaces it.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        owner: Owner,
        size_bytes: u64,
        key: Option<Arc<DataKey>>,
    ) -> Result<Self, OpenError> {
        let segments = (size_bytes / SEGMENT_BYTES).clamp(SEGMENTS_MIN, SEGMENTS_MAX);
        let segment_bytes = size_bytes / segments / disk.block_bytes() * disk.block_bytes();
        let shape = Shape { segment_bytes, segments, key: key.as_ref().map(|key| key.id().get()) };
        let pool = Pool::default();
        let label = match find_label(&*disk, &pool, owner)? {
            Some(label) if label.shape == shape => label,
            old_label => {
                if let Some(Label { shape: old, .. }) = old_label {
                    let reason =
                        if old.key == shape.key { "cache.size has changed" } else { "the data key has changed" };
                    let old_size_bytes = old.segments * old.segment_bytes;
                    tracing::warn!(reason, old_size_bytes, size_bytes, "the disk tier is emptied");
                }
                // When encryption is turned on, the plain values must not remain in the freed blocks.
                let is_plain = old_label.is_some_and(|label| label.shape.key.is_none());
                remove_segments(&*disk, &pool, is_plain && key.is_some())?;
                let label = Label { owner, id: entropy::key().max(1), shape, next_segment: 0 };
                disk.replace(label::FILE, &label.encode())?;
                label
            }
        };
        #[cfg(feature = "sim")]
        let label = Label {
            next_segment: label.next_segment.saturating_sub(Mutant::RingReusesSegment.is_active().into()),
            ..label
        };
        disk.check_folder()?;
        Ok(Self {
            disk,
            pool,
            key,
            owner,
            id: label.id,
            shape,
            head: AtomicU64::new(label.next_segment * segment_bytes),
            tail: AtomicU64::new(label.next_segment.saturating_sub(segments) * segment_bytes),
            label: Mutex::new(label),
            is_full: AtomicBool::new(false),
            lacks_room: AtomicBool::new(false),
        })
    }

    /// The positions that may hold records.
    pub(super) fn span(&self) -> Range<u64> {
        self.tail.load(Ordering::SeqCst)..self.head.load(Ordering::SeqCst)
    }

    /// Whether the ring cannot have its whole size.
    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed) || self.lacks_room.load(Ordering::Relaxed)
    }

    pub(super) fn key(&self) -> Option<&DataKey> {
        self.key.as_deref()
    }

    /// The largest frame that fits in a segment together with a salt and a tag. No record spans two segments.
    pub(super) fn frame_bytes_max(&self) -> u64 {
        self.shape.segment_bytes - RECORD_ALIGN
    }

    /// Fails if the folder was removed, replaced or emptied, or if the next start could not read its label.
    pub(super) fn check_folder(&self) -> io::Result<()> {
        self.disk.check_folder()?;
        match find_label(&*self.disk, &self.pool, self.owner) {
            Ok(Some(label)) if label.id == self.id => Ok(()),
            Err(OpenError::Io(error)) => Err(error),
            _ => Err(io::Error::other("its file ring was removed or changed while the node ran")),
        }
    }

    /// Lets [`is_full`](Self::is_full) report a file system that is too small, long before the ring has filled it.
    pub(super) fn check_room(&self) -> io::Result<()> {
        let Shape { segment_bytes, segments, .. } = self.shape;
        let unallocated = segments.saturating_sub(self.span().end.div_ceil(segment_bytes)) * segment_bytes;
        let lacks_room = unallocated > 0 && unallocated > self.disk.space()?.available_bytes;
        self.lacks_room.store(lacks_room, Ordering::Relaxed);
        Ok(())
    }

    /// Frees buffers that were not used since the last call.
    pub(super) fn trim(&self) {
        self.pool.trim();
    }

    /// The size of the salt and tag before each frame.
    fn envelope_bytes(&self) -> usize {
        if self.key.is_some() { ENVELOPE_BYTES } else { 0 }
    }

    fn record_bytes(&self, header: &FrameHeader) -> u64 {
        frame_bytes(header).saturating_add(self.envelope_bytes() as u64)
    }

    /// The file and the offset of `position`.
    fn locate(&self, position: u64) -> (String, u64) {
        let Shape { segment_bytes, segments, .. } = self.shape;
        (format!("{SEGMENT_PREFIX}{:03}", position / segment_bytes % segments), position % segment_bytes)
    }

    /// Binds an encrypted record to its ring and position, so that it cannot be decrypted anywhere else.
    fn associated_data(&self, position: u64) -> Vec<u8> {
        [self.id.to_le_bytes(), position.to_le_bytes()].concat()
    }

    /// Appends one frame for each of `headers`. `fill(index, buffer)` copies that frame into the buffer, and returns
    /// whether it could.
    pub(super) fn append(
        &self,
        headers: &[FrameHeader],
        fill: impl Fn(usize, &mut [u8]) -> bool,
    ) -> io::Result<Appended> {
        let mut label = self.label.lock();
        self.disk.check_folder()?;
        let mut positions = vec![None; headers.len()];
        let mut written_bytes = 0;
        let padded_bytes = |index: usize| self.record_bytes(&headers[index]).next_multiple_of(RECORD_ALIGN);
        let mut waiting =
            (0..headers.len()).filter(|it| frame_bytes(&headers[*it]) <= self.frame_bytes_max()).peekable();
        // Each iteration packs records into one buffer, and writes it within one segment.
        while let Some(first) = waiting.peek().copied() {
            if self.span().end + padded_bytes(first) > label.next_segment * self.shape.segment_bytes {
                self.begin_segment(&mut label)?;
            }
            let start = self.span().end;
            let room =
                (label.next_segment * self.shape.segment_bytes - start).min(PIECE_BYTES.max(padded_bytes(first)));
            let mut buffer = self.pool.take(size(room.next_multiple_of(self.disk.block_bytes())));
            let mut filled = 0;
            while let Some(index) = waiting.next_if(|index| filled + padded_bytes(*index) <= room) {
                let (record, padding) = buffer[size(filled)..][..size(padded_bytes(index))]
                    .split_at_mut(size(self.record_bytes(&headers[index])));
                padding.fill(0);
                if self.build_record(start + filled, &headers[index], record, |frame| fill(index, frame)) {
                    positions[index] = Some(start + filled);
                    filled += padded_bytes(index);
                }
            }
            let length = filled.next_multiple_of(self.disk.block_bytes());
            buffer[size(filled)..size(length)].fill(0);
            let (file, offset) = self.locate(start);
            if length > 0 {
                self.disk.write(&file, offset, &[&buffer[..size(length)]])?;
            }
            // The head moves only after a successful write. Otherwise, writes that keep failing would go round the
            // ring and void its values.
            self.head.store(start + length, Ordering::SeqCst);
            written_bytes += length;
        }
        Ok(Appended { positions, written_bytes })
    }

    /// Copies a frame into `record`, checks it against `header`, and encrypts it if the ring has a key. Returns false
    /// if the copy or the check fails.
    fn build_record(
        &self,
        position: u64,
        header: &FrameHeader,
        record: &mut [u8],
        fill: impl FnOnce(&mut [u8]) -> bool,
    ) -> bool {
        let (envelope, frame) = record.split_at_mut(self.envelope_bytes());
        if !(fill(frame) && has_header(frame, header) && has_checksum(frame, header)) {
            return false;
        }
        if let Some(key) = &self.key {
            let mut encryptor = key.encryptor();
            envelope[SALT_BYTES..].copy_from_slice(&encryptor.encrypt(&self.associated_data(position), frame));
            envelope[..SALT_BYTES].copy_from_slice(&encryptor.salt());
        }
        true
    }

    /// Moves the head to the next segment whose file exists or can be allocated.
    fn begin_segment(&self, label: &mut Label) -> io::Result<()> {
        // A new label must not hide that the folder was emptied.
        self.check_folder()?;
        let Shape { segment_bytes, segments, .. } = self.shape;
        let mut number = label.next_segment;
        // On a full file system, skip the files that cannot be allocated, and give up after a whole lap.
        while let Err(error) = self.disk.resize(&self.locate(number * segment_bytes).0, segment_bytes) {
            number += 1;
            if !is_full(&error) || number == label.next_segment + segments {
                return Err(error);
            }
            self.is_full.store(true, Ordering::Relaxed);
        }
        // The files are allocated in order, so the ring counts as complete again once it has got its last one.
        if number % segments == segments - 1 {
            self.is_full.store(false, Ordering::Relaxed);
        }
        let next = Label { next_segment: number + 1, ..*label };
        self.disk.replace(label::FILE, &next.encode())?;
        *label = next;
        self.tail.store(next.next_segment.saturating_sub(segments) * segment_bytes, Ordering::SeqCst);
        self.head.store(number * segment_bytes, Ordering::SeqCst);
        Ok(())
    }

    /// Cuts `wanted` into runs of records that lie close together in one segment, so that one [`read`](Self::read)
    /// covers each run. Returns ranges of indexes into `wanted`. Does not block.
    pub(super) fn runs(&self, wanted: &[Wanted]) -> Vec<Range<usize>> {
        let end = |record: &Wanted| record.position.saturating_add(self.record_bytes(&record.header));
        let mut runs: Vec<Range<usize>> = Vec::new();
        for (index, next) in wanted.iter().enumerate() {
            let fits = |run: &Range<usize>| {
                let start = wanted[run.start].position;
                next.position.checked_sub(end(&wanted[index - 1])).is_some_and(|gap| gap <= GAP_BYTES_MAX)
                    && end(next) - start <= PIECE_BYTES
                    && next.position / self.shape.segment_bytes == start / self.shape.segment_bytes
            };
            match runs.last_mut() {
                Some(run) if fits(run) => run.end += 1,
                _ => runs.push(index..index + 1),
            }
        }
        runs
    }

    /// Reads a run. Returns each frame that is intact and the wanted one; the others are lost for good.
    pub(super) fn read(&self, run: &[Wanted]) -> io::Result<Vec<Option<Bytes>>> {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(Vec::new()) };
        let start = first.position;
        let (file, offset) = self.locate(start);
        let end = offset + (last.position - start) + self.record_bytes(&last.header);
        let mut buffer = match read_range_mut(&*self.disk, &self.pool, &file, offset..end) {
            Err(error) if is_data_loss(&error) => return Ok(vec![None; run.len()]),
            buffer => buffer?,
        };
        // The span is taken after the read, because a record that was overwritten during the read
        // could mix two payloads with an equal checksum.
        let span = self.span();
        #[cfg(any(test, feature = "sim"))]
        let span = if Mutant::RingIgnoresTail.is_active() { 0..u64::MAX } else { span };
        let mut frames: Vec<Option<Range<usize>>> = Vec::with_capacity(run.len());
        for Wanted { position, header } in run {
            let record = size(position - start)..size(position - start + self.record_bytes(header));
            if let Some(bytes) = buffer.bytes_mut().get_mut(record.clone())
                && span.contains(position)
                && self.decrypt_and_check(*position, header, bytes)
            {
                frames.push(Some(record.start + self.envelope_bytes()..record.end));
            } else {
                frames.push(None);
            }
        }
        let bytes = buffer.freeze();
        Ok(frames.into_iter().map(|frame| Some(bytes.slice(frame?))).collect())
    }

    /// Decrypts `record` in place, and checks its frame.
    fn decrypt_and_check(&self, position: u64, header: &FrameHeader, record: &mut [u8]) -> bool {
        let (envelope, frame) = record.split_at_mut(self.envelope_bytes());
        if let Some(key) = &self.key {
            let (salt, tag) = envelope.first_chunk().zip(envelope.last_chunk()).expect("an envelope has both");
            if key.decryptor(salt).decrypt(0, &self.associated_data(position), frame, tag).is_err() {
                return false;
            }
        }
        #[cfg(feature = "sim")]
        if Mutant::RingIgnoresHeader.is_active() {
            return has_checksum(frame, header);
        } else if Mutant::RingIgnoresChecksum.is_active() {
            return has_header(frame, header);
        }
        has_header(frame, header) && has_checksum(frame, header)
    }
}

fn has_header(frame: &[u8], header: &FrameHeader) -> bool {
    let mut expected = [0; HEADER_BYTES_MAX];
    header.write_to(&mut expected);
    frame.starts_with(&expected[..header.bytes()])
}

fn has_checksum(frame: &[u8], header: &FrameHeader) -> bool {
    journal::checksum(&frame[header.bytes()..]) == header.payload_crc
}

/// The label of this node's ring, or `None` if the folder has no ring. Files whose owner is unknown count as foreign.
fn find_label(disk: &dyn Disk, pool: &Pool, owner: Owner) -> Result<Option<Label>, OpenError> {
    let foreign = |why: &str| Err(OpenError::Foreign(format!("its folder {why}")));
    let file = match read_range(disk, pool, label::FILE, 0..disk.block_bytes().max(4096)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let has_segments = disk.list()?.keys().any(|name| is_segment(name));
            return if has_segments {
                foreign("has segments, but not the file ring that names their owner")
            } else {
                Ok(None)
            };
        }
        file => file?,
    };
    match Label::decode(&file) {
        Ok(label) if label.owner == owner => Ok(Some(label)),
        Ok(Label { owner: Owner { cluster, node }, .. }) => {
            foreign(&format!("belongs to data node {} of cluster {cluster}", node.0))
        }
        Err(Unreadable::Version(version)) => foreign(&format!("has format {version}, which needs a newer build")),
        Err(Unreadable::Damaged) => foreign("has a file ring that is damaged or not Quarry's"),
    }
}

fn is_segment(name: &str) -> bool {
    name.strip_prefix(SEGMENT_PREFIX).is_some_and(|it| it.len() == 3 && it.parse::<u8>().is_ok())
}

/// Removes the segments of an earlier ring. With `is_zeroed`, overwrites them first.
fn remove_segments(disk: &dyn Disk, pool: &Pool, is_zeroed: bool) -> io::Result<()> {
    for (file, bytes) in disk.list()?.into_iter().filter(|(name, _)| is_segment(name)) {
        if is_zeroed {
            let mut zeros = pool.take(size(PIECE_BYTES));
            zeros.fill(0);
            for offset in (0..bytes).step_by(size(PIECE_BYTES)) {
                let length = PIECE_BYTES.min((bytes - offset).next_multiple_of(disk.block_bytes()));
                disk.write(&file, offset, &[&zeros[..size(length)]])?;
            }
            disk.sync(&file)?;
        }
        disk.remove(&file)?;
    }
    Ok(())
}

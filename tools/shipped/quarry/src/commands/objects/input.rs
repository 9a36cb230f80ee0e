//! The source of a transfer: a file, a stream or an object, read in chunks.

use crate::{
    cli::ByteRange,
    commands::values::{
        sources::{check_unchanged, is_input},
        tally::missing,
    },
};
use bytes::Bytes;
use futures::StreamExt as _;
use quarry_client::{Object, ObjectKey, ObjectStat, ObjectStream, Objects, Version, rules::save_time};
use quarry_tools_common::exit::Failure;
use std::{
    fs::{File, Metadata},
    io::{self, ErrorKind, Read},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};
use tokio::task::spawn_blocking;

const CHUNK_BYTES: usize = 1 << 20;
/// A file up to this length is read when it is opened, and its put shares its write with others.
pub(super) const SMALL_BYTES: u64 = 64 << 10;

/// Changes with the contents of a file or object: its length, time and version.
pub(super) type Stamp = (Option<u64>, Option<SystemTime>, Option<Version>);

/// A pipe or device that the command began to read before it knew the kind of namespace.
pub(crate) struct Started {
    pub(crate) head: Bytes,
    pub(crate) rest: Box<dyn Read + Send>,
}

pub(super) enum Source {
    /// A path, or `-`.
    File(PathBuf),
    Started(PathBuf, Started),
    Object(Objects, ObjectKey),
}

impl Source {
    /// Returns the same source for another read, or `None` for a pipe that is partly read. Only a source of known
    /// length yields the same bytes again.
    pub(super) fn again(&self) -> Option<Self> {
        match self {
            Self::Object(objects, key) => Some(Self::Object(objects.clone(), key.clone())),
            Self::File(path) => Some(Self::File(path.clone())),
            Self::Started(..) => None,
        }
    }
}

/// An open source.
pub(super) struct Input {
    /// The bytes to read; `None` for a stream.
    pub(super) length: Option<u64>,
    pub(super) stat: Option<ObjectStat>,
    modified: Option<SystemTime>,
    chunks: Chunks,
    /// The length of the chunks so far.
    taken: u64,
}

enum Chunks {
    /// All bytes of a small file.
    Whole(Bytes),
    Window(Arc<Window>),
    /// `reader` is `None` at the end.
    Stream {
        path: PathBuf,
        head: Bytes,
        reader: Option<Box<dyn Read + Send>>,
    },
    Remote(Object, Range<u64>, ObjectStream),
}

/// A range of a regular file.
pub(super) struct Window {
    path: PathBuf,
    pub(super) file: File,
    pub(super) range: Range<u64>,
    /// The file when it was opened.
    before: Metadata,
}

impl Window {
    /// Reads the chunk at `offset` in the range. Fails if the file has changed, so that no reader mixes two contents.
    fn read(&self, offset: u64) -> Result<Bytes, Failure> {
        let start = self.range.start + offset;
        let mut bytes = vec![0; usize::try_from(self.range.end - start).map_or(CHUNK_BYTES, |it| it.min(CHUNK_BYTES))];
        let read = self.file.read_exact_at(&mut bytes, start);
        check_unchanged(&self.file, &self.before).and(read).map_err(|error| Failure::of_file(&self.path, &error))?;
        Ok(bytes.into())
    }
}

impl Input {
    pub(super) async fn open(source: Source, range: Option<ByteRange>) -> Result<Self, Failure> {
        match source {
            Source::Started(path, Started { head, rest }) => Ok(Self::stream(path, head, rest)),
            // Opening a named pipe waits for its writer.
            Source::File(path) => spawn_blocking(move || Self::file(&path, range)).await.map_err(Failure::error)?,
            Source::Object(objects, key) => {
                let object = objects.open_to_read(&key).await?.ok_or_else(|| missing(key.as_str()))?;
                let range = select(range, object.stat().length)?;
                let length = Some(range.end - range.start);
                let stat = Some(object.stat().clone());
                let stream = object.stream(range.clone());
                let modified = object.stat().modified;
                Ok(Self { length, stat, modified, chunks: Chunks::Remote(object, range, stream), taken: 0 })
            }
        }
    }

    fn file(path: &Path, range: Option<ByteRange>) -> Result<Self, Failure> {
        let failed = |error| Failure::of_file(path, &error);
        let stream = |reader| match range {
            Some(_) => {
                Err(Failure::usage(format!("--range needs a regular file or an object, not {}", path.display())))
            }
            None => Ok(Self::stream(path.to_owned(), Bytes::new(), reader)),
        };
        if is_input(path) {
            return stream(Box::new(io::stdin()) as Box<dyn Read + Send>);
        }
        let file = File::open(path).map_err(failed)?;
        let before = file.metadata().map_err(failed)?;
        if before.is_dir() {
            return Err(failed(ErrorKind::IsADirectory.into()));
        }
        if !before.is_file() {
            return stream(Box::new(file));
        }
        // Files in /proc have contents despite a length of 0.
        if before.len() == 0 && range.is_none() {
            return Ok(Self { length: Some(0), ..stream(Box::new(file))? });
        }
        let range = select(range, before.len())?;
        let length = range.end - range.start;
        let modified = before.modified().ok();
        let window = Window { path: path.to_owned(), file, range, before };
        let chunks =
            if length <= SMALL_BYTES { Chunks::Whole(window.read(0)?) } else { Chunks::Window(Arc::new(window)) };
        Ok(Self { length: Some(length), stat: None, modified, chunks, taken: 0 })
    }

    fn stream(path: PathBuf, head: Bytes, reader: Box<dyn Read + Send>) -> Self {
        Self {
            length: None,
            stat: None,
            modified: None,
            chunks: Chunks::Stream { path, head, reader: Some(reader) },
            taken: 0,
        }
    }

    /// All bytes, if it is a small file.
    pub(super) const fn whole(&self) -> Option<&Bytes> {
        if let Chunks::Whole(bytes) = &self.chunks { Some(bytes) } else { None }
    }

    /// A larger regular file, which the client can read without this process's buffers.
    pub(super) fn window(&self) -> Option<&Window> {
        if let Chunks::Window(window) = &self.chunks { Some(window) } else { None }
    }

    /// The next bytes, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let taken = self.taken;
        let chunk = match &mut self.chunks {
            Chunks::Remote(_, _, stream) => stream.next().await.transpose()?,
            Chunks::Whole(_) | Chunks::Window(_) if Some(taken) == self.length => None,
            Chunks::Whole(bytes) => Some(bytes.clone()),
            Chunks::Window(window) => {
                let window = Arc::clone(window);
                Some(spawn_blocking(move || window.read(taken)).await.map_err(Failure::error)??)
            }
            Chunks::Stream { head, .. } if !head.is_empty() => Some(std::mem::take(head)),
            Chunks::Stream { path, reader, .. } => {
                let Some(mut open) = reader.take() else { return Ok(None) };
                let read = spawn_blocking(move || {
                    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                    open.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk).map(|_| (open, chunk))
                });
                let read = read.await.map_err(Failure::error)?;
                let (open, chunk) = read.map_err(|error| Failure::of_file(path, &error))?;
                // A terminal would wait for more input after its end.
                *reader = if chunk.len() == CHUNK_BYTES { Some(open) } else { None };
                if chunk.is_empty() { None } else { Some(chunk.into()) }
            }
        };
        self.taken += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Ok(chunk)
    }

    /// Returns to the first byte, of the same version. Returns `false` for a stream that has yielded bytes.
    pub(super) fn rewind(&mut self) -> bool {
        match &mut self.chunks {
            Chunks::Stream { .. } => return self.taken == 0,
            Chunks::Remote(object, range, stream) => *stream = object.stream(range.clone()),
            Chunks::Whole(_) | Chunks::Window(_) => {}
        }
        self.taken = 0;
        true
    }

    pub(super) fn stamp(&self) -> Stamp {
        (self.length, self.modified, self.stat.as_ref().and_then(|stat| stat.version))
    }

    /// The time at which a checkpoint was saved, given that this input is its `.metadata`. Without a recorded time, it
    /// is that of the last modification.
    pub(super) fn saved(&self) -> Option<SystemTime> {
        self.stat.as_ref().and_then(|stat| save_time(&stat.metadata)).or(self.modified)
    }

    /// The object, if the input has all of it.
    pub(super) fn whole_object(&self) -> Option<&ObjectStat> {
        self.stat.as_ref().filter(|stat| Some(stat.length) == self.length)
    }

    /// The CRC-32C of all its bytes, if that is known without reading them.
    pub(super) fn checksum(&self) -> Option<u32> {
        self.whole().map(|bytes| crc32c::crc32c(bytes)).or_else(|| self.whole_object()?.checksum)
    }

    /// Whether it may have this length. A stream may have any, and so may a file in /proc.
    pub(super) fn may_have(&self, length: u64) -> bool {
        matches!(self.chunks, Chunks::Stream { .. }) || self.length == Some(length)
    }
}

fn select(range: Option<ByteRange>, length: u64) -> Result<Range<u64>, Failure> {
    let past_the_end = || Failure::usage(format!("--range starts past the end: the source has {length} bytes"));
    range.map_or(Some(0..length), |range| range.within(length)).ok_or_else(past_the_end)
}

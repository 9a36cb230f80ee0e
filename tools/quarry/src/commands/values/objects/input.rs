//! The source of a transfer: a file, a stream or an object, read in chunks.

use super::super::{sources::is_input, tally::missing};
use crate::{cli::ByteRange, exit::Failure};
use bytes::Bytes;
use futures::StreamExt as _;
use quarry_client::{ObjectKey, ObjectStat, ObjectStream, Objects};
use std::{
    fs::{File, Metadata},
    io::{self, ErrorKind, Read, Seek as _, SeekFrom},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::task::spawn_blocking;

const CHUNK_BYTES: usize = 1 << 20;
/// A file up to this length is read when it is opened, and its put shares its write with others.
pub(super) const SMALL_BYTES: u64 = 64 << 10;

/// A pipe or device that the command began to read before it knew the kind of namespace.
pub(in crate::commands::values) struct Started {
    pub(in crate::commands::values) head: Bytes,
    pub(in crate::commands::values) rest: Box<dyn Read + Send>,
}

pub(super) enum Source {
    /// A path, or `-`.
    File(PathBuf),
    Started(PathBuf, Started),
    Object(Objects, ObjectKey),
}

impl Source {
    /// The same source for another read, unless that has begun. Only a source of known length yields its bytes again.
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
    /// A regular file, which the client can read without this process's buffers.
    pub(super) window: Option<(Arc<File>, Range<u64>)>,
    /// All bytes of a small file.
    pub(super) whole: Option<Bytes>,
    pub(super) stat: Option<ObjectStat>,
    chunks: Chunks,
    /// The length and CRC-32C of the chunks so far.
    seen: (u64, u32),
}

enum Chunks {
    /// `reader` is `None` at the end.
    Local {
        path: PathBuf,
        head: Bytes,
        reader: Option<Box<dyn Read + Send>>,
    },
    Remote(ObjectStream),
}

impl Input {
    pub(super) async fn open(source: Source, range: Option<ByteRange>) -> Result<Self, Failure> {
        match source {
            Source::Started(path, Started { head, rest }) => Ok(Self::local(path, head, rest)),
            // Opening a named pipe waits for its writer.
            Source::File(path) => spawn_blocking(move || Self::file(&path, range)).await.map_err(Failure::error)?,
            Source::Object(objects, key) => {
                let object = objects.open(&key).await?.ok_or_else(|| missing(key.as_str()))?;
                let range = select(range, object.stat().length)?;
                let length = Some(range.end - range.start);
                let stat = Some(object.stat().clone());
                Ok(Self {
                    length,
                    window: None,
                    whole: None,
                    stat,
                    chunks: Chunks::Remote(object.stream(range)),
                    seen: (0, 0),
                })
            }
        }
    }

    pub(super) fn file(path: &Path, range: Option<ByteRange>) -> Result<Self, Failure> {
        let failed = |error| Failure::of_file(path, &error);
        let stream = |reader| match range {
            Some(_) => {
                Err(Failure::usage(format!("--range needs a regular file or an object, not {}", path.display())))
            }
            None => Ok(Self::local(path.to_owned(), Bytes::new(), reader)),
        };
        if is_input(path) {
            return stream(Box::new(io::stdin()) as Box<dyn Read + Send>);
        }
        let mut file = File::open(path).map_err(failed)?;
        let about = file.metadata().map_err(failed)?;
        if about.is_dir() {
            return Err(failed(ErrorKind::IsADirectory.into()));
        }
        if !about.is_file() {
            return stream(Box::new(file));
        }
        // Files in /proc have contents despite a length of 0.
        if about.len() == 0 && range.is_none() {
            return Ok(Self { length: Some(0), ..stream(Box::new(file))? });
        }
        let range = select(range, about.len())?;
        if let Some(bytes) = read_small(&file, &about, &range) {
            let input = Self::local(path.to_owned(), bytes.clone(), Box::new(io::empty()));
            return Ok(Self { length: Some(bytes.len() as u64), whole: Some(bytes), ..input });
        }
        file.seek(SeekFrom::Start(range.start)).map_err(failed)?;
        let file = Arc::new(file);
        let length = range.end - range.start;
        let input = Self::local(path.to_owned(), Bytes::new(), Box::new(Arc::clone(&file).take(length)));
        Ok(Self { length: Some(length), window: Some((file, range)), ..input })
    }

    fn local(path: PathBuf, head: Bytes, reader: Box<dyn Read + Send>) -> Self {
        let chunks = Chunks::Local { path, head, reader: Some(reader) };
        Self { length: None, window: None, whole: None, stat: None, chunks, seen: (0, 0) }
    }

    /// The next bytes, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let chunk = match &mut self.chunks {
            Chunks::Remote(stream) => stream.next().await.transpose()?,
            Chunks::Local { head, .. } if !head.is_empty() => Some(std::mem::take(head)),
            Chunks::Local { path, reader, .. } => {
                let Some(mut open) = reader.take() else { return Ok(None) };
                let read = spawn_blocking(move || {
                    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                    open.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk).map(|_| (open, chunk))
                });
                let read = read.await.map_err(Failure::error)?;
                let (open, chunk) = read.map_err(|error| Failure::of_file(path, &error))?;
                // A terminal would wait for more input after its end.
                *reader = (chunk.len() == CHUNK_BYTES).then_some(open);
                (!chunk.is_empty()).then(|| chunk.into())
            }
        };
        if let Some(chunk) = &chunk {
            self.seen.0 += chunk.len() as u64;
            if self.whole_checksum().is_none() {
                self.seen.1 = crc32c::crc32c_append(self.seen.1, chunk);
            }
        }
        Ok(chunk)
    }

    /// The CRC-32C of all its bytes, if that is known without reading them.
    pub(super) fn whole_checksum(&self) -> Option<u32> {
        self.stat.as_ref().filter(|stat| Some(stat.length) == self.length)?.checksum
    }

    /// The CRC-32C of all its bytes. Reads them if it is not known.
    pub(super) async fn checksum(&mut self) -> Result<u32, Failure> {
        while self.whole_checksum().is_none() && self.next().await?.is_some() {}
        Ok(self.whole_checksum().unwrap_or(self.seen.1))
    }

    /// Whether it may have this length. A stream may have any, and so may a file in /proc.
    pub(super) fn may_have(&self, length: u64) -> bool {
        self.length.is_none_or(|own| own == length || own == 0)
    }

    /// Whether all its bytes, including those already read, have this length and CRC-32C. Reads no more than needed.
    pub(super) async fn matches(&mut self, length: u64, checksum: u32) -> Result<bool, Failure> {
        if !self.may_have(length) {
            return Ok(false);
        }
        if let Some(own) = self.whole_checksum() {
            return Ok((self.length, own) == (Some(length), checksum));
        }
        while self.seen.0 <= length && self.next().await?.is_some() {}
        Ok(self.seen == (length, checksum))
    }
}

/// Reads a small range of a file. `None` also if that fails or the file has changed: the usual path then reports it.
fn read_small(file: &File, before: &Metadata, range: &Range<u64>) -> Option<Bytes> {
    let length = Some(range.end - range.start).filter(|length| *length <= SMALL_BYTES)?;
    let mut bytes = vec![0; usize::try_from(length).ok()?];
    file.read_exact_at(&mut bytes, range.start).ok()?;
    let stamp = |about: &Metadata| (about.len(), about.modified().ok());
    (stamp(&file.metadata().ok()?) == stamp(before)).then(|| bytes.into())
}

fn select(range: Option<ByteRange>, length: u64) -> Result<Range<u64>, Failure> {
    let past_the_end = || Failure::usage(format!("--range starts past the end: the source has {length} bytes"));
    range.map_or(Some(0..length), |range| range.within(length)).ok_or_else(past_the_end)
}

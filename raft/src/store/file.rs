//! Writes and opens snapshot files. In an encrypted folder, each is an encrypted stream of the plain file's bytes.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use quarry_encryption::{Stream, StreamHeader, StreamWriter};

use super::encryption::DataKeys;

/// The plain bytes of a file. An encrypted folder can hold plain files until they are rewritten.
pub(crate) fn open(path: &Path, keys: Option<&DataKeys>) -> io::Result<Stream> {
    let open = || {
        let file = Arc::new(File::open(path)?);
        let all = 0..file.metadata()?.len();
        match keys.zip(StreamHeader::read(&file, 0)?) {
            Some((keys, header)) => Stream::encrypted(file, all, keys.get(header.key())?),
            None => Ok(Stream::plain(file, all)),
        }
    };
    open().map_err(|error| name_damage(path, error))
}

/// Adds the path to an error that means damage.
pub(super) fn name_damage(path: &Path, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::InvalidData {
        return error;
    }
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// A file that is being written, under the current key if there is one.
pub(super) enum Output {
    Plain(File),
    Encrypted(StreamWriter<File>),
}

impl Output {
    pub(super) fn create(path: &Path, keys: Option<&DataKeys>) -> io::Result<Self> {
        let file = File::create(path)?;
        Ok(match keys {
            Some(keys) => Self::Encrypted(StreamWriter::new(keys.current(), file)?),
            None => Self::Plain(file),
        })
    }

    /// The greatest offset at which [`Self::resume`] can continue `file`.
    pub(super) fn resumable_bytes(file: &File, keys: Option<&DataKeys>) -> io::Result<u64> {
        match keys {
            Some(keys) => StreamWriter::resumable_bytes(&keys.current(), file),
            None => Ok(file.metadata()?.len()),
        }
    }

    /// Continues `file` at `offset`; `None` if that is impossible.
    pub(super) fn resume(mut file: File, keys: Option<&DataKeys>, offset: u64) -> io::Result<Option<Self>> {
        if let Some(keys) = keys {
            return Ok(StreamWriter::resume(keys.current(), file, offset)?.map(Self::Encrypted));
        }
        if file.metadata()?.len() < offset {
            return Ok(None);
        }
        file.set_len(offset)?;
        file.seek(SeekFrom::End(0))?;
        Ok(Some(Self::Plain(file)))
    }

    /// Completes and syncs the file.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(file) => file.sync_all(),
            Self::Encrypted(stream) => stream.finish().and_then(|()| stream.output().sync_all()),
        }
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.write(bytes),
            Self::Encrypted(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

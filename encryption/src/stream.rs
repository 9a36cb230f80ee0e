//! Encrypts a long sequence of bytes in chunks, so that it is written and read with little memory, from any offset.
//!
//! An *envelope* is the output of `DataKey::encrypt`: a ciphertext with its key's ID, salt and tag.
//!
//! ```text
//! stream = magic "QRYCRYP1" ‖ data key id u32 ‖ 16 random bytes ‖ CRC-32C of these ‖ chunks
//! chunk  = envelope of 64 KiB; the last one is shorter, and may be empty
//! ```
//!
//! A chunk's associated data are the header and its number, so it fits nowhere else. A truncated stream lacks a valid
//! short chunk. Each chunk has its own salt, so a resumed writer repeats no key and nonce. The header's checksum keeps
//! a damaged key id from passing for a missing key.

use crate::{Altered, DataKey, DataKeyId, ENVELOPE_BYTES, secret::random};
use std::{
    fs::File,
    io::{self, Read, Seek as _, SeekFrom, Write},
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::Arc,
};

const MAGIC: &[u8; 8] = b"QRYCRYP1";
const HEADER_LEN: usize = 32;
const HEADER_BYTES: u64 = HEADER_LEN as u64;
const CHUNK_LEN: usize = 64 << 10;
const CHUNK_BYTES: u64 = CHUNK_LEN as u64;
const STORED_CHUNK_BYTES: u64 = (CHUNK_LEN + ENVELOPE_BYTES) as u64;

/// The start of an encrypted stream. Reading it needs no key.
#[derive(Clone, Copy, Debug)]
pub struct StreamHeader {
    key: DataKeyId,
    bytes: [u8; HEADER_LEN],
}

impl StreamHeader {
    fn new(key: DataKeyId) -> Self {
        let mut bytes = [&MAGIC[..], &key.get().to_le_bytes(), &random::<16>()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        Self { key, bytes: bytes.try_into().expect("the fields have fixed lengths") }
    }

    /// The header at offset `at`; `None` if no encrypted stream starts there.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it is damaged; any error of the file.
    pub fn read(file: &File, at: u64) -> io::Result<Option<Self>> {
        let mut bytes = [0; HEADER_LEN];
        match file.read_exact_at(&mut bytes, at) {
            // A short header fails the check of the magic or the checksum below.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            read => read?,
        }
        let (covered, crc) = bytes.split_last_chunk().expect("a header is longer than its checksum");
        let Some(rest) = covered.strip_prefix(MAGIC) else { return Ok(None) };
        if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
            return Err(altered());
        }
        let key = DataKeyId::of_envelope(rest).ok_or_else(altered)?;
        Ok(Some(Self { key, bytes }))
    }

    /// The key of the stream.
    #[must_use]
    pub fn key(&self) -> DataKeyId {
        self.key
    }

    fn associated(&self, chunk: u64) -> Vec<u8> {
        [&self.bytes[..], &chunk.to_le_bytes()].concat()
    }
}

fn altered() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, Altered)
}

/// Encrypts a stream. It is incomplete until [`StreamWriter::finish`].
pub struct StreamWriter<W> {
    out: W,
    key: Arc<DataKey>,
    header: StreamHeader,
    /// The number of chunks in `out`.
    chunks: u64,
    /// The plain bytes of the next chunk. Invariant: fewer than a whole chunk.
    pending: Vec<u8>,
}

impl<W: Write> StreamWriter<W> {
    /// Begins a stream.
    ///
    /// # Errors
    /// Any error of `out`.
    pub fn new(key: Arc<DataKey>, mut out: W) -> io::Result<Self> {
        let header = StreamHeader::new(key.id());
        out.write_all(&header.bytes)?;
        Ok(Self { out, key, header, chunks: 0, pending: Vec::new() })
    }

    /// Writes the last chunk. No write may follow.
    ///
    /// # Errors
    /// Any error of the output.
    pub fn finish(&mut self) -> io::Result<()> {
        self.write_chunk()
    }

    /// The output.
    pub fn output(&mut self) -> &mut W {
        &mut self.out
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        self.out.write_all(&self.key.encrypt(&self.header.associated(self.chunks), &self.pending))?;
        self.pending.clear();
        self.chunks += 1;
        Ok(())
    }
}

impl StreamWriter<File> {
    /// The greatest plain offset at which an interrupted stream in `file` can continue under `key`.
    ///
    /// # Errors
    /// Any error of the file.
    pub fn resumable_bytes(key: &DataKey, file: &File) -> io::Result<u64> {
        if header_under(key, file)?.is_none() {
            return Ok(0);
        }
        Ok(file.metadata()?.len().saturating_sub(HEADER_BYTES) / STORED_CHUNK_BYTES * CHUNK_BYTES)
    }

    /// Continues the stream in `file` at the plain `offset`, and drops what follows it. Offset 0 replaces any contents.
    /// Returns `None` unless the offset is a chunk boundary within [`Self::resumable_bytes`].
    ///
    /// # Errors
    /// Any error of the file.
    pub fn resume(key: Arc<DataKey>, mut file: File, offset: u64) -> io::Result<Option<Self>> {
        if offset == 0 {
            file.set_len(0)?;
            file.rewind()?;
            return Self::new(key, file).map(Some);
        }
        let fits = offset.is_multiple_of(CHUNK_BYTES) && offset <= Self::resumable_bytes(&key, &file)?;
        let Some(header) = header_under(&key, &file)? else { return Ok(None) };
        if !fits {
            return Ok(None);
        }
        let chunks = offset / CHUNK_BYTES;
        file.set_len(HEADER_BYTES + chunks * STORED_CHUNK_BYTES)?;
        file.seek(SeekFrom::End(0))?;
        Ok(Some(Self { out: file, key, header, chunks, pending: Vec::new() }))
    }
}

/// The file's header, if it is intact and names `key`.
fn header_under(key: &DataKey, file: &File) -> io::Result<Option<StreamHeader>> {
    match StreamHeader::read(file, 0) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        read => Ok(read?.filter(|header| header.key == key.id())),
    }
}

impl<W: Write> Write for StreamWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_LEN - self.pending.len());
        self.pending.extend_from_slice(&bytes[..taken]);
        if self.pending.len() == CHUNK_LEN {
            self.write_chunk()?;
        }
        Ok(taken)
    }

    /// Keeps the bytes of an incomplete chunk.
    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl<W> std::fmt::Debug for StreamWriter<W> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("StreamWriter").field("key", &self.key).finish_non_exhaustive()
    }
}

/// The plain bytes in a part of a file, which is either plain or an encrypted stream. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Stream {
    file: Arc<File>,
    /// The offset of the first plain byte or chunk.
    start: u64,
    length: u64,
    encryption: Option<(StreamHeader, Arc<DataKey>)>,
}

impl Stream {
    /// The bytes of `range`, as they are.
    #[must_use]
    pub fn plain(file: Arc<File>, range: Range<u64>) -> Self {
        Self { file, start: range.start, length: range.end - range.start, encryption: None }
    }

    /// The encrypted stream that fills `range`. Verifies its length; readers verify the rest.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it is damaged, truncated or under another key; any error of the file.
    pub fn encrypted(file: Arc<File>, range: Range<u64>, key: Arc<DataKey>) -> io::Result<Self> {
        let header = StreamHeader::read(&file, range.start)?.ok_or_else(altered)?;
        let start = range.start + HEADER_BYTES;
        let stored = range.end.checked_sub(start).ok_or_else(altered)?;
        let whole_chunks = stored / STORED_CHUNK_BYTES;
        let last_bytes = (stored % STORED_CHUNK_BYTES).checked_sub(ENVELOPE_BYTES as u64).ok_or_else(altered)?;
        let length = whole_chunks * CHUNK_BYTES + last_bytes;
        let stream = Self { file, start, length, encryption: Some((header, key)) };
        // Decrypting the last chunk proves the length.
        stream.chunk(whole_chunks)?;
        Ok(stream)
    }

    /// The number of plain bytes.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Reads the plain bytes of `range`, and fails with [`io::ErrorKind::InvalidData`] at an altered chunk. Readers
    /// share no position.
    #[must_use]
    pub fn reader(&self, range: Range<u64>) -> StreamReader {
        let end = range.end.min(self.length);
        StreamReader { stream: self.clone(), at: range.start.min(end), end, chunk: None }
    }

    fn chunk(&self, number: u64) -> io::Result<Vec<u8>> {
        let (header, key) = self.encryption.as_ref().expect("only an encrypted stream has chunks");
        let mut envelope = vec![0; at_most(self.length - number * CHUNK_BYTES, CHUNK_LEN) + ENVELOPE_BYTES];
        self.file.read_exact_at(&mut envelope, self.start + number * STORED_CHUNK_BYTES)?;
        key.decrypt(&header.associated(number), &envelope).map_err(|_| altered())
    }
}

fn at_most(bytes: u64, limit: usize) -> usize {
    usize::try_from(bytes).map_or(limit, |bytes| bytes.min(limit))
}

/// A position in a [`Stream`].
pub struct StreamReader {
    stream: Stream,
    at: u64,
    end: u64,
    /// The number and the plain bytes of the last chunk read.
    chunk: Option<(u64, Vec<u8>)>,
}

impl Read for StreamReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let wanted = at_most(self.end - self.at, out.len());
        let read = if self.stream.encryption.is_none() || wanted == 0 {
            self.stream.file.read_at(&mut out[..wanted], self.stream.start + self.at)?
        } else {
            let number = self.at / CHUNK_BYTES;
            let plain = match self.chunk.take() {
                Some((held, plain)) if held == number => plain,
                _ => self.stream.chunk(number)?,
            };
            let read = (&plain[at_most(self.at % CHUNK_BYTES, CHUNK_LEN)..]).read(&mut out[..wanted])?;
            self.chunk = Some((number, plain));
            read
        };
        self.at += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED_LEN: usize = CHUNK_LEN + ENVELOPE_BYTES;

    fn pattern(length: usize) -> Vec<u8> {
        (0..=250).cycle().take(length).collect()
    }

    fn encrypt(key: &Arc<DataKey>, plain: &[u8]) -> Vec<u8> {
        let mut writer = StreamWriter::new(Arc::clone(key), Vec::new()).unwrap();
        writer.write_all(plain).unwrap();
        writer.finish().unwrap();
        writer.out
    }

    fn file_of(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn read(key: &Arc<DataKey>, file: File, from: u64) -> Result<Vec<u8>, io::ErrorKind> {
        let (length, mut plain) = (file.metadata().unwrap().len(), Vec::new());
        let stream = Stream::encrypted(Arc::new(file), 0..length, Arc::clone(key));
        stream.and_then(|it| it.reader(from..u64::MAX).read_to_end(&mut plain)).map_err(|error| error.kind())?;
        Ok(plain)
    }

    #[test]
    fn streams_of_any_length_are_read_from_any_offset() {
        let key = Arc::new(DataKey::generate());
        for length in [0, 1, CHUNK_LEN - 1, CHUNK_LEN, CHUNK_LEN + 1, 3 * CHUNK_LEN] {
            let plain = pattern(length);
            let stored = encrypt(&key, &plain);
            for from in [0, length / 2, length] {
                assert!(read(&key, file_of(&stored), from as u64).unwrap() == plain[from..], "{from} of {length}");
            }
        }
    }

    #[test]
    fn flipped_cut_reordered_and_foreign_chunks_are_refused() {
        let key = Arc::new(DataKey::generate());
        let refused = |stored: &[u8]| read(&key, file_of(stored), 0).err() == Some(io::ErrorKind::InvalidData);
        let small = encrypt(&key, b"weights");
        for bit in 0..small.len() * 8 {
            let mut flipped = small.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(refused(&flipped) && refused(&small[..bit / 8]), "bit {bit}");
        }
        let [stored, other] = [(); 2].map(|()| encrypt(&key, &pattern(2 * CHUNK_LEN + 9)));
        let (header, chunks) = stored.split_at(HEADER_LEN);
        let [first, second, last] = chunks.chunks(STORED_LEN).collect::<Vec<_>>()[..] else { panic!("three chunks") };
        let foreign = &other[HEADER_LEN..][..STORED_LEN];
        assert!(!refused(&[header, first, second, last].concat()));
        assert!(refused(&[header, second, first, last].concat()), "reordered");
        assert!(refused(&[header, first, last].concat()), "a chunk is missing");
        assert!(refused(&[header, first, second].concat()), "cut at a boundary");
        assert!(refused(&[header, first, &second[..100]].concat()), "cut within a chunk");
        assert!(refused(&[header, foreign, second, last].concat()), "a chunk of another stream");
    }

    #[test]
    fn a_torn_stream_resumes_after_its_whole_chunks_and_only_under_its_key() {
        let (key, plain) = (Arc::new(DataKey::generate()), pattern(3 * CHUNK_LEN));
        let file = file_of(&encrypt(&key, &plain)[..HEADER_LEN + 2 * STORED_LEN + 500]);
        assert_eq!(StreamWriter::resumable_bytes(&key, &file).unwrap(), 2 * CHUNK_BYTES);
        assert_eq!(StreamWriter::resumable_bytes(&DataKey::generate(), &file).unwrap(), 0);
        let resume = |offset| StreamWriter::resume(Arc::clone(&key), file.try_clone().unwrap(), offset).unwrap();
        assert!(resume(3 * CHUNK_BYTES).is_none() && resume(CHUNK_BYTES + 1).is_none());
        let mut writer = resume(CHUNK_BYTES).unwrap();
        writer.write_all(&plain[CHUNK_LEN..]).unwrap();
        writer.finish().unwrap();
        assert!(read(&key, file, 0).unwrap() == plain);
    }
}

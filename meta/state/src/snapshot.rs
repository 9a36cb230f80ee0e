//! Snapshots: the canonical encoding of a state machine.
//!
//! ```text
//! snapshot = magic "QRYS" (4) ‖ state version (2, LE) ‖ machine: 0 directory, 1 shard (1) ‖ postcard(state)
//! ```
//! Versions 7 and 8 each append their fields to the layout of the version before. Version 9 appends the fields of both,
//! which may be unused, and its own. Versions 10 to 14 each append their fields to the layout before.
//!
//! All maps are ordered, so equal states have equal bytes and replicas can compare their SHA-256. Indexes are not
//! stored: decoding rebuilds them and validates the state.

use crate::{invariant::Violation, version::StateVersion};
use postcard::{de_flavors, ser_flavors};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest, Sha256};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Write as _};

const MAGIC: [u8; 4] = *b"QRYS";
/// The oldest version that this build reads from its own disk. It has the layout of version 6, but some commands
/// behaved differently, so this build does not replicate with builds of that version.
pub const SNAPSHOT_SINCE: u16 = 5;
/// SHA-256 over the canonical bytes of a state.
pub type StateHash = [u8; 32];

/// The kind of state machine in a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Machine {
    Directory,
    Shard,
}

impl Machine {
    const fn code(self) -> u8 {
        match self {
            Self::Directory => 0,
            Self::Shard => 1,
        }
    }
}

/// A state whose own serialization is the layout of version 6.
pub(crate) trait Stored: Serialize + DeserializeOwned {
    /// The fields that version 7 appends.
    type Durable: Serialize + DeserializeOwned;
    /// The fields that version 8 appends.
    type Objects: Serialize + DeserializeOwned;
    /// All fields that version 9 appends to the layout of version 6.
    type Version9: DeserializeOwned;
    /// The fields that version 10 appends to the layout of version 9.
    type Version10: DeserializeOwned;
    /// The fields that version 11 appends to the layout of version 10.
    type Version11: Serialize + DeserializeOwned;
    /// The fields that version 12 appends to the layout of version 11.
    type Version12: Serialize + DeserializeOwned;
    /// The fields that version 13 appends to the layout of version 12.
    type Version13: Serialize + DeserializeOwned;
    /// The fields that version 14 appends to the layout of version 13.
    type Version14: Serialize + DeserializeOwned;

    /// The appended fields that the state's version has. A state with the second has the first.
    fn extensions(&self) -> (Option<&Self::Durable>, Option<&Self::Objects>);

    fn extended(self, durable: Self::Durable, objects: Option<Self::Objects>) -> Self;

    /// The fields of [`Stored::Version9`], if the state has version 9.
    fn extension_9(&self) -> Option<impl Serialize>;

    fn extended_9(self, fields: Self::Version9) -> Self;

    /// The fields of [`Stored::Version10`], if the state has that version. It then has version 9 too.
    fn extension_10(&self) -> Option<impl Serialize>;

    fn extended_10(self, fields: Self::Version10) -> Self;

    /// The fields of version 11, if the state has that version. It then has version 10 too.
    fn extension_11(&self) -> Option<Self::Version11>;

    fn extended_11(self, fields: Self::Version11) -> Self;

    /// The fields of version 12, if the state has that version. It then has version 11 too.
    fn extension_12(&self) -> Option<Self::Version12>;

    fn extended_12(self, fields: Self::Version12) -> Self;

    /// The fields of version 13, if the state has that version. It then has version 12 too.
    fn extension_13(&self) -> Option<impl Serialize>;

    fn extended_13(self, fields: Self::Version13) -> Self;

    /// The fields of version 14, if the state has that version. It then has version 13 too.
    fn extension_14(&self) -> Option<Self::Version14>;

    fn extended_14(self, fields: Self::Version14) -> Self;
}

/// Why a snapshot cannot be loaded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The header is truncated or has the wrong magic.
    #[error("the data is not a snapshot of a Quarry state machine")]
    NoSnapshot,
    /// This build does not support the format version.
    #[error(
        "snapshot version {found} is outside the supported range {since} to {newest}: do not downgrade a meta node"
    )]
    Version {
        /// The oldest version that this build reads.
        since: u16,
        /// The newest version that this build reads.
        newest: u16,
        /// The version found.
        found: u16,
    },
    /// The snapshot belongs to the other kind of state machine.
    #[error("the snapshot is of machine {found}, machine {expected} was expected (0 directory, 1 shard)")]
    Machine {
        /// The machine expected.
        expected: u8,
        /// The machine found.
        found: u8,
    },
    /// The body is unreadable or malformed.
    #[error("the snapshot cannot be decoded: {why}")]
    Body {
        /// The decoder's error.
        why: String,
    },
    /// The decoded state violates an invariant.
    #[error("the snapshot holds an invalid state: {0}")]
    Impossible(#[from] Violation),
}

const HEAD_BYTES: usize = 7;

/// I/O buffer size for encoding and decoding.
const BUFFER_BYTES: usize = 64 << 10;

/// Streams the canonical bytes of `state`, so the full encoding is never in memory.
pub(crate) fn encode_to<T: Stored>(machine: Machine, state: &T, out: impl io::Write) -> io::Result<()> {
    let mut sink = Sink { out: BufWriter::with_capacity(BUFFER_BYTES, out), failed: None };
    sink.out.write_all(&MAGIC)?;
    let fields_9 = state.extension_9();
    let fields_10 = state.extension_10();
    let fields_11 = state.extension_11();
    let fields_12 = state.extension_12();
    let fields_13 = state.extension_13();
    let fields_14 = state.extension_14();
    let version = match (&fields_9, state.extensions()) {
        (Some(_), _) if fields_14.is_some() => StateVersion::V14,
        (Some(_), _) if fields_13.is_some() => StateVersion::V13,
        (Some(_), _) if fields_12.is_some() => StateVersion::V12,
        (Some(_), _) if fields_11.is_some() => StateVersion::V11,
        (Some(_), _) if fields_10.is_some() => StateVersion::V10,
        (Some(_), _) => StateVersion::V9,
        (None, (None, _)) => StateVersion::V6,
        (None, (Some(_), None)) => StateVersion::V7,
        (None, (Some(_), Some(_))) => StateVersion::V8,
    };
    sink.out.write_all(&version.number().to_le_bytes())?;
    sink.out.write_all(&[machine.code()])?;

    let mut written = match (fields_9, state.extensions()) {
        (Some(fields_9), _) => postcard::serialize_with_flavor(&(state, fields_9), &mut sink),
        (None, (None, _)) => postcard::serialize_with_flavor(state, &mut sink),
        (None, (Some(durable), None)) => postcard::serialize_with_flavor(&(state, durable), &mut sink),
        (None, (Some(durable), Some(objects))) => {
            postcard::serialize_with_flavor(&(state, durable, objects), &mut sink)
        }
    };
    written = written.and_then(|()| sink.append(fields_10));
    written = written.and_then(|()| sink.append(fields_11));
    written = written.and_then(|()| sink.append(fields_12));
    written = written.and_then(|()| sink.append(fields_13));
    written = written.and_then(|()| sink.append(fields_14));

    if let Some(error) = sink.failed {
        return Err(error);
    }
    written.expect("postcard can serialize every state");
    sink.out.flush()
}

/// Canonical bytes of `state`.
pub(crate) fn encode<T: Stored>(machine: Machine, state: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_to(machine, state, &mut bytes).expect("writing to memory does not fail");
    bytes
}

/// Decodes all of `input` as a stream. The state's indexes are left empty.
pub(crate) fn decode_from<T: Stored>(machine: Machine, input: impl io::Read) -> Result<T, SnapshotError> {
    let mut source = Source { input: BufReader::with_capacity(BUFFER_BYTES, input), taken: Vec::new(), failed: None };
    let mut head = [0; HEAD_BYTES];
    source.input.read_exact(&mut head).map_err(|error| {
        let is_short = error.kind() == io::ErrorKind::UnexpectedEof;
        if is_short { SnapshotError::NoSnapshot } else { SnapshotError::Body { why: error.to_string() } }
    })?;
    if head[..4] != MAGIC {
        return Err(SnapshotError::NoSnapshot);
    }
    let version = u16::from_le_bytes([head[4], head[5]]);
    let newest = StateVersion::NEWEST.number();
    if !(SNAPSHOT_SINCE..=newest).contains(&version) {
        return Err(SnapshotError::Version { since: SNAPSHOT_SINCE, newest, found: version });
    }
    if head[6] != machine.code() {
        return Err(SnapshotError::Machine { expected: machine.code(), found: head[6] });
    }

    let body = |why: String| SnapshotError::Body { why };
    let mut decoder = postcard::Deserializer::from_flavor(&mut source);
    let decoded = match version {
        ..=6 => T::deserialize(&mut decoder),
        7 => Deserialize::deserialize(&mut decoder).map(|(state, durable)| T::extended(state, durable, None)),
        8 => Deserialize::deserialize(&mut decoder)
            .map(|(state, durable, objects)| T::extended(state, durable, Some(objects))),
        9.. => decode_appended(version, &mut decoder),
    };

    if let Some(error) = source.failed {
        return Err(body(error.to_string()));
    }
    let state = decoded.map_err(|error| body(error.to_string()))?;
    match io::copy(&mut source.input, &mut io::sink()) {
        Ok(0) => Ok(state),
        Ok(rest) => Err(body(format!("{rest} trailing bytes"))),
        Err(error) => Err(body(error.to_string())),
    }
}

/// Decodes a state of version 9, and then the fields of each later version up to `version`.
fn decode_appended<'de, T: Stored, F: de_flavors::Flavor<'de>>(
    version: u16,
    decoder: &mut postcard::Deserializer<'de, F>,
) -> postcard::Result<T> {
    let (state, fields_9) = Deserialize::deserialize(&mut *decoder)?;
    let mut state = T::extended_9(state, fields_9);
    if version >= 10 {
        state = state.extended_10(Deserialize::deserialize(&mut *decoder)?);
    }
    if version >= 11 {
        state = state.extended_11(Deserialize::deserialize(&mut *decoder)?);
    }
    if version >= 12 {
        state = state.extended_12(Deserialize::deserialize(&mut *decoder)?);
    }
    if version >= 13 {
        state = state.extended_13(Deserialize::deserialize(&mut *decoder)?);
    }
    if version >= 14 {
        state = state.extended_14(Deserialize::deserialize(&mut *decoder)?);
    }
    Ok(state)
}

/// SHA-256 over the canonical bytes of `state`.
pub(crate) fn hash<T: Stored>(machine: Machine, state: &T) -> StateHash {
    hash_written(|out| encode_to(machine, state, out)).expect("hashing does not fail")
}

/// SHA-256 over what `write` writes.
///
/// # Errors
/// Propagates the error of `write`.
pub fn hash_written(write: impl FnOnce(&mut dyn io::Write) -> io::Result<()>) -> io::Result<StateHash> {
    struct Hashing(Sha256);
    impl io::Write for Hashing {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.update(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut hashing = Hashing(Sha256::new());
    write(&mut hashing)?;
    Ok(hashing.0.finalize().into())
}

/// Postcard output adapter. Saves the I/O error, which postcard cannot carry.
struct Sink<W: io::Write> {
    out: BufWriter<W>,
    failed: Option<io::Error>,
}

impl<W: io::Write> Sink<W> {
    /// Writes the fields of a version, if the state has it.
    fn append(&mut self, fields: Option<impl Serialize>) -> postcard::Result<()> {
        fields.map_or(Ok(()), |fields| postcard::serialize_with_flavor(&fields, self))
    }
}

impl<W: io::Write> ser_flavors::Flavor for &mut Sink<W> {
    type Output = ();
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.out.write_all(bytes).map_err(|error| {
            self.failed = Some(error);
            postcard::Error::SerializeBufferFull
        })
    }
    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Postcard input adapter. Saves the I/O error, which postcard cannot carry.
struct Source<R: io::Read> {
    input: BufReader<R>,
    /// Scratch buffer for the last read.
    taken: Vec<u8>,
    failed: Option<io::Error>,
}

impl<R: io::Read> Source<R> {
    fn fail(&mut self, error: io::Error) -> postcard::Error {
        self.failed = Some(error);
        postcard::Error::DeserializeUnexpectedEnd
    }
}

impl<'de, R: io::Read + 'de> de_flavors::Flavor<'de> for &'de mut Source<R> {
    type Remainder = ();
    type Source = ();
    fn pop(&mut self) -> postcard::Result<u8> {
        match self.input.fill_buf().map(|held| held.first().copied()) {
            Ok(Some(byte)) => {
                self.input.consume(1);
                Ok(byte)
            }
            Ok(None) => Err(postcard::Error::DeserializeUnexpectedEnd),
            Err(error) => Err(self.fail(error)),
        }
    }
    /// Unsupported: the state cannot borrow from a stream.
    fn try_take_n(&mut self, _: usize) -> postcard::Result<&'de [u8]> {
        Err(postcard::Error::WontImplement)
    }
    fn try_take_n_temp<'a>(&'a mut self, count: usize) -> postcard::Result<&'a [u8]>
    where
        'de: 'a,
    {
        let Source { input, taken, .. } = &mut **self;
        taken.clear();
        // Grow with the bytes actually read, so that a corrupt length cannot force a huge allocation.
        match input.take(count as u64).read_to_end(taken) {
            Ok(read) if read == count => Ok(&self.taken),
            Ok(_) => Err(postcard::Error::DeserializeUnexpectedEnd),
            Err(error) => Err(self.fail(error)),
        }
    }
    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

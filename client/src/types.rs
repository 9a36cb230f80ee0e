//! Arguments and results of the public calls.

use bytes::Bytes;
use quarry_proto::v1;
use quarry_wire::{
    ids::{Incarnation, NodeId},
    key::Key,
    version::Version,
};

/// How a put takes effect on its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PutMode {
    /// Only if the key does not exist.
    #[default]
    Create,
    /// Whatever is there, if it is older.
    Replace,
    /// Only if the key is in this version, or absent for `None`.
    Compare(Option<Version>),
}

impl From<PutMode> for v1::PutMode {
    fn from(mode: PutMode) -> Self {
        use v1::put_mode::Kind;
        let (kind, expected) = match mode {
            PutMode::Create => (Kind::Create, None),
            PutMode::Replace => (Kind::Replace, None),
            PutMode::Compare(expected) => (Kind::Compare, expected),
        };
        Self { kind: kind.into(), expected: expected.map(Into::into) }
    }
}

/// One value to write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutItem {
    /// Its key.
    pub key: Key,
    /// The value.
    pub bytes: Bytes,
    /// How it takes effect.
    pub mode: PutMode,
}

impl PutItem {
    /// Writes a key that does not exist yet.
    pub fn create(key: Key, bytes: impl Into<Bytes>) -> Self {
        Self { key, bytes: bytes.into(), mode: PutMode::Create }
    }
    /// Writes a key whatever is there.
    pub fn replace(key: Key, bytes: impl Into<Bytes>) -> Self {
        Self { key, bytes: bytes.into(), mode: PutMode::Replace }
    }
}

/// A value that was read and passed every check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    /// Its bytes.
    pub bytes: Bytes,
    /// Which write it is.
    pub version: Version,
}

/// A value that was read into a buffer and passed every check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Got {
    /// Its bytes, at the start of the buffer.
    pub len: usize,
    /// Which write it is.
    pub version: Version,
}

/// What is known of a value without reading it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stat {
    /// Which write it is.
    pub version: Version,
    /// Its bytes.
    pub payload_bytes: u64,
    /// CRC-32C of its bytes.
    pub payload_crc: u32,
    /// Its copies, at least one; each is there by its holder's signed word.
    pub copies: Vec<CopyStat>,
}

/// Where a copy is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyStat {
    /// Its holder.
    pub node: NodeId,
    /// Which region of the holder, counted from 0.
    pub region: u32,
    /// The region's life: it is raised when the region's contents were lost.
    pub incarnation: Incarnation,
    /// Where its frame begins in the region, in bytes.
    pub offset: u64,
}

/// An entry of a list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// The key.
    pub key: Key,
    /// The version that was current.
    pub version: Version,
    /// Bytes of its value.
    pub payload_bytes: u64,
    /// CRC-32C of its value.
    pub payload_crc: u32,
    /// How many copies there are.
    pub copies: u32,
}

/// Some keys in order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The entries, by the order of their keys' bytes.
    pub entries: Vec<Listed>,
    /// Where the next page begins, if there is one: behind this key.
    pub after: Option<Key>,
}

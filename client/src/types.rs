//! Arguments and results of the public calls.

use bytes::Bytes;
use quarry_proto::v1;
use quarry_wire::{
    ids::{Incarnation, NodeId},
    key::Key,
    version::Version,
};
use std::time::Duration;

/// How a put takes effect on its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PutMode {
    /// Only if the key does not exist.
    #[default]
    Create,
    /// Overwrites any older version.
    Replace,
    /// Only if the key is at this version, or is absent for `None`.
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
    /// The key.
    pub key: Key,
    /// The value.
    pub bytes: Bytes,
    /// The condition for the write.
    pub mode: PutMode,
}

impl PutItem {
    /// Writes a key that does not exist yet.
    pub fn create(key: Key, bytes: impl Into<Bytes>) -> Self {
        Self { key, bytes: bytes.into(), mode: PutMode::Create }
    }
    /// Writes a key, overwriting any existing value.
    pub fn replace(key: Key, bytes: impl Into<Bytes>) -> Self {
        Self { key, bytes: bytes.into(), mode: PutMode::Replace }
    }
}

/// A verified value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    /// The payload.
    pub bytes: Bytes,
    /// The version of the value.
    pub version: Version,
}

/// A verified value in the caller's buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Got {
    /// The length of the payload, which starts at offset 0 of the buffer.
    pub len: usize,
    /// The version of the value.
    pub version: Version,
}

/// The metadata of a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stat {
    /// The version of the value.
    pub version: Version,
    /// The payload size in bytes.
    pub payload_bytes: u64,
    /// The CRC-32C of the payload.
    pub payload_crc: u32,
    /// The copies in memory, each verified against its holder's signature. A cache value has at least one. A durable
    /// value may have none, and the other fields are then unsigned; [`Status`] lists its journaled copies.
    pub copies: Vec<CopyStat>,
}

/// The location of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyStat {
    /// The holder.
    pub node: NodeId,
    /// The zero-based index of the holder's region.
    pub region: u32,
    /// The incarnation of the region, which increases whenever the region loses its contents.
    pub incarnation: Incarnation,
    /// The byte offset of the frame in the region.
    pub offset: u64,
}

/// Whether an existing value can be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Availability {
    /// A holder has it in memory or in its journal.
    Present,
    /// A holder is copying it from its journal into memory. It can be read meanwhile.
    Loading,
    /// Every holder is silent, dead or still recovering. A get waits for one until its deadline.
    Waiting,
    /// No node holds a copy. The key keeps its version until it is deleted or replaced.
    Lost,
}

/// The availability and the holders of a value, as its shard reports them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Status {
    /// Whether the value can be read. A cache value is present as long as it exists.
    pub availability: Availability,
    /// The version of the value.
    pub version: Version,
    /// The payload size in bytes.
    pub payload_bytes: u64,
    /// The CRC-32C of the payload.
    pub payload_crc: u32,
    /// The number of copies that repair maintains.
    pub copies_wanted: u8,
    /// The copies in journals; empty for a cache value.
    pub journaled: Vec<JournaledCopy>,
    /// The nodes that have a copy in memory.
    pub resident: Vec<NodeId>,
    /// The time until the value is removed, if it was put with a [TTL](crate::PutOptions::ttl).
    pub hold_left: Option<Duration>,
}

/// A copy in a data node's journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct JournaledCopy {
    /// The holder.
    pub node: NodeId,
    /// Whether the holder responds and has confirmed the copy since its last restart.
    pub available: bool,
}

/// An entry of a list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// The key.
    pub key: Key,
    /// The version that was current.
    pub version: Version,
    /// The payload size in bytes.
    pub payload_bytes: u64,
    /// The CRC-32C of the payload.
    pub payload_crc: u32,
    /// The number of copies.
    pub copies: u32,
}

/// One page of a key listing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The entries, sorted by key in byte order.
    pub entries: Vec<Listed>,
    /// The `after` argument for the next page, or `None` on the last page.
    pub after: Option<Key>,
}

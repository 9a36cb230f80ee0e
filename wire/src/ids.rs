//! Identifiers of clusters, nodes, namespaces, regions, extents, grants and slots.
//!
//! Sequence numbers compare as (generation, number), because restoring a backup rewinds the counters.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $shown:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($shown, "{}"), self.0)
            }
        }
    };
}

/// The random id of a cluster. Restores preserve it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ClusterUuid(pub [u8; 16]);

impl fmt::Display for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}
impl fmt::Debug for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterUuid({self})")
    }
}
impl std::str::FromStr for ClusterUuid {
    type Err = hex::FromHexError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; 16];
        hex::decode_to_slice(text, &mut bytes)?;
        Ok(Self(bytes))
    }
}

number! {
    /// Incremented by each restore or recovery. A new generation invalidates all data node memory.
    Generation(u32), "gen-"
}
number! {
    /// Identifies a meta node or data node. Never reused.
    NodeId(u64), "node-"
}
number! {
    /// Identifies a namespace. Never reused.
    NamespaceId(u32), "ns-"
}
number! {
    /// A Raft group that owns the keys hashing to it. Group 0 is the directory, shards count from 1.
    ShardId(u32), "shard-"
}
number! {
    /// The zero-based index of a region within its node.
    RegionIndex(u32), "region-"
}
number! {
    /// The index of an extent within its region.
    ExtentIndex(u32), "extent-"
}
number! {
    /// The zero-based index of a slot within its slab.
    SlotIndex(u32), "slot-"
}
number! {
    /// Counts the registrations of a region within one incarnation. A read key is valid in one epoch only.
    RegionEpoch(u64), "epoch-"
}
number! {
    /// The serial number of a certificate, assigned by the root. Never reused.
    CertificateSerial(u64), "cert-"
}

/// A sequence number qualified by its generation. Compares by generation first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Ordinal {
    /// The generation in which the number was assigned.
    pub generation: Generation,
    /// Increases within a generation.
    pub number: u64,
}

impl fmt::Display for Ordinal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation.0, self.number)
    }
}

macro_rules! ordinal {
    ($(#[$doc:meta])* $name:ident, $shown:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        pub struct $name(pub Ordinal);
        impl $name {
            /// Creates the value from its parts.
            #[must_use]
            pub const fn new(generation: Generation, number: u64) -> Self {
                Self(Ordinal { generation, number })
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($shown, "{}"), self.0)
            }
        }
    };
}

ordinal! {
    /// Identifies one lifetime of a region's contents. The directory increments it when the contents are lost: on a
    /// restart, a declared death or a new generation.
    Incarnation, "inc-"
}
ordinal! {
    /// Increases each time an extent is lent.
    LendNumber, "lend-"
}
ordinal! {
    /// A pin's sequence number within its shard. Never reused.
    PinId, "pin-"
}
ordinal! {
    /// Position in the directory's feed of changes.
    FeedNumber, "feed-"
}

/// One span of a data node's memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct RegionId {
    /// The node that owns the region.
    pub node: NodeId,
    /// The region's index within the node.
    pub index: RegionIndex,
}

impl fmt::Display for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.index)
    }
}

/// Part of a region that is lent to one shard at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ExtentId {
    /// The region that contains the extent.
    pub region: RegionId,
    /// The extent's index within the region.
    pub index: ExtentIndex,
}

impl fmt::Display for ExtentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.region, self.index)
    }
}

/// Identifies a grant by its shard and sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct GrantId {
    /// The shard that issued the grant.
    pub shard: ShardId,
    /// Monotonic per shard.
    pub sequence: Ordinal,
}

impl fmt::Display for GrantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/grant-{}", self.shard, self.sequence)
    }
}

/// A fencing token, ordered by (generation, lend number, sequence). Of two overlapping grants, the later one has the
/// higher token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Token {
    /// The extent's lend number.
    pub lend: LendNumber,
    /// The grant's sequence number in the shard that held the extent.
    pub sequence: u64,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "token-{}.{}", self.lend.0, self.sequence)
    }
}

/// Identifies a writer. Generated once per client connection from 8 random bytes and an 8-byte *owner*: a hash of the
/// client's cluster and name, or zero without TLS.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct WriterId(pub [u8; 16]);

impl WriterId {
    /// The reserved writer of move grants, under which holders copy within their own memory. A client cannot get this
    /// id: with mTLS it would need a name that hashes to this owner, and without mTLS its owner is zero.
    pub const HOLDERS: Self = Self(*b"quarry\0\0holders\0");

    /// A writer without an authenticated identity; `random` must come from the operating system's generator.
    #[must_use]
    pub fn anonymous(random: [u8; 8]) -> Self {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&random);
        Self(id)
    }

    /// Creates a writer id for the identity whose hash is `owner`.
    #[must_use]
    pub fn owned_by(random: [u8; 8], owner: [u8; 8]) -> Self {
        let mut id = Self::anonymous(random);
        id.0[8..].copy_from_slice(&owner);
        id
    }

    /// The hash of the owning identity.
    #[must_use]
    pub fn owner(self) -> [u8; 8] {
        let mut owner = [0; 8];
        owner.copy_from_slice(&self.0[8..]);
        owner
    }
}
impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}
impl fmt::Debug for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WriterId({self})")
    }
}

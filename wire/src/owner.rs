//! Encodes the owner record: a small file that binds a data folder to one node of one cluster.
//!
//! The *data folder* is where a meta node or data node keeps its files (`node.data_dir`). A node writes the record at
//! its first start, and checks it at every later one. It thus refuses another node's files, or a format that it cannot
//! read.
//!
//! ```text
//! record = magic ‖ storage version (4) ‖ cluster UUID (16) ‖ node (8) ‖ CRC-32C of all before (4)
//! ```
//! Meta and data nodes have different magics and number their storage versions independently.

use crate::ids::{ClusterUuid, NodeId};

/// The magic of a meta node's record.
pub const META_MAGIC: &[u8] = b"QUARRYMN";
/// The magic of a data node's record.
pub const DATA_MAGIC: &[u8] = b"QRYD";
const BYTES_AFTER_MAGIC: usize = 4 + 16 + 8 + 4;

/// The contents of an owner record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The format of the folder's files.
    pub storage_version: u32,
    /// The cluster that the folder belongs to.
    pub cluster: ClusterUuid,
    /// The node that the folder belongs to.
    pub node: NodeId,
}

/// Why bytes are not an owner record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OwnerError {
    /// The record is truncated or too long.
    #[error("the owner record does not have {expected} bytes")]
    Length {
        /// The length of a record with this magic.
        expected: usize,
    },
    /// The record begins with other bytes.
    #[error("the owner record has another magic")]
    Magic,
    /// The record is damaged.
    #[error("the owner record has a wrong checksum")]
    Checksum,
}

impl Owner {
    /// The record's bytes.
    #[must_use]
    pub fn encode(&self, magic: &[u8]) -> Vec<u8> {
        let mut bytes = magic.to_vec();
        bytes.extend(self.storage_version.to_le_bytes());
        bytes.extend(self.cluster.0);
        bytes.extend(self.node.0.to_le_bytes());
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes a record of any storage version.
    ///
    /// # Errors
    /// The first [`OwnerError`] that applies, in the order of the variants.
    pub fn decode(magic: &[u8], bytes: &[u8]) -> Result<Self, OwnerError> {
        let expected = magic.len() + BYTES_AFTER_MAGIC;
        if bytes.len() != expected {
            return Err(OwnerError::Length { expected });
        }
        let (body, crc) = bytes.split_at(expected - 4);
        let fields = body.strip_prefix(magic).ok_or(OwnerError::Magic)?;
        if crc != crc32c::crc32c(body).to_le_bytes() {
            return Err(OwnerError::Checksum);
        }
        Ok(Self {
            storage_version: u32::from_le_bytes(fields[..4].try_into().expect("the range has 4 bytes")),
            cluster: ClusterUuid(fields[4..20].try_into().expect("the range has 16 bytes")),
            node: NodeId(u64::from_le_bytes(fields[20..].try_into().expect("the range has 8 bytes"))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_record_keep_their_released_bytes() {
        let owner = Owner { storage_version: 1, cluster: ClusterUuid([7; 16]), node: NodeId(11) };
        let records = [
            (META_MAGIC, "5155415252594d4e01000000070707070707070707070707070707070b000000000000004c56aced"),
            (DATA_MAGIC, "5152594401000000070707070707070707070707070707070b0000000000000021c8699b"),
        ];
        for (magic, released) in records {
            let bytes = owner.encode(magic);
            assert_eq!(hex::encode(&bytes), released);
            assert_eq!(Owner::decode(magic, &bytes), Ok(owner));
        }
    }
}

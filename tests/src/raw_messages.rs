//! The messages and frames of a raw writer, which performs each protocol step itself: grant, arm, write, commit.
//!
//! This module sends nothing and verifies no signature.

use bytes::Bytes;
use quarry_fabric::{FabricAddress, FabricError};
use quarry_proto::v1;
use quarry_wire::{
    frame::{FrameHeader, FrameKind},
    grant::Grant,
    ids::{NamespaceId, NodeId, WriterId},
    key::Key,
    version::{HybridClock, Version},
};
use std::time::Duration;

/// Builds the messages of one writer to one shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Messages {
    /// The writer id sent in requests.
    pub(crate) writer: WriterId,
    /// The shard of all keys.
    pub(crate) shard: u32,
}

/// Parameters of a grant request.
#[derive(Clone, Debug)]
pub struct GrantParams {
    /// The namespace of the slab.
    pub namespace: NamespaceId,
    /// Slot size in bytes, including the frame header.
    pub slot_size: u32,
    /// Number of slots.
    pub slots: u32,
    /// Lifetime of the grant. Zero requests the maximum.
    pub ttl: Duration,
    /// Nodes that must not become holders.
    pub avoid: Vec<NodeId>,
}

/// A grant in decoded and signed form.
#[derive(Clone, Debug)]
pub struct Granted {
    /// The decoded grant. Its signature is not verified.
    pub grant: Grant,
    /// The signed bytes to pass to Arm.
    pub bytes: Bytes,
}

/// The write target that a holder returns from Arm.
#[derive(Clone, Debug)]
pub struct Armed {
    /// Address of the writer's lane.
    pub lane: FabricAddress,
    /// Write key of the slab.
    pub key: u64,
    /// Remote address of slot 0.
    pub base: u64,
}

/// A frame, ready to be written, and the entry that commits it.
#[derive(Clone, Debug)]
pub struct Framed {
    /// Header and payload.
    pub bytes: Vec<u8>,
    /// The entry to pass to Commit.
    pub entry: v1::CommitEntry,
    /// Version of the value.
    pub version: Version,
}

impl Messages {
    /// The writer id as requests carry it.
    fn writer_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(&self.writer.0)
    }

    /// The directory's feed position and the shard's log time in `description`.
    pub(crate) fn position(&self, description: &v1::DescribeReply) -> (Option<v1::Ordinal>, u64) {
        let seen = description.changes.as_ref().and_then(|changes| changes.at);
        let shard = description.groups.iter().find(|group| group.group == self.shard);
        (seen, shard.map_or(0, |group| group.applied_ms))
    }

    /// A grant request. The shard must have reached the feed position `seen`.
    pub(crate) fn grant(
        &self,
        params: &GrantParams,
        request: v1::RequestId,
        seen: Option<v1::Ordinal>,
    ) -> v1::GrantRequest {
        v1::GrantRequest {
            shard: self.shard,
            request: Some(request),
            writer: self.writer_bytes(),
            namespace: params.namespace.0,
            slot_size: params.slot_size,
            slots: params.slots,
            ttl_ms: milliseconds(params.ttl),
            avoid: params.avoid.iter().map(|node| node.0).collect(),
            seen,
            ..Default::default()
        }
    }

    /// The request that arms a grant at any of its holders.
    pub(crate) fn arm(&self, granted: &Granted) -> v1::ArmRequest {
        v1::ArmRequest { grant: granted.bytes.clone(), writer: self.writer_bytes(), rails: Vec::new() }
    }

    /// The frame of a value for `slot`, with the version of `clock`.
    ///
    /// # Panics
    /// If the key is invalid.
    pub(crate) fn frame(&self, clock: HybridClock, grant: &Grant, slot: u32, key: &str, payload: &[u8]) -> Framed {
        let version = Version { clock, writer: self.writer };
        let header = FrameHeader {
            namespace: grant.namespace,
            key: Key::new(key).expect("the key is valid"),
            version,
            kind: FrameKind::Value,
            payload_bytes: payload.len() as u64,
            payload_crc: crc32c::crc32c(payload),
        };
        let mut bytes = vec![0; header.bytes()];
        header.write_to(&mut bytes);
        bytes.extend_from_slice(payload);
        let entry = v1::CommitEntry {
            slot,
            key: Bytes::copy_from_slice(key.as_bytes()),
            clock: version.clock.0,
            kind: v1::FrameKind::Value.into(),
            payload_bytes: header.payload_bytes,
            payload_crc: header.payload_crc,
            mode: None,
        };
        Framed { bytes, entry, version }
    }

    /// The request that commits `entries`, which were written to the holders in `written`.
    pub(crate) fn commit(
        &self,
        grant: &Grant,
        written: impl IntoIterator<Item = NodeId>,
        entries: Vec<v1::CommitEntry>,
    ) -> v1::CommitRequest {
        let written = written.into_iter().map(|node| node.0).collect();
        v1::CommitRequest {
            grant: Some(grant.id.into()),
            writer: self.writer_bytes(),
            written,
            entries,
            patience_ms: 0,
        }
    }

    /// A resolve request. A zero `lease` requests none.
    pub(crate) fn resolve(
        &self,
        namespace: NamespaceId,
        keys: Vec<Bytes>,
        lease: Duration,
        seen: Option<v1::Ordinal>,
    ) -> v1::ResolveRequest {
        let lease_ms = milliseconds(lease);
        v1::ResolveRequest { shard: self.shard, namespace: namespace.0, keys, lease_ms, stale: false, seen }
    }

    /// The request that deletes `keys` unconditionally.
    pub(crate) fn delete(&self, namespace: NamespaceId, keys: &[Bytes], request: v1::RequestId) -> v1::DeleteRequest {
        let items = keys.iter().map(|key| v1::DeleteItem { key: key.clone(), expected: None }).collect();
        v1::DeleteRequest { shard: self.shard, request: Some(request), namespace: namespace.0, items }
    }
}

impl TryFrom<v1::ArmReply> for Armed {
    type Error = FabricError;

    fn try_from(reply: v1::ArmReply) -> Result<Self, FabricError> {
        Ok(Self { lane: FabricAddress::from_bytes(&reply.lane_address)?, key: reply.write_key, base: reply.base })
    }
}

fn milliseconds(span: Duration) -> u32 {
    u32::try_from(span.as_millis()).unwrap_or(u32::MAX)
}

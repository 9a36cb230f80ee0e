//! The leader's jobs for the disk tier of one shard.
//!
//! `disks` has the shard follow what the nodes report. `spills` writes values to disk, `loads` brings them back, and
//! `moves` empties the disk of a retiring node.
//!
//! Eviction and puts never wait for any of them, so a bad disk costs only hits.

mod disks;
mod loads;
mod moves;
mod spills;

use crate::{
    config::MetaConfig,
    datanodes::{holders::Holders, liveness::NodeLiveness},
    groups::Groups,
    shard::HostedShard,
};
use bytes::Bytes;
use quarry_proto::v1;
use quarry_wire::frame::FrameHeader;
use std::sync::Arc;

/// The position that a data node returns for a frame that it has not written.
const NOT_WRITTEN: u64 = u64::MAX;

pub(crate) struct TierJobs {
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
    holders: Arc<Holders>,
    index: usize,
}

impl TierJobs {
    pub(crate) fn new(
        config: &Arc<MetaConfig>,
        groups: &Arc<Groups>,
        liveness: &Arc<NodeLiveness>,
        holders: &Arc<Holders>,
        index: usize,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            groups: Arc::clone(groups),
            liveness: Arc::clone(liveness),
            holders: Arc::clone(holders),
            index,
        }
    }

    fn shard(&self) -> &HostedShard {
        &self.groups.shards[self.index]
    }
}

/// Names a frame to a data node, without its slot and its source.
fn frame(header: &FrameHeader) -> v1::MovedCopy {
    v1::MovedCopy {
        key: Bytes::copy_from_slice(header.key.as_bytes()),
        version: Some(header.version.into()),
        kind: v1::FrameKind::from(header.kind).into(),
        payload_bytes: header.payload_bytes,
        payload_crc: header.payload_crc,
        ..Default::default()
    }
}

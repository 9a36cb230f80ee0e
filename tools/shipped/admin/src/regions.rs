//! Lists regions, and rotates read keys and signing keys.
//!
//! The list comes from the most up-to-date meta node. A rotation goes to the data node, which replies once the old key
//! is invalid and the directory has recorded the new one.

use crate::{CallError, DIRECTORY, call, lag, members};
use quarry_fabric::FabricAddress;
use quarry_proto::{records, rpc, v1};
use quarry_tools_common::exit::Format;
use quarry_trust::{Expect, Trust};
use quarry_wire::{
    ids::{FeedNumber, NodeId},
    region::RegionRecord,
};
use std::{str::FromStr, time::Duration};

/// A region, or all regions of a data node: `101/0`, `101`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Regions {
    /// The data node.
    pub node: u64,
    /// The region's index, or `None` for all regions.
    pub index: Option<u32>,
}

impl FromStr for Regions {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let error = || format!("expected NODE or NODE/REGION, such as 101 or 101/0, found {text:?}");
        let (node, index) = match text.split_once('/') {
            Some((node, index)) => (node, Some(index.parse().map_err(|_| error())?)),
            None => (text, None),
        };
        Ok(Self { node: node.parse().map_err(|_| error())?, index })
    }
}

/// A meta node's view of the regions and their data nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Known {
    /// The latest region records, by node and index.
    pub records: Vec<RegionRecord>,
    /// The data nodes.
    pub nodes: Vec<v1::DataNodeInfo>,
    /// Whether the records came without their read keys, because the caller may not read everything.
    pub are_keys_withheld: bool,
}

impl Known {
    /// Decodes the region records. Signatures are not verified, because no data is read through these records.
    #[must_use]
    pub fn of(changes: v1::Changes) -> Self {
        let mut records = records::unverified(&changes.records, &changes.keyless_records);
        records.sort_by_key(|record| record.region);
        Self { records, nodes: changes.data_nodes, are_keys_withheld: !changes.keyless_records.is_empty() }
    }

    /// A data node by its number.
    #[must_use]
    pub fn node(&self, node: u64) -> Option<&v1::DataNodeInfo> {
        self.nodes.iter().find(|it| it.node == node)
    }

    /// The record of a data node's first region.
    #[must_use]
    pub fn first_record(&self, node: NodeId) -> Option<&RegionRecord> {
        self.records.iter().find(|record| record.region.node == node)
    }

    /// Whether the directory considers `node` alive.
    #[must_use]
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.node(node.0).is_some_and(|it| it.alive)
    }
}

/// Formats the address of a region's read endpoint.
#[must_use]
pub fn reader_address(record: &RegionRecord) -> String {
    let address = FabricAddress::from_bytes(record.address.as_bytes());
    address.map_or_else(|_| hex::encode(record.address.as_bytes()), |address| address.to_string())
}

/// Explains the mistake if the data node at `address` has a region that only its own host can reach.
#[must_use]
pub fn loopback_warning(address: &str, record: &RegionRecord) -> Option<String> {
    let bind = FabricAddress::from_bytes(record.address.as_bytes()).ok()?.ip()?;
    let problem = quarry_cluster::loopback_warning(address, bind)?;
    Some(format!("on data node {}, {problem}", record.region.node.0))
}

/// Fetches the regions from the most up-to-date meta node.
///
/// # Errors
/// The last [`CallError`] if none answered.
pub async fn known(trust: &Trust, metas: &[String], deadline: Duration) -> Result<Known, CallError> {
    newest(trust, metas, deadline).await.map(Known::of)
}

/// Fetches the directory's state from its leader. Without one, it warns and returns the [`newest`] state.
///
/// # Errors
/// The last [`CallError`] if no meta node answered.
pub async fn current(
    trust: &Trust,
    metas: &[String],
    deadline: Duration,
    format: Format,
) -> Result<v1::Changes, CallError> {
    let call = rpc::describe(&v1::DescribeRequest { seen: None }).demanding_majority();
    let confirmed = members::call_directory_leader(trust, metas, call, deadline);
    match confirmed.await {
        Ok(reply) => Ok(reply.changes.unwrap_or_default()),
        Err(_) => {
            let changes = newest(trust, metas, deadline).await?;
            lag::warn(&[DIRECTORY], format);
            Ok(changes)
        }
    }
}

/// Fetches the directory's state from all meta nodes concurrently and returns the newest.
///
/// # Errors
/// The last [`CallError`] if none answered.
pub async fn newest(trust: &Trust, metas: &[String], deadline: Duration) -> Result<v1::Changes, CallError> {
    let describe = |address: &String| {
        let trust = trust.clone();
        let address = address.clone();
        tokio::spawn(async move {
            call(&trust, Expect::META, &address, rpc::describe(&v1::DescribeRequest { seen: None }), deadline).await
        })
    };
    let mut last = CallError::Address { address: String::new() };
    let mut answers = Vec::new();
    // Collect first, so that all calls are in flight before any is awaited.
    for task in metas.iter().map(describe).collect::<Vec<_>>() {
        match task.await.expect("the describe task does not panic") {
            Ok(reply) => answers.push(reply),
            Err(error) => last = error,
        }
    }
    if answers.is_empty() { Err(last) } else { Ok(furthest(answers)) }
}

fn furthest(answers: Vec<v1::DescribeReply>) -> v1::Changes {
    let changes = answers.into_iter().filter_map(|reply| reply.changes);
    changes.max_by_key(|changes| changes.at.map(FeedNumber::from)).unwrap_or_default()
}

/// Rotates the read keys of one or all regions of a data node. On return the old keys are invalid.
///
/// # Errors
/// [`CallError`]. After [`Indeterminate`](quarry_proto::refusal::Refusal::Indeterminate) the node keeps retrying.
pub async fn rotate(
    trust: &Trust,
    node: u64,
    address: &str,
    region: Option<u32>,
    why: &str,
    deadline: Duration,
) -> Result<v1::RotateRegionReply, CallError> {
    call(
        trust,
        Expect::data_node(NodeId(node)),
        address,
        rpc::rotate_region(&v1::RotateRegionRequest { region, why: why.to_owned() }),
        deadline,
    )
    .await
}

/// Switches a data node to the signing key now in its key file. On return no read depends on its older keys.
///
/// # Errors
/// [`CallError`]. Repeat the call after [`Indeterminate`](quarry_proto::refusal::Refusal::Indeterminate).
pub async fn rotate_key(
    trust: &Trust,
    node: u64,
    address: &str,
    why: &str,
    deadline: Duration,
) -> Result<v1::RotateKeyReply, CallError> {
    call(
        trust,
        Expect::data_node(NodeId(node)),
        address,
        rpc::rotate_key(&v1::RotateKeyRequest { why: why.to_owned() }),
        deadline,
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_named_by_node_and_index() {
        assert_eq!("101".parse(), Ok(Regions { node: 101, index: None }));
        assert_eq!("101/3".parse(), Ok(Regions { node: 101, index: Some(3) }));
        for invalid in ["", "/", "101/", "/1", "a", "101/1/2", "-1", "101/-1"] {
            assert!(invalid.parse::<Regions>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn the_newest_reply_is_used() {
        let reply = |number, node| v1::DescribeReply {
            changes: Some(v1::Changes {
                at: Some(v1::Ordinal { generation: 1, number }),
                data_nodes: vec![v1::DataNodeInfo { node, alive: true, ..Default::default() }],
                ..Default::default()
            }),
            ..Default::default()
        };
        let answers = vec![reply(3, 101), reply(5, 102), reply(4, 103), v1::DescribeReply::default()];
        let known = Known::of(furthest(answers));
        assert!(known.is_alive(NodeId(102)) && known.node(101).is_none());
        assert_eq!(Known::of(furthest(Vec::new())), Known::default());
    }
}

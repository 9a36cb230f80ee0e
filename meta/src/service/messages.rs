//! Converts replicated state to the protocol messages that several replies contain.

use crate::groups::Groups;
use quarry_meta_state::{Directory, Shard, directory};
use quarry_proto::v1;
use quarry_wire::{
    certificate::Role,
    ids::{FeedNumber, NodeId},
    units::millis,
};
use std::{collections::BTreeSet, time::Duration};

/// The changes in the local directory replica after `seen`, if any.
pub(crate) fn changes_since(groups: &Groups, seen: Option<v1::Ordinal>) -> Option<v1::Changes> {
    let seen = seen.map(FeedNumber::from).unwrap_or_default();
    groups.directory.read(|directory| {
        if directory.feed_position() > seen { Some(changes(directory, &directory.changes_since(seen))) } else { None }
    })
}

/// The leader and the locally applied log time of each group.
pub(crate) fn group_infos(groups: &Groups) -> Vec<v1::GroupInfo> {
    let info = |status: quarry_raft::GroupStatus, applied_ms: u64| {
        let (leader, address) = status.leader.map_or_else(|| (0, String::new()), |(node, addr)| (node.0, addr));
        v1::GroupInfo { group: status.group.0, leader, address, applied_ms }
    };
    let first = info(groups.directory.group.status(), groups.directory.read(Directory::log_time).0);
    let shards =
        groups.shards.iter().map(|shard| info(shard.hosted.group.status(), shard.hosted.read(Shard::log_time).0));
    std::iter::once(first).chain(shards).collect()
}

/// The members of the directory's group according to the local replica.
pub(crate) fn metas(groups: &Groups) -> Vec<v1::MetaInfo> {
    let members = groups.directory.group.status().members;
    members.into_iter().map(|(node, it)| v1::MetaInfo { node: node.0, address: it.addr }).collect()
}

fn changes(directory: &Directory, changes: &directory::Changes) -> v1::Changes {
    let touched: BTreeSet<NodeId> = (changes.nodes.iter().map(|node| node.id))
        .chain(changes.regions.iter().map(|region| region.region.node))
        .collect();
    v1::Changes {
        at: Some(changes.at.into()),
        certificates: changes.certificates.iter().map(|it| it.encode().into()).collect(),
        records: changes.records.iter().map(|it| it.encode().into()).collect(),
        keyless_records: Vec::new(),
        namespaces: changes.namespaces.iter().map(namespace).collect(),
        deleted_namespaces: changes.deleted_namespaces.iter().map(|id| id.0).collect(),
        revocations: changes.revocations.as_ref().map(|it| it.encode().into()).unwrap_or_default(),
        data_nodes: touched.into_iter().filter_map(|node| data_node(directory, node)).collect(),
        retired: changes.retired.iter().map(|node| node.0).collect(),
        metas: (changes.nodes.iter())
            .filter(|it| directory.is_certified(it.id, Role::Meta) && !directory.is_retired(it.id))
            .map(|it| v1::MetaInfo { node: it.id.0, address: it.address.clone() })
            .collect(),
    }
}

pub(crate) fn namespace(it: &directory::Namespace) -> v1::Namespace {
    v1::Namespace {
        id: it.id.0,
        name: it.name.clone(),
        class: v1::Class::from(it.policy.slab_class()).into(),
        is_memory: it.policy.is_memory(),
        copies: it.policy.copies.into(),
        least: it.policy.least.into(),
        quota_bytes: it.policy.quota_bytes.unwrap_or(0),
    }
}

/// Describes an announced data node, even if its certificate has been revoked.
pub(crate) fn data_node(directory: &Directory, node: NodeId) -> Option<v1::DataNodeInfo> {
    let announced = directory.node(node)?;
    let certified = directory.is_certified(node, Role::DataNode);
    if !certified && !directory.was_certified(node, Role::DataNode) {
        return None;
    }
    Some(v1::DataNodeInfo {
        node: node.0,
        address: announced.address.clone(),
        alive: certified && directory.regions_of(node).any(|region| region.state.up),
        revoked: !certified,
        host: announced.labels.host.clone(),
        zone: announced.labels.zone.clone(),
    })
}

/// A duration in milliseconds, saturating at `u32::MAX`.
pub(crate) fn millis_u32(span: Duration) -> u32 {
    u32::try_from(millis(span)).unwrap_or(u32::MAX)
}

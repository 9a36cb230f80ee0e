//! Collects what each namespace occupies and gets from the cache, for `Status` and for the metrics.

use crate::{
    groups::Groups,
    metrics::{namespace_series::NamespaceSeries, namespaces::Labelled},
    shard::HostedShard,
};
use quarry_meta_state::{directory::Namespace, shard::Footprints};
use quarry_proto::v1;
use quarry_wire::ids::NamespaceId;
use std::collections::BTreeMap;

/// The footprints in all shards, so that one node's reply describes the cluster, even without a leader.
pub(crate) fn footprints(groups: &Groups) -> Vec<v1::Footprint> {
    footprints_in(groups, groups.shards.iter()).into_values().collect()
}

/// The counts of every namespace that has any on this node.
pub(crate) fn counts(groups: &Groups) -> Vec<v1::NamespaceUse> {
    series(groups).meters.into_iter().filter_map(Labelled::into_counts).collect()
}

/// The figures of the shards that this node leads, which add up over all nodes. Drops the meters of deleted namespaces.
pub(crate) fn series(groups: &Groups) -> NamespaceSeries {
    let namespaces = &groups.shards.first().expect("a cluster has a shard").namespaces;
    groups.directory.read(|directory| namespaces.forget(|id| directory.deleted_namespace(id).is_some()));
    let footprints = footprints_in(groups, groups.shards.iter().filter(|shard| shard.hosted.leads().is_ok()));
    NamespaceSeries { meters: namespaces.labelled(&footprints) }
}

fn footprints_in<'a>(
    groups: &Groups,
    shards: impl Iterator<Item = &'a HostedShard>,
) -> BTreeMap<NamespaceId, v1::Footprint> {
    let mut all = Footprints::default();
    for shard in shards {
        shard.hosted.read(|state| all.add_shard(state));
    }
    groups.directory.read(|directory| directory.namespaces().map(|it| (it.id, message(it, &all))).collect())
}

fn message(namespace: &Namespace, all: &Footprints) -> v1::Footprint {
    let own = all.of(namespace.id);
    v1::Footprint {
        name: namespace.name.clone(),
        memory_bytes: own.memory_bytes,
        held_by_pins_bytes: own.held_by_pins_bytes,
        journal_bytes: own.journal_bytes,
        unuploaded_bytes: own.unuploaded_bytes,
        disk_tier_bytes: own.disk_tier_bytes,
        metadata_bytes: own.metadata_bytes,
        open_uploads: own.open_uploads,
        open_upload_bytes: own.open_upload_bytes,
    }
}

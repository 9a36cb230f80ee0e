//! The feed: the ordered stream of directory changes that shards follow.
//!
//! Every change has a unique number, and every directory item stores the number of its last change. A slice holds the
//! current state of the items that changed after a position, in that order. The feed therefore never outgrows the
//! directory and needs no truncation. A new generation renumbers all items, so a shard of an older generation receives
//! everything again.
//!
//! A shard may miss intermediate states, which the current state supersedes. It cannot miss a lending, because a
//! lending ends only when the shard returns the extent.

use super::{Directory, Removal, index::FeedIndex, labels::Labels, namespaces::Namespace, nodes::Standing};
use quarry_wire::{
    certificate::{Certificate, Revocations, Role},
    ids::{
        CertificateSerial, ExtentId, FeedNumber, Generation, Incarnation, LendNumber, NamespaceId, NodeId, RegionId,
        ShardId,
    },
    region::RegionRecord,
    signed::Signed,
};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// Maximum entries per slice, chosen so that a slice with the longest names fits in one Raft entry.
pub const FEED_SLICE_ENTRIES_MAX: usize = 256;

/// Changes between two positions of the feed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeedSlice {
    /// Start position, exclusive.
    pub from: FeedNumber,
    /// The changes in ascending order.
    pub entries: Vec<FeedEntry>,
    /// End position, inclusive.
    pub to: FeedNumber,
}

/// One change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeedEntry {
    /// Position in the feed.
    pub number: FeedNumber,
    /// The item's new state.
    pub change: FeedChange,
}

/// The new state of a directory item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FeedChange {
    /// The generation in the entry's number began, invalidating all memory.
    NewGeneration,
    /// This namespace exists.
    Namespace(Namespace),
    /// A region's current state. Data of earlier incarnations is lost.
    Region(RegionState),
    /// This extent is lent.
    Lent {
        /// The extent.
        extent: ExtentId,
        /// The borrowing shard.
        shard: ShardId,
        /// The lend number.
        lend: LendNumber,
        /// Size of the whole region, which determines the extent's offset and size.
        region_bytes: u64,
    },
    /// This extent is unlent.
    Unlent {
        /// The extent.
        extent: ExtentId,
        /// Number of the lending that ended.
        lend: LendNumber,
    },
    /// A data node's standing and labels.
    Standing {
        /// The node.
        node: NodeId,
        /// Whether the node is serving, draining or decommissioned.
        standing: Standing,
        /// The node's failure domains.
        labels: Labels,
    },
    /// This node and its memory were removed permanently.
    Retired(NodeId),
    /// This namespace is being deleted, or is gone. Only state version 9 has this change, which raises a shard to it.
    Removal(Namespace, Removal),
}

/// A region as the directory sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RegionState {
    /// The region.
    pub region: RegionId,
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// Its length in bytes; never changes.
    pub bytes: u64,
    /// Whether this incarnation is considered alive.
    pub up: bool,
}

/// The directory item that a feed number refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Topic {
    Generation,
    Certificate(CertificateSerial),
    Revocations,
    Node(NodeId),
    Retired(NodeId),
    Namespace(NamespaceId),
    Region(RegionId),
    Record(RegionId),
    Extent(ExtentId),
}

/// Directory changes after a feed position, for clients and data nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Changes {
    /// Generation of the cluster.
    pub generation: Generation,
    /// Certificates admitted.
    pub certificates: Vec<Signed<Certificate>>,
    /// The revocation list, if it changed.
    pub revocations: Option<Signed<Revocations>>,
    /// Region records.
    pub records: Vec<Signed<RegionRecord>>,
    /// Regions whose incarnation changed.
    pub regions: Vec<RegionState>,
    /// Nodes that announced themselves.
    pub nodes: Vec<super::nodes::Node>,
    /// Nodes that were removed permanently.
    pub retired: Vec<NodeId>,
    /// Namespaces created or changed.
    pub namespaces: Vec<Namespace>,
    /// Namespaces deleted.
    pub deleted_namespaces: Vec<NamespaceId>,
    /// Feed position after these changes.
    pub at: FeedNumber,
}

impl Directory {
    /// Position of the newest change.
    #[must_use]
    pub const fn feed_position(&self) -> FeedNumber {
        self.last
    }

    /// The next slice for a shard at position `from`: at most `max` entries, capped at [`FEED_SLICE_ENTRIES_MAX`].
    #[must_use]
    pub fn feed_since(&self, from: FeedNumber, max: usize) -> FeedSlice {
        let max = max.clamp(1, FEED_SLICE_ENTRIES_MAX);
        let mut entries = Vec::new();
        for (number, topic) in self.index.all.range((Bound::Excluded(from), Bound::Unbounded)) {
            let Some(change) = self.change(*topic) else { continue };
            if entries.len() == max {
                let to = entries.last().map_or(from, |entry: &FeedEntry| entry.number);
                return FeedSlice { from, entries, to };
            }
            entries.push(FeedEntry { number: *number, change });
        }
        FeedSlice { from, entries, to: self.last.max(from) }
    }

    /// The feed change for `topic`, or `None` if shards do not need it.
    fn change(&self, topic: Topic) -> Option<FeedChange> {
        match topic {
            Topic::Generation => Some(FeedChange::NewGeneration),
            Topic::Namespace(id) => {
                let namespace = self.namespaces.get(&id)?.namespace.clone();
                Some(match self.removal(id) {
                    Some(phase) => FeedChange::Removal(namespace, phase),
                    None => FeedChange::Namespace(namespace),
                })
            }
            Topic::Region(id) => self.regions.get(&id).map(|stored| FeedChange::Region(stored.state)),
            Topic::Extent(extent) => {
                let lending = self.extents.get(&extent)?;
                let region_bytes = self.regions.get(&extent.region)?.state.bytes;
                Some(match lending.shard {
                    Some(shard) => FeedChange::Lent { extent, shard, lend: lending.lend, region_bytes },
                    None => FeedChange::Unlent { extent, lend: lending.lend },
                })
            }
            Topic::Node(id) if self.is_certified(id, Role::DataNode) => {
                let stored = self.nodes.get(&id)?;
                Some(FeedChange::Standing { node: id, standing: stored.standing, labels: stored.labels.clone() })
            }
            Topic::Retired(id) => Some(FeedChange::Retired(id)),
            Topic::Certificate(_) | Topic::Revocations | Topic::Node(_) | Topic::Record(_) => None,
        }
    }

    /// The current state of the certificates, revocations, region records, regions, nodes and namespaces that changed
    /// after `from`.
    #[must_use]
    pub fn changes_since(&self, from: FeedNumber) -> Changes {
        let mut changes = Changes {
            generation: self.generation(),
            certificates: Vec::new(),
            revocations: None,
            records: Vec::new(),
            regions: Vec::new(),
            nodes: Vec::new(),
            retired: Vec::new(),
            namespaces: Vec::new(),
            deleted_namespaces: Vec::new(),
            at: self.last.max(from),
        };
        for topic in self.index.for_clients.range((Bound::Excluded(from), Bound::Unbounded)).map(|(_, topic)| *topic) {
            match topic {
                Topic::Generation | Topic::Extent(_) => {}
                Topic::Certificate(serial) => {
                    changes.certificates.extend(self.certificates.get(&serial).map(|stored| stored.signed.clone()));
                }
                Topic::Revocations => {
                    changes.revocations = self.revocations.as_ref().map(|stored| stored.signed.clone());
                }
                Topic::Node(id) => changes.nodes.extend(self.nodes.get(&id).cloned()),
                Topic::Retired(id) => changes.retired.push(id),
                Topic::Namespace(id) => match self.namespace(id) {
                    Some(namespace) => changes.namespaces.push(namespace.clone()),
                    None => changes.deleted_namespaces.push(id),
                },
                Topic::Region(id) => changes.regions.extend(self.regions.get(&id).map(|stored| stored.state)),
                Topic::Record(id) => {
                    let record = self.regions.get(&id).and_then(|stored| stored.record.as_ref());
                    changes.records.extend(record.map(|record| record.signed.clone()));
                }
            }
        }
        changes
    }

    /// Assigns `topic` the next feed number, replacing `old`.
    pub(super) fn add_to_feed(&mut self, topic: Topic, old: Option<FeedNumber>) -> FeedNumber {
        if let Some(old) = old {
            self.index.remove(&old);
        }
        self.last = FeedNumber::new(self.generation(), self.last.0.number + 1);
        self.index.insert(self.last, topic);
        self.last
    }

    /// Recomputes the feed index from the state.
    pub(super) fn index_of_state(&self) -> FeedIndex {
        let mut index = Vec::new();
        if let Some(cluster) = &self.cluster {
            index.push((cluster.changed, Topic::Generation));
        }
        index.extend(self.certificates.iter().map(|(serial, stored)| (stored.changed, Topic::Certificate(*serial))));
        index.extend(self.revocations.iter().map(|stored| (stored.changed, Topic::Revocations)));
        index.extend(self.nodes.iter().map(|(id, stored)| (stored.changed, Topic::Node(*id))));
        index.extend(self.retired_at().map(|(id, changed)| (changed, Topic::Retired(id))));
        index.extend(self.namespaces.iter().map(|(id, stored)| (stored.changed, Topic::Namespace(*id))));
        index.extend(self.regions.iter().map(|(id, stored)| (stored.changed, Topic::Region(*id))));
        for (id, stored) in &self.regions {
            index.extend(stored.record.iter().map(|record| (record.changed, Topic::Record(*id))));
        }
        index.extend(self.extents.iter().map(|(id, stored)| (stored.changed, Topic::Extent(*id))));
        index.sort_unstable_by_key(|(number, _)| *number);
        let mut built = FeedIndex::default();
        index.into_iter().for_each(|(number, topic)| built.insert(number, topic));
        built
    }
}

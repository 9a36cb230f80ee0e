//! The known meta nodes.

use quarry_proto::v1;
use quarry_wire::ids::{Generation, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The meta nodes of the newest known generation.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct MetaMembers {
    generation: Generation,
    addresses: BTreeMap<u64, String>,
    retired: BTreeSet<u64>,
    retired_addresses: BTreeSet<String>,
}

impl MetaMembers {
    /// Merges one node's report. That node may lag, so only retirement removes a member.
    ///
    /// A report of an older generation is ignored. A newer generation starts from scratch: a cluster restored from a
    /// backup has its own meta nodes and does not know of later removals.
    pub fn learn(&mut self, generation: Generation, metas: &[v1::MetaInfo], retired: &[u64]) {
        if generation < self.generation {
            return;
        }
        if generation > self.generation {
            *self = Self { generation, ..Self::default() };
        }
        self.retired.extend(retired);
        self.addresses.extend(metas.iter().map(|meta| (meta.node, meta.address.clone())));
        for node in &self.retired {
            if let Some(address) = self.addresses.remove(node) {
                self.retired_addresses.insert(address);
            }
        }
    }

    /// The members' addresses, in node order.
    pub fn addresses(&self) -> impl ExactSizeIterator<Item = &str> {
        self.addresses.values().map(String::as_str)
    }

    /// The number of the member that has this address.
    pub fn node_at(&self, address: &str) -> Option<NodeId> {
        self.addresses.iter().find(|(_, known)| *known == address).map(|(node, _)| NodeId(*node))
    }

    /// Whether a retired member had this address.
    pub fn is_retired(&self, address: &str) -> bool {
        self.retired_addresses.contains(address)
    }

    /// The members' addresses, then the remaining `configured` ones, in case a member has moved to one of those.
    pub fn candidates(&self, configured: &[String]) -> Vec<String> {
        let others = configured.iter().filter(|address| !self.addresses.values().any(|member| member == *address));
        self.addresses.values().chain(others).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_retirement_or_a_new_generation_removes_a_member() {
        let meta = |node: u64| v1::MetaInfo { node, address: format!("h:{node}") };
        let mut members = MetaMembers::default();
        let first = Generation(1);
        members.learn(first, &[meta(1), meta(2), meta(3)], &[]);
        members.learn(first, &[meta(1), meta(4)], &[]);
        assert_eq!(members.candidates(&[]), ["h:1", "h:2", "h:3", "h:4"]);
        members.learn(first, &[], &[2]);
        // A lagging node still reports the retired member.
        members.learn(first, &[meta(1), meta(2), meta(3)], &[]);
        assert_eq!(members.candidates(&[]), ["h:1", "h:3", "h:4"]);
        // The cluster is restored from a backup that predates the removal.
        members.learn(Generation(2), &[meta(2)], &[]);
        members.learn(first, &[meta(1)], &[2]);
        assert_eq!(members.candidates(&[]), ["h:2"]);
        assert_eq!(members.candidates(&["h:0".to_owned(), "h:2".to_owned()]), ["h:2", "h:0"]);
    }
}

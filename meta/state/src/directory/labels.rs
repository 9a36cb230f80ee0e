//! Failure domains of data nodes. The planner (`shard/plan.rs`) spreads a value's copies across them.

use super::{Directory, feed::Topic, nodes::NodeRefusal};
use quarry_wire::{
    ids::{FeedNumber, NodeId},
    limits::LABEL_BYTES_MAX,
};
use serde::{Deserialize, Serialize};

/// A data node's self-reported location. An empty label means unknown.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Labels {
    /// The machine.
    pub host: String,
    /// A group of hosts that fail together, such as a rack or a room.
    pub zone: String,
}

/// The failure domain that two nodes share, ordered by increasing risk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SharedDomain {
    /// No known shared domain.
    Nothing,
    /// The zone.
    Zone,
    /// The host.
    Host,
}

impl Labels {
    /// The narrowest failure domain shared with `other`.
    #[must_use]
    pub fn shared(&self, other: &Self) -> SharedDomain {
        let same = |one: &str, two: &str| !one.is_empty() && one == two;
        match () {
            () if same(&self.host, &other.host) => SharedDomain::Host,
            () if same(&self.zone, &other.zone) => SharedDomain::Zone,
            () => SharedDomain::Nothing,
        }
    }
}

impl Directory {
    pub(super) fn label(&mut self, id: NodeId, labels: Labels) -> Result<FeedNumber, NodeRefusal> {
        for label in [&labels.host, &labels.zone] {
            if label.len() > LABEL_BYTES_MAX {
                return Err(NodeRefusal::Label { found: label.len() });
            }
        }
        let stored = self.nodes.get(&id).ok_or(NodeRefusal::UnknownNode { node: id })?;
        if stored.labels == labels {
            return Ok(stored.changed);
        }
        let changed = self.add_to_feed(Topic::Node(id), Some(stored.changed));
        let stored = self.nodes.get_mut(&id).expect("the entry was looked up above");
        stored.labels = labels;
        stored.changed = changed;
        Ok(changed)
    }
}

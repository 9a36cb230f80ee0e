//! The data nodes of a simulated cluster.

use super::{node::DataNode, values::pick};
use crate::world::World;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeSet, rc::Rc};

pub(super) struct Cluster {
    pub(super) world: Rc<World>,
    nodes: Vec<Rc<DataNode>>,
}

impl Cluster {
    pub(super) fn start(world: &Rc<World>, ids: &[u64], encrypts: bool) -> Self {
        Self {
            world: Rc::clone(world),
            nodes: ids.iter().map(|id| DataNode::start(NodeId(*id), world, encrypts)).collect(),
        }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Rc<DataNode>> {
        self.nodes.iter()
    }

    pub(super) fn node(&self, id: NodeId) -> &Rc<DataNode> {
        self.nodes().find(|node| node.id == id).expect("the node set is fixed")
    }

    pub(super) fn any_node(&self) -> &Rc<DataNode> {
        pick(&self.nodes).expect("there are at least three")
    }

    /// The nodes that are down or have fewer than `bytes` free in their journals.
    pub(super) fn unusable(&self, bytes: u64) -> BTreeSet<NodeId> {
        self.nodes().filter(|node| node.free_bytes().is_none_or(|free| free < bytes)).map(|node| node.id).collect()
    }
}

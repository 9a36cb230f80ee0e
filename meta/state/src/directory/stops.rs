//! The standing of a data node that drains itself before it stops.
//!
//! The standing belongs to one process. It begins only for a current incarnation, and ends with any incarnation of the
//! node, whether by a stop, a death, a restart or a restore. It never replaces a standing that an operator has set.

use super::{Directory, Standing};
use crate::invariant::{Invariant, Violation};
use quarry_wire::ids::{Incarnation, NodeId, RegionId};
use std::collections::BTreeSet;

impl Directory {
    /// Whether `node` has announced itself and has `standing`.
    #[must_use]
    pub fn has_standing(&self, node: NodeId, standing: Standing) -> bool {
        self.node(node).is_some_and(|stored| stored.standing == standing)
    }

    /// The nodes that drain themselves before a stop.
    #[must_use]
    pub fn stopping_nodes(&self) -> BTreeSet<NodeId> {
        self.nodes().filter(|node| node.standing == Standing::Stopping).map(|node| node.id).collect()
    }

    /// Whether `region` is up in `incarnation`.
    #[must_use]
    pub fn is_up_in(&self, region: RegionId, incarnation: Incarnation) -> bool {
        self.region(region).is_some_and(|stored| stored.state.up && stored.state.incarnation == incarnation)
    }

    pub(super) fn announce_stop(&mut self, region: RegionId, incarnation: Incarnation) {
        if self.is_up_in(region, incarnation) && self.has_standing(region.node, Standing::Serving) {
            self.store_standing(region.node, Standing::Stopping);
        }
    }

    pub(super) fn end_stop(&mut self, node: NodeId) {
        if self.has_standing(node, Standing::Stopping) {
            self.store_standing(node, Standing::Serving);
        }
    }

    pub(super) fn check_stops(&self) -> Result<(), Violation> {
        for node in self.nodes().filter(|node| node.standing == Standing::Stopping) {
            let is_up = self.regions_of(node.id).any(|region| region.state.up);
            Violation::unless(is_up, Invariant::NothingLeaks, || format!("{} is down but still stopping", node.id))?;
        }
        Ok(())
    }
}

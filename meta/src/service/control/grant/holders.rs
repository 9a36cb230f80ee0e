//! Puts the data nodes in the order in which the planner should try them for one slab.

use super::allocator::{Allocator, Contents};
use crate::{
    replica::hosted::Hosted,
    shard::{
        HostedShard,
        homes::{EvenOrder, SharedPool},
    },
};
use quarry_meta_state::{
    Shard,
    directory::Standing,
    shard::{
        GrantRequest,
        durable::Terms,
        home::{Member, Rotation},
        plan::Preference,
    },
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    limits::EXTENT_BYTES,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::time::Instant;

/// A slab to allocate.
#[derive(Clone)]
pub(super) struct Order {
    pub(super) request: GrantRequest,
    /// `None` if free memory alone decides.
    pub(super) placement: Option<Placement>,
    /// Takes the place of `placement`, unless it is empty.
    pub(super) even: Vec<NodeId>,
    /// See [`Preference::needed_bytes`].
    pub(super) needed_bytes: u64,
    /// The nodes that have enough pages in flight.
    pub(super) busy: BTreeSet<NodeId>,
}

impl Order {
    pub(super) fn preference(&self, avoid: &BTreeSet<NodeId>) -> Preference {
        let nodes = match &self.placement {
            Some(placement) if self.even.is_empty() => {
                let mut nodes = placement.pool.order(placement.rotation, placement.host.as_deref(), avoid);
                // Only a preference, so that the copies stay in different zones.
                nodes.sort_by_key(|node| self.busy.contains(node) && placement.host.is_none());
                nodes
            }
            Some(_) | None => self.even.clone(),
        };
        Preference { nodes, needed_bytes: self.needed_bytes }
    }
}

/// The input for choosing holders from a writer's home set.
#[derive(Clone)]
pub(super) struct Placement {
    pool: Arc<SharedPool>,
    pub(super) rotation: Rotation,
    /// The writer's host, if a node there should be the first holder.
    host: Option<String>,
}

impl Allocator {
    /// Chooses the writer's home set and its rotation. Returns `None` if free memory alone should choose the holders,
    /// because all nodes share one network address and the writer prefers none.
    pub(super) fn placement(
        &self,
        shard: &HostedShard,
        request: &v1::GrantRequest,
        terms: Terms,
        contents: Contents,
        is_full_cache: bool,
    ) -> Result<Option<Placement>, Refusal> {
        let shared = shard.homes.pool(shard.hosted.log_now()?, || self.members(&shard.hosted));
        // In a full cache, the node that evicts most has the most free bytes, and would take ever more of the writes.
        let uses_home_set = shared.pool.has_several_links() || is_full_cache && shared.pool.nodes.len() > 1;
        let is_for_pages = matches!(contents, Contents::Pages { .. });
        let is_on_host = request.on_host && !is_for_pages && shared.pool.has_host(&request.host);
        if !uses_home_set && !is_on_host {
            return Ok(None);
        }
        let policy = shard.hosted.read(|state| state.namespace(NamespaceId(request.namespace)).map(|it| it.policy));
        let copies = policy.map_or(1, |policy| terms.applied_to(policy).copies);
        let rotation = shard.homes.rotation(request, copies, is_for_pages);
        let host = if is_on_host { Some(request.host.clone()) } else { None };
        Ok(Some(Placement { pool: shared, rotation, host }))
    }

    /// The nodes for a slab of the class `memory`, unless its writer has asked for its own host.
    pub(super) fn even_order<'a>(
        &self,
        shard: &'a HostedShard,
        Order { request, placement, .. }: &Order,
        unreachable: &[u64],
    ) -> Result<Option<EvenOrder<'a>>, Refusal> {
        let policy = shard.hosted.read(|state| state.namespace(request.namespace).map(|it| it.policy));
        let is_on_host = placement.as_ref().is_some_and(|placement| placement.host.is_some());
        let Some(policy) = policy.filter(|policy| policy.is_memory() && !is_on_host) else { return Ok(None) };
        let shared = shard.homes.pool(shard.hosted.log_now()?, || self.members(&shard.hosted));
        // The planner has yet to validate the request.
        let bytes = (u64::from(request.slot_size.0) * u64::from(request.slots.0)).min(EXTENT_BYTES);
        Ok(Some(shard.homes.even_order(self.usable(&shared, unreachable), policy.copies, bytes)))
    }

    /// The nodes of `shared` that are alive, and that the writer can reach.
    pub(super) fn usable<'a>(
        &self,
        shared: &'a SharedPool,
        unreachable: &[u64],
    ) -> impl Iterator<Item = NodeId> + use<'a> {
        let avoid = self.liveness.unusable_nodes(&self.groups.directory, unreachable);
        shared.pool.nodes.keys().copied().filter(move |node| !avoid.contains(node))
    }

    /// The nodes that can take slabs, with their addresses and the memory that the directory can still lend.
    pub(super) fn members(&self, replica: &Hosted<Shard>) -> BTreeMap<NodeId, Member> {
        let mut members = replica.read(Shard::members);
        self.groups.directory.read(|directory| {
            for region in directory.regions().filter(|it| it.state.up).map(|it| it.state.region) {
                let Some((member, node)) = members.get_mut(&region.node).zip(directory.node(region.node)) else {
                    continue;
                };
                member.free += directory.unlent_bytes(region);
                node.address.rsplit_once(':').map_or(&*node.address, |(host, _)| host).clone_into(&mut member.address);
            }
        });
        // This replica of the directory may lag behind the shard.
        members.retain(|_, member| !member.address.is_empty());
        members
    }

    /// Makes the request avoid one node of each pair that cannot reach each other.
    pub(super) fn keep_holders_apart(&self, replica: &Hosted<Shard>, request: &mut v1::GrantRequest, terms: Terms) {
        let policy = replica.read(|state| state.namespace(NamespaceId(request.namespace)).map(|it| it.policy));
        let copies = policy.map_or(1, |policy| terms.applied_to(policy).copies);
        let usable = || {
            let unusable = self.liveness.unusable_nodes(&self.groups.directory, &request.avoid);
            self.groups.directory.read(|directory| {
                let up = directory.live_data_nodes();
                let serves = |node| directory.node(node).is_none_or(|it| it.standing == Standing::Serving);
                up.filter(|node| serves(*node) && !unusable.contains(node)).collect()
            })
        };
        let apart = self.liveness.paths.keep_apart(copies.into(), usable, Instant::now());
        request.avoid.extend(apart.into_iter().map(|node| node.0));
    }
}

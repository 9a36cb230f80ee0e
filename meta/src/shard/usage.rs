//! Counts a shard's lookups and commits in the *meters* of their namespaces, from which the metrics come.

use super::HostedShard;
use crate::metrics::namespaces::Meters;
use quarry_proto::v1;
use quarry_wire::{
    ids::{GrantId, NamespaceId},
    units::LogTime,
};
use std::sync::Arc;

impl HostedShard {
    /// The meters of a namespace that exists.
    pub(crate) fn meters(&self, namespace: NamespaceId) -> Option<Arc<Meters>> {
        self.hosted.read(|state| state.namespace(namespace).map(|known| self.namespaces.of(known.id)))
    }

    /// Counts the keys and the hits of a reply about a cache namespace.
    pub(crate) fn count_lookup(&self, namespace: NamespaceId, reply: &v1::ResolveReply) {
        if let Some(meters) = self.meters(namespace)
            && !self.hosted.read(|it| it.is_durable(namespace))
        {
            meters.looked_up(reply.items.len() as u64, reply.items.iter().filter(|item| item.found).count() as u64);
        }
    }

    /// Records that `copies` slots of a slab were committed, which counts as a use of it.
    pub(crate) fn record_commit(&self, slab: GrantId, copies: u64, at: LogTime) {
        let grant = self.hosted.read(|state| state.grant_of(slab).map(|it| (it.namespace, it.slot_size)));
        if let Some((namespace, slot_size)) = grant
            && copies > 0
        {
            self.leases.touch(&[slab.sequence], at);
            if let Some(meters) = self.meters(namespace) {
                meters.stored_bytes.add(copies * u64::from(slot_size.0));
            }
        }
    }
}

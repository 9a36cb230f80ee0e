//! Reports corrupt copies to their holders, which check them and drop them.
//!
//! Reports run in the background so that they do not delay the get. At most one is in flight per node. Further ones are
//! skipped, since a later read finds the damage again.

use crate::{
    read::resolve::cache::{Cache, ValueLocation},
    session::Session,
};
use parking_lot::Mutex;
use quarry_proto::{rpc, v1};
use quarry_wire::{
    ids::{Incarnation, NamespaceId, NodeId, RegionId},
    key::Key,
};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct DamageReporter {
    session: Arc<Session>,
    cache: Arc<Mutex<Cache>>,
    /// Nodes with a report in flight.
    in_flight: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl DamageReporter {
    pub(crate) fn new(session: Arc<Session>, cache: Arc<Mutex<Cache>>) -> Self {
        Self { session, cache, in_flight: Arc::default() }
    }

    /// Reports a damaged copy to its holder and drops the cached location, so that the next get resolves the key.
    pub(crate) fn report(
        &self,
        namespace: NamespaceId,
        key: &Key,
        found: &Arc<ValueLocation>,
        (region, incarnation): (RegionId, Incarnation),
        offset: u64,
    ) {
        self.cache.lock().forget(namespace, key, found);
        let node = region.node;
        if self.session.is_closing() || !self.in_flight.lock().insert(node) {
            return;
        }
        let request = v1::ReportDamageRequest {
            shard: key.shard(namespace, self.session.control.shards()).0,
            namespace: namespace.0,
            key: key.as_bytes().to_vec().into(),
            version: Some(found.version.into()),
            region: region.index.0,
            incarnation: Some(incarnation.into()),
            offset,
        };
        let session = Arc::clone(&self.session);
        let in_flight = Arc::clone(&self.in_flight);
        self.session.tasks.spawn(async move {
            let until = Instant::now() + session.options.attempt_timeout;
            match session.control.try_node(node, rpc::report_damage(&request), until).await {
                Ok(reply) if reply.dropped => session.counters.dropped.add(1),
                Ok(_) => tracing::debug!(%node, "holder reports the copy as intact"),
                Err(error) => tracing::debug!(%node, ?error, "damage report failed"),
            }
            in_flight.lock().remove(&node);
        });
    }
}

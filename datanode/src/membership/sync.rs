//! Applies the replies of meta nodes to this node, and refreshes its view of the cluster on demand.
//!
//! Every generation passes through [`ClusterSync::see_generation`], which also voids the memory of older ones.

use crate::{
    cluster::{meta_client::MetaClient, view::NodeView},
    memory::store::Store,
};
use quarry_proto::v1;
use quarry_wire::{
    ids::{Generation, NodeId},
    keyring::{TrustError, Verified},
    signed::{Signed, Statement},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout_at},
};

/// Rate limit for refreshes, which any unknown certificate can trigger.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(200);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the cluster view, the known meta nodes and the store consistent with the directory.
pub(crate) struct ClusterSync {
    view: Arc<NodeView>,
    metas: Arc<MetaClient>,
    store: Arc<Store>,
    /// When the last refresh ended. Locked during a refresh, so that concurrent callers share it.
    refreshed: Mutex<Option<Instant>>,
    /// The newest known shard count with its generation. A restore can change the count.
    shard_count: watch::Sender<Option<(Generation, u32)>>,
}

impl ClusterSync {
    pub(crate) fn new(view: Arc<NodeView>, metas: Arc<MetaClient>, store: Arc<Store>) -> Self {
        Self { view, metas, store, refreshed: Mutex::default(), shard_count: watch::Sender::default() }
    }

    pub(crate) fn view(&self) -> &NodeView {
        &self.view
    }

    pub(crate) fn metas(&self) -> &Arc<MetaClient> {
        &self.metas
    }

    pub(crate) fn shard_count(&self) -> watch::Receiver<Option<(Generation, u32)>> {
        self.shard_count.subscribe()
    }

    /// Records the shard count of `generation`. A meta node that knows none yet sends 0, which is ignored.
    pub(crate) fn see_shard_count(&self, generation: Generation, shards: u32) {
        self.shard_count.send_if_modified(|stored| {
            let is_current = shards > 0 && stored.is_none_or(|(newest, _)| newest <= generation);
            if !is_current {
                return false;
            }
            let previous = stored.replace((generation, shards));
            previous != Some((generation, shards))
        });
    }

    /// Records a generation; a new one voids all memory. Returns false if `generation` is stale.
    pub(crate) fn see_generation(&self, generation: Generation) -> bool {
        let current = self.view.see_generation(generation);
        if current {
            self.store.void_before(generation);
        }
        current
    }

    /// Verifies a statement. On an unknown certificate or a newer generation, refreshes the view and retries once.
    pub(crate) async fn verify<S: Statement + Clone>(
        &self,
        signed: Signed<S>,
        deadline: Instant,
    ) -> Result<S, TrustError> {
        let needs_refresh = |error: &TrustError| {
            matches!(error, TrustError::UnknownCertificate { .. })
                || matches!(error, TrustError::Generation { expected, found } if found > expected)
        };
        match self.view.verify(signed.clone()) {
            Err(error) if needs_refresh(&error) => {
                self.refresh(deadline).await;
                self.view.verify(signed).map(Verified::into_inner)
            }
            result => result.map(Verified::into_inner),
        }
    }

    /// The gRPC address of a data node. Refreshes the view if the node is unknown.
    pub(crate) async fn address_of(&self, node: NodeId, deadline: Instant) -> Option<String> {
        if let Some(address) = self.view.address_of(node) {
            return Some(address);
        }
        self.refresh(deadline).await;
        self.view.address_of(node)
    }

    /// Fetches the directory's state from a meta node, unless a refresh has just finished.
    pub(crate) async fn refresh(&self, deadline: Instant) {
        let Ok(mut refreshed) = timeout_at(deadline, self.refreshed.lock()).await else { return };
        if refreshed.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL_MIN) {
            return;
        }
        match self.metas.describe(deadline.min(Instant::now() + REFRESH_TIMEOUT)).await {
            Ok(reply) => {
                if !self.apply_description(reply) {
                    return;
                }
            }
            Err(error) => tracing::debug!(%error, "cluster view refresh failed"),
        }
        *refreshed = Some(Instant::now());
    }

    /// Updates the view of the cluster. Returns false, and ignores the reply, if it is of an old generation.
    pub(crate) fn apply_description(&self, reply: v1::DescribeReply) -> bool {
        if !self.see_generation(Generation(reply.generation)) {
            tracing::debug!(generation = reply.generation, "ignoring reply from a stale generation");
            return false;
        }
        self.see_shard_count(Generation(reply.generation), reply.shards);
        self.metas.learn_leaders(&reply.groups);
        self.metas.learn(Generation(reply.generation), &reply.metas, reply.changes.as_ref());
        if let Some(changes) = reply.changes {
            self.view.apply(changes);
        }
        true
    }
}

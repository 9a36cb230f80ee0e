//! Applies the replies of meta nodes to this node, and refreshes its view of the cluster on demand.
//!
//! Every generation passes through [`ClusterSync::see_generation`], which also voids the memory of older ones.

use crate::{membership::Membership, metas::Metas, store::Store};
use quarry_proto::v1;
use quarry_wire::{
    ids::Generation,
    keyring::{TrustError, Verified},
    signed::{Signed, Statement},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};

/// Certificates that are not known are asked for at most this often.
const REFRESH_EVERY: Duration = Duration::from_millis(200);
/// How long asking for them may take.
const REFRESH_MAX: Duration = Duration::from_secs(2);

/// Keeps the cluster view, the known meta nodes and the store consistent with the directory.
pub(crate) struct ClusterSync {
    view: Arc<Membership>,
    metas: Arc<Metas>,
    store: Arc<Store>,
    /// When the last refresh ended. Locked during a refresh, so that concurrent callers share it.
    refreshed: Mutex<Option<Instant>>,
}

impl ClusterSync {
    pub(crate) fn new(view: Arc<Membership>, metas: Arc<Metas>, store: Arc<Store>) -> Self {
        Self { view, metas, store, refreshed: Mutex::default() }
    }

    pub(crate) fn view(&self) -> &Membership {
        &self.view
    }

    pub(crate) fn metas(&self) -> &Arc<Metas> {
        &self.metas
    }

    /// Takes note of a generation. A new one voids all memory. False if it is over.
    pub(crate) fn see_generation(&self, generation: Generation) -> bool {
        let current = self.view.see_generation(generation);
        if current {
            self.store.void_before(generation);
        }
        current
    }

    /// Checks a statement; if its certificate or generation is news, asks the directory once.
    pub(crate) async fn verify<S: Statement + Clone>(
        &self,
        signed: Signed<S>,
        deadline: Instant,
    ) -> Result<S, TrustError> {
        let news = |error: &TrustError| {
            matches!(error, TrustError::UnknownCertificate { .. })
                || matches!(error, TrustError::Generation { expected, found } if found > expected)
        };
        match self.view.verify(signed.clone()) {
            Err(error) if news(&error) => {
                self.refresh(deadline).await;
                self.view.verify(signed).map(Verified::into_inner)
            }
            known => known.map(Verified::into_inner),
        }
    }

    /// Asks a meta node for all that the directory knows, unless that was just done.
    pub(crate) async fn refresh(&self, deadline: Instant) {
        let Ok(mut refreshed) = timeout_at(deadline, self.refreshed.lock()).await else { return };
        if refreshed.is_some_and(|at| at.elapsed() < REFRESH_EVERY) {
            return;
        }
        match self.metas.describe(deadline.min(Instant::now() + REFRESH_MAX)).await {
            Ok(reply) => {
                if !self.apply_description(reply) {
                    return;
                }
            }
            Err(error) => tracing::debug!(%error, "no meta node describes the cluster"),
        }
        *refreshed = Some(Instant::now());
    }

    /// Updates the view of the cluster. Returns false, and ignores the reply, if it is of an old generation.
    pub(crate) fn apply_description(&self, reply: v1::DescribeReply) -> bool {
        if !self.see_generation(Generation(reply.generation)) {
            tracing::debug!(generation = reply.generation, "a meta node of a generation that is over answered");
            return false;
        }
        self.metas.heard(&reply.groups);
        self.metas.learn(Generation(reply.generation), &reply.metas, reply.changes.as_ref());
        if let Some(changes) = reply.changes {
            self.view.apply(changes);
        }
        true
    }
}

//! Compares libfabric's settings with those of a data node.
//!
//! On an RDMA card, a node silently rejects the connections of a client whose settings differ. The client therefore
//! asks for the node's settings when its first transfer stalls. A transfer that starts at once costs no call.

use crate::session::Session;
use parking_lot::Mutex;
use quarry_fabric::{ClientEndpoint, FabricError, OperationError};
use quarry_proto::rpc;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeSet, pin::Pin, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// A connection normally takes a few milliseconds.
const STALL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct PeerSettings {
    session: Arc<Session>,
    /// The nodes that have completed a transfer since their last failure.
    connected: Mutex<BTreeSet<NodeId>>,
}

impl PeerSettings {
    pub(crate) fn new(session: Arc<Session>) -> Self {
        Self { session, connected: Mutex::default() }
    }

    /// Awaits a `transfer` of `endpoint`, and ends it early if `node` would never accept the connection.
    pub(crate) async fn guard(
        &self,
        node: NodeId,
        endpoint: &ClientEndpoint,
        transfer: Pin<&mut impl Future<Output = Result<(), OperationError>>>,
    ) -> Result<(), OperationError> {
        if !endpoint.provider().is_card() || self.connected.lock().contains(&node) {
            return transfer.await;
        }
        let outcome = tokio::select! {
            biased;
            outcome = transfer => outcome,
            Some(difference) = Box::pin(self.difference(node, endpoint)) => Err(difference.into()),
        };
        if outcome.is_ok() {
            self.connected.lock().insert(node);
        }
        outcome
    }

    /// Checks `node` again at its next transfer, because it may have restarted with other settings.
    pub(crate) fn forget(&self, node: NodeId) {
        self.connected.lock().remove(&node);
    }

    /// Returns `None` if the settings agree, or if the node does not answer.
    async fn difference(&self, node: NodeId, endpoint: &ClientEndpoint) -> Option<FabricError> {
        sleep(STALL).await;
        let until = Instant::now() + self.session.options.attempt_timeout;
        let call = self.session.control.try_node(node, rpc::describe_fabric(&Default::default()), until);
        let settings = call.await.ok()?.settings;
        let difference = endpoint.provider().shared_settings().into_iter().find_map(|(variable, ours)| {
            let theirs = settings.iter().find(|it| it.variable == variable && it.value != ours)?.value.clone();
            Some(FabricError::SettingDiffers { variable, ours, theirs })
        })?;
        // Returning cancels the transfer and gives its buffer back to the caller, so no operation may still use it.
        while endpoint.in_flight() > 0 {
            sleep(STALL).await;
        }
        Some(difference)
    }
}

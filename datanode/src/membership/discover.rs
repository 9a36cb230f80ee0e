//! Looks up the name of a namespace, to authorize a client whose credentials are limited to certain names. If the
//! namespace is too new for this node to know, it polls the directory for a moment.

use super::sync::ClusterSync;
use crate::calls::refusals::not_ready;
use quarry_proto::refusal::Refusal;
use quarry_trust::NamespaceNames;
use quarry_wire::ids::NamespaceId;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a call waits for the name of a new namespace.
const DISCOVER_TIMEOUT: Duration = Duration::from_secs(1);

const DISCOVER_PAUSE: Duration = Duration::from_millis(50);

#[tonic::async_trait]
impl NamespaceNames for ClusterSync {
    fn name(&self, id: NamespaceId) -> Option<String> {
        self.view().namespace_name(id)
    }

    async fn discover(&self, id: NamespaceId) -> Result<String, Refusal> {
        let deadline = Instant::now() + DISCOVER_TIMEOUT;
        while Instant::now() < deadline {
            self.refresh(deadline).await;
            if let Some(name) = self.name(id) {
                return Ok(name);
            }
            sleep(DISCOVER_PAUSE).await;
        }
        Err(not_ready(&format!("this data node does not know {id}"), 100))
    }
}

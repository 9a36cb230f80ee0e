//! Calls from the leader of one shard to the leader of another, which may be this node.
//!
//! Markers need them, because the objects that a marker names may lie in any shard.

use crate::{config::MetaConfig, replica::hosted::Hosted};
use parking_lot::Mutex;
use quarry_meta_state::Shard;
use quarry_proto::refusal::Refusal;
use quarry_trust::{Dialer, Expect};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::{Instant, timeout_at};
use tonic::{Status, transport::Channel};

/// Reaches the leaders of all shards.
pub(crate) struct Leaders {
    config: Arc<MetaConfig>,
    /// The connections to other meta nodes, with their addresses.
    channels: Mutex<BTreeMap<NodeId, (String, Channel)>>,
}

impl Leaders {
    pub(crate) fn new(config: Arc<MetaConfig>) -> Self {
        Self { config, channels: Mutex::default() }
    }

    /// Runs `local` if this node leads the shard of `replica`, and otherwise `remote` on a channel to its leader.
    pub(super) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        replica: &Hosted<Shard>,
        local: impl Future<Output = Result<T, Refusal>>,
        remote: impl FnOnce(Channel) -> F,
        deadline: Instant,
    ) -> Result<T, String> {
        let (leader, address) = replica.group.status().leader.ok_or("it has no known leader")?;
        let leader = NodeId(leader.0);
        if leader == self.config.node {
            return local.await.map_err(|it| it.to_string());
        }
        let why = match timeout_at(deadline, remote(self.channel(leader, address)?)).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => format!("{leader} did not answer in time"),
        };
        // The connection may be dead, or authenticated by a certificate that has since been replaced.
        self.channels.lock().remove(&leader);
        Err(why)
    }

    fn channel(&self, node: NodeId, address: String) -> Result<Channel, String> {
        let mut channels = self.channels.lock();
        if let Some((_, channel)) = channels.get(&node).filter(|(known, _)| *known == address) {
            return Ok(channel.clone());
        }
        let dialer = Dialer::new(&self.config.trust, Expect::meta(node), &address);
        let channel = dialer.map_err(|error| error.to_string())?.connect_lazy();
        channels.insert(node, (address, channel.clone()));
        Ok(channel)
    }
}

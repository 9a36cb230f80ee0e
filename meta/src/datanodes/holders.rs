//! Calls from a shard's leader to data nodes, and the publication of the copies that they attest.

use crate::{
    calls::refusals::unexpected_outcome, config::MetaConfig, datanodes::attestations, groups::Groups,
    replica::hosted::Hosted,
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_meta_state::{
    Shard,
    shard::{Attested, CommitEntry, Covers, Publish, ShardCommand, ShardOutcome},
};
use quarry_proto::{
    convert,
    refusal::Refusal,
    rpc::{Encoded, Reply, Rpc},
    v1,
};
use quarry_trust::{Dialer, Expect};
use quarry_wire::{attestation::AttestationBatch, grant::Grant, ids::NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout_at};
use tonic::{Status, transport::Channel};

/// A connection that was unused for this long is not reused, because the network may have dropped it silently.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Why a call to a data node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the node has no valid address")]
    NoAddress,
    #[error("{0}")]
    Refused(Refusal),
    #[error("{0}")]
    Failed(Status),
    #[error("the node did not answer in time")]
    TimedOut,
}

impl CallError {
    /// The cause without the transport's internals, for a text that users see.
    pub(crate) fn summary(&self) -> String {
        match self {
            Self::Failed(status) if status.message().is_empty() => status.code().description().to_owned(),
            Self::Failed(status) => status.message().to_owned(),
            Self::NoAddress | Self::Refused(_) | Self::TimedOut => self.to_string(),
        }
    }
}

/// The connections to data nodes.
pub(crate) struct Holders {
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    connections: Mutex<BTreeMap<NodeId, Connection>>,
}

struct Connection {
    address: String,
    channel: Channel,
    used_at: Instant,
}

impl Holders {
    pub(crate) fn new(config: Arc<MetaConfig>, groups: Arc<Groups>) -> Self {
        Self { config, groups, connections: Mutex::default() }
    }

    /// Sends `call` to `node`, once.
    pub(crate) async fn call<R: Reply>(&self, node: NodeId, call: Rpc<R>, deadline: Instant) -> Result<R, CallError> {
        R::from_bytes(self.send(node, &call.into_encoded(), deadline).await?).map_err(CallError::Failed)
    }

    async fn send(&self, node: NodeId, call: &Encoded, deadline: Instant) -> Result<Bytes, CallError> {
        let address = self.groups.directory.read(|directory| directory.node(node).map(|known| known.address.clone()));
        let address = address.ok_or(CallError::NoAddress)?;
        let error = match timeout_at(deadline, call.send(self.channel(node, &address)?, Some(deadline))).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(status)) => {
                let status = self.config.trust.explain(&address, status);
                Refusal::from_status(&status).map_or_else(|| CallError::Failed(status), CallError::Refused)
            }
            Err(_) => CallError::TimedOut,
        };
        // The connection may be dead, or authenticated by a certificate that has since been replaced.
        self.connections.lock().remove(&node);
        Err(error)
    }

    fn channel(&self, node: NodeId, address: &str) -> Result<Channel, CallError> {
        let now = Instant::now();
        let mut connections = self.connections.lock();
        connections.retain(|_, connection| now < connection.used_at + IDLE_MAX);
        if let Some(connection) = connections.get_mut(&node).filter(|connection| connection.address == address) {
            connection.used_at = now;
            return Ok(connection.channel.clone());
        }
        let dialer = Dialer::new(&self.config.trust, Expect::data_node(node), address);
        let channel = dialer.map_err(|_| CallError::NoAddress)?.connect_lazy();
        connections.insert(node, Connection { address: address.to_owned(), channel: channel.clone(), used_at: now });
        Ok(channel)
    }

    /// Publishes `entries` with the valid attestations among `replies`. Returns the number of accepted entries.
    pub(crate) async fn publish(
        &self,
        shard: &Hosted<Shard>,
        grant: &Grant,
        entries: Vec<CommitEntry>,
        replies: &[v1::MoveCopiesReply],
        deadline: Instant,
    ) -> Result<usize, Refusal> {
        let publish = self.verified(grant, entries, replies, deadline).await;
        let done = shard.propose(ShardCommand::Publish(publish), deadline).await?;
        let ShardOutcome::Publish(outcomes) = done.outcome else { return Err(unexpected_outcome(&done.outcome)) };
        for refusal in outcomes.iter().filter_map(|outcome| outcome.err()) {
            tracing::debug!(grant = %grant.id, %refusal, "copy not published");
        }
        Ok(outcomes.iter().filter(|outcome| outcome.is_ok()).count())
    }

    /// Combines `entries` with the valid attestations among `replies`.
    async fn verified(
        &self,
        grant: &Grant,
        entries: Vec<CommitEntry>,
        replies: &[v1::MoveCopiesReply],
        deadline: Instant,
    ) -> Publish {
        let mut publish = Publish { grant: grant.id, entries, attested: Vec::with_capacity(replies.len()) };
        for reply in replies.iter().filter(|reply| !reply.attested.is_empty()) {
            match attested(&self.groups, grant, &publish, reply, deadline).await {
                Ok(attested) => publish.attested.push(attested),
                Err(why) => tracing::warn!(grant = %grant.id, %why, "holder's attestation failed verification"),
            }
        }
        publish
    }
}

/// The deadline for the holders' replies in a job that ends at `deadline`. A quarter of the time remains to publish.
pub(crate) fn reply_deadline(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 4 * 3
}

/// Verifies a holder's reply and converts it for the state machine.
async fn attested(
    groups: &Groups,
    grant: &Grant,
    publish: &Publish,
    reply: &v1::MoveCopiesReply,
    deadline: Instant,
) -> Result<Attested, Refusal> {
    let refused: BTreeSet<u32> = reply.refused.iter().copied().collect();
    let count = u32::try_from(publish.entries.len()).unwrap_or(u32::MAX);
    let covers = if refused.is_empty() {
        Covers::All
    } else {
        Covers::Only((0..count).filter(|entry| !refused.contains(entry)).collect())
    };
    let statement = convert::signed::<AttestationBatch>(&reply.attested)?;
    attestations::validate(groups, grant, publish, covers, statement, deadline).await
}

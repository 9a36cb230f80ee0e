//! Queries the status of other meta nodes.

use crate::{groups::Groups, marks, rpc};
use futures::stream::{FuturesUnordered, StreamExt as _};
use quarry_proto::{
    protocol::Announce,
    refusal::Refusal,
    v1::{self, admin_client::AdminClient},
};
use quarry_trust::{Expect, Trust};
use quarry_wire::{ids::NodeId, limits::MESSAGE_BYTES_MAX};
use tokio::time::{Instant, timeout_at};
use tonic::transport::Endpoint;

/// What another meta node knows, which must be the one that is meant.
pub(crate) async fn ask_status(
    trust: &Trust,
    node: NodeId,
    address: &str,
    deadline: Instant,
) -> Result<v1::StatusReply, Refusal> {
    let unreachable = |why: String| rpc::not_ready(format!("{node} at {address} does not answer: {why}"), rpc::RETRY);
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| Refusal::malformed("metas.address", "host:port", error))?;
    let asking = async {
        let connector = trust.connector(Expect::meta(node));
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| {
            let mut deepest: &dyn std::error::Error = &error;
            while let Some(source) = deepest.source() {
                deepest = source;
            }
            unreachable(deepest.to_string())
        })?;
        let mut admin = AdminClient::with_interceptor(channel, Announce).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let answer = admin.status(v1::StatusRequest {}).await.map_err(|status| unreachable(status.to_string()))?;
        Ok(answer.into_inner())
    };
    let status = timeout_at(deadline, asking).await.map_err(|_| unreachable("no answer in time".to_owned()))??;
    if status.node != node.0 {
        return Err(Refusal::malformed("metas.node", format_args!("{} at {address}", status.node), node));
    }
    Ok(status)
}

/// Asks meta nodes for their status, all at once, until `enough` have answered or the deadline is over: one that hangs holds nobody up.
pub(crate) async fn ask_until(
    trust: &Trust,
    others: &[(NodeId, String)],
    enough: usize,
    deadline: Instant,
) -> Vec<v1::StatusReply> {
    let mut asked: FuturesUnordered<_> =
        others.iter().map(|(node, address)| ask_status(trust, *node, address, deadline)).collect();
    let mut heard = Vec::new();
    while heard.len() < enough
        && let Some(answer) = asked.next().await
    {
        // A node that lost its folder replies too, but is no part of any majority.
        heard.extend(answer.ok().filter(|status| marks::unmarked(status).is_none()));
    }
    heard
}

/// Makes sure that a node hosts as many groups as this one.
pub(crate) fn hosts_as_many(groups: &Groups, status: &v1::StatusReply) -> Result<(), Refusal> {
    let expected = 1 + groups.shards.len();
    if status.groups.len() != expected {
        let found = format!("{} at {}", status.groups.len(), NodeId(status.node));
        return Err(Refusal::malformed("groups", format_args!("{expected} as here"), found));
    }
    Ok(())
}

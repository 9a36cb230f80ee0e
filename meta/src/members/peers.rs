//! Queries the status of other meta nodes.

use crate::{
    calls::refusals,
    groups::Groups,
    members::{change::PEER_TIMEOUT, marks},
};
use futures::stream::{FuturesUnordered, StreamExt as _};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self},
};
use quarry_trust::{Dialer, Expect, Trust};
use quarry_wire::ids::NodeId;
use tokio::time::{Instant, timeout_at};

/// The deadline for a call to a peer, early enough to report a timeout to the caller.
pub(crate) fn peer_deadline(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + PEER_TIMEOUT.min(deadline.saturating_duration_since(now) / 2)
}

/// Fetches the status of a meta node and checks that the reply comes from `node`.
pub(crate) async fn fetch_status(
    trust: &Trust,
    node: NodeId,
    address: &str,
    deadline: Instant,
) -> Result<v1::StatusReply, Refusal> {
    let unreachable =
        |why: String| refusals::not_ready(format!("{node} at {address} does not answer: {why}"), refusals::RETRY);
    let dialer = Dialer::new(trust, Expect::meta(node), address)
        .map_err(|error| Refusal::malformed("metas.address", "host:port", error))?;
    let call = async {
        let channel = dialer.connect().await.map_err(unreachable)?;
        rpc::status(&v1::StatusRequest {}).send(channel, None).await.map_err(|status| unreachable(status.to_string()))
    };
    let status = timeout_at(deadline, call).await.map_err(|_| unreachable("no answer in time".to_owned()))??;
    if status.node != node.0 {
        return Err(Refusal::malformed("metas.node", format_args!("{} at {address}", status.node), node));
    }
    Ok(status)
}

/// Queries the nodes concurrently until `enough` have replied or the deadline passes, so that one hung node causes no
/// delay.
pub(crate) async fn collect_statuses(
    trust: &Trust,
    others: &[(NodeId, String)],
    enough: usize,
    deadline: Instant,
) -> Vec<v1::StatusReply> {
    let mut calls: FuturesUnordered<_> =
        others.iter().map(|(node, address)| fetch_status(trust, *node, address, deadline)).collect();
    let mut replies = Vec::new();
    while replies.len() < enough
        && let Some(reply) = calls.next().await
    {
        // A node that lost its folder replies too, but does not count towards a quorum.
        replies.extend(reply.ok().filter(|status| marks::unmarked(status).is_none()));
    }
    replies
}

/// Checks that a node hosts as many groups as this one.
pub(crate) fn check_group_count(groups: &Groups, status: &v1::StatusReply) -> Result<(), Refusal> {
    let expected = 1 + groups.shards.len();
    if status.groups.len() != expected {
        let found = format!("{} at {}", status.groups.len(), NodeId(status.node));
        return Err(Refusal::malformed("groups", format_args!("{expected} as here"), found));
    }
    Ok(())
}

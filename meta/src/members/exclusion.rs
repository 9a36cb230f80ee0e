//! Detects that this node is excluded from the cluster: it was removed, or a restore or a recovery began a newer
//! generation.
//!
//! Peers do not call an excluded node, so the node polls them. A node of an old generation also refuses calls, because
//! such nodes could still form a majority among themselves.

use crate::{
    calls::gate::Gate,
    config::MetaConfig,
    members::{
        change::{PEER_TIMEOUT, may_connect},
        health::Health,
        peers::fetch_status,
    },
    replica::hosted::Hosted,
};
use futures::stream::{FuturesUnordered, StreamExt as _};
use quarry_meta_state::Directory;
use quarry_proto::v1;
use quarry_raft::{Host, RaftNodeId};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_PERIOD: Duration = Duration::from_secs(1);

/// Runs until this node is known to be excluded. The first poll precedes the first election.
pub(crate) async fn detect(
    config: Arc<MetaConfig>,
    directory: Arc<Hosted<Directory>>,
    health: Arc<Health>,
    gate: Arc<Gate>,
    host: Host,
) {
    let own = config.node;
    while directory.read(|directory| may_connect(directory, own)) {
        let peers = peers_to_poll(own, &directory, health.served().is_ok());
        let deadline = Instant::now() + PEER_TIMEOUT;
        let mut replies: FuturesUnordered<_> =
            peers.iter().map(|(node, address)| fetch_status(&config.trust, *node, address, deadline)).collect();
        while let Some(reply) = replies.next().await {
            let Some(reply) = reply.ok().filter(|reply| reply.cluster[..] == config.cluster.0) else { continue };
            // The directory's generation can rise through the log, where a member may lag.
            let theirs = if reply.folder_generation == 0 { reply.generation } else { reply.folder_generation };
            if directory.read(|directory| directory.cluster().is_some()) && host.generation() < theirs {
                let reason = old_generation_advice(own, host.generation(), reply.generation);
                gate.fence(reason.clone());
                if !reports_removal(&reply, own) {
                    return health.exclude(reason);
                }
            }
            if reports_removal(&reply, own) {
                return health.record_removal();
            }
        }
        sleep(POLL_PERIOD).await;
    }
    health.record_removal();
}

/// A node that does not serve or is retired polls all peers. Otherwise only the directory's leader polls, and it skips
/// the peers that follow it.
fn peers_to_poll(own: NodeId, directory: &Hosted<Directory>, serves: bool) -> BTreeMap<NodeId, String> {
    let polls_all = !serves || directory.read(|directory| directory.is_retired(own));
    if !polls_all && directory.group.leads().is_none() {
        return BTreeMap::new();
    }
    let mut peers: BTreeMap<NodeId, String> =
        directory.read(|directory| directory.metas().map(|meta| (meta.id, meta.address.clone())).collect());
    peers.extend(directory.group.status().members.into_iter().map(|(node, member)| (NodeId(node.0), member.addr)));
    let followers = directory.group.answering(PEER_TIMEOUT);
    peers.retain(|node, _| *node != own && (polls_all || !followers.contains(&RaftNodeId(node.0))));
    peers
}

fn reports_removal(reply: &v1::StatusReply, node: NodeId) -> bool {
    reply.retired.contains(&node.0) && reply.change_under_way.as_ref().is_none_or(|change| change.leaves != node.0)
}

/// The message for a node whose folder is of generation `own` while the cluster is in generation `current`.
#[must_use]
pub fn old_generation_advice(node: NodeId, own: u32, current: u32) -> String {
    format!(
        "{node} is of generation {own}, the cluster of generation {current}: stop it; if it is still a member and missed the restore, \
         run raft-admin snapshot restore for it, otherwise raft-admin member replace"
    )
}

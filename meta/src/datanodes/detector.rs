//! Runs failure detection: asks the other voters about silent data nodes, and acts on what `judge.rs` decides.
//!
//! The directory's leader declares nodes dead. Any meta node gives up its leaderships while it is deaf, because the data
//! nodes that it misses cannot publish their commits there.

use crate::{
    datanodes::{
        judge::{Judge, Poll},
        liveness::NodeLiveness,
    },
    members::{leadership::Leaderships, silences::Peers},
    metrics,
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
};
use futures::future::join_all;
use quarry_meta_state::{
    Directory,
    directory::{DirectoryCommand, DirectoryOutcome},
};
use quarry_proto::v1;
use quarry_raft::Term;
use quarry_trust::Trust;
use quarry_wire::ids::NodeId;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Checks per timeout: four a second by default.
const CHECKS_PER_TIMEOUT: u32 = 40;

/// The failure detector of one meta node.
pub(crate) struct Detector {
    pub(crate) directory: Arc<Hosted<Directory>>,
    pub(crate) liveness: Arc<NodeLiveness>,
    pub(crate) leaderships: Arc<Leaderships>,
}

impl Detector {
    /// Runs until dropped, and asks the peers by gRPC.
    pub(crate) async fn run(self, trust: Trust) {
        let peers = Peers::new(trust);
        self.run_with(|peer, address| peers.silences(peer, address)).await;
    }

    /// Runs until dropped. `ask` calls the meta node with this number and address.
    pub(crate) async fn run_with<F>(&self, ask: impl Fn(NodeId, String) -> F)
    where
        F: Future<Output = Option<v1::SilencesReply>>,
    {
        let mut judge = Judge::new(self.liveness.timeout());
        metrics::unheard_data_nodes(0);
        loop {
            sleep(self.liveness.timeout() / CHECKS_PER_TIMEOUT).await;
            let now = Instant::now();
            let needs_poll = judge.needs_poll(&self.directory.read(|state| self.liveness.silences(state, now)));
            let poll = self.poll(if needs_poll { Some(&ask) } else { None }).await;
            let leads = self.directory.leads().ok();
            // Read the silences again, with the incarnations: a node may have been heard or restarted during the poll.
            let deaths: Vec<DirectoryCommand> = self.directory.read(|state| {
                let dead = judge.check(now, leads, &self.liveness.silences(state, now), &poll);
                dead.into_iter().filter_map(|node| state.plan_death(node)).collect()
            });
            let findings = judge.findings();
            let before = self.liveness.replace_findings(findings.clone());
            metrics::unheard_data_nodes(findings.unheard.len());
            if let (None, Some(wait)) = (before.outage_timeout, findings.outage_timeout) {
                tracing::warn!(?wait, "no data node is heard: waiting longer before declaring any dead");
            }
            let is_deaf = !findings.unheard.is_empty();
            let was_deaf = !before.unheard.is_empty();
            if is_deaf != was_deaf {
                if is_deaf {
                    let nodes = &findings.unheard;
                    tracing::warn!(?nodes, "only other meta nodes hear these data nodes: transferring all leaderships");
                } else {
                    tracing::info!("no other meta node hears more data nodes: accepting leaderships");
                }
                self.leaderships.set_deaf(is_deaf).await;
            }
            if let Some(term) = leads {
                join_all(deaths.into_iter().map(|death| self.declare(term, death))).await;
            }
        }
    }

    /// Counts the directory's voters and, with `ask`, collects their replies.
    async fn poll<F>(&self, ask: Option<&impl Fn(NodeId, String) -> F>) -> Poll
    where
        F: Future<Output = Option<v1::SilencesReply>>,
    {
        let mut status = self.directory.group.status();
        status.members.retain(|_, member| member.voter);
        let voters = status.members.len();
        // A learner or a removed node leads nothing, and may get no heartbeats.
        let is_voter = status.members.remove(&status.node).is_some();
        let ask = match ask {
            Some(ask) if is_voter => ask,
            _ => return Poll { voters, replies: Vec::new() },
        };
        let calls: Vec<F> = status.members.into_iter().map(|(peer, member)| ask(NodeId(peer.0), member.addr)).collect();
        let replies = join_all(calls).await;
        let generation = self.directory.read(Directory::generation).0;
        let current = replies.into_iter().flatten().filter(|reply| reply.generation == generation);
        let replies = current.map(|reply| reply.nodes.into_iter().map(|it| (it.node, it)).collect());
        Poll { voters, replies: replies.collect() }
    }

    async fn declare(&self, term: Term, death: DirectoryCommand) {
        match self.directory.propose_in(term, death, Instant::now() + PROPOSAL_TIMEOUT).await.map(|done| done.outcome) {
            Ok(DirectoryOutcome::Dead(Ok(regions))) => tracing::warn!(?regions, "declared dead"),
            Ok(other) => tracing::warn!(outcome = ?other, "declare-dead command not applied"),
            Err(refusal) => tracing::debug!(%refusal, "declare-dead command not applied"),
        }
    }
}

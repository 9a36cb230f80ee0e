//! Who leads a group: contact with the other members, elections and transfers.

use super::Group;
use super::status::{GroupStatus, Role};
use crate::error::RaftError;
use crate::ids::{LogIndex, RaftNodeId, Term};
use crate::machine::Machine;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

impl<M: Machine> Group<M> {
    /// If this node considers itself leader, returns its term and, once applied, the term's first index. This is a
    /// cheap subset of [`Group::status`] for the request path.
    pub fn leads(&self) -> Option<(Term, Option<LogIndex>)> {
        if self.inner.store.committer().has_failed() || self.inner.cell.faults().any() {
            return None;
        }
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        // A newer leader may have called while openraft, waiting for the disk, still shows this node as the leader.
        let is_replaced = self.inner.cell.newest_leader.successor(&metrics).is_some();
        let leads = metrics.state == openraft::ServerState::Leader && metrics.running_state.is_ok() && !is_replaced;
        if !leads {
            return None;
        }
        Some((Term(metrics.current_term), self.inner.cell.term_began(metrics.current_term)))
    }

    /// Whether this node leads and a majority, itself included, replied during the last `within`. The role alone is not
    /// enough, because a partitioned leader keeps it. For a new leader, the first replies suffice.
    pub fn is_followed(&self, within: Duration) -> bool {
        let status = self.status();
        let answering = self.answering(within);
        let follows = |node: &RaftNodeId| *node == status.node || answering.contains(node);
        let voters: Vec<&RaftNodeId> = status.members.iter().filter(|(_, it)| it.voter).map(|(node, _)| node).collect();
        status.role == Role::Leader && 2 * voters.iter().filter(|node| follows(node)).count() > voters.len()
    }

    /// On a leader, the other members that replied during the last `within`.
    pub fn answering(&self, within: Duration) -> BTreeSet<RaftNodeId> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let answers = metrics.heartbeat.iter().flatten().filter(|(id, _)| **id != metrics.id);
        let recent =
            answers.filter(|(_, at)| at.as_ref().is_some_and(|at| openraft::Instant::elapsed(&**at) <= within));
        recent.map(|(id, _)| RaftNodeId(*id)).collect()
    }

    /// The time since the last leader contact, or since the group started; meaningless on a leader. The status cannot
    /// replace it, because it names a failed leader until another is elected.
    pub fn silence(&self) -> Duration {
        self.inner.leader_contact.silence()
    }

    /// Whether a leader has sent this node entries or a heartbeat within this time.
    pub fn has_leader_contact(&self, within: Duration) -> bool {
        self.inner.leader_contact.last().is_some_and(|silence| silence <= within)
    }

    /// Transfers leadership to another voter and waits until it leads. Does nothing if it already does.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], also if a third node took over; [`RaftError::Membership`] if `to` is not a voter;
    /// [`RaftError::DeadlinePassed`], after which the transfer may still complete, or as soon as this node leads
    /// again because `to` did not take over.
    pub async fn transfer_leader(&self, to: RaftNodeId, deadline: Instant) -> Result<(), RaftError> {
        let leads = |status: &GroupStatus, node: RaftNodeId| status.leader.as_ref().is_some_and(|(id, _)| *id == node);
        let status = self.status();
        if leads(&status, to) {
            return Ok(());
        }
        if !leads(&status, self.inner.node) {
            return Err(RaftError::NotLeader { leader: status.leader });
        }
        if !status.members.get(&to).is_some_and(|member| member.voter) {
            let voters: Vec<_> = status.members.iter().filter(|(_, member)| member.voter).map(|(id, _)| id.0).collect();
            return Err(RaftError::Membership { why: format!("node {to} is not a voter; voters are {voters:?}") });
        }
        self.with_deadline(self.inner.raft.trigger().transfer_leader(to.0), "transfer")
            .await?
            .map_err(|fatal| self.fatal(&fatal))?;
        let mut watch = self.watch();
        // If `to` is down, another node wins an election, or this one does.
        let term = status.term;
        let transferred =
            |status: &GroupStatus| status.leader.is_some() && (status.term > term || !leads(status, self.inner.node));
        let passed = || RaftError::DeadlinePassed { operation: format!("transfer of group {} to {to}", self.inner.id) };
        let done = watch.wait_for(|status| transferred(status) || status.fault.is_some());
        match timeout_at(deadline, done).await {
            Ok(Ok(status)) => match &status.fault {
                None if leads(&status, to) => Ok(()),
                None if leads(&status, self.inner.node) => Err(passed()),
                None => Err(RaftError::NotLeader { leader: status.leader.clone() }),
                Some(why) => Err(RaftError::Failed { why: why.clone() }),
            },
            Ok(Err(_)) => Err(RaftError::ShuttingDown),
            Err(_) => Err(passed()),
        }
    }

    /// Sets whether this node campaigns after an election timeout (the default). It votes and accepts leadership
    /// transfers either way.
    pub fn allow_campaign(&self, allow: bool) {
        self.inner.may_campaign.store(allow, Ordering::SeqCst);
        self.inner.raft.runtime_config().elect(allow);
    }

    /// Starts an election now, subject to a pre-vote. Does nothing while this node has recently heard a leader, so only
    /// [`Group::transfer_leader`] replaces a working one.
    ///
    /// # Errors
    /// [`RaftError::Failed`], [`RaftError::ShuttingDown`].
    pub async fn trigger_election(&self) -> Result<(), RaftError> {
        self.with_deadline(self.inner.raft.trigger().elect(true), "election").await?.map_err(|fatal| self.fatal(&fatal))
    }
}

//! Forming a group, and changing its members.

use super::{Group, hint};
use crate::error::RaftError;
use crate::ids::RaftNodeId;
use crate::machine::Machine;
use crate::types::{Metrics, Types};
use openraft::BasicNode;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError};
use openraft::raft::ClientWriteResponse;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::{Instant, timeout_at};

type ClientWriteOutcome =
    Result<ClientWriteResponse<Types>, openraft::errors::RaftError<Types, ClientWriteError<Types>>>;

impl<M: Machine> Group<M> {
    /// Forms the group: once, on one node, with the `host:port` of every member. All members must host the group.
    ///
    /// # Errors
    /// [`RaftError::AlreadyInitialized`] when this node has a log already; [`RaftError::NotAMember`] when the list
    /// leaves this node out.
    pub async fn initialize(&self, members: BTreeMap<RaftNodeId, String>) -> Result<(), RaftError> {
        let ids: BTreeSet<RaftNodeId> = members.keys().copied().collect();
        let nodes: BTreeMap<u64, BasicNode> =
            members.into_iter().map(|(id, addr)| (id.0, BasicNode { addr })).collect();
        self.with_deadline(self.inner.raft.initialize(nodes), "formation").await?.map_err(|error| match error {
            openraft::errors::RaftError::APIError(InitializeError::NotAllowed(_)) => {
                RaftError::AlreadyInitialized { group: self.inner.id }
            }
            openraft::errors::RaftError::APIError(InitializeError::NotInMembers(_)) => {
                RaftError::NotAMember { node: self.inner.node, members: ids }
            }
            openraft::errors::RaftError::APIError(InitializeError::InvalidMembership(error)) => {
                RaftError::Membership { why: error.to_string() }
            }
            openraft::errors::RaftError::Fatal(fatal) => self.fatal(&fatal),
        })
    }

    /// Whether the group was formed, as far as this node knows.
    pub fn is_initialized(&self) -> bool {
        !self.status().members.is_empty()
    }

    /// Adds a node that receives the log and does not vote. Returns once the change is committed; the node may still
    /// be catching up (see [`matched`](crate::GroupStatus::matched)).
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], [`RaftError::Membership`], [`RaftError::DeadlinePassed`].
    pub async fn add_learner(&self, node: RaftNodeId, addr: String, deadline: Instant) -> Result<(), RaftError> {
        let change = self.inner.raft.add_learner(node.0, BasicNode { addr }, false);
        self.commit_membership(change, deadline, || format!("addition of learner {node}")).await
    }

    /// Makes exactly these nodes voters; each must be a member already. Voters that are left out leave the group: shut
    /// them down, and never use their numbers again.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], [`RaftError::Membership`], [`RaftError::DeadlinePassed`].
    pub async fn change_members(&self, voters: BTreeSet<RaftNodeId>, deadline: Instant) -> Result<(), RaftError> {
        let voters: BTreeSet<u64> = voters.into_iter().map(|node| node.0).collect();
        let change = self.inner.raft.change_membership(voters, false);
        self.commit_membership(change, deadline, || "change of voters".to_owned()).await
    }

    /// Removes a learner from the group.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], [`RaftError::DeadlinePassed`], or [`RaftError::Membership`] if it is not a learner.
    pub async fn remove_learner(&self, node: RaftNodeId, deadline: Instant) -> Result<(), RaftError> {
        let gone = openraft::ChangeMembers::RemoveNodes(BTreeSet::from([node.0]));
        let change = self.inner.raft.change_membership(gone, false);
        self.commit_membership(change, deadline, || format!("removal of learner {node}")).await
    }

    /// Runs one membership change at a time, and returns once [`Group::status`] shows it as committed.
    async fn commit_membership(
        &self,
        change: impl Future<Output = ClientWriteOutcome>,
        deadline: Instant,
        operation: impl FnOnce() -> String,
    ) -> Result<(), RaftError> {
        let commit = async {
            let _guard = self.inner.changes.lock().await;
            let index = change.await?.log_id.index();
            // openraft replies from the apply task, possibly before its core has published the commit.
            let mut metrics = self.inner.raft.metrics();
            let is_shown = |metrics: &Metrics| metrics.local_committed.as_ref().is_some_and(|id| id.index() >= index);
            while !is_shown(&metrics.borrow_watched()) && metrics.changed().await.is_ok() {}
            Ok(())
        };
        match timeout_at(deadline, commit).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(openraft::errors::RaftError::APIError(error))) => Err(match error {
                ClientWriteError::ForwardToLeader(forward) => RaftError::NotLeader { leader: hint(forward) },
                other => RaftError::Membership { why: other.to_string() },
            }),
            Ok(Err(openraft::errors::RaftError::Fatal(fatal))) => Err(self.fatal(&fatal)),
            Err(_) => Err(RaftError::DeadlinePassed { operation: operation() }),
        }
    }
}

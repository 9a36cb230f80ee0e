//! Creates a [`Group`] for the host, and reports the group's status and faults. It also has the conversions of
//! openraft's errors that proposals, reads and membership changes share.
//!
//! The `Cell` holds the group's state machine and its first fault. The *core* is openraft's task for the group.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, ForwardReason, ForwardToLeader};
use tokio::sync::watch;
use tokio::time::timeout;

use super::fault::Fault;
use super::handler::LeaderContact;
use super::replica::Cell;
use super::rounds::Rounds;
use super::status::GroupStatus;
use super::watcher::watch_status;
use super::{Group, Inner, Node, successor};
use crate::config::HostConfig;
use crate::error::{LeaderHint, RaftError};
use crate::ids::{GroupId, RaftNodeId};
use crate::machine::Machine;
use crate::metrics::{self, GroupMeters};
use crate::store::Store;
use crate::types::Types;

impl<M: Machine> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), machine: PhantomData }
    }
}

impl<M: Machine> std::fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("id", &self.inner.id).finish_non_exhaustive()
    }
}

impl<M: Machine> Group<M> {
    pub(crate) fn new(
        id: GroupId,
        config: &HostConfig,
        raft: Node,
        cell: Arc<Cell>,
        store: Arc<Store>,
        (leader_contact, may_campaign): (LeaderContact, Arc<AtomicBool>),
    ) -> Self {
        let meters = Arc::new(GroupMeters::new(id));
        let status = watch_status(id, &raft, &cell, &store, &meters);
        let rounds = Rounds::default();
        let changes = tokio::sync::Mutex::new(());
        Self {
            machine: PhantomData,
            inner: Arc::new(Inner {
                id,
                node: config.node,
                raft,
                cell,
                store,
                status,
                rounds,
                changes,
                propose_deadline: config.propose_deadline,
                leader_lease: config.timing.leader_lease(),
                meters,
                leader_contact,
                may_campaign,
            }),
        }
    }

    /// The group's ID.
    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// The group as this node sees it now.
    pub fn status(&self) -> GroupStatus {
        let fault = self.inner.store.committer().failed();
        let metrics = self.inner.raft.metrics();
        GroupStatus::new(self.inner.id, &metrics.borrow_watched(), &self.inner.cell, fault.as_deref())
    }

    /// The fault that stopped the group on this node, if any: [`GroupStatus::fault`] with its cause.
    pub fn fault(&self) -> Option<Fault> {
        let disk = self.inner.store.committer().failed();
        let metrics = self.inner.raft.metrics();
        Fault::of(disk.as_deref(), self.inner.cell.faults().first(), &metrics.borrow_watched().running_state)
    }

    /// Updates the group's gauges. Call it before exporting metrics. `within` is passed to [`Group::is_followed`].
    pub fn record_metrics(&self, within: Duration) {
        metrics::record_gauges(&self.status(), self.is_followed(within));
    }

    /// Subscribes to [`Group::status`]. Log progress appears with a short delay.
    pub fn watch(&self) -> watch::Receiver<GroupStatus> {
        self.inner.status.clone()
    }

    /// Starts a snapshot of the applied state. [`GroupStatus::snapshot`] advances when it completes. A snapshot that
    /// might not fit the disk is deferred.
    ///
    /// # Errors
    /// [`RaftError::Failed`], [`RaftError::ShuttingDown`].
    pub async fn trigger_snapshot(&self) -> Result<(), RaftError> {
        self.inner.cell.cadence().request();
        self.with_deadline(self.inner.raft.trigger().snapshot(), "snapshot").await?.map_err(|fatal| self.fatal(&fatal))
    }

    /// Makes openraft's core task panic.
    #[cfg(test)]
    pub(crate) async fn end_core_by_panic(&self) {
        self.inner.raft.external_request(|_| panic!("injected by a test")).await.unwrap();
    }

    /// The leader that has replaced this node, if openraft has not noticed that yet.
    pub(super) fn successor(&self) -> Option<successor::Successor> {
        self.inner.cell.newest_leader.successor(&self.inner.raft.metrics().borrow_watched())
    }

    /// Waits for a request to the Raft core, up to the proposal deadline.
    pub(super) async fn with_deadline<T>(
        &self,
        work: impl Future<Output = T>,
        operation: &str,
    ) -> Result<T, RaftError> {
        let passed = |_| RaftError::DeadlinePassed { operation: format!("{operation} of group {}", self.inner.id) };
        timeout(self.inner.propose_deadline, work).await.map_err(passed)
    }

    /// Converts the reason why openraft stopped. A stop without any fault is a shutdown.
    pub(super) fn fatal(&self, fatal: &Fatal<Types>) -> RaftError {
        let disk = self.inner.store.committer().failed();
        let recorded = self.inner.cell.faults().first();
        match Fault::of(disk.as_deref(), recorded, &Err(fatal.clone())) {
            Some(Fault { why, .. }) => RaftError::Failed { why },
            None => RaftError::ShuttingDown,
        }
    }
}

/// The leader to which openraft redirects a caller, if it knows both its ID and its address.
pub(super) fn hint(forward: ForwardToLeader<Types>) -> LeaderHint {
    // A leader that lost its quorum names itself, which is useless as a hint.
    if forward.reason == ForwardReason::LeaseExpired {
        return None;
    }
    Some((RaftNodeId(forward.leader_id?), forward.leader_node?.addr))
}

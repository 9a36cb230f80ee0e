//! Reading a group's state: linearizably, under the leader lease, or as a frozen copy.

use super::{Group, hint};
use crate::error::ReadError;
use crate::ids::{LogIndex, Term};
use crate::machine::{Machine, SnapshotWriter};
use crate::types::term_of;
use openraft::errors::LinearizableReadError;
use openraft::raft::ReadPolicy;
use openraft::raft::linearizable_read::LinearizerOption;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A frozen state of a machine.
pub struct Frozen {
    /// The term of the last entry in it.
    pub term: Term,
    /// The last entry in it; 0 if there is none.
    pub last: LogIndex,
    /// Its bytes, to be written once.
    pub state: Box<dyn SnapshotWriter>,
}

impl std::fmt::Debug for Frozen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Frozen").field("term", &self.term).field("last", &self.last).finish_non_exhaustive()
    }
}

impl<M: Machine> Group<M> {
    /// Confirms leadership with a quorum and waits until all previously committed entries are applied. A read after
    /// that sees every write acknowledged before this call. Concurrent callers share one quorum round.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read_index(&self, deadline: Instant) -> Result<LogIndex, ReadError> {
        self.refuse_if_replaced()?;
        let raft = self.inner.raft.clone();
        let round = move || {
            let raft = raft.clone();
            async move {
                match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                    Ok(linearizer) => Ok(linearizer.read_log_id().log_id().index()),
                    Err(openraft::errors::RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                        Err(ReadError::NotLeader { leader: hint(forward) })
                    }
                    Err(openraft::errors::RaftError::APIError(LinearizableReadError::QuorumNotEnough(quorum))) => {
                        Err(ReadError::NoQuorum { why: quorum.to_string() })
                    }
                    Err(openraft::errors::RaftError::Fatal(_)) => Err(ReadError::ShuttingDown),
                }
            }
        };
        let read = async { self.wait_until_applied(self.inner.rounds.join(round).await?).await };
        timeout_at(deadline, read).await.unwrap_or(Err(ReadError::DeadlinePassed))
    }

    /// Like [`Group::read_index`], but sends no message during the [leader lease](crate::Timing::leader_lease).
    ///
    /// The read is linearizable if this node's monotonic clock runs at least half as fast as every other member's. That
    /// clock stops while the host is suspended, so callers must use `read_index` for one lease after a resume. A paused
    /// virtual machine may stop all its clocks; callers that allow for this must always use `read_index`.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn lease_read(&self, deadline: Instant) -> Result<LogIndex, ReadError> {
        self.refuse_if_replaced()?;
        let lease = LinearizerOption::new(Some(self.inner.leader_lease), false).with_wait_timeout(Duration::ZERO);
        let read = async {
            match self.inner.raft.get_local_read_linearizer(lease).await {
                Ok(linearizer) => self.wait_until_applied(linearizer.read_log_id().log_id().index()).await,
                // Without a valid lease, ask a quorum.
                Err(_) => self.read_index(deadline).await,
            }
        };
        timeout_at(deadline, read).await.unwrap_or(Err(ReadError::DeadlinePassed))
    }

    /// Redirects the caller if a newer leader has called this node, even if openraft has not noticed that yet.
    fn refuse_if_replaced(&self) -> Result<(), ReadError> {
        self.successor().map_or(Ok(()), |successor| Err(ReadError::NotLeader { leader: successor.hint }))
    }

    async fn wait_until_applied(&self, index: u64) -> Result<LogIndex, ReadError> {
        // The channel stays open, because this handle keeps its sender alive.
        let mut applied = self.inner.cell.watch_applied();
        applied.wait_for(|applied| *applied >= index).await.map_err(|_| ReadError::ShuttingDown)?;
        Ok(LogIndex(index))
    }

    /// Reads the state machine together with its applied index. `read` blocks the apply loop, so it should be short and
    /// must not nest. For a linearizable read, call [`Group::read_index`] first.
    pub fn with<R>(&self, read: impl FnOnce(&M, LogIndex) -> R) -> R {
        self.inner.cell.with(read)
    }

    /// Returns a copy of the state right after the entry at `index` is applied. If the group is already past `index`,
    /// or does not reach it by the deadline, returns the current state; check [`Frozen::last`].
    pub async fn frozen_at(&self, index: LogIndex, deadline: Instant) -> Frozen {
        let frozen = match timeout_at(deadline, self.inner.cell.freeze_at(index.0)).await {
            Ok(Ok(frozen)) => frozen,
            Ok(Err(_)) | Err(_) => self.inner.cell.freeze(),
        };
        let last = frozen.last.as_ref();
        Frozen {
            term: Term(last.map_or(0, term_of)),
            last: LogIndex(last.map_or(0, |id| id.index())),
            state: frozen.state,
        }
    }
}

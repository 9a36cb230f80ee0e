//! Proposing commands, and what a failed proposal says about the log.

use super::{Group, hint};
use crate::error::ProposeError;
use crate::ids::{LogIndex, Term};
use crate::machine::{MAX_COMMAND_BYTES, Machine};
use crate::types::{Command, Reply, Types, term_of};
use bytes::Bytes;
use futures::StreamExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::impls::ProgressResponder;
use openraft::raft::WriteOption;
use tokio::time::timeout;

/// A command that was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Applied<T> {
    /// The log index of the command.
    pub index: LogIndex,
    /// The term in which it was appended.
    pub term: Term,
    /// The state machine's result.
    pub outcome: T,
}

impl<M: Machine> Group<M> {
    /// Appends a command and waits until it is applied here.
    ///
    /// # Errors
    /// See [`ProposeError`]: only [`ProposeError::Indeterminate`] leaves open whether the command is applied. Dropping
    /// the future leaves it open too.
    pub async fn propose(&self, command: Bytes) -> Result<Applied<M::Outcome>, ProposeError> {
        self.write(command, None).await
    }

    /// Like [`Group::propose`], if this node still leads in `term` when the command reaches the log; otherwise
    /// [`ProposeError::NotLeader`], even if it leads again in a later term. Use it for commands that are valid in one
    /// term only.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_in(&self, term: Term, command: Bytes) -> Result<Applied<M::Outcome>, ProposeError> {
        self.write(command, Some(term)).await
    }

    async fn write(&self, command: Bytes, term: Option<Term>) -> Result<Applied<M::Outcome>, ProposeError> {
        let written = self.write_uncounted(command, term).await;
        self.count([&written]);
        written
    }

    fn count<'a>(&self, results: impl IntoIterator<Item = &'a Result<Applied<M::Outcome>, ProposeError>>)
    where
        M::Outcome: 'a,
    {
        for result in results {
            self.inner.meters.proposals.increment(1);
            if result.is_err() {
                self.inner.meters.proposals_failed.increment(1);
            }
        }
    }

    async fn write_uncounted(&self, command: Bytes, term: Option<Term>) -> Result<Applied<M::Outcome>, ProposeError> {
        let command = self.admit(command)?;
        let limit = self.inner.propose_deadline;
        let (responder, answer) = ProgressResponder::complete_only();
        let mut request = self.inner.raft.write(command).responder(responder);
        if let Some(Term(term)) = term {
            request = request.with_leader(term);
        }
        let written = timeout(limit, async {
            request.await.map_err(|fatal| indeterminate(&fatal))?;
            answer.await.map_err(|_| ProposeError::Indeterminate { why: "the group ended".to_owned() })
        });
        // From the outside in, the results are those of the timeout, of reaching openraft, and of the write.
        match written.await {
            Ok(Ok(Ok(response))) => Ok(applied(&response.log_id, response.data)),
            Ok(Ok(Err(error))) => Err(propose_error(error)),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(ProposeError::Indeterminate { why: format!("not applied within {limit:?}") }),
        }
    }

    /// Appends a batch of commands as separate entries and waits for all of them. The results are independent and in
    /// command order.
    pub async fn propose_many(&self, commands: Vec<Bytes>) -> Vec<Result<Applied<M::Outcome>, ProposeError>> {
        let count = commands.len();
        let admitted: Result<Vec<Command>, ProposeError> =
            commands.into_iter().map(|command| self.admit(command)).collect();
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(error) => return repeat_error(count, &error),
        };
        let limit = self.inner.propose_deadline;
        let mut results = Vec::with_capacity(count);
        let written = timeout(limit, async {
            let mut answers = self.inner.raft.client_write_many(admitted, WriteOption::default()).await?;
            while let Some(answer) = answers.next().await {
                results.push(match answer? {
                    Ok(response) => Ok(applied(&response.log_id, response.response)),
                    Err(error) => Err(propose_error(error)),
                });
            }
            Ok(())
        })
        .await;
        let error = match written {
            Ok(Ok(())) => ProposeError::Indeterminate { why: "no answer".to_owned() },
            Ok(Err(fatal)) => indeterminate(&fatal),
            Err(_) => ProposeError::Indeterminate { why: format!("not applied within {limit:?}") },
        };
        let missing = count - results.len();
        results.extend(repeat_error(missing, &error));
        self.count(&results);
        results
    }

    /// Refuses a command before it reaches the log: if it is too large, the group has stopped, or a newer leader has
    /// called this node and openraft has not noticed that yet.
    fn admit(&self, command: Bytes) -> Result<Command, ProposeError> {
        if command.len() > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLarge { bytes: command.len(), limit: MAX_COMMAND_BYTES });
        }
        if self.stopped() {
            return Err(ProposeError::ShuttingDown);
        }
        if let Some(successor) = self.successor() {
            return Err(ProposeError::NotLeader { leader: successor.hint });
        }
        Ok(Command(command))
    }

    fn stopped(&self) -> bool {
        self.inner.store.committer().failed().is_some()
            || self.inner.cell.faults().any()
            || self.inner.raft.metrics().borrow_watched().running_state.is_err()
    }
}

fn repeat_error<T>(count: usize, error: &ProposeError) -> Vec<Result<Applied<T>, ProposeError>> {
    (0..count).map(|_| Err(error.clone())).collect()
}

fn applied<T: 'static>(id: &crate::types::LogId, reply: Reply) -> Applied<T> {
    let outcome = reply.take().expect("the replica answers every command with its machine's outcome");
    Applied { index: LogIndex(id.index()), term: Term(term_of(id)), outcome }
}

fn propose_error(error: ClientWriteError<Types>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader { leader: hint(forward) },
        other => ProposeError::Indeterminate { why: other.to_string() },
    }
}

fn indeterminate(fatal: &Fatal<Types>) -> ProposeError {
    ProposeError::Indeterminate { why: fatal.to_string() }
}

#[cfg(test)]
mod tests {
    use openraft::BasicNode;
    use openraft::errors::ForwardToLeader;

    use super::*;
    use crate::ids::RaftNodeId;

    fn other_leader() -> ForwardToLeader<Types> {
        ForwardToLeader::new(2, BasicNode::new("elsewhere:1"))
    }

    /// A retry at another node is safe only if the command is in no log.
    #[test]
    fn a_discarded_entry_has_an_indeterminate_outcome() {
        let before = propose_error(ClientWriteError::ForwardToLeader(other_leader()));
        let leader = Some((RaftNodeId(2), "elsewhere:1".to_owned()));
        assert_eq!(before, ProposeError::NotLeader { leader });
        let after = propose_error(ClientWriteError::LogEntryDiscarded(other_leader()));
        assert!(matches!(after, ProposeError::Indeterminate { .. }), "{after:?}");
        let stopped = indeterminate(&Fatal::Stopped);
        assert!(matches!(stopped, ProposeError::Indeterminate { .. }), "{stopped:?}");
    }
}

//! The pure machines under consensus: entries in, outcomes out, snapshots as the state's canonical bytes.

use crate::{
    grants::{self, GrantError, GrantPlanRequest},
    revocations,
};
use quarry_meta_state::{
    Directory, Entry, Shard,
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{ShardCommand, ShardOutcome},
};
use quarry_proto::refusal::Refusal;
use quarry_raft::{LogIndex, Machine, SnapshotWriter};
use quarry_wire::{certificate::Revocations, ids::FeedNumber, signed::Signed, units::LogTime};
use serde::{Serialize, de::DeserializeOwned};
use std::io;

/// A pure state machine that entries of commands drive.
pub(crate) trait Replicated: Clone + Send + Sync + 'static {
    /// What it is told.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// What it answers, refusals included.
    type Outcome: Send + 'static;
    /// A wish from which a command is planned when its turn comes, against the state of that moment.
    type PlanRequest: Send + 'static;
    /// Why a command was not planned or not proposed. It may carry a cause that the wire refusal omits.
    type Error: From<Refusal> + Send + 'static;

    fn apply(&mut self, at: LogTime, command: Self::Command) -> Self::Outcome;
    fn log_time(&self) -> LogTime;
    /// How far it is in the feed; the directory's own newest change.
    fn feed_position(&self) -> FeedNumber;
    fn next_deadline(&self) -> Option<LogTime>;
    /// The command that only passes time.
    fn tick() -> Self::Command;
    /// The commands that meet these wishes in one entry stamped `at`, or why not, one by one.
    fn plan(&self, at: LogTime, wishes: &[Self::PlanRequest]) -> Vec<Result<Self::Command, Self::Error>>;
    /// The wire form of an error.
    fn refusal(error: Self::Error) -> Refusal;
    /// Writes its canonical bytes.
    fn encode_to(&self, out: &mut dyn io::Write) -> io::Result<()>;
    /// Reads what [`Replicated::encode_to`] wrote, to the end of `input`.
    fn decode_from(input: &mut dyn io::Read) -> io::Result<Self>;
    fn hash(&self) -> [u8; 32];
}

impl Replicated for Directory {
    type Command = DirectoryCommand;
    type Outcome = DirectoryOutcome;
    /// A revocation list, which must extend the one before it.
    type PlanRequest = Signed<Revocations>;
    type Error = Refusal;

    fn apply(&mut self, at: LogTime, command: DirectoryCommand) -> DirectoryOutcome {
        Self::apply(self, at, command)
    }
    fn log_time(&self) -> LogTime {
        Self::log_time(self)
    }
    fn feed_position(&self) -> FeedNumber {
        Self::feed_position(self)
    }
    fn next_deadline(&self) -> Option<LogTime> {
        Self::next_deadline(self)
    }
    fn tick() -> DirectoryCommand {
        DirectoryCommand::Tick
    }
    fn plan(&self, _: LogTime, wishes: &[Self::PlanRequest]) -> Vec<Result<DirectoryCommand, Refusal>> {
        revocations::plan(self.revocations(), wishes)
    }
    fn refusal(error: Refusal) -> Refusal {
        error
    }
    fn encode_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        Self::encode_to(self, out)
    }
    fn decode_from(input: &mut dyn io::Read) -> io::Result<Self> {
        Self::decode_from(input).map_err(invalid)
    }
    fn hash(&self) -> [u8; 32] {
        Self::hash(self)
    }
}

impl Replicated for Shard {
    type Command = ShardCommand;
    type Outcome = ShardOutcome;
    type PlanRequest = GrantPlanRequest;
    type Error = GrantError;

    fn apply(&mut self, at: LogTime, command: ShardCommand) -> ShardOutcome {
        Self::apply(self, at, command)
    }
    fn log_time(&self) -> LogTime {
        Self::log_time(self)
    }
    fn feed_position(&self) -> FeedNumber {
        Self::feed_position(self)
    }
    fn next_deadline(&self) -> Option<LogTime> {
        Self::next_deadline(self)
    }
    fn tick() -> ShardCommand {
        ShardCommand::Tick { horizon: None }
    }
    fn plan(&self, at: LogTime, wishes: &[GrantPlanRequest]) -> Vec<Result<ShardCommand, GrantError>> {
        grants::plan(self, at, wishes)
    }
    fn refusal(error: GrantError) -> Refusal {
        error.into_refusal()
    }
    fn encode_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        Self::encode_to(self, out)
    }
    fn decode_from(input: &mut dyn io::Read) -> io::Result<Self> {
        Self::decode_from(input).map_err(invalid)
    }
    fn hash(&self) -> [u8; 32] {
        Self::hash(self)
    }
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Called by a machine after each entry: index, entry, the state before and after, outcomes.
#[cfg(feature = "sim")]
pub(crate) type Watched<S> = std::sync::Arc<
    dyn Fn(LogIndex, &Entry<<S as Replicated>::Command>, &S, &S, &[<S as Replicated>::Outcome]) + Send + Sync + 'static,
>;

/// A pure machine as consensus sees it.
#[derive(Clone)]
pub(crate) struct StateMachine<S: Replicated> {
    state: S,
    #[cfg(feature = "sim")]
    watched: Option<Watched<S>>,
}

impl<S: Replicated> StateMachine<S> {
    pub(crate) const fn new(state: S) -> Self {
        Self {
            state,
            #[cfg(feature = "sim")]
            watched: None,
        }
    }
    /// One whose every step is seen.
    #[cfg(feature = "sim")]
    pub(crate) const fn watched(state: S, watched: Watched<S>) -> Self {
        Self { state, watched: Some(watched) }
    }
    pub(crate) const fn state(&self) -> &S {
        &self.state
    }
}

impl<S: Replicated> Machine for StateMachine<S> {
    /// One outcome per command of the entry, in order.
    type Outcome = Vec<S::Outcome>;

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Vec<S::Outcome> {
        // A replica that skipped an entry would drift away from the others: better none than a wrong one.
        let entry = Entry::<S::Command>::decode(command)
            .unwrap_or_else(|error| panic!("entry {index} of the log cannot be applied: {error}"));
        #[cfg(feature = "sim")]
        let before = self.watched.is_some().then(|| self.state.clone());
        let outcomes: Vec<S::Outcome> =
            entry.commands.into_iter().map(|command| self.state.apply(entry.at, command)).collect();
        #[cfg(feature = "sim")]
        if let Some((watched, before)) = self.watched.as_ref().zip(before) {
            let entry = Entry::<S::Command>::decode(command).expect("it was decoded above");
            watched(index, &entry, &before, &self.state, &outcomes);
        }
        outcomes
    }

    fn snapshot(&self) -> Box<dyn SnapshotWriter> {
        Box::new(Frozen(self.state.clone()))
    }

    fn restore(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        self.state = S::decode_from(input)?;
        Ok(())
    }

    fn hash(&self) -> [u8; 32] {
        self.state.hash()
    }
}

/// A state that is written as it is now, whatever is applied meanwhile.
pub(crate) struct Frozen<S>(pub(crate) S);

impl<S: Replicated> SnapshotWriter for Frozen<S> {
    fn write_to(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        self.0.encode_to(out)
    }
}

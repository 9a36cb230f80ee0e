//! Adapts the pure state machines to Raft. A snapshot is the canonical encoding of the state.

use crate::replica::{
    checked, grants,
    grants::{GrantError, GrantPlanRequest},
};
use quarry_meta_state::{
    Directory, Entry, Shard, StateVersion,
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{ShardCommand, ShardOutcome},
};
use quarry_proto::refusal::Refusal;
use quarry_raft::{LogIndex, Machine, SnapshotWriter};
use quarry_wire::{ids::FeedNumber, units::LogTime};
use serde::{Serialize, de::DeserializeOwned};
use std::io;

/// A pure state machine driven by log entries.
pub(crate) trait Replicated: Clone + Send + Sync + 'static {
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command, including refusals.
    type Outcome: Send + 'static;
    /// A request that the proposer turns into a command when it builds the entry, using the state at that time.
    type PlanRequest: Send + 'static;
    /// Why a command was not planned or not proposed. It may carry a cause that the wire refusal omits.
    type Error: From<Refusal> + Send + 'static;

    /// The command that raises the state to [`StateVersion::BASELINE`].
    const ENTER_BASELINE: Self::Command;

    fn apply(&mut self, at: LogTime, command: Self::Command) -> Self::Outcome;
    fn has_baseline(&self) -> bool;
    fn log_time(&self) -> LogTime;
    /// The last feed change applied (shard) or produced (directory).
    fn feed_position(&self) -> FeedNumber;
    fn next_deadline(&self) -> Option<LogTime>;
    /// The command that only advances log time.
    fn tick() -> Self::Command;
    /// The command that must precede all others of a term whose random ID is `id`, until it is applied.
    fn opening(&self, _id: u64) -> Option<Self::Command> {
        None
    }
    /// Plans the requests of one entry stamped `at`. Returns one result per request.
    fn plan(&self, at: LogTime, plan_requests: &[Self::PlanRequest]) -> Vec<Result<Self::Command, Self::Error>>;
    /// The wire form of an error.
    fn refusal(error: Self::Error) -> Refusal;
    /// A copy of the state, as a backup gets it.
    fn for_backup(self) -> Self {
        self
    }
    /// Writes the canonical encoding.
    fn encode_to(&self, out: &mut dyn io::Write) -> io::Result<()>;
    /// Reads what [`Replicated::encode_to`] wrote, to the end of `input`.
    fn decode_from(input: &mut dyn io::Read) -> io::Result<Self>;
    fn hash(&self) -> [u8; 32];
}

impl Replicated for Directory {
    type Command = DirectoryCommand;
    type Outcome = DirectoryOutcome;
    /// A command that the leader checks against the state.
    type PlanRequest = DirectoryCommand;
    type Error = Refusal;

    const ENTER_BASELINE: DirectoryCommand = DirectoryCommand::ENTER_BASELINE;

    fn for_backup(self) -> Self {
        self.without_read_keys()
    }
    fn apply(&mut self, at: LogTime, command: DirectoryCommand) -> DirectoryOutcome {
        Self::apply(self, at, command)
    }
    fn has_baseline(&self) -> bool {
        self.has_entered(StateVersion::BASELINE)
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
    fn plan(&self, _: LogTime, plan_requests: &[Self::PlanRequest]) -> Vec<Result<DirectoryCommand, Refusal>> {
        checked::plan(self, plan_requests)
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

    const ENTER_BASELINE: ShardCommand = ShardCommand::ENTER_BASELINE;

    fn apply(&mut self, at: LogTime, command: ShardCommand) -> ShardOutcome {
        Self::apply(self, at, command)
    }
    fn has_baseline(&self) -> bool {
        self.has_entered(StateVersion::BASELINE)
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
    fn opening(&self, id: u64) -> Option<ShardCommand> {
        self.plan_branch(id).map(ShardCommand::History)
    }
    fn plan(&self, at: LogTime, plan_requests: &[GrantPlanRequest]) -> Vec<Result<ShardCommand, GrantError>> {
        grants::plan(self, at, plan_requests)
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

/// Called after each applied entry with its index, the entry, the states before and after, and the outcomes.
#[cfg(feature = "sim")]
pub(crate) type ApplyHook<S> = std::sync::Arc<
    dyn Fn(LogIndex, &Entry<<S as Replicated>::Command>, &S, &S, &[<S as Replicated>::Outcome]) + Send + Sync + 'static,
>;

/// Implements Raft's [`Machine`] for a [`Replicated`] state.
#[derive(Clone)]
pub(crate) struct StateMachine<S: Replicated> {
    state: S,
    #[cfg(feature = "sim")]
    hook: Option<ApplyHook<S>>,
}

impl<S: Replicated> StateMachine<S> {
    pub(crate) const fn new(state: S) -> Self {
        Self {
            state,
            #[cfg(feature = "sim")]
            hook: None,
        }
    }
    /// A state machine that calls `hook` after each entry.
    #[cfg(feature = "sim")]
    pub(crate) const fn with_hook(state: S, hook: ApplyHook<S>) -> Self {
        Self { state, hook: Some(hook) }
    }
    pub(crate) const fn state(&self) -> &S {
        &self.state
    }
}

impl<S: Replicated> Machine for StateMachine<S> {
    /// One outcome per command of the entry, in order.
    type Outcome = Vec<S::Outcome>;

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Vec<S::Outcome> {
        // Skipping the entry would make this replica diverge, so stop instead.
        let entry = Entry::<S::Command>::decode(command)
            .unwrap_or_else(|error| panic!("entry {index} of the log cannot be applied: {error}"));
        #[cfg(feature = "sim")]
        let before = if self.hook.is_some() { Some(self.state.clone()) } else { None };
        let outcomes: Vec<S::Outcome> =
            entry.commands.into_iter().map(|command| self.state.apply(entry.at, command)).collect();
        #[cfg(feature = "sim")]
        if let Some((hook, before)) = self.hook.as_ref().zip(before) {
            let entry = Entry::<S::Command>::decode(command).expect("it was decoded above");
            hook(index, &entry, &before, &self.state, &outcomes);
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

/// A point-in-time copy of a state, for writing a snapshot.
pub(crate) struct Frozen<S>(pub(crate) S);

impl<S: Replicated> SnapshotWriter for Frozen<S> {
    fn write_to(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        self.0.encode_to(out)
    }
}

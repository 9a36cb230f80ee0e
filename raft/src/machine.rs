//! The state machine trait. This crate orders and applies commands; the machine defines their meaning.

use std::io;

use crate::ids::LogIndex;

/// The largest command that can be proposed.
pub const MAX_COMMAND_BYTES: usize = 32 * 1024;

/// A deterministic state machine: the same commands in the same order give the same state and the same outcomes on
/// every replica. It must not use clocks, randomness or I/O. Cloning blocks the apply loop, so it should be cheap
/// regardless of the state's size.
pub trait Machine: Clone + Send + Sync + 'static {
    /// The result of a command, including refusals.
    type Outcome: Send + 'static;

    /// Applies one committed command. Called once for each command, in log order, on every replica.
    ///
    /// Commands are at most [`MAX_COMMAND_BYTES`] long. An undecodable command means a newer peer or corrupt memory.
    /// The machine must then panic, which stops the group on this node: skipping it would make the replicas diverge.
    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Self::Outcome;

    /// A frozen copy of the state, which is written while further commands are applied.
    /// Commands wait for this call, so it should not serialise.
    fn snapshot(&self) -> Box<dyn SnapshotWriter>;

    /// Replaces the whole state by one that [`Machine::snapshot`] wrote.
    ///
    /// # Errors
    /// When the input cannot be read or decoded. The machine may be left in any state, and the group stops.
    fn restore(&mut self, input: &mut dyn io::Read) -> io::Result<()>;

    /// A hash over the canonical state: equal on all replicas that applied the same commands.
    fn hash(&self) -> [u8; 32];
}

/// A frozen state that can be written once.
pub trait SnapshotWriter: Send {
    /// Writes the state, on a thread that may block.
    ///
    /// # Errors
    /// If writing to `out` fails.
    fn write_to(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()>;
}

//! Adapts a [`Machine`] to openraft: applies committed entries, and builds and restores snapshots.
//!
//! To *freeze* a state is to take a copy that can be written out while further entries are applied. Snapshots and
//! backups do so. `Cadence` defers the snapshot of a large state until the log has grown enough.
//!
//! Invariant *State and index together*: one lock guards both the machine and its applied index.

use std::any::Any;
use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{oneshot, watch};

use crate::group::cadence::Cadence;
use crate::group::fault::{Fault, FaultCause, Faults};
use crate::group::successor::NewestLeader;
use crate::ids::LogIndex;
use crate::machine::{Machine, SnapshotWriter};
use crate::memory::ProcessMemory;
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::types::{LogId, Reply, Snapshot, SnapshotMeta, StoredMembership, Types, term_of};

/// A [`Machine`] of any type, so that openraft is compiled once, in this crate.
trait AnyMachine: Any + Send + Sync {
    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Reply;
    fn snapshot(&self) -> Box<dyn SnapshotWriter>;
    fn restore(&mut self, input: &mut dyn io::Read) -> io::Result<()>;
    fn boxed_clone(&self) -> Box<dyn AnyMachine>;
}

impl<M: Machine> AnyMachine for M {
    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Reply {
        Reply::new(Machine::apply(self, index, command))
    }

    fn snapshot(&self) -> Box<dyn SnapshotWriter> {
        Machine::snapshot(self)
    }

    fn restore(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        Machine::restore(self, input)
    }

    fn boxed_clone(&self) -> Box<dyn AnyMachine> {
        Box::new(self.clone())
    }
}

/// A machine that readers share with the replica that drives it.
pub(crate) struct Cell {
    state: RwLock<State>,
    /// The machine before its first entry.
    empty: Box<dyn AnyMachine>,
    /// Publishes the last applied index.
    applied: watch::Sender<u64>,
    /// The state machine fault that stopped the group, if any.
    faults: Arc<Faults>,
    cadence: Arc<Mutex<Cadence>>,
    /// Shared with `state`, but outside its lock, because a reader of the machine may query the status.
    term_began: Arc<Mutex<Option<LogId>>>,
    pub(super) newest_leader: NewestLeader,
}

struct State {
    machine: Box<dyn AnyMachine>,
    applied: Option<LogId>,
    members: StoredMembership,
    /// The first applied entry of the newest term: its leader's blank entry.
    term_began: Arc<Mutex<Option<LogId>>>,
    /// Pending `freeze_at` requests with their indexes.
    awaited: Vec<(u64, oneshot::Sender<FrozenState>)>,
}

/// A frozen state and the entry that led to it.
pub(crate) struct FrozenState {
    pub(crate) last: Option<LogId>,
    pub(crate) state: Box<dyn SnapshotWriter>,
}

impl Cell {
    pub(crate) fn new(machine: impl Machine) -> Arc<Self> {
        let state = State {
            machine: Box::new(machine.clone()),
            applied: None,
            members: StoredMembership::default(),
            term_began: Arc::default(),
            awaited: Vec::new(),
        };
        let applied = watch::Sender::new(0);
        Arc::new(Self {
            term_began: Arc::clone(&state.term_began),
            state: RwLock::new(state),
            empty: Box::new(machine),
            applied,
            faults: Arc::default(),
            cadence: Arc::default(),
            newest_leader: NewestLeader::default(),
        })
    }

    pub(crate) fn cadence(&self) -> MutexGuard<'_, Cadence> {
        self.cadence.lock()
    }

    pub(crate) fn with<M: Machine, R>(&self, read: impl FnOnce(&M, LogIndex) -> R) -> R {
        let state = self.state.read();
        let machine: &dyn Any = &*state.machine;
        read(
            machine.downcast_ref().expect("a group keeps the type of its machine"),
            LogIndex(state.applied.as_ref().map_or(0, LogId::index)),
        )
    }

    /// The first index of `term`, once that entry is applied.
    pub(crate) fn term_began(&self, term: u64) -> Option<LogIndex> {
        let began = (*self.term_began.lock())?;
        if term_of(&began) == term { Some(LogIndex(began.index())) } else { None }
    }

    pub(crate) fn freeze(&self) -> FrozenState {
        self.state.read().freeze()
    }

    /// Freezes the state once the entry at `index` is applied, or now if it already is.
    pub(crate) fn freeze_at(&self, index: u64) -> oneshot::Receiver<FrozenState> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.write();
        state.awaited.retain(|(_, waiting)| !waiting.is_closed());
        state.awaited.push((index, sender));
        state.serve_awaited();
        receiver
    }

    pub(crate) fn faults(&self) -> &Faults {
        &self.faults
    }

    pub(crate) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Restores a snapshot while the old state stays readable. No entry is applied meanwhile.
    fn restore_beside(&self, meta: SnapshotMeta, snapshot: &SnapshotFile) -> io::Result<()> {
        let machine = self.decode(snapshot)?;
        let old = self.replace(&mut self.state.write(), machine, meta);
        // Freeing a large state is slow, so do it outside the lock.
        drop(old);
        Ok(())
    }

    /// Frees the old state before it restores a snapshot. Readers wait, because none may see the state go back. That
    /// can pause the whole node, which is better only than running out of memory.
    fn restore_in_place(&self, meta: SnapshotMeta, snapshot: &SnapshotFile, memory: &dyn ProcessMemory) {
        tracing::info!("memory is too short for two states, so calls wait while a snapshot is loaded");
        let mut state = self.state.write();
        state.machine = self.empty.boxed_clone();
        state.applied = None;
        memory.release_freed();
        let machine = self.decode(snapshot).unwrap_or_else(|error| {
            // Returning would show readers the empty state. The next start loads this snapshot, or says why it cannot.
            tracing::error!(%error, "the snapshot cannot be loaded, and the old state is gone");
            std::process::abort()
        });
        self.replace(&mut state, machine, meta);
    }

    fn decode(&self, snapshot: &SnapshotFile) -> io::Result<Box<dyn AnyMachine>> {
        let mut machine = self.empty.boxed_clone();
        let operation = || "restore a snapshot".to_owned();
        let restored = self.faults.record_panics(operation, || machine.restore(&mut snapshot.state()));
        if let Err(error) = &restored
            && error.raw_os_error().is_none()
        {
            // The digest matched and no I/O failed, so the format is the cause.
            let why = format!("this build cannot read the state in a snapshot: {error}");
            self.faults.record(Fault::new(FaultCause::Format, why));
        }
        restored.map(|()| machine)
    }

    /// Returns the old machine.
    fn replace(&self, state: &mut State, machine: Box<dyn AnyMachine>, meta: SnapshotMeta) -> Box<dyn AnyMachine> {
        let old = std::mem::replace(&mut state.machine, machine);
        state.members = meta.last_membership;
        if let Some(last) = meta.last_log_id {
            state.advance(last);
            self.applied.send_replace(last.index());
        }
        old
    }
}

impl State {
    fn advance(&mut self, to: LogId) {
        let mut began = self.term_began.lock();
        if began.as_ref().map(term_of) != Some(term_of(&to)) {
            *began = Some(to);
        }
        drop(began);
        self.applied = Some(to);
        if !self.awaited.is_empty() {
            self.serve_awaited();
        }
    }

    fn freeze(&self) -> FrozenState {
        FrozenState { last: self.applied, state: self.machine.snapshot() }
    }

    fn serve_awaited(&mut self) {
        let applied = self.applied.as_ref().map_or(0, LogId::index);
        let (due, rest) = std::mem::take(&mut self.awaited).into_iter().partition(|(index, _)| *index <= applied);
        self.awaited = rest;
        for (_, waiting) in due {
            // The caller may have been cancelled.
            drop(waiting.send(self.freeze()));
        }
    }
}

/// The side of a [`Cell`] that openraft drives.
pub(crate) struct Replica {
    cell: Arc<Cell>,
    snapshots: Arc<Snapshots>,
    memory: Arc<dyn ProcessMemory>,
}

impl Replica {
    pub(crate) fn new(cell: Arc<Cell>, snapshots: Arc<Snapshots>, memory: Arc<dyn ProcessMemory>) -> Self {
        Self { cell, snapshots, memory }
    }
}

impl RaftStateMachine<Types> for Replica {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.cell.state.read();
        Ok((state.applied, state.members.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let reply = {
                let mut state = self.cell.state.write();
                let reply = match &entry.payload {
                    EntryPayload::Normal(command) => {
                        let index = LogIndex(entry.log_id.index());
                        let operation = || format!("apply entry {index}");
                        self.cell.cadence.lock().record_entry(index.0, command.0.len());
                        self.cell.faults.record_panics(operation, || state.machine.apply(index, &command.0))
                    }
                    EntryPayload::Membership(members) => {
                        state.members = StoredMembership::new(Some(entry.log_id), members.clone());
                        Reply::default()
                    }
                    EntryPayload::Blank => Reply::default(),
                };
                state.advance(entry.log_id);
                reply
            };
            self.cell.applied.send_replace(entry.log_id.index());
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let is_due = force || self.cell.cadence.lock().is_due();
        if is_due { Some(self.get_snapshot_builder().await) } else { None }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.cell.cadence.lock().restart();
        let state = self.cell.state.read();
        Builder {
            snapshots: Arc::clone(&self.snapshots),
            last: state.applied,
            members: state.members.clone(),
            frozen: Mutex::new(Some(state.machine.snapshot())),
            faults: Arc::clone(&self.cell.faults),
            cadence: Arc::clone(&self.cell.cadence),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let cell = Arc::clone(&self.cell);
        let snapshots = Arc::clone(&self.snapshots);
        let memory = Arc::clone(&self.memory);
        let meta = meta.clone();
        blocking(move || {
            // Persist the snapshot first: once the machine is restored, the log may be purged.
            let snapshot = snapshots.adopt(snapshot)?;
            let has_old_state = cell.state.read().applied.is_some();
            if has_old_state && memory.is_short() {
                cell.restore_in_place(meta, &snapshot, &*memory);
            } else {
                cell.restore_beside(meta, &snapshot)?;
            }
            memory.release_freed();

            let mut cadence = cell.cadence();
            cadence.restart();
            cadence.record_size(snapshot.length());
            Ok(())
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshots = Arc::clone(&self.snapshots);
        let current = blocking(move || snapshots.reopen()).await?;
        Ok(current.map(|file| Snapshot { meta: file.meta().clone(), snapshot: file }))
    }
}

/// Writes one frozen state to a file.
pub(crate) struct Builder {
    snapshots: Arc<Snapshots>,
    last: Option<LogId>,
    members: StoredMembership,
    frozen: Mutex<Option<Box<dyn SnapshotWriter>>>,
    faults: Arc<Faults>,
    cadence: Arc<Mutex<Cadence>>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let frozen = self.frozen.get_mut().take().ok_or_else(|| io::Error::other("this state was written already"))?;
        let snapshots = Arc::clone(&self.snapshots);
        let last = self.last;
        let members = self.members.clone();
        let faults = Arc::clone(&self.faults);
        let write = move || {
            let operation = || "write a snapshot".to_owned();
            faults.record_panics(operation, || snapshots.write(last.as_ref(), &members, frozen))
        };
        let file = blocking(write).await?;
        self.cadence.lock().record_size(file.length());
        Ok(Snapshot { meta: file.meta().clone(), snapshot: file })
    }
}

/// Runs `work` on the blocking thread pool.
pub(crate) async fn blocking<R: Send + 'static>(
    work: impl FnOnce() -> io::Result<R> + Send + 'static,
) -> io::Result<R> {
    #[cfg(feature = "sim")]
    if crate::sim::is_active() {
        // A second thread would make the simulation nondeterministic.
        return work();
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

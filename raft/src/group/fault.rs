//! Fatal faults of a group on this node, classified by cause.
//!
//! openraft reports most faults as storage errors, even a state machine panic. [`Faults`] therefore records the cause
//! where the failure occurs, and only the remaining errors are attributed to the disk.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use openraft::errors::Fatal;
use tokio::sync::watch;

use crate::types::Types;

/// The category of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FaultCause {
    /// The node's folder could not be read or written.
    Disk,
    /// This build cannot decode the state in an intact snapshot.
    Format,
    /// The program panicked.
    Panic,
    /// The leader's log contradicts entries that this node has committed.
    Diverged,
}

/// A failure that stops one or all groups on this node until the process restarts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
#[non_exhaustive]
pub struct Fault {
    /// The category.
    pub cause: FaultCause,
    /// A description of the failure.
    pub why: String,
}

impl Fault {
    /// Creates a fault.
    pub fn new(cause: FaultCause, why: impl Into<String>) -> Self {
        Self { cause, why: why.into() }
    }

    /// Selects a group's fault from three sources, in this order: the committer's `disk` error, the fault `recorded` in
    /// [`Faults`], and the reason why openraft is no longer `running`. Returns `None` if none has one.
    pub(crate) fn of(disk: Option<&str>, recorded: Option<Self>, running: &Result<(), Fatal<Types>>) -> Option<Self> {
        let disk = disk.map(|why| Self::new(FaultCause::Disk, why));
        disk.or(recorded).or_else(|| Self::from_fatal(running.as_ref().err()?))
    }

    /// Why openraft stopped; `None` after a requested shutdown.
    pub(crate) fn from_fatal(fatal: &Fatal<Types>) -> Option<Self> {
        match fatal {
            Fatal::Stopped => None,
            Fatal::StorageError(error) => Some(Self::new(FaultCause::Disk, error.to_string())),
            Fatal::Panicked => Some(Self::new(FaultCause::Panic, "the Raft core of the group panicked")),
        }
    }
}

/// Holds the first recorded fault of a group.
pub(crate) struct Faults(watch::Sender<Option<Fault>>);

impl Default for Faults {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl Faults {
    pub(crate) fn record(&self, fault: Fault) {
        self.0.send_if_modified(|first| {
            let new = first.is_none();
            if new {
                *first = Some(fault);
            }
            new
        });
    }

    pub(crate) fn first(&self) -> Option<Fault> {
        self.0.borrow().clone()
    }

    pub(crate) fn any(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Fault>> {
        self.0.subscribe()
    }

    /// Records a panic in `work` and resumes it, because openraft ends the task without reporting the message.
    pub(crate) fn record_panics<R>(&self, operation: impl FnOnce() -> String, work: impl FnOnce() -> R) -> R {
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            let why = format!("the program panicked while trying to {}: {}", operation(), message(&*panic));
            // The daemon may exit for the panic itself, before it sees the fault that names the operation.
            tracing::error!(why, "the group has failed");
            self.record(Fault::new(FaultCause::Panic, why));
            resume_unwind(panic)
        })
    }
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    owned.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use openraft::StorageError;
    use openraft::type_config::TypeConfigExt;

    use super::*;

    #[test]
    fn faults_are_classified_by_cause() {
        let panic = Fault::new(FaultCause::Panic, "panicked");
        let storage = || Err(Fatal::StorageError(StorageError::read(Types::err_from_string("no medium"))));
        let cause = |disk, recorded, running| Fault::of(disk, recorded, &running).map(|fault| fault.cause);
        assert_eq!(cause(None, None, Ok(())), None);
        assert_eq!(cause(None, None, Err(Fatal::Stopped)), None);
        assert_eq!(cause(None, None, Err(Fatal::Panicked)), Some(FaultCause::Panic));
        assert_eq!(cause(None, None, storage()), Some(FaultCause::Disk));
        assert_eq!(cause(None, Some(panic.clone()), storage()), Some(FaultCause::Panic));
        assert_eq!(cause(Some("no medium"), Some(panic), Err(Fatal::Stopped)), Some(FaultCause::Disk));
    }

    #[test]
    fn a_panic_is_recorded_as_the_first_fault_and_resumed() {
        let faults = Faults::default();
        let resumed = catch_unwind(AssertUnwindSafe(|| {
            faults.record_panics(|| "apply entry 7".to_owned(), || panic!("no room for {}", 3));
        }));
        assert!(resumed.is_err());
        faults.record(Fault::new(FaultCause::Disk, "later"));
        let first = faults.first().unwrap();
        assert_eq!(first.cause, FaultCause::Panic);
        assert!(first.why.contains("apply entry 7: no room for 3"), "{first}");
    }
}

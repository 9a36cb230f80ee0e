//! Why a block missed, and whether that indicates an outage.

use crate::{CallError, ConnectError, DeleteError, GetError, NamespaceError, PinError, PutError, Refusal};
use std::time::Duration;

/// Why blocks were not found, loaded, stored or cleared.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BlockError {
    /// Connecting failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The namespace cannot be opened.
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    /// The namespace is not a cache.
    #[error("the namespace {name:?} is durable or of the class memory, and would never evict blocks: use class cache")]
    NotCache {
        /// Its name.
        name: String,
    },
    /// A call to the meta nodes failed, or the client is closed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A part or a manifest was not read.
    #[error(transparent)]
    Get(#[from] GetError),
    /// A part or a manifest was not written.
    #[error(transparent)]
    Put(#[from] PutError),
    /// The pin by which the client probes a silent cluster has failed.
    #[error(transparent)]
    Pin(#[from] PinError),
    /// A part was not deleted.
    #[error(transparent)]
    Delete(#[from] DeleteError),
    /// The buffers do not fit the block.
    #[error("{why}")]
    Invalid {
        /// What was expected and found.
        why: String,
    },
    /// An earlier job timed out, and the cluster has not responded since.
    #[error("skipped until the cluster responds: {cause}")]
    Skipped {
        /// The error of that job.
        cause: String,
    },
    /// The job waited too long behind others of this client.
    #[error("too many {what} are waiting")]
    Queued {
        /// The kind of those jobs.
        what: &'static str,
    },
    /// This client has too many jobs of this kind.
    #[error("{limit} jobs are unfinished")]
    TooManyJobs {
        /// The most jobs of one kind.
        limit: usize,
    },
    /// A store ran out of time after it had waited for memory.
    #[error("the cache is full: {cause}")]
    Full {
        /// The error of the put.
        cause: String,
    },
    /// The lookup has locked only its leading hits.
    #[error("too much of the cache is locked, so later blocks miss: unlock blocks sooner, or add memory")]
    Limited,
    /// A block vanished before its pin, and its load outlasted the [lease](super::BlockOptions::lease_hits).
    #[error(
        "a hit could not be pinned, and its lease ended before its load; turn lease_hits off if this happens often"
    )]
    Lapsed,
    /// A step timed out after this process could not run it for half of its budget. The cluster may be healthy.
    #[error(
        "this process was busy or paused for {} ms, so a job exceeded its budget: give it more CPU time, or raise the budget",
        stalled.as_millis()
    )]
    Busy {
        /// How long the step could not run.
        stalled: Duration,
    },
}

impl BlockError {
    /// Whether nodes did not respond, so that waiting may help.
    pub(super) fn is_outage(&self) -> bool {
        match self {
            Self::Get(GetError::Unreachable { .. } | GetError::NotResident | GetError::Deadline { .. })
            | Self::Put(PutError::Indeterminate { .. } | PutError::TooFewHolders { .. } | PutError::Deadline { .. })
            | Self::Delete(DeleteError::Indeterminate { .. }) => true,
            _ => self.call().is_some_and(is_unanswered),
        }
    }

    /// Whether the namespace was deleted, or a restore has dropped it.
    pub(super) fn is_namespace_gone(&self) -> bool {
        matches!(self.call(), Some(CallError::NamespaceDeleted { .. } | CallError::UnknownNamespace { .. }))
    }

    const fn call(&self) -> Option<&CallError> {
        match self {
            Self::Call(call)
            | Self::Connect(ConnectError::Call(call))
            | Self::Namespace(NamespaceError::Call(call))
            | Self::Get(GetError::Call(call))
            | Self::Put(PutError::Call(call))
            | Self::Pin(PinError::Call(call))
            | Self::Delete(DeleteError::Call(call)) => Some(call),
            _ => None,
        }
    }
}

fn is_unanswered(error: &CallError) -> bool {
    match error {
        CallError::Unreachable { .. } | CallError::Deadline { .. } | CallError::Indeterminate { .. } => true,
        CallError::Refused(refusal) => matches!(
            **refusal,
            Refusal::NotLeader(_)
                | Refusal::NotReady(_)
                | Refusal::TooManyRequests(_)
                | Refusal::TooFewNodes(_)
                | Refusal::Indeterminate(_)
        ),
        _ => false,
    }
}

//! The client's control-plane session: its identity, its connection to the cluster and its background tasks.
//!
//! Operations that only send requests (delete, probe, pin, commit) run on a session. It has no access to the fabric.

pub(crate) mod calls;
pub(crate) mod contacted;
pub(crate) mod control;
mod expiry;
mod meta_paths;
pub(crate) mod paths;
pub(crate) mod reports;
pub(crate) mod request_ids;
pub(crate) mod retry;
pub(crate) mod view;

use crate::{
    config::{locality::Locality, options::Options},
    error::CallError,
    stats::Counters,
};
use bytes::Bytes;
use control::Control;
use quarry_trust::Identity;
use quarry_wire::{certificate::Role, ids::WriterId};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::time::{Instant, timeout_at};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) options: Options,
    pub(crate) locality: Locality,
    pub(crate) control: Control,
    pub(crate) counters: Arc<Counters>,
    /// The identity that owns this client's grants, versions and pins.
    pub(crate) writer: WriterId,
    /// `writer`, encoded once for all requests.
    pub(crate) writer_bytes: Bytes,
    /// Makes different clients prefer different holders.
    pub(crate) holder_salt: u64,
    /// Background tasks that [`Self::close`] waits for.
    pub(crate) tasks: TaskTracker,
    closing: CancellationToken,
    /// The ID of the next public call. It starts at random.
    call_id: AtomicU64,
}

impl Session {
    pub(crate) fn new(options: Options, locality: Locality, control: Control, counters: Arc<Counters>) -> Self {
        let writer = control.trust().writer(options.entropy.bits().to_le_bytes());
        Self {
            call_id: AtomicU64::new(options.entropy.bits()),
            holder_salt: options.entropy.bits(),
            options,
            locality,
            control,
            counters,
            writer,
            writer_bytes: Bytes::copy_from_slice(&writer.0),
            tasks: TaskTracker::new(),
            closing: CancellationToken::new(),
        }
    }

    /// A new call ID, without a system call. The odd step makes consecutive IDs look different and never repeats one.
    pub(crate) fn next_call_id(&self) -> u64 {
        self.call_id.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)
    }

    /// The deadline of a public call that starts now. Fails once the session is closing.
    pub(crate) fn deadline(&self) -> Result<Instant, CallError> {
        if self.is_closing() {
            return Err(CallError::Closed);
        }
        Ok(self.options.deadline())
    }

    /// Whether the client would rather miss than wait, as that of an inference engine does.
    pub(crate) fn skips_silent_nodes(&self) -> bool {
        self.control.paths.limits().is_some()
    }

    /// Refuses a namespace outside the credentials' limit. The nodes hide it, so it would seem not to exist.
    pub(crate) fn check_allowed(&self, name: &str) -> Result<(), CallError> {
        let Some(identity) = self.control.trust().identity().filter(|it| !it.may_use(name)) else { return Ok(()) };
        let allowed = identity.namespaces().map(str::to_owned).collect();
        Err(CallError::NamespaceForbidden { name: name.to_owned(), allowed })
    }

    /// Whether the data nodes serve this client's reads, because it gets no read keys.
    pub(crate) fn is_served(&self) -> bool {
        self.control.view().read().is_served()
    }

    /// Whether this client has a use for the fabric. A served reader has none, unless it also writes or administers.
    pub(crate) fn uses_fabric(&self) -> bool {
        let has_other_role = |identity: &Identity| identity.is(Role::Writer) || identity.is(Role::Admin);
        !self.is_served() || self.control.trust().identity().is_none_or(|identity| has_other_role(&identity))
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.is_cancelled()
    }

    /// Completes when the session starts to close.
    pub(crate) async fn closing(&self) {
        self.closing.cancelled().await;
    }

    /// Rejects new calls and waits for the background tasks. Returns how many still run at `deadline`.
    pub(crate) async fn close(&self, deadline: Instant) -> usize {
        self.closing.cancel();
        self.tasks.close();
        if timeout_at(deadline, self.tasks.wait()).await.is_ok() { 0 } else { self.tasks.len() }
    }
}

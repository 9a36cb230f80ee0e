//! Admits the requests that add metadata to a shard, before the leader proposes them (*Metadata is bounded*).
//!
//! Whatever finishes admitted work or protects data never comes here: commits, publishes, repair, drains and uploads.
//! [`Account`] has the rules of the budget, and `budget/voters.rs` supplies the [`Limits`].

use crate::{calls::refusals::RETRY, replica::hosted::Hosted};
use parking_lot::Mutex;
use quarry_meta_state::{
    Feature, Shard,
    shard::{
        metadata::{Account, Budget, Part, kept_grant_bytes, kept_request_bytes},
        objects::{MultipartStep, ObjectCommand},
    },
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    limits::SLOTS_PER_SLAB_MAX,
    units::{SlotCount, SlotSize, millis},
    version::Version,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// One grant reserves at most 1/N of the budget, so that idle writers hold little of it.
const GRANT_DIVISOR: u64 = 128;
/// An admitted grant may always have this many slots. The outcomes of smaller slabs would soon slow their writer.
const SLOTS_MIN: u32 = 32;
/// A paced request that would wait longer returns to its client, which repeats it.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// What the voters have room for.
#[derive(Clone, Copy, Default)]
pub(crate) struct Limits {
    /// `None` if no voter has a budget.
    pub(crate) share: Option<Share>,
    /// A voter whose disk is almost full.
    pub(crate) full_disk: Option<NodeId>,
    pub(crate) may_evict: bool,
}

/// A shard's share of the smallest budget, and the voter that has it.
#[derive(Clone, Copy)]
pub(crate) struct Share {
    pub(crate) budget: Budget,
    pub(crate) voter: NodeId,
}

/// What a request adds to the metadata.
#[derive(Clone, Copy)]
pub(crate) enum Growth {
    /// A session, an attempt at a part, or the names in a marker.
    Object,
    /// A pin on this many keys, with its outcome.
    Pin { keys: usize },
    /// Only an outcome, as a delete or a renewal does. Such a request may be paced, but needs no room.
    Outcome { keys: usize },
}

impl Growth {
    /// `None` for a command that always passes.
    pub(super) fn of_object(command: &ObjectCommand) -> Option<(NamespaceId, Self)> {
        match command {
            ObjectCommand::Open { object, .. }
            | ObjectCommand::OpenWith { object, .. }
            | ObjectCommand::Name { object, .. }
            | ObjectCommand::Multipart { object, step: MultipartStep::BeginPart(_) } => {
                Some((object.namespace, Self::Object))
            }
            ObjectCommand::Delete { namespace, keys, .. } => Some((*namespace, Self::Outcome { keys: keys.len() })),
            ObjectCommand::DeleteFound { object, .. } | ObjectCommand::DeleteIf { object, .. } => {
                Some((object.namespace, Self::Outcome { keys: 1 }))
            }
            _ => None,
        }
    }
}

/// The admission of one shard.
pub(crate) struct Admitter {
    replica: Arc<Hosted<Shard>>,
    limits: Mutex<Limits>,
    /// The bytes of the grants that are admitted, and that the state may not count yet.
    pending_bytes: AtomicU64,
    /// When the next paced request may go on. All paced namespaces share one rate.
    next_turn: Mutex<Instant>,
}

/// An admitted grant. Its bytes count as pending until this is dropped.
pub(crate) struct AdmittedGrant<'a> {
    /// The most slots that it may have.
    pub(crate) slots: SlotCount,
    bytes: u64,
    admitter: &'a Admitter,
}

impl Drop for AdmittedGrant<'_> {
    fn drop(&mut self) {
        self.admitter.pending_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Admitter {
    pub(super) fn new(replica: Arc<Hosted<Shard>>) -> Self {
        Self {
            replica,
            limits: Mutex::default(),
            pending_bytes: AtomicU64::new(0),
            next_turn: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn set_limits(&self, limits: Limits) {
        *self.limits.lock() = limits;
    }

    pub(crate) fn limits(&self) -> Limits {
        *self.limits.lock()
    }

    pub(crate) fn budget(&self) -> Option<Budget> {
        self.limits().share.map(|share| share.budget)
    }

    /// Admits any request but a grant, after its pause if it is paced.
    pub(crate) async fn admit(&self, namespace: NamespaceId, growth: Growth, deadline: Instant) -> Result<(), Refusal> {
        let (parts, kept_bytes): (&[Part], _) = match growth {
            Growth::Object => {
                self.check_disks()?;
                (&[Part::Records, Part::Outcomes], kept_request_bytes(0))
            }
            // The outcome of a pin has a version for each key.
            Growth::Pin { keys } => (&[Part::Pins], kept_request_bytes(keys) + (keys * size_of::<Version>()) as u64),
            Growth::Outcome { keys } => (&[], kept_request_bytes(keys)),
        };
        let Some(account) = self.account(namespace) else { return Ok(()) };
        let refuse = |part| {
            let shortage = self.shortage(namespace, &account, part);
            if shortage.terminal {
                return Refusal::NoSpace(shortage);
            }
            // Clients repeat only a grant after `NoSpace`.
            let v1::NoSpace { resource, retry_after_ms, .. } = shortage;
            Refusal::TooManyRequests(v1::TooManyRequests {
                resource,
                limit: account.budget.of(part),
                retry_after_ms,
                found: 0,
            })
        };
        if let Some(part) = parts.iter().find(|part| account.room(**part) == 0) {
            return Err(refuse(*part));
        }
        // Deletes and renewals may wait longer than the writes that fill the queue, and so find a place in it.
        let wait_max = if matches!(growth, Growth::Outcome { .. }) { Duration::MAX } else { WAIT_MAX };
        if self.wait_for_turn(&account, kept_bytes, wait_max, deadline).await {
            Ok(())
        } else {
            Err(refuse(Part::Outcomes))
        }
    }

    /// Admits a writer's grant with as many of its `slots` as the budget has room for.
    pub(crate) async fn admit_grant(
        &self,
        namespace: NamespaceId,
        slot_size: SlotSize,
        slots: SlotCount,
        deadline: Instant,
    ) -> Result<AdmittedGrant<'_>, Refusal> {
        self.check_disks()?;
        let mut admitted = AdmittedGrant { slots, bytes: 0, admitter: self };
        let Some(account) = self.account(namespace) else { return Ok(admitted) };
        // The planner refuses an unknown namespace and too many slots, with their own causes.
        let Some(per_slot) = self.replica.read(|state| state.metadata_per_slot(namespace, slot_size)) else {
            return Ok(admitted);
        };
        if slots.0 > SLOTS_PER_SLAB_MAX {
            return Ok(admitted);
        }
        let refuse =
            |part| Refusal::NoSpace(v1::NoSpace { needed_bytes: per_slot, ..self.shortage(namespace, &account, part) });
        if let Some(part) = [Part::Records, Part::Outcomes].into_iter().find(|part| account.room(*part) == 0) {
            return Err(refuse(part));
        }

        let room = account.room(Part::Records).saturating_sub(self.pending_bytes.load(Ordering::Relaxed));
        let fitting = u32::try_from(room.min(account.budget.0 / GRANT_DIVISOR) / per_slot).unwrap_or(u32::MAX);
        admitted.slots = slots.min(SlotCount(fitting.max(SLOTS_MIN)));
        admitted.bytes = u64::from(admitted.slots.0) * per_slot;
        self.pending_bytes.fetch_add(admitted.bytes, Ordering::Relaxed);
        let kept_bytes = kept_grant_bytes(admitted.slots);
        if self.wait_for_turn(&account, kept_bytes, WAIT_MAX, deadline).await {
            Ok(admitted)
        } else {
            Err(refuse(Part::Outcomes))
        }
    }

    /// Admits a load into memory. Without it, a durable value is read from its journal, and one in the disk tier misses.
    pub(crate) fn admit_load(&self, namespace: NamespaceId) -> Result<(), Refusal> {
        self.check_room(namespace, Part::Records)?;
        self.check_room(namespace, Part::Outcomes)
    }

    /// Checks for room without waiting, for what a read can do without.
    pub(crate) fn check_room(&self, namespace: NamespaceId, part: Part) -> Result<(), Refusal> {
        match self.account(namespace) {
            Some(account) if account.room(part) == 0 => Err(Refusal::NoSpace(self.shortage(namespace, &account, part))),
            _ => Ok(()),
        }
    }

    fn check_disks(&self) -> Result<(), Refusal> {
        let Some(node) = self.limits().full_disk else { return Ok(()) };
        let resource = format!("the disk of meta node {}, which is almost full", node.0);
        Err(Refusal::NoSpace(v1::NoSpace { resource, retry_after_ms: millis(WAIT_MAX), ..Default::default() }))
    }

    /// Returns `None` unless a budget is enforced.
    fn account(&self, namespace: NamespaceId) -> Option<Account> {
        let budget = self.budget()?;
        self.replica.read(|state| {
            if !state.supports(Feature::MetadataBudget) {
                return None;
            }
            Some(Account { budget, own: state.metadata_of(namespace), total: state.metadata() })
        })
    }

    /// Delays a request of a paced namespace. Returns false at once if its turn is too far away.
    async fn wait_for_turn(&self, account: &Account, kept_bytes: u64, wait_max: Duration, deadline: Instant) -> bool {
        if !account.is_paced() {
            return true;
        }
        let now = Instant::now();
        let turn = {
            let mut next_turn = self.next_turn.lock();
            let turn = now.max(*next_turn);
            if turn > now + wait_max.min(deadline.saturating_duration_since(now) / 2) {
                return false;
            }
            *next_turn = turn + account.budget.pause(kept_bytes);
            turn
        };
        // Boxed, because this rare wait would otherwise enlarge the future of every caller.
        Box::pin(sleep_until(turn)).await;
        true
    }

    /// Describes the lack of room in `part`. It names no other namespace, which the caller may not be allowed to see.
    fn shortage(&self, namespace: NamespaceId, account: &Account, part: Part) -> v1::NoSpace {
        let name =
            self.replica.read(|state| state.namespace(namespace).map(|known| known.name.clone())).unwrap_or_default();
        let terminal = part == Part::Records && (account.is_full() || !self.limits().may_evict);
        let remedy = match part {
            Part::Records if terminal => "delete some of its data, or give the meta nodes more memory",
            Part::Records => "eviction must free some first",
            Part::Outcomes => "they are kept for two minutes, so write more slowly or in larger batches",
            Part::Pins => "release some",
        };
        let kib = part.of(account.own) >> 10;
        let resource = format!("the metadata budget (namespace {name:?} has {kib} KiB of {}; {remedy})", part.name());
        let retry_after_ms = if terminal { 0 } else { millis(RETRY) };
        v1::NoSpace { resource, retry_after_ms, terminal, ..Default::default() }
    }
}

//! Admits the requests that add metadata to a shard, before the leader proposes them (*Metadata is bounded*).
//!
//! Whatever finishes admitted work or protects data never comes here: commits, publishes, repair, drains and uploads.
//! [`Account`] has the rules of the budget, and `budget/voters.rs` supplies the [`Limits`].

use super::{
    turns::{Queue, Turns},
    volatility::Volatility,
};
use crate::{
    calls::refusals::{RETRY, not_ready},
    replica::hosted::Hosted,
};
use parking_lot::Mutex;
use quarry_meta_state::{
    Shard,
    shard::{
        metadata::{Account, Budget, Part, kept_grant_bytes, kept_request_bytes},
        objects::{MultipartStep, ObjectCommand},
    },
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, NodeId},
    limits::SLOTS_PER_SLAB_MAX,
    units::{SlotCount, SlotSize, millis},
    version::Version,
};
use std::{
    collections::BTreeSet,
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
/// A namespace with less than 1/N of the bytes in a part of the budget is not the cause of a shortage.
const BYSTANDER_DIVISOR: u64 = 10;
/// A paced request that would wait longer returns to its client, which repeats it.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// What the voters have room for.
#[derive(Clone, Copy, Default)]
pub(crate) struct Limits {
    /// `None` if no voter has a budget.
    pub(crate) share: Option<Share>,
    /// A voter whose disk is almost full.
    pub(crate) full_disk: Option<NodeId>,
    pub(crate) volatility: Volatility,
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
    /// The tombstone of an object that only its origin has, with the outcome of its delete.
    Tombstone,
}

impl Growth {
    /// The growth of a delete that will find `found` of its `keys`. Those free more than their outcomes take, so only
    /// the others count. `None` if there are no others.
    pub(crate) const fn of_delete(keys: usize, found: usize) -> Option<Self> {
        if found > 0 && found == keys { None } else { Some(Self::Outcome { keys: keys - found }) }
    }

    /// `None` for a command that always passes.
    pub(super) fn of_object(state: &Shard, command: &ObjectCommand) -> Option<(NamespaceId, Self)> {
        match command {
            ObjectCommand::Open { object, .. }
            | ObjectCommand::OpenWith { object, .. }
            | ObjectCommand::Name { object, .. }
            | ObjectCommand::Multipart { object, step: MultipartStep::BeginPart(_) } => {
                Some((object.namespace, Self::Object))
            }
            ObjectCommand::Delete { namespace, keys, .. } => {
                let live =
                    keys.iter().filter(|key| state.object(*namespace, key).is_some_and(|it| it.manifest.is_some()));
                Some((*namespace, Self::of_delete(keys.len(), BTreeSet::from_iter(live).len())?))
            }
            ObjectCommand::DeleteFound { object, .. } | ObjectCommand::DeleteIf { object, is_found: true, .. }
                if state.object(object.namespace, &object.key).is_none() =>
            {
                Some((object.namespace, Self::Tombstone))
            }
            ObjectCommand::DeleteFound { object, .. } | ObjectCommand::DeleteIf { object, .. } => {
                let is_live = state.object_version(object).is_some_and(|it| it.manifest.is_some());
                Some((object.namespace, Self::of_delete(1, is_live.into())?))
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
    turns: Mutex<Turns>,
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
        Self { replica, limits: Mutex::default(), pending_bytes: AtomicU64::new(0), turns: Mutex::default() }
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

    pub(crate) fn is_paced(&self, namespace: NamespaceId) -> bool {
        self.account(namespace).is_some_and(|account| account.is_paced())
    }

    /// Admits any request but a grant, after its pause if it is paced.
    pub(crate) async fn admit(&self, namespace: NamespaceId, growth: Growth, deadline: Instant) -> Result<(), Refusal> {
        if matches!(growth, Growth::Object) {
            self.limits().volatility.admit()?;
            self.check_disks()?;
        }
        let Some(account) = self.account(namespace) else { return Ok(()) };

        let parts: &[Part] = match growth {
            Growth::Object => &[Part::Records, Part::Outcomes],
            Growth::Pin { .. } => &[Part::Pins],
            // Tombstones go again, so they may exceed their namespace's limit. They pile up only if the origin fails.
            Growth::Tombstone if Part::Records.of(account.total) >= account.budget.of(Part::Records) => {
                &[Part::Records]
            }
            Growth::Tombstone | Growth::Outcome { .. } => &[],
        };
        if let Some(part) = parts.iter().find(|part| account.room(**part) == 0) {
            return Err(self.refusal(namespace, &account, *part, growth));
        }

        let (queue, kept_bytes) = match growth {
            Growth::Object => (Queue::Writes(namespace), kept_request_bytes(0)),
            // The outcome of a pin has a version for each key.
            Growth::Pin { keys } => {
                (Queue::Writes(namespace), kept_request_bytes(keys) + (keys * size_of::<Version>()) as u64)
            }
            Growth::Outcome { keys } => (Queue::Upkeep(namespace), kept_request_bytes(keys)),
            Growth::Tombstone => (Queue::Upkeep(namespace), kept_request_bytes(1)),
        };
        if self.wait_for_turn(&account, queue, kept_bytes, deadline).await {
            Ok(())
        } else {
            Err(self.refusal(namespace, &account, Part::Outcomes, growth))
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
        if let Err(refusal) = self.limits().volatility.admit()
            && self
                .replica
                .read(|state| state.namespace(namespace).is_some_and(|it| it.policy.slab_class() == Class::Durable))
        {
            return Err(refusal);
        }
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
        if self.wait_for_turn(&account, Queue::Writes(namespace), kept_bytes, deadline).await {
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

    /// Whether a put may leave its pages in memory. They must give way to any other use, which takes eviction.
    pub(crate) fn admits_speculative(&self) -> bool {
        let Limits { share, may_evict, .. } = self.limits();
        may_evict && share.is_none_or(|share| share.budget.admits_speculative(self.replica.read(Shard::metadata)))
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

    /// Returns `None` if no voter has a budget.
    fn account(&self, namespace: NamespaceId) -> Option<Account> {
        let budget = self.budget()?;
        Some(self.replica.read(|state| Account { budget, own: state.metadata_of(namespace), total: state.metadata() }))
    }

    /// Delays a request of a paced namespace. Returns false at once if its turn is too far away.
    async fn wait_for_turn(&self, account: &Account, queue: Queue, kept_bytes: u64, deadline: Instant) -> bool {
        if !account.is_paced() {
            return true;
        }
        let now = Instant::now();
        let wait_max = WAIT_MAX.min(deadline.saturating_duration_since(now) / 2);
        let turn = self.turns.lock().take(now, queue, account.budget.pause(kept_bytes), wait_max);
        let Some(turn) = turn else { return false };
        // Boxed, because this rare wait would otherwise enlarge the future of every caller.
        Box::pin(sleep_until(turn)).await;
        true
    }

    /// Chooses a refusal that clients repeat if waiting helps, and word correctly. After `NoSpace` they repeat
    /// only a grant, and they report any `TooManyRequests` of a pin as "`resource` are limited to `limit`: release some".
    fn refusal(&self, namespace: NamespaceId, account: &Account, part: Part, growth: Growth) -> Refusal {
        let too_many = |resource, limit| {
            Refusal::TooManyRequests(v1::TooManyRequests { resource, limit, retry_after_ms: millis(RETRY), found: 0 })
        };
        let shortage = self.shortage(namespace, account, part);
        match growth {
            Growth::Pin { .. } if part == Part::Pins => {
                let budget = if is_bystander(account, part) {
                    "a metadata budget that others have filled"
                } else {
                    "the metadata budget"
                };
                too_many(format!("the bytes of this namespace's pins in {budget}"), account.own.pins)
            }
            Growth::Pin { .. } => not_ready(format!("no space in {}", shortage.resource), RETRY),
            Growth::Object if shortage.terminal => Refusal::NoSpace(shortage),
            Growth::Object | Growth::Outcome { .. } | Growth::Tombstone => {
                too_many(shortage.resource, account.budget.of(part))
            }
        }
    }

    /// Whether eviction can make room for the account's records, in its own namespace or in a larger one.
    fn can_evict_for(&self, namespace: NamespaceId, account: &Account) -> bool {
        let is_shrinking =
            |other: &Account| other.excess() > 0 && Part::Records.of(other.own) > Part::Records.of(account.own);
        let has_shrinking_neighbour =
            |state: &Shard| state.accounts(account.budget).any(|(id, other)| id != namespace && is_shrinking(&other));
        self.limits().may_evict && (!account.is_full() || self.replica.read(has_shrinking_neighbour))
    }

    /// Describes the lack of room in `part`. It names no other namespace, which the caller may not be allowed to see.
    fn shortage(&self, namespace: NamespaceId, account: &Account, part: Part) -> v1::NoSpace {
        let name =
            self.replica.read(|state| state.namespace(namespace).map(|known| known.name.clone())).unwrap_or_default();
        let terminal = part == Part::Records && !self.can_evict_for(namespace, account);
        let resource = explain_shortage(&name, account, part, terminal);
        let retry_after_ms = if terminal { 0 } else { millis(RETRY) };
        v1::NoSpace { resource, retry_after_ms, terminal, ..Default::default() }
    }
}

fn is_bystander(account: &Account, part: Part) -> bool {
    part.of(account.own) < part.of(account.total) / BYSTANDER_DIVISOR
}

fn explain_shortage(name: &str, account: &Account, part: Part, terminal: bool) -> String {
    let usage = format!("namespace {name:?} has {} KiB of {}", part.of(account.own) >> 10, part.name());
    let is_bystander = is_bystander(account, part);
    let remedy = match part {
        Part::Records if !terminal => "eviction must free some first",
        _ if is_bystander => "raft-admin health names the largest; shrink those, or give the meta nodes more memory",
        Part::Records => "delete some of its data, or give the meta nodes more memory",
        Part::Outcomes => "they are kept for two minutes, so write more slowly or in larger batches",
        Part::Pins => "release some",
    };
    let cause = if is_bystander { ", which other namespaces have filled" } else { "" };
    format!("the metadata budget{cause} ({usage}; {remedy})")
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_meta_state::shard::metadata::Usage;

    #[test]
    fn a_full_budget_is_blamed_on_the_caller_only_if_it_has_much_of_it() {
        let durable = |kib: u64| Usage { durable: kib << 10, ..Usage::default() };
        let explain = |own, total| {
            let account = Account { budget: Budget(1 << 20), own: durable(own), total: durable(total) };
            assert_eq!(account.room(Part::Records), 0);
            explain_shortage("ours", &account, Part::Records, true)
        };
        let [empty, greedy] = [explain(0, 800), explain(640, 650)];
        assert!(empty.contains("other namespaces have filled") && !empty.contains("its data"), "{empty}");
        assert!(greedy.contains("has 640 KiB of records; delete some of its data"), "{greedy}");
    }
}

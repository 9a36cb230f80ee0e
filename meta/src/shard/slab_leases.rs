//! The leader's record of the leases on each slab, from which a victim's quarantine counts.
//!
//! Keeps *Leases hold* (`tests/models/src/cold.rs`):
//!
//! - A lease end is a true upper bound. The leases of earlier leaders end by the horizon, and within [`LEASE_MAX`] of the
//!   election, because a client counts its lease from before it was confirmed.
//! - A victim gets no lease from the moment that its lease end is read until its entry is applied or can never be. A
//!   block outlasts the leadership, because a resolve that was confirmed earlier may still read the old state. The next
//!   term of this node ends it.
//!
//! Methods that take the [`Shard`] must run under the lock of the replica, so that no entry is applied meanwhile.
//!
//! To *block* a victim is to refuse leases on it. A slab is named by the `Ordinal` of its grant.

use parking_lot::Mutex;
use quarry_meta_state::{
    Shard,
    shard::{ColdVictim, SlabUse},
};
use quarry_raft::Term;
use quarry_wire::{
    ids::{GrantId, Ordinal},
    limits::LEASE_MAX,
    units::LogTime,
};
use std::{collections::BTreeMap, mem, time::Duration};
use tokio::sync::{Notify, futures::Notified};

/// The records that one call of [`SlabLeases::prune`] examines.
const PRUNE_STEP: usize = 4096;

/// The leases on the slabs of one shard.
#[derive(Default)]
pub(crate) struct SlabLeases {
    ledger: Mutex<Ledger>,
    unblocked: Notify,
}

/// A victim cannot be leased now.
pub(crate) struct Blocked;

#[derive(Default)]
struct Ledger {
    /// The last term in which this node led.
    term: Option<Term>,
    /// The bounds that apply to every slab: the start of the term, and the end of all earlier leases.
    inherited: SlabUse,
    /// The latest end of any lease in `slabs`. A leader may give leases before it enters their term here.
    leased_until: LogTime,
    /// Not a hash map, whose growth would block readers, and with them apply.
    slabs: BTreeMap<Ordinal, SlabUse>,
    /// Where [`SlabLeases::prune`] continues.
    pruned: Ordinal,
    /// The number of pending evictions of each victim.
    blocked: BTreeMap<Ordinal, u32>,
    /// Victims of proposals that failed, and may still be applied.
    in_doubt: Vec<GrantId>,
}

impl Ledger {
    fn of(&self, slab: Ordinal) -> SlabUse {
        let own = self.slabs.get(&slab).copied().unwrap_or_default();
        SlabUse {
            last_used: own.last_used.max(self.inherited.last_used),
            leased_until: own.leased_until.max(self.inherited.leased_until),
        }
    }

    fn record(&mut self, slabs: &[Ordinal], at: LogTime, leased_until: Option<LogTime>) {
        for slab in slabs {
            let slab_use = self.slabs.entry(*slab).or_default();
            slab_use.last_used = slab_use.last_used.max(at);
            slab_use.leased_until = slab_use.leased_until.max(leased_until);
        }
    }
}

impl SlabLeases {
    /// Starts the record of `term`, unless it has begun. This node must have applied the entries of earlier terms.
    pub(crate) fn enter(&self, term: Term, state: &Shard) {
        let mut ledger = self.ledger.lock();
        if ledger.term < Some(term) {
            let bound = state.log_time().after(LEASE_MAX).max(ledger.leased_until);
            let leased_until = Some(state.horizon().min(bound)).filter(|end| *end > LogTime(0));
            let inherited = SlabUse { last_used: state.log_time(), leased_until };
            *ledger = Ledger { term: Some(term), inherited, ..Ledger::default() };
            self.unblocked.notify_waiters();
        }
    }

    /// Records a lease on `slabs`, which the caller has just read from the state.
    pub(crate) fn lease(&self, _: &Shard, slabs: &[Ordinal], now: LogTime, lease: Duration) -> Result<(), Blocked> {
        let mut ledger = self.ledger.lock();
        if slabs.iter().any(|slab| ledger.blocked.contains_key(slab)) {
            return Err(Blocked);
        }
        ledger.record(slabs, now, Some(now.after(lease)));
        ledger.leased_until = ledger.leased_until.max(now.after(lease));
        Ok(())
    }

    /// Records a use that only affects the order of victims. The state itself protects a pin.
    pub(crate) fn touch(&self, slabs: &[Ordinal], at: LogTime) {
        self.ledger.lock().record(slabs, at, None);
    }

    /// Records a use of a prompt that lies in `slabs`. Each counts as used a millisecond later than the next, so that the
    /// tail is evicted before the head.
    pub(crate) fn touch_in_order(&self, slabs: &[Ordinal], at: LogTime) {
        let mut ledger = self.ledger.lock();
        for (later, same) in (0..).zip(slabs.chunk_by(PartialEq::eq).rev()) {
            ledger.record(&same[..1], at.after(Duration::from_millis(later)), None);
        }
    }

    /// Gives `slab` the use of `sources`, whose values move into it. Their readers keep their cached descriptors, so it
    /// would otherwise look unread for a whole lease.
    pub(crate) fn inherit(&self, slab: Ordinal, sources: impl IntoIterator<Item = Ordinal>) {
        let mut ledger = self.ledger.lock();
        for source in sources {
            let SlabUse { last_used, leased_until } = ledger.of(source);
            ledger.record(&[slab], last_used, leased_until);
        }
    }

    /// The use of every slab that has not been used in the current term.
    pub(crate) fn inherited(&self) -> SlabUse {
        self.ledger.lock().inherited
    }

    pub(crate) fn of(&self, slab: Ordinal) -> SlabUse {
        self.ledger.lock().of(slab)
    }

    /// Stops leasing `victims` and returns their lease ends. Returns `None` if `term` is over.
    pub(crate) fn block(&self, term: Term, state: &Shard, victims: &[GrantId]) -> Option<Vec<ColdVictim>> {
        self.enter(term, state);
        let mut ledger = self.ledger.lock();
        if ledger.term != Some(term) {
            return None;
        }
        let block = |grant: &GrantId| {
            *ledger.blocked.entry(grant.sequence).or_default() += 1;
            ColdVictim { grant: *grant, leased_until: ledger.of(grant.sequence).leased_until }
        };
        Some(victims.iter().map(block).collect())
    }

    /// Ends a block of `term`. Its entry, or a later one of that term, must have been applied.
    pub(crate) fn unblock(&self, term: Term, victims: &[GrantId]) {
        let mut ledger = self.ledger.lock();
        if ledger.term != Some(term) {
            return;
        }
        for slab in victims.iter().map(|victim| victim.sequence) {
            let count = ledger.blocked.get_mut(&slab).expect("each block of a term ends once");
            *count -= 1;
            if *count == 0 {
                ledger.blocked.remove(&slab);
            }
        }
        self.unblocked.notify_waiters();
    }

    /// Keeps `victims` blocked after their proposal has failed.
    pub(crate) fn doubt(&self, term: Term, victims: Vec<GrantId>) {
        let mut ledger = self.ledger.lock();
        if ledger.term == Some(term) {
            ledger.in_doubt.extend(victims);
        }
    }

    /// The victims in doubt. The caller must unblock them or doubt them again.
    pub(crate) fn take_in_doubt(&self, term: Term) -> Vec<GrantId> {
        let mut ledger = self.ledger.lock();
        if ledger.term == Some(term) { mem::take(&mut ledger.in_doubt) } else { Vec::new() }
    }

    /// Completes when a block ends after this call.
    pub(crate) fn unblocked(&self) -> Notified<'_> {
        self.unblocked.notified()
    }

    /// Drops some records of slabs that are gone, if there are many of those. `state` may be a copy.
    pub(crate) fn prune(&self, state: &Shard) {
        let mut examined: Vec<Ordinal> = {
            let mut ledger = self.ledger.lock();
            if ledger.slabs.len() <= state.slab_count() + state.slab_count() / 8 {
                return;
            }
            let next = Vec::from_iter(ledger.slabs.range(ledger.pruned..).take(PRUNE_STEP).map(|(slab, _)| *slab));
            ledger.pruned = next.get(PRUNE_STEP - 1).copied().unwrap_or_default();
            next
        };
        examined.retain(|slab| state.has_removed(*slab));
        let mut ledger = self.ledger.lock();
        for slab in examined {
            ledger.slabs.remove(&slab);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_meta_state::shard::{Settings, ShardCommand};
    use quarry_wire::ids::{Generation, ShardId};

    const SECOND: Duration = Duration::from_secs(1);

    fn grant(number: u64) -> GrantId {
        GrantId { shard: ShardId(1), sequence: Ordinal { generation: Generation(1), number } }
    }

    fn shard(horizon: u64) -> Shard {
        let mut shard = Shard::new(ShardId(1), Settings::new(Generation(1), 1));
        shard.apply(LogTime(0), ShardCommand::Tick { horizon: Some(LogTime(horizon)) });
        shard
    }

    fn ends(victims: Option<Vec<ColdVictim>>) -> Vec<Option<u64>> {
        victims.unwrap().iter().map(|victim| victim.leased_until.map(|end| end.0)).collect()
    }

    #[test]
    fn a_victim_names_its_longest_lease_or_the_bound_on_those_of_earlier_terms() {
        let (leases, state, both) = (SlabLeases::default(), shard(0), [grant(1), grant(2)]);
        leases.enter(Term(1), &state);
        assert!(leases.lease(&state, &[grant(1).sequence], LogTime(1_000), 5 * SECOND).is_ok());
        assert!(leases.lease(&state, &[grant(1).sequence], LogTime(2_000), SECOND).is_ok());
        leases.touch(&[grant(2).sequence], LogTime(3_000));
        assert_eq!(ends(leases.block(Term(1), &shard(10_000), &both)), [Some(6_000), None]);
        assert_eq!(ends(leases.block(Term(3), &shard(12_000), &both)), [Some(6_000), Some(6_000)]);
        assert_eq!(ends(leases.block(Term(5), &shard(12_000), &both)), [Some(5_000), Some(5_000)]);
        assert_eq!(ends(leases.block(Term(7), &shard(3_000), &both)), [Some(3_000), Some(3_000)]);
        assert!(leases.block(Term(1), &state, &both).is_none(), "that term is over");
    }

    #[test]
    fn a_victim_is_not_leased_until_all_its_evictions_are_settled() {
        let (leases, state, victim) = (SlabLeases::default(), shard(0), [grant(1)]);
        let is_leased = |number| leases.lease(&state, &[grant(number).sequence], LogTime(0), SECOND).is_ok();
        leases.block(Term(1), &state, &victim);
        leases.block(Term(1), &state, &victim);
        assert!(!is_leased(1) && is_leased(2));
        leases.unblock(Term(1), &victim);
        leases.doubt(Term(1), victim.to_vec());
        assert!(!is_leased(1));
        leases.unblock(Term(1), &leases.take_in_doubt(Term(1)));
        assert!(is_leased(1));
    }

    #[test]
    fn the_next_term_ends_a_block_and_an_earlier_term_does_not() {
        let (leases, state, victim) = (SlabLeases::default(), shard(0), [grant(1)]);
        let is_leased = || leases.lease(&state, &[grant(1).sequence], LogTime(0), SECOND).is_ok();
        leases.block(Term(1), &state, &victim);
        leases.enter(Term(3), &state);
        assert!(is_leased());
        leases.block(Term(3), &state, &victim);
        leases.unblock(Term(1), &victim);
        assert!(!is_leased());
    }

    #[test]
    fn the_head_of_a_prompt_is_younger_than_its_tail() {
        let leases = SlabLeases::default();
        let [head, middle, tail] = [1, 2, 3].map(|number| grant(number).sequence);
        leases.touch_in_order(&[head, head, middle, tail, head, tail], LogTime(100));
        assert_eq!([head, middle, tail].map(|slab| leases.of(slab).last_used.0), [104, 103, 102]);
    }

    #[test]
    fn moved_values_stay_hot_until_their_leases_end() {
        let (leases, state) = (SlabLeases::default(), Shard::new(ShardId(1), Settings::new(Generation(1), 1)));
        let [hot, unread, target] = [1, 2, 3].map(|number| grant(number).sequence);
        assert!(leases.lease(&state, &[hot], LogTime(500), SECOND).is_ok());
        leases.inherit(target, [hot, unread]);
        assert_eq!(leases.of(target), SlabUse { last_used: LogTime(500), leased_until: Some(LogTime(1_500)) });
    }
}

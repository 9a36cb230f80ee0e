//! Invariants and client guarantees, checked after every entry that a replica applies.

use crate::{
    durable::ledger::Ledger,
    objects::oracle::{Oracle, Verdict},
};
use quarry_meta::sim::{Observer, Step};
use quarry_meta_state::{
    Directory, Shard, StateVersion, Violation,
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{CommitOutcome, CommitRefusal, ShardCommand, ShardOutcome},
};
use quarry_raft::{GroupId, sim};
use quarry_wire::{
    grant::Grant,
    ids::{GrantId, Incarnation, RegionId, SlotIndex},
    limits::QUARANTINE,
    units::LogTime,
    version::Version,
};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

/// A lease that a client holds on bytes of a region. It does not bind later incarnations, which have other keys.
#[derive(Debug, Clone)]
struct Lease {
    region: RegionId,
    incarnation: Incarnation,
    bytes: Range<u64>,
    ends: Duration,
}

#[derive(Default)]
struct Seen {
    violations: Vec<String>,
    /// The state hash after each entry, from the first replica that applied it.
    states: BTreeMap<(GroupId, u64), [u8; 32]>,
    stamps: BTreeMap<GroupId, (u64, LogTime)>,
    /// The first outcome of each frame.
    outcomes: BTreeMap<(GrantId, SlotIndex, Version), CommitOutcome>,
    grants: BTreeMap<GrantId, Grant>,
    leases: Vec<Lease>,
    entries: u64,
    applied: u64,
    coverage: BTreeMap<String, u64>,
}

/// The invariant checker of one simulation.
#[derive(Default)]
pub(crate) struct Checks {
    seen: Mutex<Seen>,
    ledger: Mutex<Ledger>,
    objects: Mutex<Oracle>,
}

impl Checks {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().expect("the lock is not poisoned")
    }

    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("the lock is not poisoned")
    }

    pub(crate) fn objects(&self) -> MutexGuard<'_, Oracle> {
        self.objects.lock().expect("the lock is not poisoned")
    }

    /// Records the violation in `verdict`, if any.
    pub(crate) fn expect(&self, verdict: Verdict) {
        if let Err(what) = verdict {
            self.violation(what);
        }
    }

    /// Counts an event, so that tests can tell whether the seeds reach it.
    pub(crate) fn count(&self, event: &str) {
        *self.seen().coverage.entry(event.to_owned()).or_default() += 1;
    }

    pub(crate) fn coverage(&self) -> BTreeMap<String, u64> {
        self.seen().coverage.clone()
    }

    pub(crate) fn violation(&self, what: String) {
        sim::note(format_args!("VIOLATION {what}"));
        self.seen().violations.push(what);
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        self.seen().violations.clone()
    }

    /// The number of distinct log entries, and the number of applies summed over all replicas.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let seen = self.seen();
        (seen.entries, seen.applied)
    }

    pub(crate) fn has_violation(&self) -> bool {
        !self.seen().violations.is_empty()
    }

    /// Records a lease that expires at `ends` by the client's clock.
    pub(crate) fn lease(&self, region: RegionId, incarnation: Incarnation, bytes: Range<u64>, ends: Duration) {
        let mut seen = self.seen();
        let now = sim::now();
        seen.leases.retain(|lease| lease.ends + QUARANTINE > now);
        seen.leases.push(Lease { region, incarnation, bytes, ends });
    }

    /// Checks the invariants common to all groups.
    fn entry<S, C, O>(
        &self,
        step: &Step<'_, S, C, O>,
        hash: [u8; 32],
        checked: Result<(), Violation>,
        log_time: LogTime,
    ) {
        let node = step.node;
        let group = step.group;
        let index = step.index.0;
        let at = step.entry.at;
        sim::note(format_args!("{node} applies {index} of group {group} at {at}: {}", hex::encode(&hash[..8])));
        if let Err(violation) = checked {
            self.violation(format!("{node}, group {group}, entry {index}: {violation}"));
        }
        // Log time and simulated time both start at 0, so log time must never be ahead.
        if u128::from(at.0) > sim::now().as_millis() {
            self.violation(format!("Log time is monotonic: group {group} is stamped {at} after {:?}", sim::now()));
        }
        let mut broken = Vec::new();
        {
            let mut seen = self.seen();
            seen.applied += 1;
            let first = *seen.states.entry((group, index)).or_insert(hash);
            if first != hash {
                broken.push(format!("equal states: {node} differs at entry {index} of group {group}"));
            }
            let last = seen.stamps.entry(group).or_insert((index, log_time));
            if index > last.0 {
                if log_time < last.1 {
                    broken.push(format!("Log time is monotonic: group {group} went from {} to {log_time}", last.1));
                }
                *last = (index, log_time);
                seen.entries += 1;
            }
        }
        for what in broken {
            self.violation(what);
        }
    }

    /// Checks a shard's entry. All replicas must pass the same `hash`.
    pub(crate) fn shard_entry(&self, step: &Step<'_, Shard, ShardCommand, ShardOutcome>, hash: [u8; 32]) {
        let is_first = !self.seen().states.contains_key(&(step.group, step.index.0));
        if is_first
            && step.after.is_durable_enabled()
            && let Err(why) = self.ledger().check_entry(step.before, step.after)
        {
            self.violation(format!("Durable means durable: {why}"));
        }
        if is_first && step.after.is_objects_enabled() {
            let findings = self.objects().check_entry(step.before, &step.entry.commands, step.after);
            findings.into_iter().for_each(|finding| self.expect(finding.map(|event| self.count(event))));
        }
        let checked = step.after.check().and_then(|()| step.after.check_step(step.before));
        self.entry(step, hash, checked, step.after.log_time());
        if step.outcomes.iter().any(|it| matches!(it, ShardOutcome::Grant(_))) {
            self.require_newest(step.group, step.after.has_entered(StateVersion::NEWEST));
        }
        for (command, outcome) in step.entry.commands.iter().zip(step.outcomes) {
            match (command, outcome) {
                (ShardCommand::Publish(publish), ShardOutcome::Publish(outcomes)) => {
                    for (entry, outcome) in publish.entries.iter().zip(outcomes) {
                        self.published(publish.grant, entry, *outcome);
                    }
                }
                (_, ShardOutcome::Grant(Ok(grant))) => self.granted(grant),
                _ => {}
            }
        }
    }

    /// A scenario must test what a new cluster runs.
    fn require_newest(&self, group: GroupId, is_newest: bool) {
        if !is_newest {
            self.violation(format!("group {group} serves below state version {}", StateVersion::NEWEST.number()));
        }
    }

    fn published(&self, grant: GrantId, entry: &quarry_meta_state::shard::CommitEntry, outcome: CommitOutcome) {
        if matches!(
            outcome,
            Err(CommitRefusal::UnknownGrant { .. }
                | CommitRefusal::SlotTaken { .. }
                | CommitRefusal::NoSuchSlot { .. })
        ) {
            return;
        }
        let first = *self.seen().outcomes.entry((grant, entry.slot, entry.version)).or_insert(outcome);
        if first != outcome {
            let slot = entry.slot;
            self.violation(format!("Idempotent commits: {grant}, {slot} was {first:?} and is {outcome:?}"));
        }
    }

    /// Checks that a repeated grant ID denotes the same grant (*Fresh space*), and that a new grant overlaps no lease
    /// that was live within the quarantine period (*Leases hold*).
    fn granted(&self, grant: &Grant) {
        let mut broken = Vec::new();
        {
            let mut seen = self.seen();
            let named = |grant: &Grant| Grant { meta: quarry_wire::ids::NodeId(0), ..grant.clone() };
            if let Some(first) = seen.grants.get(&grant.id) {
                if *first != named(grant) {
                    broken.push(format!("Fresh space: {} identifies two different grants", grant.id));
                }
            } else {
                let now = sim::now();
                for lease in seen.leases.iter().filter(|lease| lease.ends + QUARANTINE > now) {
                    let covers = |holder: &quarry_wire::grant::GrantHolder| {
                        let span = grant.span(holder);
                        (holder.region, holder.incarnation) == (lease.region, lease.incarnation)
                            && span.start < lease.bytes.end
                            && lease.bytes.start < span.end
                    };
                    if grant.holders.iter().any(covers) {
                        broken.push(format!(
                            "Leases hold: {} is granted at {now:?} over {lease:?}, within its quarantine of {QUARANTINE:?}",
                            grant.id
                        ));
                    }
                }
                seen.grants.insert(grant.id, named(grant));
            }
        }
        for what in broken {
            self.violation(what);
        }
    }
}

impl Observer for Checks {
    fn directory(&self, step: Step<'_, Directory, DirectoryCommand, DirectoryOutcome>) {
        let checked = step.after.check().and_then(|()| step.after.check_step(step.before));
        self.entry(&step, step.after.hash(), checked, step.after.log_time());
        if step.outcomes.iter().any(|it| matches!(it, DirectoryOutcome::Namespace(_))) {
            self.require_newest(step.group, step.after.has_entered(StateVersion::NEWEST));
        }
    }

    fn shard(&self, step: Step<'_, Shard, ShardCommand, ShardOutcome>) {
        self.shard_entry(&step, step.after.hash());
    }
}

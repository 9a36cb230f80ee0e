//! Failed operations, kills and power cuts during appends, checkpoints and cleaning.

use super::rig::*;
use crate::journal::{
    disk::{buffer::size, sim::Random},
    *,
};
use std::{collections::BTreeSet, io::ErrorKind};

/// A random workload, and the pages that its acknowledgements require and allow.
#[derive(Default)]
struct Workload {
    random: Random,
    next: u32,
    required: BTreeSet<u32>,
    allowed: BTreeSet<u32>,
}

impl Workload {
    /// Stops early if the journal fails.
    fn run(&mut self, rig: &mut Rig, steps: u32) {
        for _ in 0..steps {
            match self.step(rig) {
                Ok(()) | Err(JournalError::NoSpace { .. }) => {}
                Err(JournalError::Failed(_)) => return,
                Err(error) => panic!("{error}"),
            }
        }
    }

    fn step(&mut self, rig: &mut Rig) -> Result<(), JournalError> {
        match self.random.below(16) {
            0 => rig.log.checkpoint()?,
            1 => rig.log.tick()?,
            2..5 => _ = rig.log.maintain()?,
            5..8 => {
                let mut ids = BTreeSet::new();
                for id in &self.allowed {
                    if self.random.below(4) == 0 {
                        ids.insert(*id);
                    }
                }
                self.required = &self.required - &ids;
                rig.log.forget(ids.iter().copied().map(name))?;
                self.allowed = &self.allowed - &ids;
            }
            kind => {
                let (count, bytes_max) = if kind == 8 { (1, 7000) } else { (3, 900) };
                let ids = self.next..self.next + count;
                self.next = ids.end;
                self.allowed.extend(ids.clone());
                rig.append(batch(ids.clone(), size(self.random.below(bytes_max))))?;
                self.required.extend(ids);
            }
        }
        Ok(())
    }

    fn check(&self, rig: &Rig, case: &str) {
        let held = rig.held();
        assert_eq!(&self.required - &held, set([]), "{case}: acknowledged pages are lost");
        assert_eq!(&held - &self.allowed, set([]), "{case}: forgotten pages are back");
        assert_eq!((rig.report().damage, rig.status().damaged), (vec![], 0), "{case}: a crash is taken for damage");
    }
}

#[test]
fn a_failure_at_any_disk_operation_stops_all_writes_and_loses_nothing_acknowledged() {
    const STEPS: u32 = 70;
    let mut healthy = Rig::new();
    Workload::default().run(&mut healthy, STEPS);
    assert!(healthy.status().cleaned_bytes > 0);
    for nth in 0..healthy.disk.operations() {
        for kind in [ErrorKind::Other, ErrorKind::StorageFull] {
            let case = format!("{kind} at operation {nth}");
            let (mut rig, mut workload) = (Rig::open(SimDisk::new(nth), CAPACITY), Workload::default());
            let reservation = rig.log.contents().reserve(0, 0).unwrap();
            rig.disk.fail_at(nth, kind);
            workload.run(&mut rig, STEPS);
            if kind == ErrorKind::Other || rig.status().health != Health::Writable {
                assert!(rig.log.append(vec![(batch([9999], 1), reservation)])[0].is_err(), "{case}");
                assert!(rig.log.forget([name(0)]).is_err() && rig.log.checkpoint().is_err(), "{case}");
                assert!(rig.log.tick().is_err() && rig.log.maintain().is_err(), "{case}");
                assert_eq!((rig.disk.operations(), rig.status().free_bytes), (nth + 1, 0), "{case}");
            }
            workload.check(&rig, &case);
            workload.check(&rig.restarted(), &case);
        }
    }
}

#[test]
fn repeated_kills_and_power_cuts_lose_no_acknowledged_append_or_forget() {
    let setting = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = setting("QUARRY_SEED").unwrap_or(0);
    for seed in (first..=u64::MAX).take(size(setting("QUARRY_ABUSE_TIMES").unwrap_or(1))) {
        let mut rig = Rig::open(SimDisk::new(seed), CAPACITY);
        let mut workload = Workload { random: Random(seed), ..Workload::default() };
        for cycle in 0..300 {
            let horizon = if workload.random.coin() { 8 } else { 100 };
            rig.disk.fail_at(workload.random.below(horizon), ErrorKind::Other);
            workload.run(&mut rig, u32::MAX);
            rig = if workload.random.coin() { rig.restarted() } else { Rig::open(rig.disk, CAPACITY) };
            workload.check(&rig, &format!("seed {seed}, cycle {cycle}"));
            // The node offers what recovery accepted, so that must survive the next power cut.
            workload.required = rig.held();
            workload.allowed = workload.required.clone();
        }
    }
}

#[test]
fn no_space_on_a_write_or_sync_fails_the_journal_and_reads_continue() {
    for nth in 0..2 {
        let mut rig = Rig::new();
        rig.put([0], 10);
        rig.disk.fail_at(nth, ErrorKind::StorageFull);
        assert!(matches!(rig.append(batch([1], 10)), Err(JournalError::Failed(_))));
        assert!(matches!(rig.status().health, Health::Failed(_)));
        assert_eq!(rig.held(), set([0]));
    }
}

#[test]
fn replay_keeps_records_that_follow_the_checkpoint_in_its_own_segment() {
    let mut rig = Rig::new();
    rig.put([0, 1], 10);
    rig.log.checkpoint().unwrap();
    rig.put([2], 10);
    rig.forget([0]);
    assert_eq!(rig.restarted().held(), set([1, 2]));
}

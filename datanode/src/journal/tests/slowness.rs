//! Slow disks, and the probes by which they return.

use super::rig::*;
use crate::journal::*;
use std::{io::ErrorKind, time::Duration};

/// Makes the journal slow by syncs of 50 ms.
fn slowed(mut rig: Rig) -> Rig {
    rig.disk.set_sync_time(Duration::from_millis(50));
    rig.put([0], 100);
    assert_eq!(rig.status().health, Health::Writable);
    rig.put([1], 100);
    assert_eq!(rig.status().health, Health::Slow);
    rig
}

fn health_after(rig: &mut Rig, ticks: u32) -> Health {
    for _ in 0..ticks {
        rig.disk.advance(Duration::from_secs(1));
        rig.log.tick().unwrap();
    }
    rig.status().health
}

#[test]
fn an_idle_journal_is_slow_until_its_disk_has_recovered_and_probes_change_no_page() {
    for rig in [Rig::new(), Rig::encrypted(SimDisk::new(0), CAPACITY).unwrap()] {
        let mut rig = slowed(rig);
        assert_eq!(health_after(&mut rig, 1), Health::Slow);
        let before = (rig.allocated_bytes(), rig.plain_files());
        assert!((0..100).all(|_| health_after(&mut rig, 1) == Health::Slow));
        rig.disk.set_sync_time(Duration::ZERO);
        assert_eq!(health_after(&mut rig, 9), Health::Writable);
        assert_eq!((rig.allocated_bytes(), rig.plain_files()), before);

        // These pages go into the spare that the probes have written.
        (2..30).for_each(|id| rig.put([id], 100));
        let restarted = rig.restarted();
        assert_eq!((restarted.held(), restarted.status().damaged), (set(0..30), 0));
    }
}

#[test]
fn a_probe_fails_the_journal_on_an_error_of_the_device_but_not_on_a_full_file_system() {
    for (error, fails) in [(ErrorKind::Other, true), (ErrorKind::StorageFull, false)] {
        let mut rig = slowed(Rig::new());
        rig.log.tick().unwrap();
        rig.disk.advance(Duration::from_secs(1));
        rig.disk.fail_at(0, error);
        rig.log.tick().unwrap_err();
        assert_eq!(matches!(rig.status().health, Health::Failed(_)), fails);
        assert_eq!(rig.restarted().held(), set([0, 1]));
    }
}

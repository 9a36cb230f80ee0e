//! Admission, cleaning and full file systems.

use super::rig::*;
use crate::journal::{
    disk::{buffer::size, sim::Random},
    *,
};

#[test]
fn reservations_agree_with_the_status_and_return_their_unused_part() {
    let mut rig = Rig::new();
    let free_bytes = rig.status().free_bytes;
    let refused = rig.log.contents().reserve(free_bytes + 1, 0).unwrap_err();
    assert_eq!(refused, JournalError::NoSpace { wanted_bytes: free_bytes + 1, free_bytes });
    let all = rig.log.contents().reserve(free_bytes - RECORD_OVERHEAD_BYTES, 1).unwrap();
    assert_eq!(rig.fill(0, 0), 0);
    assert_eq!(rig.log.append(vec![(batch([0], 100), all.clone())]), [Ok(())]);
    let left = free_bytes - record_bytes(&page(0, &[0; 100]));
    assert_eq!((all.remaining_bytes(), rig.status().free_bytes), (left, 0));
    drop(all);
    assert_eq!((rig.status().reserved_bytes, rig.status().free_bytes), (0, left));
}

#[test]
fn batches_share_one_sync_and_a_name_is_journaled_once() {
    let mut rig = Rig::new();
    let none = rig.log.contents().reserve(0, 0).unwrap();
    let batches = [batch([0, 0], 100), batch([0, 1], 100), batch([2, 1], 99)].map(|batch| (batch, none.clone()));
    assert_eq!(rig.log.append(batches.into()), [Ok(()), Ok(()), Err(JournalError::Mismatch)]);
    rig.put([0, 1], 100);
    assert_eq!((rig.held(), rig.status().syncs, rig.report().dead_bytes), (set([0, 1]), 1, 0));
}

#[test]
fn a_journal_at_the_brim_replaces_pages_within_its_capacity_and_can_be_emptied() {
    const CAPACITY: u64 = 256 << 10;
    for bytes in [400, 4500, 9000] {
        let mut rig = Rig::open(SimDisk::new(0), CAPACITY);
        let (free_bytes, mut random) = (rig.status().free_bytes, Random(0));
        let count = rig.fill(0, bytes);
        let mut held: Vec<_> = (0..count).collect();
        for id in count..count + 400 {
            rig.forget([std::mem::replace(&mut held[size(random.below(count.into()))], id)]);
            rig.put([id], bytes);
            assert!(rig.allocated_bytes() <= CAPACITY + CAPACITY / 16, "{} for {bytes}", rig.allocated_bytes());
        }
        assert_eq!(rig.restarted().held(), set(held.clone()));
        rig.forget(held);
        rig.settle();
        assert_eq!((rig.status().free_bytes, rig.restarted().held()), (free_bytes, set([])));
        assert_eq!(rig.fill(0, bytes), count);
    }
}

#[test]
fn a_file_system_filled_by_others_refuses_pages_and_takes_every_forget() {
    // With size 0, the other writers also take every byte that the journal frees.
    for keeps_freed_space in [true, false] {
        let mut rig = Rig::open(SimDisk::new(0), 1 << 20);
        rig.put(0..600, 1000);
        rig.settle();
        rig.disk.set_size(if keeps_freed_space { rig.disk.list().unwrap().values().sum() } else { 0 });
        let end = rig.fill(600, 1000);
        if keeps_freed_space {
            rig = rig.restarted();
        }
        // Deleting every other page empties no segment, so the forget records need the space that cleaning frees.
        let stride = if keeps_freed_space { 2 } else { 1 };
        for id in (0..stride).flat_map(|first| (first..end).step_by(stride as usize)) {
            assert_eq!(rig.log.forget([name(id)]), Ok(()), "{id} {keeps_freed_space} {:?}", rig.disk);
            drop(rig.log.maintain());
        }
        assert_eq!((rig.status().health, rig.restarted().held()), (Health::Writable, set([])));
        rig.disk.set_size(1 << 30);
        rig.log.tick().unwrap();
        rig.put(0..600, 1000);
    }
}

#[test]
fn the_journal_leaves_space_on_a_file_system_smaller_than_its_capacity() {
    let disk = SimDisk::new(0);
    disk.set_size(1 << 20);
    let mut rig = Rig::open(disk, JournalConfig::default().capacity_bytes);
    assert!(rig.fill(0, 10_000) > 75);
    assert!(rig.disk.space().unwrap().available_bytes >= (1 << 20) / 20);
}

#[test]
fn a_journal_on_a_full_file_system_does_not_report_room_that_it_has_just_refused() {
    const BYTES: usize = 700;
    for step in 2..12 {
        let disk = SimDisk::new(0);
        disk.set_size(CAPACITY);
        let mut rig = Rig::open(disk, CAPACITY);
        (0..20).for_each(|id| rig.put([id], BYTES));
        rig.disk.set_size(CAPACITY - rig.disk.space().unwrap().available_bytes);
        rig.forget((0..20).step_by(step));
        rig.log.tick().unwrap();
        let refused = rig.fill(100, BYTES);
        rig.log.tick().unwrap();
        assert!(rig.log.contents().reserve(BYTES as u64, 1).is_err(), "{step}: {:?}", rig.status());

        rig.disk.set_size(2 * CAPACITY);
        rig.log.tick().unwrap();
        rig.put([refused], BYTES);
    }
}

#[test]
fn cleaning_takes_the_segment_with_the_fewest_live_bytes_first() {
    let mut rig = Rig::new();
    (0..16).for_each(|id| rig.put([id], 1000));
    rig.forget([0, 3, 4, 6]);
    rig.log.checkpoint().unwrap();
    let before = [1, 5, 7].map(|id| (id, rig.locate(id).file));
    assert!(rig.log.maintain().unwrap());
    assert_eq!(before.map(|(id, file)| rig.locate(id).file != file), [false, true, false]);
}

#[test]
fn background_work_comes_to_rest_on_a_full_journal() {
    for bytes in [0, 300, 2100, 5000] {
        let mut rig = Rig::new();
        rig.fill(0, bytes);
        let operations = [(); 5].map(|()| {
            rig.log.tick().unwrap();
            rig.settle();
            rig.disk.operations()
        });
        assert_eq!(operations[3], operations[4]);
    }
}

#[test]
fn any_capacity_recovers_all_pages_and_a_smaller_one_shrinks_the_files() {
    let mut rig = Rig::open(SimDisk::new(0), 2 << 20);
    rig.put(0..2500, 10);
    assert_eq!(Rig::open(rig.disk.after_power_cut(), 1 << 30).held(), set(0..2500));
    let mut small = Rig::open(rig.disk, CAPACITY);
    small.settle();
    assert_eq!((small.restarted().held(), small.status().free_bytes), (set(0..2500), 0));
    small.forget((0..2500).filter(|id| id % 100 != 0));
    small.settle();
    assert_eq!(small.restarted().held(), set((0..2500).step_by(100)));
    assert!(small.allocated_bytes() <= CAPACITY + 4096, "{:?}", small.disk);
}

#[test]
fn checkpoints_follow_the_head() {
    let mut rig = Rig::new();
    for id in 0..18 {
        rig.put([id], 1000);
        rig.settle();
    }
    assert!(rig.report().checkpoint.unwrap().pages >= 9);
}

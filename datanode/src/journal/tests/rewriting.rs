//! Turning encryption on and rotating data keys: on full journals, under writers and through power cuts.

use super::rig::*;
use crate::journal::*;
use std::{collections::BTreeSet, error::Error, io::ErrorKind, sync::Arc};

/// Replaces pages, and records which ones the acknowledgements require and allow.
#[derive(Clone)]
struct Writer {
    page_bytes: usize,
    next: u32,
    required: BTreeSet<u32>,
    allowed: BTreeSet<u32>,
}

impl Writer {
    /// Fills the journal to the brim.
    fn fill(rig: &mut Rig, page_bytes: usize) -> Self {
        let next = rig.fill(0, page_bytes);
        Self { page_bytes, next, required: set(0..next), allowed: set(0..next) }
    }

    /// Forgets a page on some steps, and takes all room that it finds.
    fn step(&mut self, rig: &mut Rig, step: usize) -> Result<(), JournalError> {
        if step.is_multiple_of(4) {
            let id = *self.required.iter().nth(step * 7 % self.required.len()).unwrap();
            self.required.remove(&id);
            rig.log.forget([name(id)])?;
            self.allowed.remove(&id);
        }
        self.next += 1;
        self.allowed.insert(self.next);
        match rig.append(batch([self.next], self.page_bytes)) {
            Err(JournalError::NoSpace { .. }) => Ok(()),
            appended => appended.map(|()| self.required.extend([self.next])),
        }
    }

    /// Alternates with background work until all files are under the current key.
    fn rewrite(&mut self, rig: &mut Rig) -> Result<(), Box<dyn Error>> {
        for step in 0..500 {
            self.step(rig, step)?;
            match rig.log.maintain() {
                Ok(true) => {}
                Ok(false) | Err(JournalError::NoSpace { .. }) => rig.log.tick()?,
                Err(error) => return Err(error.into()),
            }
            // The file of keys needs free space.
            if rig.disk.space()?.available_bytes > 16 << 10 {
                rig.destroy_unused_keys()?;
            }
            let usage = rig.log.contents().usage();
            if usage.plain_bytes == 0 && usage.by_key.keys().eq([&rig.keys().current().id()]) {
                return Ok(());
            }
        }
        panic!("rewriting never ends: {:?} {:?}", rig.log.contents().usage(), rig.disk);
    }

    fn check(&self, rig: &Rig, case: &str) {
        let held = rig.held();
        assert_eq!(&self.required - &held, set([]), "{case}: acknowledged pages are lost");
        assert_eq!(&held - &self.allowed, set([]), "{case}: forgotten pages are back");
        assert_eq!((rig.report().damage, rig.status().damaged), (vec![], 0), "{case}: a crash is taken for damage");
    }
}

/// The capacity that the refusal of a full journal asks for.
fn needed_capacity(rig: &Rig) -> u64 {
    let check = |capacity| check_room_for_encryption(Arc::new(rig.disk.clone()), capacity, None);
    let operations = rig.disk.operations();
    let message = check(rig.status().capacity_bytes).unwrap_err().to_string();
    let (_, rest) = message.split_once("raise journal.size to at least ").unwrap();
    let capacity = rest.split(' ').next().unwrap().parse().unwrap();
    assert_eq!((check(capacity), check(capacity + 5000), rig.disk.operations()), (Ok(()), Ok(()), operations));
    capacity
}

#[test]
fn a_full_journal_is_encrypted_and_rotated_under_writers_with_a_power_cut_at_every_operation() {
    let mut plain = Rig::new();
    let full = Writer::fill(&mut plain, 600);
    let capacity = needed_capacity(&plain);
    let encrypt_and_rotate = |disk: &SimDisk, writer: &mut Writer| -> Result<(), Box<dyn Error>> {
        let mut rig = Rig::encrypted(disk.clone(), capacity)?;
        writer.rewrite(&mut rig)?;
        rig.keys().rotate()?;
        writer.rewrite(&mut rig)?;
        assert_eq!((rig.keys().ids().len(), rig.plain_files()), (1, vec![]));
        Ok(())
    };
    for nth in 0.. {
        let (disk, mut writer) = (plain.disk.after_power_cut(), full.clone());
        disk.fail_at(nth, ErrorKind::Other);
        if encrypt_and_rotate(&disk, &mut writer).is_ok() {
            assert!((100..=nth).contains(&disk.operations()), "the failure of operation {nth} went unnoticed");
            return;
        }
        let case = format!("operation {nth}");
        let mut rig = Rig::encrypted(disk.after_power_cut(), capacity).unwrap();
        writer.check(&rig, &case);
        assert!(rig.log.contents().usage().plain_bytes > 0 || rig.plain_files().is_empty(), "{case}");
        rig.settle();
        rig.destroy_unused_keys().unwrap();
        let rig = rig.restarted();
        writer.check(&rig, &case);
        assert_eq!((rig.keys().ids().len(), rig.log.contents().usage().plain_bytes), (1, 0), "{case}");
        assert_eq!(rig.plain_files(), Vec::<String>::new(), "{case}");
    }
}

#[test]
fn a_rotation_finishes_under_writers_on_a_full_journal_in_a_full_file_system() {
    // The last size exceeds a segment.
    for page_bytes in [0, 300, 1500, 2100, 3700, 5000] {
        let mut rig = Rig::encrypted(SimDisk::new(0), 128 << 10).unwrap();
        let mut writer = Writer::fill(&mut rig, page_bytes);
        rig.settle();
        rig.keys().rotate().unwrap();
        rig.disk.set_size(rig.disk.list().unwrap().values().sum());
        writer.rewrite(&mut rig).unwrap();
        writer.check(&rig.restarted(), &format!("{page_bytes} bytes"));
    }
}

#[test]
fn writers_cannot_take_the_reserve_between_the_steps_of_one_segment() {
    // A segment takes four steps to copy, and as many to wipe.
    const BYTES: usize = 20_000;
    let mut plain = Rig::open(SimDisk::new(0), 16 << 20);
    (0..660).for_each(|id| plain.put([id], BYTES));
    let mut rig = Rig::encrypted(plain.disk, 16 << 20).unwrap();
    rig.settle();
    assert_eq!(rig.plain_files(), Vec::<String>::new());

    let mut end = rig.fill(660, BYTES);
    let forgotten = set((0..end).step_by(5));
    rig.forget(forgotten.clone());
    let current = rig.keys().rotate().unwrap();
    rig.disk.set_size(rig.disk.list().unwrap().values().sum());
    let is_finished = (0..1000).any(|_| {
        rig.log.tick().unwrap();
        rig.log.maintain().unwrap();
        end = rig.fill(end, BYTES);
        let usage = rig.log.contents().usage();
        assert_eq!(usage.stalled, None);
        usage.by_key.keys().eq([&current])
    });
    assert!(is_finished && rig.restarted().held() == &set(0..end) - &forgotten);
}

#[test]
fn writers_cannot_take_the_room_by_which_plain_records_will_grow() {
    let mut plain = Rig::new();
    (0..50).for_each(|id| plain.put([id], 20));
    let mut rig = Rig::encrypted(plain.disk, CAPACITY).unwrap();
    let free_bytes = rig.status().free_bytes;
    rig.settle();
    assert_eq!((rig.log.contents().usage().plain_bytes, rig.status().free_bytes), (0, free_bytes));
}

#[test]
fn a_stalled_rotation_says_why_and_continues_when_there_is_space() {
    let mut rig = Rig::encrypted(SimDisk::new(0), 128 << 10).unwrap();
    rig.put([0], 30_000);
    rig.keys().rotate().unwrap();
    rig.disk.set_size(rig.disk.list().unwrap().values().sum());
    rig.settle();
    assert!(rig.log.contents().usage().stalled.unwrap().contains("file system is full"));
    rig.disk.set_size(1 << 20);
    assert_eq!(rig.destroy_unused_keys().unwrap(), []);
    rig.log.tick().unwrap();
    rig.settle();
    assert_eq!((rig.destroy_unused_keys().unwrap().len(), rig.log.contents().usage().stalled), (1, None));
    assert_eq!(rig.restarted().held(), set([0]));
}

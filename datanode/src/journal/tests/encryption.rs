//! Encrypted records: flipped and altered bytes, cloned folders, missing keys and evidence.

use super::rig::*;
use crate::journal::{
    disk::buffer::{Pool, size},
    format::record::checksum,
    log::evidence,
    *,
};
use quarry_encryption::KeyStore;
use std::{ops::Range, sync::Arc};

/// The places of a page's data key id, salt and payload CRC in its header.
const KEY_ID: Range<usize> = 56..60;
const SALT: Range<usize> = 60..84;
const PAYLOAD_CRC: Range<usize> = 100..104;

fn encrypted() -> Rig {
    Rig::encrypted(SimDisk::new(0), CAPACITY).unwrap()
}

/// Flips a bit in the record of `page`, and recomputes both of its CRCs.
fn alter(segment: &mut [u8], page: &PageReport, byte: usize) {
    let record = &mut segment[extent(page)];
    let header_bytes = size(page.payload_offset - page.offset);
    record[byte] ^= 1;
    let crc = checksum(&record[header_bytes..]);
    record[PAYLOAD_CRC].copy_from_slice(&crc.to_le_bytes());
    let crc = checksum(&record[4..header_bytes]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn every_flipped_bit_is_found_with_and_without_the_key_and_costs_only_its_record() {
    let mut rig = encrypted();
    rig.put([0, 1], 10);
    let forget_at = size(rig.status().written_bytes);
    let forgotten = extent(&rig.locate(1));
    rig.forget([1]);
    rig.log.tick().unwrap();
    let records = [(extent(&rig.locate(0)), set([])), (forgotten, set([0])), (forget_at..forget_at + 159, set([0, 1]))];
    for bit in 0..8 * size(rig.status().written_bytes) {
        let after = rig.restarted_with(FIRST, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        let hit = records.iter().find(|(range, _)| range.contains(&(bit / 8)));
        let expected = hit.map_or_else(|| (set([0]), 0), |(_, held)| (held.clone(), 1));
        assert_eq!((after.held(), after.status().damaged), expected, "bit {bit}");
        assert_eq!(inspect_disk(&after.disk).unwrap().damage.len() as u64, expected.1, "bit {bit}");
    }
    rig.log.checkpoint().unwrap();
    for bit in 0..8 * rig.file("checkpoint").len() {
        let after = rig.restarted_with("checkpoint", |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        assert_eq!((after.held(), after.status().damaged), (set([0]), 1), "bit {bit}");
    }
}

#[test]
fn an_altered_record_is_damage_although_its_crcs_match() {
    let mut rig = encrypted();
    rig.put([0, 1], 10);
    rig.log.checkpoint().unwrap();
    let page = rig.locate(0);
    for byte in (KEY_ID.start..extent(&page).len()).filter(|byte| !PAYLOAD_CRC.contains(byte)) {
        let mut running = rig.restarted();
        running.disk.edit(FIRST, |bytes| alter(bytes, &page, byte));
        assert!(KEY_ID.contains(&byte) || running.report().damage.len() == 1, "byte {byte}");
        running.log.contents().scrub(None, u64::MAX).unwrap();
        assert_eq!((running.damaged(), running.held()), (set([0]), set([1])), "byte {byte}");
        running.put([0], 10);
        assert_eq!((running.damaged(), running.held()), (set([]), set([0, 1])), "byte {byte}");
    }
    let after = rig.restarted_with("checkpoint", |bytes| {
        // This byte is in the slot of the last page, which is an open field.
        let end = bytes.len() - 4;
        bytes[end - 13] ^= 1;
        let crc = checksum(&bytes[..end]);
        bytes[end..].copy_from_slice(&crc.to_le_bytes());
    });
    assert_eq!((after.held(), after.status().damaged), (set([0, 1]), 1));
}

#[test]
fn cloned_folders_write_the_same_page_at_the_same_position_under_different_keys() {
    let mut rig = encrypted();
    rig.put([0], 100);
    let [(first_at, first), (second_at, second)] = [(); 2].map(|()| {
        let mut clone = rig.restarted();
        clone.put([1], 100);
        let page = clone.locate(1);
        ((page.file.clone(), page.offset), clone.file(&page.file)[extent(&page)].to_vec())
    });
    assert_eq!((first_at, &first[KEY_ID]), (second_at, &second[KEY_ID]));
    assert_ne!(first[SALT], second[SALT]);
    let equal_bytes = first.iter().zip(&second).rev().take(100).filter(|(first, second)| first == second);
    assert!(equal_bytes.count() < 20, "the payloads share a key stream");
}

#[test]
fn a_missing_key_is_no_damage_and_changes_nothing() {
    let mut rig = encrypted();
    rig.put(0..3, 100);
    let missing = JournalError::MissingKey(rig.keys().current().id());
    let foreign = encrypted().keys();
    // Without the checkpoint, the records name the key.
    for has_checkpoint in [true, false] {
        if !has_checkpoint {
            rig.disk.remove("checkpoint").unwrap();
        }
        let operations = rig.disk.operations();
        for keys in [None, Some(Arc::clone(&foreign))] {
            assert_eq!(Log::open_with(Arc::new(rig.disk.clone()), CAPACITY, 0, keys).unwrap_err(), missing);
        }
        assert_eq!((rig.disk.operations(), rig.restarted().held()), (operations, set(0..3)));
    }
}

#[test]
fn inspection_without_a_key_matches_plain_pages_with_their_encrypted_forgets() {
    let mut plain = Rig::new();
    plain.put(0..3, 100);
    let mut rig = Rig::encrypted(plain.disk, CAPACITY).unwrap();
    rig.forget([1]);
    rig.put([3], 100);
    let (blind, whole) = (inspect_disk(&rig.disk).unwrap(), rig.report());
    assert_eq!(set(blind.pages.iter().map(|it| it.page.name.slot.0)), set([0, 2, 3]));
    assert_eq!((blind.is_blind, blind.live_bytes, blind.damage), (true, whole.live_bytes, vec![]));
}

#[test]
fn a_batch_that_is_filled_across_a_rotation_keeps_its_key_alive_and_is_written_under_the_new_one() {
    let mut rig = Rig::encrypted(SimDisk::new(0), 16 << 20).unwrap();
    let keys = rig.keys();
    // The first batch is copied, and the second is written in place.
    let batches = |first: u32| {
        [(first, 100), (first + 1, 300_000)].map(|(id, bytes)| {
            let mut batch = Batch::new(&Pool::default(), 0, Some(keys.current()));
            push(&mut batch, id, &payload(id, bytes));
            batch
        })
    };
    let (old, late) = (keys.current().id(), batches(2));
    batches(0).into_iter().for_each(|batch| rig.append(batch).unwrap());
    keys.rotate().unwrap();
    rig.settle();
    assert_eq!(rig.destroy_unused_keys().unwrap(), []);
    late.into_iter().for_each(|batch| rig.append(batch).unwrap());
    assert_eq!((rig.destroy_unused_keys().unwrap(), rig.restarted().held()), (vec![old], set(0..4)));
}

#[test]
fn plain_evidence_is_encrypted_and_outlives_a_rotation() {
    let mut plain = Rig::new();
    plain.put([0, 1], 1000);
    plain.log.checkpoint().unwrap();
    let damaged_byte = size(plain.locate(0).payload_offset);
    plain.disk.edit(FIRST, |bytes| bytes[damaged_byte] ^= 1);
    plain.disk.edit("checkpoint.damaged", |bytes| bytes.extend(b"key-1"));
    let original = plain.file(FIRST)[..size(plain.status().written_bytes)].to_vec();

    let mut rig = Rig::encrypted(plain.disk, CAPACITY).unwrap();
    rig.settle();
    rig.keys().rotate().unwrap();
    rig.settle();
    assert_eq!((rig.destroy_unused_keys().unwrap().len(), rig.log.contents().usage().plain_bytes), (1, 0));
    assert_eq!((rig.plain_files(), rig.damaged(), rig.held()), (vec![], set([0]), set([1])));
    let keys = KeyStore::inspect(Box::new(rig.disk.clone()), master_keys()).unwrap();
    let kept: Vec<_> =
        evidence::list(&rig.disk, &keys).unwrap().iter().map(|file| file.read(&rig.disk, &keys).unwrap()).collect();
    assert_eq!(kept, [&original[..], b"key-1"]);
}

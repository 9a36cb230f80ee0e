//! Flipped, torn, misplaced and missing bytes.

use super::rig::*;
use crate::journal::{disk::buffer::size, format::record::checksum, *};
use std::sync::Arc;

/// Pages 0 to 8 in three segments, after the first checkpoint.
fn three_segments() -> Rig {
    let mut rig = Rig::new();
    (0..9).for_each(|id| rig.put([id], 1000));
    rig.log.tick().unwrap();
    assert_eq!(rig.report().segments.len(), 3);
    rig
}

fn refusal(disk: &SimDisk) -> String {
    let operations = disk.operations();
    let Err(JournalError::Unusable(text)) = Log::open(Arc::new(disk.clone()), CAPACITY, 0) else { panic!("opened") };
    assert_eq!(disk.operations(), operations, "a refused folder is not changed");
    text
}

#[test]
fn every_flipped_bit_of_a_record_is_reported_and_costs_only_that_record() {
    let mut rig = Rig::new();
    rig.put([0, 1], 10);
    let forget_at = size(rig.status().written_bytes);
    let (forgotten, forget) = (extent(&rig.locate(1)), forget_at..forget_at + 115);
    rig.forget([1]);
    rig.put([2], 10);
    rig.log.tick().unwrap();
    let records = [
        (extent(&rig.locate(0)), set([2])),
        (forgotten, set([0, 2])),
        (forget, set([0, 1, 2])),
        (extent(&rig.locate(2)), set([0])),
    ];
    for bit in 0..8 * size(rig.status().written_bytes) {
        let after = rig.restarted_with(FIRST, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        let hit = records.iter().find(|(range, _)| range.contains(&(bit / 8)));
        let expected = hit.map_or_else(|| (set([0, 2]), 0), |(_, held)| (held.clone(), 1));
        assert_eq!((after.held(), after.status().damaged), expected, "bit {bit}");
    }
}

#[test]
fn every_flipped_bit_of_the_checkpoint_is_reported_and_costs_no_page() {
    let mut rig = Rig::new();
    rig.put([0, 1], 10);
    rig.forget([1]);
    rig.log.checkpoint().unwrap();
    for bit in 0..8 * rig.file("checkpoint").len() {
        let after = rig.restarted_with("checkpoint", |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        assert_eq!((after.held(), after.status().damaged), (set([0]), 1), "bit {bit}");
        assert!(!after.file("checkpoint.damaged").is_empty());
    }
}

#[test]
fn a_last_group_torn_at_any_length_or_missing_its_start_is_not_damage() {
    let mut rig = Rig::new();
    rig.put([0], 50);
    rig.put([1, 2], 50);
    let (one, two) = (extent(&rig.locate(1)), extent(&rig.locate(2)));
    for cut in one.start..=two.end {
        let prefix = set(0..1 + u32::from(cut >= one.end) + u32::from(cut >= two.end));
        let suffix = set([0].into_iter().chain((cut < two.start).then_some(2)));
        let cases = [
            (rig.restarted_with(FIRST, |bytes| bytes.truncate(cut)), prefix.clone()),
            (rig.restarted_with(FIRST, |bytes| bytes[cut..].fill(0)), prefix),
            (rig.restarted_with(FIRST, |bytes| bytes[one.start..=cut].fill(0)), suffix),
        ];
        for (mut after, mut held) in cases {
            assert_eq!((&after.held(), after.status().damaged), (&held, 0), "cut {cut}");
            after.put([3], 50);
            held.insert(3);
            assert_eq!((after.restarted().held(), after.report().damage), (held, vec![]), "cut {cut}");
        }
    }
    let torn = rig.restarted_with(FIRST, |bytes| bytes.truncate(two.end - 1)).report().torn_tail.unwrap();
    assert_eq!((&*torn.file, size(torn.offset)), (FIRST, two.start));
}

#[test]
fn a_record_from_another_offset_or_segment_is_damage() {
    let rig = three_segments();
    let target = rig.locate(1);
    for source in [rig.locate(0), rig.locate(4)] {
        let record = &rig.file(&source.file)[extent(&source)];
        let after = rig.restarted_with(FIRST, |bytes| bytes[extent(&target)].copy_from_slice(record));
        assert_eq!(after.held(), &set(0..9) - &set([1]));
        let [finding] = &after.report().damage[..] else { panic!("expected one finding") };
        assert_eq!((&*finding.file, finding.offset), (FIRST, target.offset));
    }
}

#[test]
fn zeros_at_the_end_of_a_segment_are_not_taken_for_the_end_of_the_journal() {
    let rig = three_segments();
    for first_lost in 0..3 {
        let after = rig.restarted_with(FIRST, |bytes| bytes[size(rig.locate(first_lost).offset)..].fill(0));
        assert_eq!((after.held(), after.status().damaged), (set((0..first_lost).chain(3..9)), 1));
    }
}

#[test]
fn damage_before_a_segment_that_a_crash_left_empty_is_reported() {
    let mut rig = Rig::new();
    rig.put([0], 100);
    let mut rig = rig.restarted_with("0000000000000002.seg", |bytes| bytes.resize(4096, 0));
    rig.put([1], 100);
    let after = rig.restarted_with(FIRST, |bytes| bytes[size(rig.locate(0).payload_offset)] ^= 1);
    assert_eq!((after.held(), after.damaged()), (set([1]), set([0])));
}

#[test]
fn a_payload_that_holds_another_journal_at_the_same_offsets_yields_no_records() {
    let disk = SimDisk::new(0);
    let mut other = Rig { log: Log::open(Arc::new(disk.clone()), CAPACITY, 99).unwrap(), disk };
    other.put(1..5, 10);
    let mut forged = Batch::default();
    push(&mut forged, 0, &other.file(FIRST)[size(other.locate(1).payload_offset)..1000]);
    let mut rig = Rig::new();
    rig.append(forged).unwrap();
    rig.put([9], 10);
    assert_eq!(rig.restarted_with(FIRST, |bytes| bytes[0] ^= 1).held(), set([9]));
}

#[test]
fn any_missing_segment_is_reported_and_the_others_are_recovered() {
    for lost in [0..3, 3..6, 6..9] {
        let rig = three_segments();
        let file = rig.locate(lost.start).file;
        rig.disk.remove(&file).unwrap();
        assert_eq!(rig.report().damage[0].to_string(), format!("{file} at offset 0: the segment is missing"));
        let mut after = Rig::open(rig.disk, CAPACITY);
        after.log.checkpoint().unwrap();
        let mut after = after.restarted();
        after.put([9], 10);
        assert_eq!(after.restarted().held(), &set(0..10) - &set(lost));
    }
}

#[test]
fn the_checkpoint_names_the_pages_of_missing_truncated_and_reverted_segments() {
    let mut rig = three_segments();
    rig.log.checkpoint().unwrap();
    assert_eq!(rig.restarted_with(FIRST, |bytes| bytes.truncate(2000)).damaged(), set(1..3));
    let last = rig.locate(8);
    assert_eq!(rig.restarted_with(&last.file, |bytes| bytes[size(last.offset)..].fill(0)).damaged(), set([8]));
    rig.disk.remove(FIRST).unwrap();
    let after = Rig::open(rig.disk, CAPACITY);
    assert_eq!((after.damaged(), after.held()), (set(0..3), set(3..9)));
}

#[test]
fn a_checkpoint_newer_than_the_journal_is_refused_until_it_is_removed() {
    let mut rig = three_segments();
    rig.log.checkpoint().unwrap();
    rig.disk.remove(&rig.locate(8).file).unwrap();
    assert!(refusal(&rig.disk).contains("newer than the journal"));
    rig.disk.remove("checkpoint").unwrap();
    assert_eq!(Rig::open(rig.disk, CAPACITY).held(), set(0..6));
}

#[test]
fn an_unknown_format_is_refused_and_left_untouched() {
    let rig = three_segments();
    let header_bytes = size(rig.locate(0).payload_offset);
    rig.disk.edit(FIRST, |bytes| {
        bytes[6] = 3;
        let crc = checksum(&bytes[4..header_bytes]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
    });
    assert!(refusal(&rig.disk).contains(".seg has an unknown format"));
    rig.disk.edit("checkpoint", |bytes| *bytes = [&b"QRYJ\x03"[..], &checksum(b"QRYJ\x03").to_le_bytes()].concat());
    assert!(refusal(&rig.disk).contains("checkpoint has an unknown format"));
    let foreign = SimDisk::new(0);
    foreign.edit(FIRST, |bytes| bytes.resize(500, 7));
    assert!(refusal(&foreign).contains("known format"));
}

#[test]
fn a_page_that_the_scrub_finds_damaged_stays_damaged_until_it_is_replaced_or_forgotten() {
    let mut rig = three_segments();
    rig.log.checkpoint().unwrap();
    for offset in [rig.locate(0).offset, rig.locate(1).payload_offset] {
        rig.disk.edit(FIRST, |bytes| bytes[size(offset)] ^= 1);
    }
    assert_eq!(rig.report().damage.len(), 2);
    let first = rig.log.contents().scrub(None, 0).unwrap();
    let rest = rig.log.contents().scrub(first.next, u64::MAX).unwrap();
    assert_eq!((first.pages, rest.pages, rest.next), (1, 8, None));
    rig.log.record_damage().unwrap();
    for _ in 0..2 {
        rig = rig.restarted();
        assert_eq!((rig.damaged(), rig.held()), (set(0..2), set(2..9)));
        rig.log.checkpoint().unwrap();
    }
    rig.put([0], 1000);
    rig.forget([1]);
    assert_eq!((rig.restarted().damaged(), rig.restarted().held()), (set([]), &set(0..9) - &set([1])));
}

#[test]
fn cleaning_reports_a_damaged_page_and_keeps_its_segment_as_evidence() {
    let mut rig = three_segments();
    let offset = size(rig.locate(0).payload_offset);
    rig.disk.edit(FIRST, |bytes| bytes[offset] ^= 1);
    let evidence = rig.file(FIRST);
    rig.forget([1]);
    let end = rig.fill(9, 1000);
    rig.settle();
    assert_eq!((rig.restarted().damaged(), rig.restarted().held()), (set([0]), set(2..end)));
    assert_eq!(rig.file("0000000000000001.damaged"), evidence);
}

#[test]
fn the_bytes_of_format_1_do_not_change() {
    let mut rig = Rig::new();
    rig.put([0, 1], 10);
    rig.forget([1]);
    rig.log.tick().unwrap();
    rig.log.checkpoint().unwrap();
    assert_eq!(checksum(&rig.file(FIRST)), 4_274_826_497);
    assert_eq!(rig.file("checkpoint").last_chunk(), Some(&[178, 3, 6, 5]));
}

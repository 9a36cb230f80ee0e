//! Block sums, and the reads that take only some blocks or verify no payload.

use super::rig::*;
use crate::journal::{disk::buffer::size, format::record::checksum, *};
use quarry_fabric::Memory;
use std::{io::ErrorKind, ops::Range};

/// Two blocks and a short one.
const BYTES: usize = 2 * BLOCK_BYTES + 1000;
const BLOCKS: [Range<usize>; 3] = [0..BLOCK_BYTES, BLOCK_BYTES..2 * BLOCK_BYTES, 2 * BLOCK_BYTES..BYTES];
/// Segments of 512 KiB.
const LARGE: u64 = 16 << 20;

/// Restarts the journal with page `id` as releases before 0.5.0 wrote it: with zeros in place of its sums.
fn without_sums(rig: &Rig, id: u32) -> Rig {
    let end = extent(&rig.locate(id)).end;
    rig.restarted_with(FIRST, |bytes| bytes[end..end + 12].fill(0))
}

fn try_put(rig: &mut Rig, ids: impl IntoIterator<Item = u32>) -> Result<(), JournalError> {
    let mut batch = rig.log.contents().batch(0);
    ids.into_iter().for_each(|id| push(&mut batch, id, &payload(id, BYTES)));
    rig.append(batch)
}

/// Which blocks of a page can be read alone. Those must be exact.
fn readable(rig: &Rig, id: u32) -> [bool; 3] {
    let payload = payload(id, BYTES);
    let page = page(id, &payload);
    BLOCKS.map(|block| {
        let found = rig.log.contents().plain(&page).and_then(|page| page.read_blocks(block.clone()));
        let expected = &payload[block];
        found.map(|(bytes, crc)| assert!(bytes == expected && crc == checksum(expected))).is_some()
    })
}

#[test]
fn only_plain_pages_get_sums_and_an_old_page_without_them_stays() {
    let mut rig = Rig::open(SimDisk::new(0), LARGE);
    try_put(&mut rig, [0]).unwrap();
    let mut rig = without_sums(&rig, 0);
    // The writer copies the first batch, and writes the second in place.
    try_put(&mut rig, [1]).unwrap();
    try_put(&mut rig, [2, 3]).unwrap();
    let rig = rig.restarted();
    assert_eq!([0, 1, 2, 3].map(|id| readable(&rig, id)), [[false; 3], [true; 3], [true; 3], [true; 3]]);
    assert_eq!((rig.held(), rig.report().damage), (set(0..4), vec![]));

    let mut rig = Rig::encrypted(SimDisk::new(0), LARGE).unwrap();
    try_put(&mut rig, [0]).unwrap();
    let end = extent(&rig.locate(0)).end;
    assert!(rig.file(FIRST)[end..end + 12].iter().all(|byte| *byte == 0), "sums would tell of the plain bytes");
    assert_eq!((readable(&rig, 0), rig.held()), ([false; 3], set([0])));
}

#[test]
fn the_sums_follow_the_payload_in_the_order_of_their_blocks() {
    let mut rig = Rig::open(SimDisk::new(0), LARGE);
    try_put(&mut rig, [0]).unwrap();
    let expected = BLOCKS.map(|block| crc32c::crc32c(&payload(0, BYTES)[block]).to_le_bytes());
    assert_eq!(rig.file(FIRST)[extent(&rig.locate(0)).end..][..12], *expected.as_flattened());
}

#[test]
fn a_damaged_block_is_never_returned_and_damaged_sums_cost_no_page() {
    let mut rig = Rig::open(SimDisk::new(0), LARGE);
    try_put(&mut rig, [0]).unwrap();
    rig.log.tick().unwrap();
    let found = rig.locate(0);
    let flip = |at: usize| rig.disk.edit(FIRST, |bytes| bytes[at] ^= 1);
    for at in (extent(&found).end..).take(12) {
        flip(at);
        assert_eq!(readable(&rig, 0), [false; 3]);
        assert_eq!((rig.held(), rig.status().damaged), (set([0]), 0));
        flip(at);
    }
    let after = rig.restarted_with(FIRST, |bytes| bytes[extent(&found).end] ^= 1);
    assert_eq!((after.held(), after.status().damaged), (set([0]), 0));

    flip(size(found.payload_offset) + BLOCK_BYTES);
    assert_eq!(readable(&rig, 0), [true, false, true]);
    assert_eq!(rig.log.contents().read(&name(0)).unwrap(), None);
    assert_eq!((readable(&rig, 0), rig.damaged()), ([false; 3], set([0])));
}

#[test]
fn a_power_cut_at_any_operation_leaves_an_acknowledged_page_its_sums() {
    for nth in 0.. {
        let mut rig = Rig::open(SimDisk::new(nth), LARGE);
        try_put(&mut rig, [0]).unwrap();
        rig.disk.fail_at(nth, ErrorKind::Other);
        let is_acknowledged = try_put(&mut rig, [1]).is_ok();
        let after = rig.restarted();
        assert_eq!((readable(&after, 0), after.status().damaged), ([true; 3], 0), "operation {nth}");
        if readable(&after, 1) == [true; 3] && is_acknowledged {
            return assert!(nth > 0);
        }
        assert!(!is_acknowledged, "operation {nth}");
    }
}

#[test]
fn a_record_that_is_cut_within_its_sums_keeps_its_page() {
    let mut rig = Rig::open(SimDisk::new(0), LARGE);
    try_put(&mut rig, [0]).unwrap();
    let cut = extent(&rig.locate(0)).end + 5;
    let after = rig.restarted_with(FIRST, |bytes| bytes.truncate(cut));
    assert_eq!((readable(&after, 0), after.held(), after.status().damaged), ([false; 3], set([0]), 0));
}

#[test]
fn cleaning_gives_an_old_page_its_sums() {
    let mut rig = Rig::open(SimDisk::new(0), LARGE);
    try_put(&mut rig, [0, 1]).unwrap();
    rig.forget([1]);
    let mut rig = without_sums(&rig, 0);
    let entry = rig.log.contents().entry(&name(0)).unwrap();
    rig.log.copy_pages(&[entry], log::files::Reserve::Use).unwrap();
    assert_eq!(readable(&rig.restarted(), 0), [true; 3]);
}

#[test]
fn an_unverified_read_yields_only_the_payload_of_a_record_that_is_still_in_place() {
    let mut rig = Rig::open(SimDisk::new(0), LARGE);
    try_put(&mut rig, [0, 1, 2]).unwrap();
    let payload = payload(1, BYTES);
    let contents = std::sync::Arc::clone(rig.log.contents());
    let plain = contents.plain(&page(1, &payload)).unwrap();
    let (memory, start) = (Memory::allocate(BYTES + 8192).unwrap(), plain.lead_bytes());
    assert!(plain.read_unverified(&memory, start));
    let expected = [vec![0; start], payload, vec![0; 8192 - start]].concat();
    assert!(memory.copy_to_vec(0, memory.len()).unwrap() == expected);

    let header = size(rig.locate(1).offset);
    for is_intact in [false, true] {
        rig.disk.edit(FIRST, |bytes| bytes[header] ^= 1);
        assert_eq!(plain.read_unverified(&memory, start), is_intact);
    }
    rig.forget([1]);
    assert!(!plain.read_unverified(&memory, start));
}

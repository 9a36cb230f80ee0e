//! The ring on a simulated disk. The simulator adds flipped bits, power cuts and old images.

use super::{
    label::Owner,
    ring::{OpenError, Ring, Wanted},
};
use crate::journal::{Disk as _, Mutant, SimDisk};
use quarry_encryption::DataKey;
use quarry_wire::{
    frame::{FrameHeader, FrameKind},
    ids::{ClusterUuid, NamespaceId, NodeId, WriterId},
    key::Key,
    version::{HybridClock, Version},
};
use std::sync::Arc;

const OWNER: Owner = Owner { cluster: ClusterUuid([1; 16]), node: NodeId(101) };
const SIZE: u64 = 8 * 16_384;

fn open(disk: &SimDisk, key: Option<&Arc<DataKey>>) -> Ring {
    Ring::open(Arc::new(disk.clone()), OWNER, SIZE, key.cloned()).unwrap()
}

/// All payloads have the same length and checksum, as a writer could arrange. They are equal in their last 500 bytes.
fn frame(number: u64) -> (FrameHeader, Vec<u8>) {
    let mut payload = number.to_le_bytes().repeat(250);
    payload.extend(crc32c::crc32c(&payload).to_le_bytes().into_iter().chain([7; 500]));
    let header = FrameHeader {
        namespace: NamespaceId(1),
        key: Key::new(format!("secret-{number:06}")).unwrap(),
        version: Version { clock: HybridClock(number), writer: WriterId([2; 16]) },
        kind: FrameKind::Value,
        payload_bytes: payload.len() as u64,
        payload_crc: crc32c::crc32c(&payload),
    };
    let mut bytes = vec![0; header.bytes()];
    header.write_to(&mut bytes);
    (header, [bytes, payload].concat())
}

fn append(ring: &Ring, number: u64) -> Wanted {
    let (header, bytes) = frame(number);
    let fill = |_, into: &mut [u8]| {
        into.copy_from_slice(&bytes);
        true
    };
    let position = ring.append(std::slice::from_ref(&header), fill).unwrap().positions[0].unwrap();
    Wanted { position, header }
}

/// `None` for a miss, and otherwise whether the bytes are right.
fn read(ring: &Ring, wanted: &Wanted) -> Option<bool> {
    let bytes = ring.read(std::slice::from_ref(wanted)).unwrap().pop().unwrap()?;
    Some(bytes == frame(wanted.header.version.clock.0).1)
}

#[test]
fn a_record_that_is_half_overwritten_is_lost_although_its_checksum_is_equal() {
    let disk = SimDisk::new(1);
    let ring = open(&disk, None);
    let old = append(&ring, 0);
    (1..).find(|number| append(&ring, *number).position == SIZE).unwrap();
    // A read that overlaps the write may see the old header before the new payload.
    disk.edit("segment-000", |bytes| old.header.write_to(bytes));
    assert_eq!(read(&ring, &old), None);
    Mutant::inject(Some(Mutant::RingIgnoresTail));
    assert_eq!(read(&ring, &old), Some(false));
    Mutant::inject(None);
}

#[test]
fn a_restart_keeps_every_record_and_repeats_no_position() {
    let disk = SimDisk::new(1);
    let ring = open(&disk, None);
    let recorded = Vec::from_iter((0..100).map(|number| append(&ring, number)));
    let restarted = open(&disk, None);
    assert_eq!((restarted.id, restarted.span().start), (ring.id, ring.span().start));
    assert!(recorded.iter().all(|it| read(&restarted, it) == (it.position >= ring.span().start).then_some(true)));
    assert!(append(&restarted, 100).position >= ring.span().end);
}

#[test]
fn encryption_replaces_a_plain_ring_and_leaves_no_key_readable() {
    let disk = SimDisk::new(1);
    let has_plain = || {
        let mut found = false;
        disk.edit("segment-000", |bytes| found = bytes.windows(6).any(|it| it == b"secret"));
        found
    };
    let plain = open(&disk, None);
    append(&plain, 0);
    assert!(has_plain());
    let encrypted = open(&disk, Some(&Arc::new(DataKey::generate())));
    assert_eq!(read(&encrypted, &append(&encrypted, 1)), Some(true));
    assert!(encrypted.id != plain.id && !has_plain());
}

#[test]
fn a_full_file_system_makes_the_ring_smaller_and_a_foreign_one_is_left_alone() {
    let disk = SimDisk::new(1);
    disk.set_size(SIZE / 2);
    let ring = open(&disk, None);
    assert!((0..100).all(|number| read(&ring, &append(&ring, number)) == Some(true)) && ring.is_full());
    let before = disk.list().unwrap();
    let other = Ring::open(Arc::new(disk.clone()), Owner { node: NodeId(102), ..OWNER }, 2 * SIZE, None);
    assert!(matches!(other, Err(OpenError::Foreign(why)) if why.contains("data node 101")));
    assert_eq!(disk.list().unwrap(), before);
}

#[test]
fn a_file_system_that_is_too_small_is_reported_before_it_is_full() {
    let disk = SimDisk::new(1);
    let ring = open(&disk, None);
    let is_reported_at = |bytes| {
        disk.set_size(bytes);
        ring.check_room().unwrap();
        ring.is_full()
    };
    assert!(is_reported_at(SIZE - 1));
    (0..).find(|number| append(&ring, *number).position >= SIZE / 2).unwrap();
    assert!(is_reported_at(SIZE - 1));
    assert!(!is_reported_at(SIZE + 4096), "the ring's own files count as room");
}

#[test]
fn segments_without_a_readable_label_are_left_alone() {
    let damages: [fn(&SimDisk); 2] =
        [|disk| disk.remove("ring").unwrap(), |disk| disk.edit("ring", |bytes| bytes[20] ^= 1)];
    for damage in damages {
        let disk = SimDisk::new(1);
        let ring = open(&disk, None);
        append(&ring, 0);
        ring.check_folder().unwrap();
        damage(&disk);
        assert!(ring.check_folder().is_err());
        let before = disk.list().unwrap();
        let opened = Ring::open(Arc::new(disk.clone()), OWNER, SIZE, None);
        assert!(matches!(opened, Err(OpenError::Foreign(why)) if why.contains("file ring")));
        assert_eq!(disk.list().unwrap(), before);
    }
}

#[test]
fn writes_that_keep_failing_cost_no_record() {
    let disk = SimDisk::new(1);
    let ring = open(&disk, None);
    let mut recorded = Vec::from_iter((0..100).map(|number| append(&ring, number)));
    recorded.retain(|it| ring.span().contains(&it.position));
    let (span, (header, bytes)) = (ring.span(), frame(100));
    let fill = |_, into: &mut [u8]| {
        into.copy_from_slice(&bytes);
        true
    };
    for _ in 0..100 {
        disk.fail_at(0, std::io::ErrorKind::StorageFull);
        assert!(ring.append(std::slice::from_ref(&header), fill).is_err());
    }
    assert_eq!(ring.span(), span);
    assert!(recorded.iter().all(|it| read(&ring, it) == Some(true)));
}

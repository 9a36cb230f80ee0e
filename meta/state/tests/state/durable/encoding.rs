//! Snapshots of version 7, and the size of its commands.

use super::fixture::{BULK, Cluster, page};
use crate::bench::{Bench, entry, version};
use quarry_meta_state::{
    Entry, Shard,
    shard::{
        Mode, ShardCommand,
        durable::{DurableCommand, InventoryStep, OrphanDecision, Report, Terms},
    },
};
use quarry_wire::{
    frame::FrameKind,
    ids::{Generation, GrantId, Incarnation, NamespaceId, NodeId, Ordinal, ShardId, SlotIndex},
    key::Key,
    limits::{HOLD_MAX, KEY_BYTES_MAX, ORPHANS_PER_CALL_MAX, PAGE_BYTES, REPORT_BYTES_MAX},
    page::{Content, Page, PageName},
    units::LogTime,
};

#[test]
fn a_shard_writes_version_6_until_its_first_durable_command() {
    let mut bench = Bench::new(2);
    let grant = bench.grant(2);
    bench.commit(&grant, entry(0, "a", 1, Mode::Create)).unwrap();
    let before = bench.shard.encode();
    bench.apply(ShardCommand::Durable(DurableCommand::Enable));
    let after = bench.shard.encode();
    assert_eq!((before[4], after[4]), (6, 7));
    assert!(after[6..].starts_with(&before[6..]), "version 7 only appends");
    assert!(!Shard::decode(&before).unwrap().is_durable_enabled());
    assert_eq!(Shard::decode(&after).unwrap(), bench.shard);
}

#[test]
fn the_bytes_of_a_known_state_of_version_7_never_change() {
    let mut cluster = Cluster::new(3, 2);
    cluster.put("deleted", 1, &[1, 2]);
    let backup = cluster.shard.encode();
    let orphan = cluster.put("orphan", 1, &[1, 2]);
    cluster.restore(&backup);
    cluster.inventory(1, &[&orphan]);
    cluster.delete("deleted").unwrap();
    let grant = cluster.grant_on(&[1, 2, 3], 2, Terms { copies: Some(3), hold: Some(HOLD_MAX), ..BULK }).unwrap();
    cluster.attest(&grant, &page(&grant, 1, "held", 1), &[1, 3]).unwrap();
    cluster.evacuate(3);
    let bytes = cluster.shard.encode();
    assert_eq!(Shard::decode(&bytes).unwrap(), cluster.shard);
    assert!((0..bytes.len()).all(|kept| Shard::decode(&bytes[..kept]).is_err()));
    // A different hash means that the snapshot format changed, which requires a new state version.
    assert_eq!(hex::encode(cluster.shard.hash()), "af56fb9f55c669ec4b36887882436f2aa14ed260a5cf03f9a9cc0ff686f0de52");
}

const LAST: Ordinal = Ordinal { generation: Generation(u32::MAX), number: u64::MAX };

/// A page whose numbers all have their longest encoding.
fn widest_page(key_bytes: usize) -> Page {
    let name = PageName {
        namespace: NamespaceId(u32::MAX),
        key: Key::new("k".repeat(key_bytes).as_str()).unwrap(),
        version: version(u64::MAX),
        number: u32::MAX,
        grant: GrantId { shard: ShardId(u32::MAX), sequence: LAST },
        slot: SlotIndex(u32::MAX),
    };
    Page { name, content: Content { kind: FrameKind::Value, payload_bytes: u64::MAX, payload_crc: u32::MAX } }
}

fn assert_fits(command: DurableCommand) {
    let entry = Entry { at: LogTime(u64::MAX), commands: vec![ShardCommand::Durable(command)] };
    assert_eq!(Entry::decode(&entry.encode().unwrap()), Ok(entry));
}

#[test]
fn the_largest_report_fits_in_an_entry() {
    for key_bytes in [1, 128, KEY_BYTES_MAX] {
        assert_fits(DurableCommand::Report(Report {
            node: NodeId(u64::MAX),
            incarnation: Incarnation(LAST),
            sequence: u64::MAX,
            inventory: Some(InventoryStep::End),
            offered: vec![widest_page(key_bytes); REPORT_BYTES_MAX / (PAGE_BYTES + key_bytes)],
            forgotten: Vec::new(),
            dropped: Vec::new(),
        }));
    }
}

#[test]
fn the_most_orphans_of_one_call_fit_in_an_entry() {
    let versions = vec![(&widest_page(KEY_BYTES_MAX).name).into(); ORPHANS_PER_CALL_MAX];
    assert_fits(DurableCommand::DecideOrphans { decision: OrphanDecision::Adopt, versions });
}

//! The size of the commands for durable values.

use crate::bench::version;
use quarry_meta_state::{
    Entry,
    shard::{
        ShardCommand,
        durable::{DurableCommand, InventoryStep, OrphanDecision, Report},
    },
};
use quarry_wire::{
    frame::FrameKind,
    ids::{Generation, GrantId, Incarnation, NamespaceId, NodeId, Ordinal, ShardId, SlotIndex},
    key::Key,
    limits::{KEY_BYTES_MAX, ORPHANS_PER_CALL_MAX, PAGE_BYTES, REPORT_BYTES_MAX},
    page::{Content, Page, PageName},
    units::LogTime,
};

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

//! Removal of damaged copies.

use crate::bench::{Bench, SLOT, SPACE, attested, entry, key, region, version};
use quarry_meta_state::{
    Shard,
    shard::{CheckedCopy, CommitEntry, CopyRefusal, DroppedCopy, Mode, ShardCommand, ShardOutcome},
};
use quarry_wire::{
    frame::FrameHeader,
    grant::Grant,
    ids::NodeId,
    limits::QUARANTINE,
    units::{Offset, millis},
};

/// The report of holder `node` about its copy of `entry`.
fn copy(bench: &Bench, grant: &Grant, entry: &CommitEntry, node: u64, found: Option<FrameHeader>) -> CheckedCopy {
    let holder = grant.holder(NodeId(node)).unwrap();
    assert!(bench.shard.resolve(SPACE, &entry.key).is_some());
    CheckedCopy {
        namespace: SPACE,
        key: entry.key.clone(),
        version: entry.version,
        region: holder.region,
        incarnation: holder.incarnation,
        offset: grant.offset(holder, entry.slot).unwrap(),
        found,
    }
}

fn frame(entry: &CommitEntry) -> FrameHeader {
    FrameHeader {
        namespace: SPACE,
        key: entry.key.clone(),
        version: entry.version,
        kind: entry.kind,
        payload_bytes: entry.payload_bytes,
        payload_crc: entry.payload_crc,
    }
}

fn drop_copy(bench: &mut Bench, report: CheckedCopy) -> Result<DroppedCopy, CopyRefusal> {
    let expected = bench.shard.check_copy(&report);
    let ShardOutcome::DropCopy(outcome) = bench.apply(ShardCommand::DropCopy(report)) else { unreachable!() };
    assert_eq!(outcome.map(drop), expected, "check_copy predicts the outcome");
    outcome
}

#[test]
fn damaged_copies_are_quarantined_and_the_last_removes_the_value() {
    let mut bench = Bench::new(2);
    let free = bench.free_bytes();
    let grant = bench.grant(2);
    let (one, other) = (entry(0, "one", 5, Mode::Create), entry(1, "other", 5, Mode::Create));
    bench.commit(&grant, one.clone()).unwrap();
    bench.commit(&grant, other.clone()).unwrap();
    bench.seal(&grant, 2);
    let horizon = bench.tick(Some(bench.at + 3_000));
    let report = copy(&bench, &grant, &one, 1, None);
    assert_eq!(drop_copy(&mut bench, report.clone()), Ok(DroppedCopy { left: 1 }));
    let left: Vec<_> = bench.shard.resolve(SPACE, &one.key).unwrap().copies;
    assert_eq!(left.iter().map(|copy| copy.region).collect::<Vec<_>>(), [region(2)]);
    assert_eq!(drop_copy(&mut bench, report), Err(CopyRefusal::NotThere), "the copy is already dropped");
    // A valid frame of another value also counts as damage.
    let mut last = copy(&bench, &grant, &one, 2, Some(frame(&other)));
    bench.shard = Shard::decode(&bench.shard.encode()).unwrap();
    assert_eq!(drop_copy(&mut bench, last.clone()), Ok(DroppedCopy { left: 0 }));
    assert_eq!(bench.current("one"), None);
    assert_eq!(bench.current("other"), Some(version(5)), "its neighbour is untouched");
    assert_eq!(drop_copy(&mut bench, last.clone()), Err(CopyRefusal::NotCurrent));
    last.key = key("another");
    assert_eq!(drop_copy(&mut bench, last), Err(CopyRefusal::NotCurrent));

    // The slots stay quarantined until their leases expire.
    let kept = 2 * u64::from(SLOT);
    bench.at = horizon.0 + millis(QUARANTINE) - 1;
    bench.tick(None);
    assert_eq!(bench.free_bytes(), free - 2 * kept);
    bench.wait(1);
    assert_eq!(bench.free_bytes(), free - kept);
    // The old commit keeps its outcome, and the key can be created again.
    assert!(bench.commit(&grant, one).is_ok());
    assert_eq!(bench.current("one"), None);
    let again = bench.grant(1);
    bench.commit(&again, entry(0, "one", 4, Mode::Create)).unwrap();
}

#[test]
fn an_intact_copy_survives_damage_reports() {
    let mut bench = Bench::new(2);
    let grant = bench.grant(2);
    let (one, other) = (entry(0, "one", 5, Mode::Create), entry(1, "other", 5, Mode::Create));
    bench.commit(&grant, one.clone()).unwrap();
    bench.commit(&grant, other.clone()).unwrap();
    let report = copy(&bench, &grant, &one, 1, Some(frame(&one)));
    let mut refused = vec![(report.clone(), CopyRefusal::Intact)];
    // Reports about another location, incarnation or version are refused.
    let neighbour = copy(&bench, &grant, &other, 1, None);
    refused.push((CheckedCopy { offset: neighbour.offset, ..report.clone() }, CopyRefusal::NotThere));
    refused.push((
        CheckedCopy { offset: Offset(report.offset.0 + 64), found: None, ..report.clone() },
        CopyRefusal::NotThere,
    ));
    refused.push((CheckedCopy { region: region(3), found: None, ..report.clone() }, CopyRefusal::NotThere));
    let mut other_incarnation = CheckedCopy { found: None, ..report.clone() };
    other_incarnation.incarnation.0.number += 1;
    refused.push((other_incarnation, CopyRefusal::NotThere));
    refused.push((CheckedCopy { version: version(4), found: None, ..report.clone() }, CopyRefusal::NotCurrent));
    let before = bench.shard.resolve(SPACE, &one.key);
    for (report, expected) in refused {
        assert_eq!(drop_copy(&mut bench, report), Err(expected));
        assert_eq!(bench.shard.resolve(SPACE, &one.key), before);
    }
    // A mismatch in any of these header fields counts as damage.
    let whole = frame(&one);
    let invalid = [
        FrameHeader { key: key("two"), ..whole.clone() },
        FrameHeader { version: version(6), ..whole.clone() },
        FrameHeader { payload_bytes: whole.payload_bytes + 1, ..whole.clone() },
        FrameHeader { payload_crc: whole.payload_crc ^ 1, ..whole.clone() },
    ];
    for found in invalid {
        let mut bench = Bench::new(2);
        let grant = bench.grant(2);
        bench.commit(&grant, one.clone()).unwrap();
        let report = copy(&bench, &grant, &one, 1, Some(found));
        assert_eq!(drop_copy(&mut bench, report), Ok(DroppedCopy { left: 1 }));
    }
}

#[test]
fn a_damaged_copy_of_a_pinned_value_stays_until_its_pin_has_ended() {
    let mut bench = Bench::new(2);
    let grant = bench.grant(1);
    let one = entry(0, "one", 5, Mode::Create);
    bench.commit(&grant, one.clone()).unwrap();
    let pin = bench.pin(1, &["one"], 60_000);
    let report = copy(&bench, &grant, &one, 1, None);
    assert_eq!(drop_copy(&mut bench, report.clone()), Err(CopyRefusal::Pinned));
    assert!(bench.release(1, pin));
    assert_eq!(drop_copy(&mut bench, report), Ok(DroppedCopy { left: 1 }));
}

#[test]
fn a_late_attestation_does_not_restore_a_dropped_copy() {
    let mut bench = Bench::new(2);
    let grant = bench.grant(1);
    let one = entry(0, "one", 5, Mode::Create);
    bench.commit(&grant, one.clone()).unwrap();
    let report = copy(&bench, &grant, &one, 1, None);
    drop_copy(&mut bench, report).unwrap();
    // The original attestations arrive again, late.
    let outcome = bench.publish_with(&grant, vec![one.clone()], vec![attested(1), attested(2)]);
    assert!(outcome[0].is_ok(), "one outcome: {outcome:?}");
    let left = bench.shard.resolve(SPACE, &one.key).unwrap().copies;
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].region, region(2));
}

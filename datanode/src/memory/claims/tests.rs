use super::{
    table::{CLOSED_KEPT, overlap},
    *,
};
use proptest::prelude::*;
use quarry_wire::{
    grant::{Class, Grant, GrantHolder, Purpose},
    ids::{
        ExtentIndex, Generation, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, Ordinal, RegionId, RegionIndex,
        ShardId, SlotIndex, Token, WriterId,
    },
    limits::{LANE_LIFE_MAX, LANES_MAX},
    units::{Offset, SlotCount, SlotSize},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

const NODE: NodeId = NodeId(4);
const REGION: RegionIndex = RegionIndex(0);
const GENERATION: Generation = Generation(1);
const INCARNATION: Incarnation = Incarnation::new(GENERATION, 1);
const LENGTH: u64 = 1 << 20; // extents of 64 KiB
const EXTENT: u64 = LENGTH / 16;
const SLOT: u64 = 4096;
const TTL: Duration = Duration::from_secs(30);

fn at(seconds: u64) -> NodeTime {
    NodeTime(Duration::from_secs(seconds))
}
fn writer(number: u8) -> WriterId {
    WriterId([number; 16])
}
fn id(sequence: u64) -> GrantId {
    GrantId { shard: ShardId(1), sequence: Ordinal { generation: GENERATION, number: sequence } }
}

/// A grant over slots `first..first + slots` of extent `extent`.
fn grant(sequence: u64, lend: u64, by: u8, extent: u32, first: u64, slots: u32) -> Arc<Grant> {
    Arc::new(Grant {
        id: id(sequence),
        meta: NodeId(1),
        purpose: Purpose::Write,
        writer: writer(by),
        namespace: NamespaceId(1),
        class: Class::Cache,
        least: 1,
        slot_size: SlotSize(u32::try_from(SLOT).unwrap()),
        slots: SlotCount(slots),
        ttl: TTL,
        holders: vec![GrantHolder {
            region: RegionId { node: NODE, index: REGION },
            incarnation: INCARNATION,
            extent: ExtentIndex(extent),
            lend: LendNumber::new(GENERATION, lend),
            base: Offset(u64::from(extent) * EXTENT + first * SLOT),
        }],
    })
}
fn claims() -> Claims {
    let mut claims = Claims::new(NODE, 8);
    claims.begin(REGION, INCARNATION, LENGTH);
    claims
}
fn arm(claims: &mut Claims, now: NodeTime, grant: &Arc<Grant>) -> Result<ArmPlan, ArmRefusal> {
    let plan = claims.arm(now, grant, grant.writer);
    claims.check();
    plan
}
fn new_lane(plan: Result<ArmPlan, ArmRefusal>) -> (LaneId, Closing) {
    match plan {
        Ok(ArmPlan::New { closing, lane, .. }) => (lane, closing),
        other => panic!("not newly armed: {other:?}"),
    }
}

#[test]
fn a_higher_token_closes_the_older_claim_and_its_lane() {
    let mut claims = claims();
    let (old_lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)));
    let (lane, closing) = new_lane(arm(&mut claims, at(1), &grant(2, 1, 2, 0, 3, 4)));
    assert_ne!(lane, old_lane);
    assert_eq!(closing, Closing { claims: vec![(old_lane, id(1))], lanes: vec![old_lane] });
}

fn durable(sequence: u64, first: u64, slots: u32) -> Arc<Grant> {
    Arc::new(Grant { class: Class::Durable, ..(*grant(sequence, 1, 1, 0, first, slots)).clone() })
}

#[test]
fn reusing_a_durable_slab_leaves_the_other_slabs_of_its_writer_open() {
    let mut claims = claims();
    arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)).unwrap();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &durable(2, 4, 4)));
    arm(&mut claims, at(0), &grant(3, 1, 1, 0, 8, 4)).unwrap();
    arm(&mut claims, at(0), &durable(4, 12, 4)).unwrap();
    assert_eq!(claims.open_lanes(), 3);
    let (_, closing) = new_lane(arm(&mut claims, at(0), &durable(5, 4, 4)));
    assert_eq!(closing, Closing { claims: vec![(lane, id(2))], lanes: vec![lane] });
    assert_eq!(claims.open_claims(), 4);
}

#[test]
fn a_durable_claim_is_removed_once_higher_claims_together_cover_it() {
    let mut claims = claims();
    arm(&mut claims, at(0), &durable(1, 2, 8)).unwrap();
    arm(&mut claims, at(0), &durable(2, 0, 6)).unwrap();
    assert!(claims.confirmable(id(1), writer(1)).unwrap().slot(SlotIndex(7)).is_ok());
    arm(&mut claims, at(0), &durable(3, 6, 6)).unwrap();
    assert_eq!(claims.known_claims(), 2);
    assert!(matches!(arm(&mut claims, at(0), &durable(1, 2, 8)), Err(ArmRefusal::LowerToken { .. })));
}

#[test]
fn arming_over_a_closed_claim_closes_its_lane() {
    let mut claims = claims();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)));
    let (same, _) = new_lane(arm(&mut claims, at(1), &grant(2, 1, 1, 0, 4, 4)));
    assert_eq!(lane, same, "one writer, one lane");
    let closing = claims.close(at(2), id(1), writer(1)).unwrap();
    assert_eq!(closing, Closing { claims: vec![(lane, id(1))], lanes: vec![] });
    // Another writer gets the bytes of the closed claim, to which a write may still be in flight.
    let (_, closing) = new_lane(arm(&mut claims, at(3), &grant(3, 1, 2, 0, 0, 4)));
    assert_eq!(closing.lanes, [lane]);
    assert_eq!(arm(&mut claims, at(3), &grant(2, 1, 1, 0, 4, 4)), Err(ArmRefusal::LaneClosed { grant: id(2) }));
    assert!(claims.confirmable(id(2), writer(1)).unwrap().slot(SlotIndex(0)).is_ok(), "completed writes stay valid");
}

#[test]
fn arming_over_a_drained_claim_leaves_its_lane_open() {
    let mut claims = claims();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)));
    arm(&mut claims, at(0), &grant(2, 1, 1, 0, 4, 4)).unwrap();
    let closing = claims.close_drained(at(1), id(1), writer(1)).unwrap();
    assert_eq!(closing, Closing { claims: vec![(lane, id(1))], lanes: vec![] }, "the write key ends");
    let (_, closing) = new_lane(arm(&mut claims, at(2), &grant(3, 1, 2, 0, 0, 2)));
    assert!(closing.is_empty());
    assert_eq!(arm(&mut claims, at(2), &grant(2, 1, 1, 0, 4, 4)), Ok(ArmPlan::Again { lane }));
    assert!(arm(&mut claims, at(2), &grant(1, 1, 1, 0, 0, 4)).is_err(), "a drained claim never reopens");
    assert!(claims.close_drained(at(2), id(2), writer(2)).is_err(), "only its writer drains a claim");
}

#[test]
fn a_limited_writers_lane_is_fenced_when_its_drained_memory_leaves_the_namespace() {
    let elsewhere = |sequence, first| {
        Arc::new(Grant { namespace: NamespaceId(2), ..(*grant(sequence, 1, 3, 0, first, 4)).clone() })
    };
    let mut claims = claims();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)));
    assert_eq!(claims.close_doubted(at(0), id(1), writer(1)).unwrap().lanes, []);
    // The next grant covers the claim, which is then forgotten.
    assert!(new_lane(arm(&mut claims, at(1), &grant(2, 1, 2, 0, 0, 4))).1.is_empty(), "the same namespace");
    assert_eq!(drain(&mut claims, at(1), 2, 2), []);
    assert!(new_lane(arm(&mut claims, at(1), &elsewhere(3, 4))).1.is_empty(), "other bytes");
    assert_eq!(new_lane(arm(&mut claims, at(2), &elsewhere(4, 0))).1.lanes, [lane]);

    let (lane, _) = new_lane(arm(&mut claims, at(2), &grant(5, 1, 1, 0, 8, 4)));
    assert_eq!(claims.close_doubted(at(2), id(5), writer(1)).unwrap().lanes, [lane], "it ends before the next fence");
    claims.check();
}

fn drain(claims: &mut Claims, now: NodeTime, sequence: u64, by: u8) -> Vec<LaneId> {
    let closing = claims.close_drained(now, id(sequence), writer(by)).unwrap();
    claims.check();
    closing.lanes
}

#[test]
fn a_drained_lane_takes_its_writers_next_slab_of_either_class_for_five_seconds() {
    let mut claims = claims();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 1)));
    assert_eq!(drain(&mut claims, at(1), 1, 1), []);
    assert_ne!(new_lane(arm(&mut claims, at(1), &grant(2, 1, 2, 0, 0, 1))).0, lane, "another writer");
    assert_eq!(new_lane(arm(&mut claims, at(2), &durable(3, 1, 1))).0, lane);
    assert_ne!(new_lane(arm(&mut claims, at(2), &grant(4, 1, 1, 0, 2, 1))).0, lane, "a durable slab stays alone");
    assert_eq!(drain(&mut claims, at(3), 3, 1), []);
    assert!(claims.expire(at(4)).is_empty());
    assert_eq!(claims.expire(at(5)).lanes, [lane]);
    assert_eq!(drain(&mut claims, at(6), 2, 2).len(), 1, "a lane that takes no new slabs closes at once");
}

#[test]
fn a_lane_with_an_undrained_claim_closes_with_its_last_claim() {
    let mut claims = claims();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 1)));
    arm(&mut claims, at(0), &grant(2, 1, 1, 0, 1, 1)).unwrap();
    assert_eq!(claims.close(at(1), id(1), writer(1)).unwrap().lanes, []);
    assert_eq!(drain(&mut claims, at(1), 2, 1), [lane]);
}

#[test]
fn at_the_limit_an_idle_lane_goes_to_another_writer_and_a_void_closes_it() {
    let mut claims = Claims::new(NODE, 2);
    claims.begin(REGION, INCARNATION, LENGTH);
    arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 1)).unwrap();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(2, 1, 2, 0, 1, 1)));
    drain(&mut claims, at(0), 2, 2);
    // By its ID alone, writer 4 would share the first lane.
    for sequence in [3, 4] {
        assert_eq!(new_lane(arm(&mut claims, at(1), &grant(sequence, 1, 4, 0, sequence, 1))).0, lane);
    }
    for sequence in [3, 4] {
        assert_eq!(drain(&mut claims, at(1), sequence, 4), []);
    }
    assert_eq!(claims.void(at(1), REGION).lanes.len(), 2);
}

#[test]
fn under_fast_reuse_a_writer_that_never_drains_moves_on_to_new_lanes() {
    let mut claims = claims();
    // The writer has two slabs open at a time, in a ring of four.
    let slab = |number: u64| grant(number + 1, 1, 1, 0, number % 4 * 4, 4);
    let mut cut_off = Vec::new();
    for number in 0..40 {
        arm(&mut claims, at(0), &slab(number)).unwrap();
        if number > 0 {
            cut_off.extend((!claims.is_open(slab(number - 1).id)).then_some(number));
            let _ = claims.close(at(0), slab(number - 1).id, writer(1)).unwrap();
        }
    }
    assert_eq!(cut_off, [4], "only the first reuse finds a lane in use");
}

#[test]
fn lower_and_equal_tokens_are_refused_also_after_the_claim_closed() {
    let mut claims = claims();
    let _ = new_lane(arm(&mut claims, at(0), &grant(5, 2, 1, 0, 0, 4)));
    for round in 0..2 {
        let lower = arm(&mut claims, at(1), &grant(4, 2, 2, 0, 3, 1));
        assert!(matches!(lower, Err(ArmRefusal::LowerToken { highest, .. }) if highest.sequence == 5), "{round}");
        let mut equal = (*grant(5, 2, 2, 0, 3, 1)).clone();
        equal.id.shard = ShardId(2);
        assert!(matches!(arm(&mut claims, at(1), &Arc::new(equal)), Err(ArmRefusal::LowerToken { .. })));
        let lending = arm(&mut claims, at(1), &grant(9, 1, 2, 0, 8, 1));
        assert!(matches!(lending, Err(ArmRefusal::Lending { .. })));
        let _ = claims.close(at(1), id(5), writer(1)).unwrap();
    }
}

#[test]
fn rearming_a_grant_keeps_its_lane_even_if_re_signed() {
    let mut claims = claims();
    let first = grant(1, 1, 1, 0, 0, 4);
    let (lane, _) = new_lane(arm(&mut claims, at(0), &first));
    let again = Arc::new(Grant { meta: NodeId(2), ..(*first).clone() });
    assert_eq!(arm(&mut claims, at(29), &again), Ok(ArmPlan::Again { lane }));
    let other = Arc::new(Grant { slots: SlotCount(3), ..(*first).clone() });
    assert!(matches!(arm(&mut claims, at(29), &other), Err(ArmRefusal::LowerToken { .. })));
    assert!(claims.expire(at(29)).is_empty(), "the repeat did not renew it");
    assert_eq!(claims.expire(at(30)).lanes, [lane]);
}

#[test]
fn a_closed_grant_never_arms_again_in_its_incarnation() {
    let mut claims = claims();
    let first = grant(1, 1, 1, 0, 0, 4);
    let _ = new_lane(arm(&mut claims, at(0), &first));
    let _ = claims.close(at(1), id(1), writer(1)).unwrap();
    assert_eq!(arm(&mut claims, at(2), &first), Err(ArmRefusal::Closed { grant: id(1) }));
    assert!(claims.expire(at(1).after(CLOSED_KEPT)).is_empty());
    assert_eq!(claims.known_claims(), 0, "forgotten");
    assert!(matches!(arm(&mut claims, at(500), &first), Err(ArmRefusal::LowerToken { .. })), "and still refused");
    let _ = claims.void(at(501), REGION);
    claims.begin(REGION, Incarnation::new(GENERATION, 2), LENGTH);
    assert!(matches!(arm(&mut claims, at(502), &first), Err(ArmRefusal::Incarnation { .. })));
}

#[test]
fn slots_are_superseded_individually() {
    let mut claims = claims();
    let _ = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)));
    let _ = new_lane(arm(&mut claims, at(1), &grant(2, 1, 2, 0, 2, 4)));
    let first = claims.confirmable(id(1), writer(1)).unwrap();
    assert_eq!(first.slot(SlotIndex(1)), Ok(Offset(SLOT)));
    assert!(matches!(first.slot(SlotIndex(2)), Err(ConfirmRefusal::Superseded { by, .. }) if by.sequence == 2));
    assert!(matches!(first.slot(SlotIndex(4)), Err(ConfirmRefusal::NoSuchSlot { .. })));
    assert!(matches!(claims.confirmable(id(1), writer(2)), Err(ConfirmRefusal::Writer { .. })));
    assert!(matches!(claims.confirmable(id(3), writer(2)), Err(ConfirmRefusal::UnknownGrant { .. })));
}

#[test]
fn grants_with_a_wrong_writer_node_incarnation_or_range_are_refused() {
    let mut claims = claims();
    let good = grant(1, 1, 1, 0, 0, 4);
    assert!(matches!(claims.arm(at(0), &good, writer(2)), Err(ArmRefusal::Writer { .. })));
    let with = |change: &dyn Fn(&mut GrantHolder)| {
        let mut grant = (*good).clone();
        change(&mut grant.holders[0]);
        Arc::new(grant)
    };
    let elsewhere = arm(&mut claims, at(0), &with(&|holder| holder.region.node = NodeId(9)));
    assert!(matches!(elsewhere, Err(ArmRefusal::NotAHolder { .. })));
    let no_region = arm(&mut claims, at(0), &with(&|holder| holder.region.index = RegionIndex(1)));
    assert!(matches!(no_region, Err(ArmRefusal::NoIncarnation { .. })));
    let incarnation = arm(&mut claims, at(0), &with(&|holder| holder.incarnation = Incarnation::new(GENERATION, 2)));
    assert!(matches!(incarnation, Err(ArmRefusal::Incarnation { .. })));
    for base in [EXTENT - SLOT, EXTENT, LENGTH, u64::MAX / 2] {
        let outside = arm(&mut claims, at(0), &with(&|holder| holder.base = Offset(base)));
        assert!(matches!(outside, Err(ArmRefusal::OutOfBounds { .. })), "{base}");
    }
    let extent = arm(&mut claims, at(0), &with(&|holder| holder.extent = ExtentIndex(u32::MAX)));
    assert!(matches!(extent, Err(ArmRefusal::OutOfBounds { .. })));
    assert_eq!(claims.known_claims(), 0);
}

#[test]
fn a_lane_accepts_slabs_for_five_seconds_and_expires_with_its_last_claim() {
    let mut claims = claims();
    let (first, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 1)));
    let (second, _) = new_lane(arm(&mut claims, at(4), &grant(2, 1, 1, 0, 1, 1)));
    let (third, _) = new_lane(arm(&mut claims, at(5), &grant(3, 1, 1, 0, 2, 1)));
    assert_eq!((first == second, first == third), (true, false));
    assert_eq!(claims.expire(at(34)).lanes, [first], "with its last claim");
    assert_eq!(claims.expire(at(35)).lanes, [third]);
    assert_eq!((claims.open_lanes(), claims.open_claims()), (0, 0));
}

#[test]
fn closing_a_shared_lane_closes_all_its_claims() {
    let mut claims = Claims::new(NODE, 1);
    claims.begin(REGION, INCARNATION, LENGTH);
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 1)));
    let (shared, _) = new_lane(arm(&mut claims, at(1), &grant(2, 1, 2, 0, 1, 1)));
    assert_eq!(lane, shared);
    let late = arm(&mut claims, at(11), &grant(3, 1, 3, 0, 2, 1));
    assert_eq!(late, Err(ArmRefusal::NoLane { limit: 1 }), "the lane may end before this grant does");
    assert_eq!(claims.force_lane_closed(at(12), lane).lanes, [lane]);
    for (sequence, by, first) in [(1, 1, 0), (2, 2, 1)] {
        let again = arm(&mut claims, at(12), &grant(sequence, 1, by, 0, first, 1));
        assert_eq!(again, Err(ArmRefusal::LaneClosed { grant: id(sequence) }));
    }
    let _ = new_lane(arm(&mut claims, at(13), &grant(3, 1, 3, 0, 2, 1)));
}

#[test]
fn four_hundred_writers_share_the_lanes_evenly() {
    let mut claims = Claims::new(NODE, LANES_MAX);
    claims.begin(REGION, INCARNATION, 4 * LENGTH);
    let mut on: BTreeMap<LaneId, u32> = BTreeMap::new();
    for number in 0..400_u64 {
        let mut grant = (*grant(number + 1, 1, 1, 0, 0, 1)).clone();
        let mut random = [0; 16];
        // Spread the ids like the random ids of real writers.
        random[..8].copy_from_slice(&(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8).to_le_bytes());
        grant.writer = WriterId(random);
        grant.holders[0].extent = ExtentIndex(u32::try_from(number * SLOT / (4 * EXTENT)).unwrap());
        grant.holders[0].base = Offset(number * SLOT);
        let (lane, closing) = new_lane(arm(&mut claims, at(0), &Arc::new(grant)));
        assert!(closing.is_empty(), "sharing a lane closes no claim");
        *on.entry(lane).or_default() += 1;
    }
    assert_eq!((on.len(), claims.open_lanes(), claims.open_claims()), (LANES_MAX, LANES_MAX, 400));
    assert!(on.values().all(|writers| *writers <= 8), "{on:?}");
}

#[test]
fn a_no_lane_refusal_closes_nothing() {
    let mut claims = Claims::new(NODE, 2);
    claims.begin(REGION, INCARNATION, LENGTH);
    let _ = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 2)));
    let _ = new_lane(arm(&mut claims, at(0), &grant(2, 1, 2, 0, 2, 2)));
    // Closing grant 1's lane makes room, so this one is armed.
    let (_, closing) = new_lane(arm(&mut claims, at(11), &grant(3, 1, 3, 0, 0, 1)));
    assert_eq!(closing.claims.len(), 1);
    let mut full = claims.clone();
    assert!(matches!(arm(&mut full, at(21), &grant(4, 1, 4, 0, 8, 1)), Err(ArmRefusal::NoLane { .. })));
    assert_eq!(full.open_claims(), claims.open_claims());
}

#[test]
fn voiding_a_region_closes_its_lanes_and_removes_its_claims() {
    let mut claims = claims();
    claims.begin(RegionIndex(1), INCARNATION, LENGTH);
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)));
    let mut other = (*grant(2, 1, 2, 0, 0, 4)).clone();
    other.holders[0].region.index = RegionIndex(1);
    let (other_lane, _) = new_lane(arm(&mut claims, at(0), &Arc::new(other)));
    assert_eq!(claims.void(at(1), REGION).lanes, [lane]);
    claims.check();
    assert!(claims.confirmable(id(1), writer(1)).is_err());
    assert!(claims.confirmable(id(2), writer(2)).is_ok());
    assert_eq!(claims.void(at(2), RegionIndex(1)).lanes, [other_lane]);
    assert_eq!((claims.open_lanes(), claims.known_claims()), (0, 0));
}

#[test]
fn own_claims_fence_older_claims_and_are_fenced_by_newer_ones() {
    let mut claims = claims();
    let (lane, _) = new_lane(arm(&mut claims, at(0), &grant(1, 1, 1, 0, 0, 4)));
    let own = grant(2, 1, 9, 0, 3, 4);
    let closing = claims.arm_own(at(1), &own).unwrap();
    claims.check();
    assert_eq!(closing, Closing { claims: vec![(lane, id(1))], lanes: vec![lane] });
    assert_eq!((claims.open_claims(), claims.open_lanes()), (1, 0));
    assert_eq!(claims.own_slot(id(2), SlotIndex(1)), Some(Offset(4 * SLOT)));
    assert_eq!(claims.own_slot(id(2), SlotIndex(4)), None, "the slab has no such slot");
    assert_eq!(claims.own_slot(id(1), SlotIndex(0)), None, "the claim belongs to a client");
    // Lower and equal tokens, and the same one again, are refused.
    assert_eq!(claims.arm_own(at(2), &own), Err(ArmRefusal::Closed { grant: id(2) }));
    assert!(matches!(claims.arm_own(at(2), &grant(1, 1, 9, 0, 4, 1)), Err(ArmRefusal::Closed { .. })));
    let (_, closing) = new_lane(arm(&mut claims, at(3), &grant(3, 1, 1, 0, 6, 4)));
    assert!(closing.is_empty(), "there is no lane to close");
    assert_eq!(claims.own_slot(id(2), SlotIndex(0)), None, "the whole claim is closed");
    let left = claims.confirmable(id(2), writer(9)).unwrap();
    assert!(left.slot(SlotIndex(0)).is_ok(), "completed writes stay valid");
    assert!(matches!(left.slot(SlotIndex(3)), Err(ConfirmRefusal::Superseded { .. })));
    assert_eq!(arm(&mut claims, at(3), &own).unwrap_err(), ArmRefusal::Closed { grant: id(2) });
}

#[test]
fn own_claims_end_on_expiry_close_or_void() {
    for end in 0..3 {
        let mut claims = claims();
        let own = grant(1, 1, 9, 0, 0, 4);
        assert!(claims.arm_own(at(0), &own).unwrap().is_empty());
        match end {
            0 => assert!(claims.expire(at(30)).is_empty()),
            1 => assert!(claims.close(at(1), id(1), writer(9)).unwrap().is_empty()),
            _ => assert!(claims.void(at(1), REGION).is_empty()),
        }
        claims.check();
        assert_eq!((claims.own_slot(id(1), SlotIndex(0)), claims.open_claims()), (None, 0), "{end}");
    }
}

/// A randomly generated step.
#[derive(Clone, Debug)]
enum Event {
    Arm {
        nth: usize,
    },
    /// Arms a grant for the node's own writes.
    ArmOwn {
        nth: usize,
    },
    Close {
        nth: usize,
    },
    Drain {
        nth: usize,
    },
    Pass {
        seconds: u64,
    },
    Force {
        nth: usize,
    },
}

/// Generates grants with unique ids, as a shard does.
fn grants() -> impl Strategy<Value = Vec<Arc<Grant>>> {
    let content = (1u64..3, 1u8..4, 0u32..2, 0u64..6, 1u32..5);
    prop::collection::vec(content, 2..24).prop_map(|contents| {
        let numbered = (1..).zip(contents);
        numbered
            .map(|(sequence, (lend, by, extent, first, slots))| grant(sequence, lend, by, extent, first, slots))
            .collect()
    })
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => any::<usize>().prop_map(|nth| Event::Arm { nth }),
        3 => any::<usize>().prop_map(|nth| Event::ArmOwn { nth }),
        2 => any::<usize>().prop_map(|nth| Event::Close { nth }),
        3 => any::<usize>().prop_map(|nth| Event::Drain { nth }),
        2 => (1u64..40).prop_map(|seconds| Event::Pass { seconds }),
        1 => any::<usize>().prop_map(|nth| Event::Force { nth }),
    ]
}

/// The reference model, which retains every grant that was ever armed.
#[derive(Default)]
struct History {
    armed: Vec<ArmedGrant>,
    open_lanes: BTreeSet<LaneId>,
}
struct ArmedGrant {
    grant: Arc<Grant>,
    token: Token,
    extent: ExtentIndex,
    span: Range<u64>,
    /// None if the node itself writes, or if the claim was drained.
    lane: Option<LaneId>,
    open: bool,
    closed_at: NodeTime,
}

impl History {
    fn close(&mut self, now: NodeTime, closing: &Closing) {
        for lane in &closing.lanes {
            assert!(self.open_lanes.remove(lane), "closed a lane that is not open");
        }
        for past in &mut self.armed {
            let removed = closing.claims.iter().any(|(_, id)| *id == past.grant.id)
                || past.lane.is_some_and(|lane| closing.lanes.contains(&lane));
            if removed && past.open {
                past.open = false;
                past.closed_at = now;
            }
        }
    }
    fn over<'a>(&'a self, extent: ExtentIndex, span: &'a Range<u64>) -> impl Iterator<Item = &'a ArmedGrant> {
        self.armed.iter().filter(move |past| past.extent == extent && overlap(&past.span, span))
    }
    fn check_arm(&mut self, now: NodeTime, grant: &Arc<Grant>, plan: Result<ArmPlan, ArmRefusal>) {
        let holder = grant.holders[0];
        let (token, span, extent) = (grant.token(&holder), grant.span(&holder), holder.extent);
        let known = self.armed.iter().find(|past| past.grant.id == grant.id);
        let in_extent = || self.armed.iter().filter(|past| past.extent == extent);
        let lent_again = in_extent().any(|past| past.token.lend > token.lend);
        let not_above = self.over(extent, &span).any(|past| past.token >= token);
        match plan {
            Ok(ArmPlan::Again { lane }) => {
                let known = known.expect("armed before");
                assert!(known.open && known.lane == Some(lane) && known.grant == *grant);
            }
            Ok(ArmPlan::New { closing, lane, opens }) => {
                assert!(known.is_none(), "a grant is armed once");
                assert!(!lent_again && !not_above, "armed below a higher token");
                self.close(now, &closing);
                for past in &mut self.armed {
                    if past.open && past.lane.is_none() && past.extent == extent && overlap(&past.span, &span) {
                        (past.open, past.closed_at) = (false, now);
                    }
                }
                assert_eq!(opens, self.open_lanes.insert(lane), "opens exactly the lanes that are not open");
                self.armed.push(ArmedGrant {
                    grant: Arc::clone(grant),
                    token,
                    extent,
                    span,
                    lane: Some(lane),
                    open: true,
                    closed_at: now,
                });
            }
            Err(ArmRefusal::NoLane { .. }) => {}
            Err(refusal) => {
                let floor = in_extent()
                    .any(|past| !past.open && past.token >= token && now.since(past.closed_at) >= CLOSED_KEPT);
                let live = known.is_some_and(|past| past.open && past.lane.is_some() && past.grant == *grant);
                assert!(!live, "a live grant was refused: {refusal}");
                assert!(known.is_some() || lent_again || not_above || floor, "refused without a reason: {refusal}");
            }
        }
    }
    fn check_own_arm(&mut self, now: NodeTime, grant: &Arc<Grant>, closing: Result<Closing, ArmRefusal>) {
        let holder = grant.holders[0];
        let (token, span, extent) = (grant.token(&holder), grant.span(&holder), holder.extent);
        match closing {
            Ok(closing) => {
                assert!(self.armed.iter().all(|past| past.grant.id != grant.id), "a grant is armed once");
                assert!(self.over(extent, &span).all(|past| past.token < token), "armed below a higher token");
                self.close(now, &closing);
                // `closing` does not list older claims that have no lane.
                for past in &mut self.armed {
                    if past.open && past.lane.is_none() && past.extent == extent && overlap(&past.span, &span) {
                        (past.open, past.closed_at) = (false, now);
                    }
                }
                let (grant, lane, open) = (Arc::clone(grant), None, true);
                self.armed.push(ArmedGrant { grant, token, extent, span, lane, open, closed_at: now });
            }
            Err(_) if self.armed.iter().any(|past| past.grant.id == grant.id) => {}
            Err(refusal) => self.check_arm(now, grant, Err(refusal)),
        }
    }
    fn check(&self, claims: &Claims, now: NodeTime) {
        for one in &self.armed {
            let later: Vec<&ArmedGrant> =
                self.over(one.extent, &one.span).filter(|other| other.token > one.token).collect();
            if !later.is_empty() {
                assert!(!one.open, "two open claims overlap");
                assert!(
                    one.lane.is_none_or(|lane| !self.open_lanes.contains(&lane)),
                    "an earlier writer's lane can reach a later one's bytes"
                );
            }
            let writes = claims.own_slot(one.grant.id, SlotIndex(0)).is_some();
            assert_eq!(writes, one.open && one.lane.is_none(), "the node writes exactly while its claim is open");
            let confirmable = claims.confirmable(one.grant.id, one.grant.writer);
            let mut slots = (0..u64::from(one.grant.slots.0)).map(|slot| one.span.start + slot * SLOT);
            let covered = slots.all(|start| later.iter().any(|by| by.span.contains(&start)));
            let old = !one.open && now.since(one.closed_at) >= CLOSED_KEPT;
            let Ok(confirmable) = confirmable else {
                assert!(covered || old, "forgotten too early");
                continue;
            };
            for slot in 0..one.grant.slots.0 {
                let slot = SlotIndex(slot);
                let start = one.grant.offset(&one.grant.holders[0], slot).unwrap().0;
                let taken = later.iter().any(|by| overlap(&by.span, &(start..start + SLOT)));
                assert_eq!(
                    confirmable.slot(slot).is_err(),
                    taken,
                    "a slot is confirmed until its bytes are claimed again"
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    /// Open claims never overlap. A newer claim closes the lanes of older ones on its bytes. Lower and equal tokens
    /// stay refused. A slot is confirmable until it is claimed again. Every refusal has a cause in the model.
    #[test]
    fn claims_match_the_reference_model(grants in grants(), events in prop::collection::vec(event(), 1..60)) {
        let mut claims = Claims::new(NODE, 3);
        claims.begin(REGION, INCARNATION, LENGTH);
        let mut history = History::default();
        let mut now = NodeTime::default();
        for event in events {
            match event {
                Event::Arm { nth } => {
                    let grant = &grants[nth % grants.len()];
                    let plan = claims.arm(now, grant, grant.writer);
                    history.check_arm(now, grant, plan);
                }
                Event::ArmOwn { nth } => {
                    let grant = &grants[nth % grants.len()];
                    let closing = claims.arm_own(now, grant);
                    history.check_own_arm(now, grant, closing);
                }
                Event::Close { nth } if !history.armed.is_empty() => {
                    let nth = nth % history.armed.len();
                    let past = &mut history.armed[nth];
                    let closing = claims.close(now, past.grant.id, past.grant.writer).unwrap_or_default();
                    if past.open && past.lane.is_none() {
                        (past.open, past.closed_at) = (false, now);
                    }
                    history.close(now, &closing);
                }
                Event::Drain { nth } if !history.armed.is_empty() => {
                    let nth = nth % history.armed.len();
                    let past = &mut history.armed[nth];
                    let closing = claims.close_drained(now, past.grant.id, past.grant.writer).unwrap_or_default();
                    if past.open {
                        (past.open, past.closed_at) = (false, now);
                    }
                    past.lane = None;
                    history.close(now, &closing);
                }
                Event::Force { nth } if !history.open_lanes.is_empty() => {
                    let lane = *history.open_lanes.iter().nth(nth % history.open_lanes.len()).unwrap();
                    let closing = claims.force_lane_closed(now, lane);
                    history.close(now, &closing);
                }
                Event::Pass { seconds } => {
                    now = now.after(Duration::from_secs(seconds));
                    let closing = claims.expire(now);
                    for past in history.armed.iter_mut().filter(|past| past.open && past.lane.is_none()) {
                        if now >= past.closed_at.after(past.grant.ttl) {
                            (past.open, past.closed_at) = (false, now);
                        }
                    }
                    history.close(now, &closing);
                }
                Event::Close { .. } | Event::Drain { .. } | Event::Force { .. } => {}
            }
            claims.check();
            history.check(&claims, now);
        }
        let closing = claims.expire(now.after(LANE_LIFE_MAX));
        history.close(now, &closing);
        let end = now.after(LANE_LIFE_MAX).after(CLOSED_KEPT);
        let rest = claims.expire(end);
        prop_assert!(rest.is_empty());
        prop_assert_eq!((claims.known_claims(), claims.open_lanes(), history.open_lanes.len()), (0, 0, 0), "nothing leaks");
    }
}

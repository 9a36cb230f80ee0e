//! The pins of lookups, and their limits.

use crate::bench::{Bench, REGION_BYTES, SLOT, SPACE, attested, entry, key, version, writer};
use quarry_meta_state::{
    Shard,
    shard::{KeepPins, Mode, PinRefusal, PinRuns, PinnedRuns, ShardCommand, ShardOutcome, SlotRef, SlotRun},
};
use quarry_wire::{
    ids::{NamespaceId, PinId},
    limits::{LOOKUP_MEMORY_PERCENT, PINS_PER_OWNER_MAX},
    units::LogTime,
};
use std::time::Duration;

const TERM: Duration = Duration::from_secs(30);

/// Fills a slab with values, and returns their places.
pub(crate) fn slab(bench: &mut Bench, name: &str, slots: u32) -> Vec<SlotRef> {
    let grant = bench.grant(slots);
    let names = Vec::from_iter((0..slots).map(|slot| format!("{name}-{slot}")));
    let entries = (0..).zip(&names).map(|(slot, name)| entry(slot, name, 5, Mode::Create)).collect();
    assert!(bench.publish_with(&grant, entries, vec![attested(1)]).iter().all(Result::is_ok));
    names.iter().map(|name| bench.shard.place_of(SPACE, &key(name)).unwrap()).collect()
}

fn command(owner: u8, places: &[SlotRef], release: &[PinId]) -> ShardCommand {
    let runs = SlotRun::join(places.iter().copied());
    ShardCommand::PinRuns(PinRuns { owner: writer(owner), duration: TERM, release: release.to_vec(), runs })
}

pub(crate) fn pin(bench: &mut Bench, owner: u8, places: &[SlotRef], release: &[PinId]) -> PinnedRuns {
    match bench.apply(command(owner, places, release)) {
        ShardOutcome::PinRuns(pinned) => pinned,
        other => panic!("{other:?}"),
    }
}

fn keep(bench: &mut Bench, owner: u8, renew: &[PinId], release: &[PinId]) -> ShardOutcome {
    let (renew, release) = (renew.to_vec(), release.to_vec());
    bench.apply(ShardCommand::KeepPins(KeepPins { owner: writer(owner), duration: TERM, renew, release }))
}

#[test]
fn a_run_pins_the_slots_that_are_still_current_and_keeps_them_through_a_delete() {
    let mut bench = Bench::new(1);
    let places = slab(&mut bench, "a", 4);
    bench.delete("a-1").unwrap();
    let PinnedRuns { pin: Some(id), runs: 1 } = pin(&mut bench, 1, &places, &[]) else { panic!("not one run") };
    bench.delete("a-2").unwrap();
    bench.shard = Shard::decode(&bench.shard.encode()).unwrap();
    let held = Vec::from_iter(places.iter().map(|place| bench.shard.pinned_at(id, *place).map(|it| it.version)));
    assert_eq!(held, [Some(version(5)), None, Some(version(5)), Some(version(5))]);
    // A deleted value that another reader holds is no hit.
    assert_eq!(pin(&mut bench, 2, &places[2..3], &[]), PinnedRuns { pin: None, runs: 1 });
    bench.drain();
}

#[test]
fn a_renewal_extends_only_the_pins_that_it_names_and_owns() {
    let mut bench = Bench::new(1);
    let places = slab(&mut bench, "a", 2);
    let [renewed, released, unknown, theirs] =
        [1, 1, 1, 2].map(|owner| pin(&mut bench, owner, &places, &[]).pin.unwrap());
    bench.wait(20_000);
    let outcome = keep(&mut bench, 1, &[renewed, theirs], &[released, theirs]);
    assert_eq!((outcome, bench.shard.pins()), (ShardOutcome::KeepPins { ended: vec![theirs] }, 3));
    bench.wait(10_000);
    assert_eq!(keep(&mut bench, 1, &[unknown], &[]), ShardOutcome::KeepPins { ended: vec![unknown] });
    assert!(bench.shard.pins() == 1 && bench.shard.pinned_at(renewed, places[0]).is_some());
    bench.drain();
}

#[test]
fn lookups_lock_only_their_share_of_the_memory_and_get_the_leading_runs() {
    let mut bench = Bench::new(1);
    let slab_bytes = 8 * u64::from(SLOT);
    // One value of a slab keeps all of it from eviction.
    let places = Vec::from_iter((0..REGION_BYTES / slab_bytes).map(|it| slab(&mut bench, &it.to_string(), 8)[0]));
    let fit = usize::try_from(REGION_BYTES / 100 * LOOKUP_MEMORY_PERCENT / slab_bytes).unwrap();
    let first = pin(&mut bench, 1, &places, &[]);
    assert_eq!(first.runs as usize, fit);
    assert_eq!(pin(&mut bench, 2, &places[fit..], &[]), PinnedRuns { pin: None, runs: 0 });
    let shared = pin(&mut bench, 2, &places[..2], &[]);
    assert_eq!(shared.runs, 2, "locked slabs cost nothing more");
    let next = pin(&mut bench, 1, &places[fit..], &[first.pin.unwrap()]);
    assert_eq!(next.runs as usize, places.len() - fit, "the release comes first");
    bench.drain();
}

#[test]
fn sparse_pins_hold_whole_slabs_and_leave_a_neighbour_a_share_of_the_rest() {
    let mut bench = Bench::new(1);
    let places = Vec::from_iter((0..23).map(|it| slab(&mut bench, &it.to_string(), 8)[0]));
    let held = 23 * 8 * u64::from(SLOT);
    pin(&mut bench, 1, &places, &[]);
    assert_eq!(Vec::from_iter(bench.shard.held_by_pins()), [(SPACE, held)]);

    let share_of = |bytes: u64| bytes / 100 * LOOKUP_MEMORY_PERCENT;
    let left = |bench: &Bench| [SPACE, NamespaceId(2)].map(|namespace| bench.shard.pin_share(namespace).left_bytes());
    bench.shard = Shard::decode(&bench.shard.encode()).unwrap();
    assert_eq!(left(&bench), [share_of(REGION_BYTES) - held, share_of(REGION_BYTES - held)]);

    // A clear frees all slots but the pinned ones.
    bench.clear(false);
    assert_eq!(left(&bench), [share_of(REGION_BYTES) - 23 * u64::from(SLOT); 2]);
}

#[test]
fn one_owner_has_a_limit_that_leaves_room_for_others() {
    let mut bench = Bench::new(1);
    let places = slab(&mut bench, "a", 1);
    for _ in 0..PINS_PER_OWNER_MAX {
        // The checks after each step would be too slow here.
        bench.shard.apply(LogTime(bench.at), command(1, &places, &[]));
    }
    assert_eq!(bench.shard.pins(), PINS_PER_OWNER_MAX);
    assert_eq!(pin(&mut bench, 1, &places, &[]), PinnedRuns { pin: None, runs: 0 });
    let request = bench.pin_request(1, &["a-0"], 1_000);
    let limit = u32::try_from(PINS_PER_OWNER_MAX).unwrap();
    assert_eq!(bench.pin_as(request), Err(PinRefusal::OwnersPins { limit, retry_after: TERM }));
    assert!(pin(&mut bench, 2, &places, &[]).pin.is_some());
    bench.drain();
}

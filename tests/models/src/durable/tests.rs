//! Each test checks the protocol in one scenario, and then the mutants that the scenario must expose.

use super::{
    Content, Version,
    invariants::{LEAKED, LOST, NEEDED, PHANTOM, RESURRECTED, UNCONFIRMED},
    scenario::{Event::*, Mutant, Mutant::*, Scenario, Write},
};
use crate::check;

const fn write(version: Version, number: u8, holders: &'static [usize]) -> Write {
    Write { content: Content { version, number }, holders }
}

const PUT: Scenario = Scenario {
    nodes: 2,
    wanted: 2,
    writes: &[write(1, 0, &[0, 1])],
    starts_committed: false,
    syncs_apart: false,
    events: &[],
    mutant: None,
};
const STORED: Scenario = Scenario { starts_committed: true, ..PUT };
const SPARE_NODE: Scenario = Scenario { nodes: 3, ..STORED };
const THREE_COPIES: Scenario = Scenario { nodes: 3, wanted: 3, writes: &[write(1, 0, &[0, 1, 2])], ..PUT };
const REPLACE: Scenario = Scenario { writes: &[write(1, 0, &[0, 1]), write(2, 0, &[0, 1])], ..STORED };
const RETRY: Scenario = Scenario { nodes: 3, writes: &[write(1, 0, &[0, 1]), write(1, 0, &[1, 2])], ..PUT };
const OBJECT: Scenario = Scenario { writes: &[write(1, 0, &[0, 1]), write(1, 1, &[0, 1])], ..PUT };

#[track_caller]
fn verify(scenario: Scenario, mutants: &[(Mutant, &str)]) {
    let states = check(&scenario).unwrap();
    eprintln!("{states} states");
    assert!(states > 500, "only {states} states were reached");
    for &(mutant, expected) in mutants {
        let found = check(&Scenario { mutant: Some(mutant), ..scenario });
        assert!(found.as_ref().is_err_and(|it| it.violation == expected), "{mutant:?}: {found:?}");
    }
}

#[test]
fn an_acknowledged_put_survives_crashes_and_power_cuts() {
    let scenario = Scenario { syncs_apart: true, events: &[Crash, PowerCut, PowerCut, Delete], ..PUT };
    verify(scenario, &[(AttestsBeforeSync, LOST), (CommitsWithOneCopy, LOST), (ForgetsAwaitedPage, LOST)]);
}

#[test]
fn a_third_copy_joins_only_while_its_holder_has_it() {
    let scenario = Scenario { syncs_apart: true, events: &[Crash, Damage], ..THREE_COPIES };
    verify(scenario, &[(OffersBeforeSync, PHANTOM), (WithdrawnPageStaysAwaited, PHANTOM)]);
}

#[test]
fn a_replace_that_is_never_published_neither_costs_the_value_nor_leaks() {
    let scenario = Scenario { events: &[PowerCut, Death, Delete], ..REPLACE };
    verify(scenario, &[(NewPageDisplacesOld, LOST), (NewPageIsNotOffered, LEAKED), (RemovalOrdersNothing, LEAKED)]);
}

#[test]
fn the_pages_of_a_refused_attempt_do_not_harm_its_retry() {
    let scenario = Scenario { events: &[PowerCut, Timeout], ..RETRY };
    verify(scenario, &[(OrdersNameVersions, LOST), (ListsOrderedPage, PHANTOM)]);
}

#[test]
fn an_inventory_finds_exactly_the_lost_pages_even_during_a_put() {
    let scenario = Scenario { events: &[DailyInventory, DailyInventory, DiskLoss, Timeout], ..PUT };
    let mutants = [
        (EnumeratesBeforeBegin, LEAKED),
        (InventoryEndsEarly, LEAKED),
        (InventoryUnlistsNothing, PHANTOM),
        (RestartKeepsConfirmations, PHANTOM),
    ];
    verify(scenario, &mutants);
}

#[test]
fn a_delayed_report_does_not_list_a_lost_page() {
    let scenario = Scenario { events: &[Timeout, Damage, DiskLoss, PowerCut], ..PUT };
    verify(scenario, &[(IgnoresSequence, PHANTOM), (IgnoresIncarnation, PHANTOM)]);
}

#[test]
fn moves_loads_and_damage_in_memory_leave_the_journals_alone() {
    let scenario = Scenario { events: &[Move, Move, MemoryLoss, PowerCut, PowerCut, Delete], ..STORED };
    verify(scenario, &[(MoveRenamesPages, LEAKED), (MoveIgnoresVersion, RESURRECTED), (MemoryLossRemovesValue, LOST)]);
}

#[test]
fn repair_races_safely_with_a_delete_and_a_returning_holder() {
    let scenario = Scenario { events: &[Death, DiskLoss, Repair, Repair, Delete], ..SPARE_NODE };
    verify(scenario, &[(OfferCreatesValue, RESURRECTED), (SurplusCountsDoubted, NEEDED)]);
}

#[test]
fn an_evacuated_node_leaves_with_no_needed_copy() {
    let scenario = Scenario { events: &[Evacuation, Repair, PowerCut, DailyInventory], ..SPARE_NODE };
    verify(scenario, &[(SurplusCountsEvacuating, NEEDED)]);
}

#[test]
fn no_value_comes_to_need_a_node_between_its_count_and_its_decommissioning() {
    verify(Scenario { nodes: 3, events: &[Evacuation, Repair, Damage], ..PUT }, &[(CountsWithoutDrain, LOST)]);
}

#[test]
fn a_disk_that_is_absent_for_a_while_costs_no_page() {
    let scenario = Scenario { events: &[DiskAbsence, DiskAbsence, Death, Delete], ..PUT };
    verify(scenario, &[(EmptyFolderRegisters, LOST)]);
}

#[test]
fn a_move_between_journals_gives_up_no_needed_copy() {
    let scenario = Scenario { events: &[PageMove, PowerCut, Evacuation, Timeout], ..SPARE_NODE };
    verify(scenario, &[(PageMoveIgnoresLostCopy, NEEDED), (PageMoveIgnoresEvacuation, NEEDED)]);
}

#[test]
fn a_restore_keeps_later_writes_as_orphans() {
    let scenario = Scenario { events: &[Restore, OrphanDecision, Delete], ..REPLACE };
    verify(scenario, &[(RestoreForgetsUnknown, LOST), (RestoreForgetsRemovals, RESURRECTED)]);
}

#[test]
fn a_restore_accepts_copies_that_were_repaired_after_the_backup() {
    let scenario = Scenario { events: &[Restore, DiskLoss, Repair], ..SPARE_NODE };
    verify(scenario, &[(SurplusCountsDoubted, NEEDED)]);
}

#[test]
fn an_object_is_published_only_with_all_its_pages() {
    verify(
        Scenario { starts_committed: true, events: &[DiskLoss, PowerCut], ..OBJECT },
        &[(ObjectCountsDoubted, UNCONFIRMED)],
    );
}

#[test]
fn a_restore_does_not_abort_an_object_that_was_published_later() {
    verify(Scenario { starts_committed: true, events: &[Restore], ..OBJECT }, &[(RestoreKeepsSession, LOST)]);
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn the_protocol_holds_within_wider_bounds() {
    let scenarios = [
        Scenario { syncs_apart: true, events: &[Crash, PowerCut, Timeout, Delete], ..REPLACE },
        Scenario { events: &[Death, Damage, PowerCut, Repair, Repair, Timeout], ..SPARE_NODE },
        Scenario { events: &[Damage, Repair, DailyInventory, Timeout], ..THREE_COPIES },
        Scenario { events: &[Damage, PowerCut, Timeout], ..RETRY },
        Scenario { nodes: 3, events: &[Evacuation, Repair, Death], ..REPLACE },
        Scenario { nodes: 3, events: &[Restore, Damage, Repair, OrphanDecision], ..PUT },
        Scenario { nodes: 3, events: &[DiskLoss, Repair], ..OBJECT },
        Scenario { events: &[PageMove, PageMove, Restore, Delete], ..SPARE_NODE },
        Scenario { events: &[Restore], ..OBJECT },
        Scenario { events: &[Restore, OrphanDecision], ..RETRY },
    ];
    for scenario in scenarios {
        verify(scenario, &[]);
    }
}

//! The offer dialogue.

use super::fixture::{BULK, Cluster, PLAIN, node_set, page};
use crate::bench::{SPACE, key, version};
use quarry_meta_state::{
    directory::Policy,
    shard::{
        CommitRefusal, Committed,
        durable::{Availability, InventoryStep, OrphanDecision, Report, StaleReport, Verdict},
    },
};
use quarry_wire::{grant::Class, ids::NodeId};

#[test]
fn a_value_waits_while_its_holders_are_away_and_is_lost_only_when_all_deny_it() {
    let mut cluster = Cluster::new(2, 2);
    cluster.put("a", 1, &[1, 2]);
    let silent = cluster.shard.locate(SPACE, &key("a"), &node_set(&[1, 2])).unwrap();
    assert_eq!(silent.availability, Availability::Waiting);
    cluster.kill(1);
    cluster.restart(2);
    let census = cluster.shard.census();
    assert_eq!((census.waiting, census.down, census.recovering), (1, node_set(&[1]), node_set(&[2])));
    cluster.inventory(2, &[]);
    assert_eq!(cluster.availability("a"), Availability::Waiting);
    cluster.restart(1);
    cluster.inventory(1, &[]);
    assert_eq!((cluster.availability("a"), cluster.shard.census().lost), (Availability::Lost, 1));
    assert_eq!(cluster.delete("a").unwrap().version, version(1));
}

#[test]
fn a_disk_that_turns_up_brings_a_lost_value_back() {
    let mut cluster = Cluster::new(2, 2);
    let page = cluster.put("a", 1, &[1, 2]);
    for node in [1, 2] {
        cluster.restart(node);
        cluster.inventory(node, &[]);
    }
    assert_eq!(cluster.availability("a"), Availability::Lost);
    cluster.restart(1);
    assert_eq!(cluster.inventory(1, &[&page]), [Verdict::Keep]);
    assert_eq!((cluster.holders("a"), cluster.shard.census().lost), (vec![1], 0));
}

#[test]
fn an_empty_newcomer_neither_hides_a_value_nor_attracts_a_copy() {
    let mut cluster = Cluster::new(3, 2);
    cluster.kill(3);
    cluster.put_with("a", 1, &[1, 2], BULK);
    let before = cluster.locate("a");
    cluster.restart(3);
    assert_eq!(cluster.locate("a"), before);
    cluster.inventory(3, &[]);
    assert_eq!(cluster.locate("a"), before);
    assert_eq!(cluster.shard.plan_repairs(&cluster.repair_limits()), []);
}

#[test]
fn a_year_of_silence_drops_no_page() {
    let mut cluster = Cluster::new(2, 2);
    let page = cluster.put("a", 1, &[1, 2]);
    cluster.inventory_step(1, InventoryStep::Begin);
    cluster.kill(2);
    cluster.wait(365 * 86_400_000);
    cluster.restart(2);
    assert_eq!((cluster.offer(2, &page), cluster.holders("a")), (Verdict::Keep, vec![1, 2]));
}

#[test]
fn an_inventory_unlists_what_was_neither_offered_nor_attested_since_it_began() {
    let mut cluster = Cluster::new(2, 2);
    let offered = cluster.put("offered", 1, &[1, 2]);
    cluster.put("missing", 1, &[1, 2]);
    cluster.inventory_step(1, InventoryStep::Begin);
    cluster.put("attested", 1, &[1, 2]);
    cluster.offer(1, &offered);
    assert_eq!(cluster.holders("missing"), [1, 2]);
    cluster.inventory_step(1, InventoryStep::End);
    assert_eq!(["offered", "attested", "missing"].map(|name| cluster.holders(name).len()), [2, 2, 1]);
}

#[test]
fn an_end_without_a_begin_in_this_incarnation_judges_nothing() {
    let mut cluster = Cluster::new(2, 2);
    cluster.put("a", 1, &[1, 2]);
    cluster.inventory_step(1, InventoryStep::Begin);
    cluster.restart(1);
    cluster.inventory_step(1, InventoryStep::End);
    assert!(cluster.shard.is_inventory_due(NodeId(1)) && !cluster.shard.is_recovered(NodeId(1)));
    assert_eq!(cluster.locate("a").journaled.len(), 2);
}

#[test]
fn a_report_with_an_old_number_or_incarnation_is_ignored() {
    let mut cluster = Cluster::new(2, 2);
    let page = cluster.put("a", 1, &[1, 2]);
    let late = Report { offered: vec![page.clone()], ..cluster.report(1) };
    cluster.drop_page(1, &page);
    assert_eq!(cluster.send(late.clone()), Err(StaleReport));
    cluster.restart(1);
    assert_eq!(cluster.send(Report { sequence: u64::MAX, ..late }), Err(StaleReport));
    assert_eq!(cluster.holders("a"), [2]);
    let first = Report { sequence: 1, offered: vec![page], ..cluster.report(1) };
    assert_eq!(cluster.send(first), Ok(vec![Verdict::Keep]), "a new process counts from the start");
}

#[test]
fn a_dropped_page_voids_its_attestation_in_flight() {
    for terms in [PLAIN, BULK] {
        let mut cluster = Cluster::new(2, 2);
        let grant = cluster.grant_on(&[1, 2], 2, terms).unwrap();
        let page = page(&grant, 0, "a", 1);
        cluster.drop_page(1, &page);
        let refusal = CommitRefusal::NotEnoughHolders { needed: 2, attested: 1 };
        assert_eq!(cluster.attest(&grant, &page, &[1, 2]), Err(refusal));
        cluster.drain();
    }
}

#[test]
fn a_returning_holder_forgets_a_value_that_was_deleted_and_rewritten() {
    let mut cluster = Cluster::new(3, 3);
    let old = cluster.put("a", 1, &[1, 2, 3]);
    cluster.kill(1);
    cluster.delete("a").unwrap();
    cluster.put("a", 2, &[2, 3]);
    cluster.restart(1);
    assert_eq!(cluster.inventory(1, &[&old]), [Verdict::Forget]);
    assert_eq!(cluster.holders("a"), [2, 3]);
    assert_eq!((cluster.obey(1), cluster.obey(1)), (vec![old.name], vec![]));
}

#[test]
fn forgetting_one_name_of_a_version_keeps_the_node_s_other_page() {
    let mut cluster = Cluster::new(2, 2);
    let listed = cluster.put("a", 1, &[1, 2]);
    let duplicate = cluster.renamed(&listed);
    cluster.restart(1);
    assert_eq!(cluster.inventory(1, &[&duplicate, &listed]), [Verdict::Keep, Verdict::Forget]);
    assert_eq!(cluster.obey(1), [listed.name]);
    cluster.restart(1);
    assert_eq!(cluster.inventory(1, &[&duplicate]), [Verdict::Keep]);
    assert_eq!(cluster.holders("a"), [1, 2]);
}

#[test]
fn a_page_with_other_content_is_not_a_copy() {
    let mut cluster = Cluster::new(3, 3);
    let mut page = cluster.put("a", 1, &[1, 2]);
    page.content.payload_crc ^= 1;
    assert_eq!(cluster.offer(3, &page), Verdict::Forget);
}

#[test]
fn only_offers_that_change_nothing_are_answered_without_the_log() {
    let mut cluster = Cluster::new(2, 2);
    let committed = cluster.put("a", 1, &[1, 2]);
    let pending = page(&cluster.grant_on(&[1, 2], 1, PLAIN).unwrap(), 0, "b", 1);
    let report = Report { sequence: 100, offered: vec![committed, pending], ..cluster.report(1) };
    assert_eq!(cluster.shard.answer_unlogged(&report), Some(Ok(vec![Verdict::Keep, Verdict::Undecided])));
    cluster.inventory_step(1, InventoryStep::Begin);
    assert_eq!(cluster.shard.answer_unlogged(&report), None);
}

#[test]
fn pages_of_other_shards_and_of_objects_stay_undecided() {
    let mut cluster = Cluster::with(2, Policy::new(Class::Durable, 2), 2);
    let name_in = |shard| (0..100).map(|it| format!("{it}")).find(|it| key(it).shard(SPACE, 2).0 == shard).unwrap();
    let mut of_object = cluster.put(&name_in(1), 1, &[1, 2]);
    let mut foreign = of_object.clone();
    (of_object.name.number, foreign.name.key) = (1, key(&name_in(2)));
    assert_eq!([foreign, of_object].map(|page| cluster.offer(1, &page)), [Verdict::Undecided; 2]);
}

#[test]
fn a_copy_named_after_a_future_grant_does_not_disturb_that_grant_s_commit() {
    let mut cluster = Cluster::new(3, 3);
    let mut early = cluster.put("a", 1, &[1, 2]);
    early.name.grant.sequence.number += 1;
    assert_eq!(cluster.offer(3, &early), Verdict::Keep);
    assert_eq!(cluster.put("a", 2, &[1, 2, 3]).name.grant, early.name.grant);
    assert_eq!((cluster.holders("a"), cluster.obey(3)), (vec![1, 2, 3], vec![early.name]));
}

#[test]
fn a_commit_does_not_list_a_page_that_was_ordered_forgotten_before_its_grant() {
    let mut cluster = Cluster::new(3, 3);
    let mut early = cluster.put("a", 1, &[1, 2]);
    early.name.grant.sequence.number += 1;
    early.name.version = version(2);
    cluster.offer(3, &early);
    cluster.decide(OrphanDecision::Discard, &early.name).unwrap();
    let grant = cluster.grant_on(&[1, 2, 3], 1, PLAIN).unwrap();
    assert_eq!(cluster.attest(&grant, &early, &[1, 2, 3]), Ok(Committed::Applied));
    assert_eq!(cluster.holders("a"), [1, 2]);
}

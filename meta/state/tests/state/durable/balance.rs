//! Moves that separate copies, or even out the journals.

use super::fixture::Cluster;
use quarry_meta_state::{
    directory::{Labels, Standing},
    shard::durable::{BalanceLimits, JournalUse, MovedPages, PlannedRepair, Report, Verdict},
};
use quarry_wire::{ids::NodeId, page::Page};

/// A cluster whose first two nodes hold `values` values.
fn filled(nodes: u64, values: u64) -> Cluster {
    let mut cluster = Cluster::new(nodes, 2);
    for number in 0..values {
        cluster.put(&format!("{number:02}"), 1, &[1, 2]);
    }
    cluster
}

/// The journal space of one value of [`filled`].
const RECORD_BYTES: u64 = 1_169;

/// Plans for journals that have room for `sizes` values.
fn plan(cluster: &Cluster, sizes: &[u64]) -> Vec<PlannedRepair> {
    let journal = |(node, values): (NodeId, &u64)| {
        let (size_bytes, listed_bytes) = (values * RECORD_BYTES, cluster.shard.listed_bytes(node));
        (node, JournalUse { size_bytes, listed_bytes, free_bytes: size_bytes - listed_bytes, is_slow: false })
    };
    let journals = (1..).map(NodeId).zip(sizes).map(journal).collect();
    cluster.shard.plan_page_moves(&BalanceLimits { journals, bytes_max: u64::MAX, pages_max: 5 })
}

/// Offers a copy of `page` on `target` as the leader does during a move from `source`.
fn offer_move(cluster: &mut Cluster, page: &Page, source: u64, target: u64) -> Verdict {
    let report = Report { offered: vec![cluster.renamed(page)], ..cluster.report(target) };
    cluster.apply(MovedPages::command(&report, |_| Some(NodeId(source))).unwrap());
    cluster.send(report).unwrap()[0]
}

/// Carries out plans until none is left. Returns the values on each node and the number of moves.
fn balance(cluster: &mut Cluster, sizes: &[u64]) -> (Vec<u64>, usize) {
    let mut moves = 0;
    loop {
        let plan = plan(cluster, sizes);
        if plan.is_empty() {
            return ((1..).zip(sizes).map(|(node, _)| cluster.shard.pages_on(NodeId(node)).pages).collect(), moves);
        }
        for PlannedRepair { source, page, target } in plan {
            assert_eq!(offer_move(cluster, &page, source.0, target.0), Verdict::Keep);
            assert_eq!(cluster.obey(source.0), [page.name]);
            assert_eq!(cluster.shard.census().under_replicated, 0);
            moves += 1;
            assert!(moves < 100, "the moves do not end");
        }
    }
}

#[test]
fn a_new_node_takes_copies_until_the_journals_are_even_and_none_moves_twice() {
    let mut cluster = filled(3, 24);
    assert_eq!(cluster.shard.listed_bytes(NodeId(1)), 24 * RECORD_BYTES);
    assert_eq!(balance(&mut cluster, &[30, 30, 30]), (vec![17, 17, 14], 14));
}

#[test]
fn nothing_moves_between_journals_that_are_half_empty_or_if_it_would_reverse_their_order() {
    let cluster = filled(3, 4);
    assert_ne!(plan(&cluster, &[8, 8, 8]), []);
    assert_eq!(plan(&cluster, &[9, 9, 9]), []);
    assert_eq!(plan(&cluster, &[8, 8, 2]), []);
}

#[test]
fn nothing_moves_to_a_node_that_is_drained_or_recovering() {
    let mut cluster = filled(4, 4);
    cluster.set_standing(3, Standing::Draining, Labels::default());
    cluster.restart(4);
    assert_eq!(plan(&cluster, &[5, 5, 5, 5]), []);
}

#[test]
fn a_move_never_puts_two_copies_into_one_zone() {
    let mut cluster = filled(3, 8);
    for (node, zone) in [(1, "east"), (2, "west"), (3, "west")] {
        cluster.set_standing(node, Standing::Serving, Labels { host: node.to_string(), zone: zone.into() });
    }
    let page = cluster.put("a", 1, &[1, 2]);
    assert_eq!((offer_move(&mut cluster, &page, 1, 3), cluster.holders("a")), (Verdict::Forget, vec![1, 2]));
    assert_eq!(balance(&mut cluster, &[10, 10, 10]), (vec![9, 5, 4], 4));
}

#[test]
fn the_source_keeps_its_copy_if_the_value_lost_another_during_the_move() {
    let mut cluster = filled(3, 0);
    let page = cluster.put("a", 1, &[1, 2]);
    cluster.kill(2);
    assert_eq!((offer_move(&mut cluster, &page, 1, 3), cluster.holders("a")), (Verdict::Keep, vec![1, 3]));
}

#[test]
fn a_move_whose_report_is_stale_changes_nothing() {
    let mut cluster = filled(3, 0);
    let page = cluster.put("a", 1, &[1, 2]);
    let copy = cluster.renamed(&page);
    let delayed = Report { offered: vec![copy.clone()], ..cluster.report(3) };
    cluster.drop_page(3, &copy);
    cluster.apply(MovedPages::command(&delayed, |_| Some(NodeId(1))).unwrap());
    assert_eq!(cluster.holders("a"), [1, 2]);
}

/// Gives the nodes from 1 these hosts and zones.
fn label(cluster: &mut Cluster, labels: &[(&str, &str)]) {
    for (node, (host, zone)) in (1..).zip(labels) {
        cluster.set_standing(node, Standing::Serving, Labels { host: (*host).into(), zone: (*zone).into() });
    }
}

#[test]
fn copies_on_one_host_move_apart_once_and_to_the_farthest_domain() {
    let mut cluster = filled(4, 8);
    label(&mut cluster, &[("a", "east"), ("a", "east"), ("b", "east"), ("c", "west")]);
    assert_eq!(cluster.shard.crowded_values(), 8);
    assert_eq!(balance(&mut cluster, &[99, 99, 99, 99]), (vec![4, 4, 0, 8], 8));
    assert_eq!(cluster.shard.crowded_values(), 0);
}

#[test]
fn copies_are_crowded_only_while_a_serving_node_could_separate_them() {
    let mut cluster = filled(3, 4);
    label(&mut cluster, &[("a", ""), ("a", ""), ("a", "")]);
    assert_eq!((cluster.shard.crowded_values(), plan(&cluster, &[99, 99, 99])), (0, vec![]));

    label(&mut cluster, &[("a", ""), ("a", ""), ("b", "")]);
    assert_eq!((cluster.shard.crowded_values(), plan(&cluster, &[99, 99, 0])), (4, vec![]), "the other host is full");
    let can_separate = |free_bytes| {
        let journal = JournalUse { size_bytes: 99 * RECORD_BYTES, listed_bytes: 0, free_bytes, is_slow: false };
        cluster.shard.can_separate((1..=3).map(|node| (NodeId(node), journal)).collect())
    };
    assert!(can_separate(2 * RECORD_BYTES) && !can_separate(RECORD_BYTES / 2));
    cluster.kill(3);
    assert_eq!((cluster.shard.crowded_values(), plan(&cluster, &[99, 99, 99])), (0, vec![]));
}

#[test]
fn a_slow_journal_receives_only_the_copies_that_no_other_can_separate() {
    let mut cluster = filled(4, 4);
    let mut targets = |hosts: [&str; 4], slow: &[u64]| {
        label(&mut cluster, &hosts.map(|host| (host, "")));
        let journal = |node| {
            let (size_bytes, listed_bytes) = (6 * RECORD_BYTES, cluster.shard.listed_bytes(NodeId(node)));
            let free_bytes = size_bytes - listed_bytes;
            (NodeId(node), JournalUse { size_bytes, listed_bytes, free_bytes, is_slow: slow.contains(&node) })
        };
        let limits = BalanceLimits { journals: (1..=4).map(journal).collect(), bytes_max: u64::MAX, pages_max: 1 };
        cluster.shard.plan_page_moves(&limits).iter().map(|planned| planned.target.0).collect::<Vec<_>>()
    };
    assert_eq!(targets(["a", "b", "c", "d"], &[3]), [4]);
    assert!(targets(["a", "b", "c", "d"], &[3, 4]).is_empty());
    assert_eq!(targets(["a", "a", "c", "d"], &[3]), [4]);
    assert_eq!(targets(["a", "a", "c", "a"], &[3]), [3]);
}

#[test]
fn three_copies_on_two_hosts_stay() {
    let mut cluster = Cluster::new(4, 3);
    cluster.put("a", 1, &[1, 2, 3]);
    label(&mut cluster, &[("a", ""), ("a", ""), ("b", ""), ("b", "")]);
    assert_eq!((cluster.shard.crowded_values(), plan(&cluster, &[99, 99, 99, 99])), (0, vec![]));
}

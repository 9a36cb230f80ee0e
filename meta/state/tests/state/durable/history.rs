//! Rolled-back shards, and the namespaces of orphans.

use super::fixture::{Cluster, PLAIN, node_set, page};
use crate::bench::{SPACE, TTL};
use quarry_meta_state::{
    Shard,
    directory::{FeedChange, Namespace, Policy},
    shard::{
        ShardCommand,
        durable::{BRANCHES_MAX, HistoryCommand, OrphanDecision, Testimony, Verdict, WrittenTo},
    },
};
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, NodeId},
    page::Page,
};

impl Cluster {
    /// Begins a leader's term.
    pub(super) fn elect(&mut self, term: u64) {
        self.apply(ShardCommand::History(HistoryCommand::Begin { id: term.wrapping_mul(0x9e37_79b9_7f4a_7c15) }));
    }

    /// What `node` stores from the reply to a report that named `held`.
    pub(super) fn receive(&self, node: u64, held: Option<&Testimony>) -> Option<Testimony> {
        let position = self.shard.next_position(NodeId(node), held.map(|it| it.position))?;
        Some(Testimony { node: NodeId(node), position, names: self.shard.namespace_names(), stray: None })
    }

    /// Logs the testimony as if a report had offered `pages`, whether or not a leader would.
    pub(super) fn testify(&mut self, held: &Testimony, pages: &[&Page]) {
        let stray = pages.iter().map(|it| it.name.clone()).find(|name| self.shard.is_stray(held.node, name));
        self.apply(ShardCommand::History(HistoryCommand::Judge(Box::new(Testimony { stray, ..held.clone() }))));
    }

    fn roll_back(&mut self, copy: &[u8], term: u64) {
        self.shard = Shard::decode(copy).unwrap();
        self.elect(term);
    }

    fn create(&mut self, id: u32, name: &str) {
        let policy = Policy::new(Class::Durable, 2);
        self.apply_feed(vec![FeedChange::Namespace(Namespace { id: NamespaceId(id), name: name.into(), policy })]);
    }
}

fn started(nodes: u64, term: u64) -> Cluster {
    let mut cluster = Cluster::new(nodes, u8::try_from(nodes.min(2)).unwrap());
    cluster.elect(term);
    cluster
}

#[test]
fn a_page_under_a_lost_grant_is_an_orphan_however_many_grants_follow() {
    let mut cluster = started(2, 1);
    let copy = cluster.shard.encode();
    let lost = cluster.put("lost", 1, &[1, 2]);
    cluster.roll_back(&copy, 2);
    for clock in 2..14 {
        cluster.put("other", clock, &[1, 2]);
    }
    assert_eq!((cluster.offer(1, &lost), cluster.shard.census().orphans), (Verdict::Keep, 1));
}

#[test]
fn one_witness_stops_all_forgets_and_two_halt_the_shard_until_a_restore() {
    let mut cluster = started(3, 1);
    let deleted = cluster.put("deleted", 1, &[1, 2]);
    let grant = cluster.grant_on(&[1, 2], 1, PLAIN).unwrap();
    let (older, copy) = (cluster.receive(2, None).unwrap(), cluster.shard.encode());
    let lost = page(&grant, 0, "lost", 1);
    cluster.attest(&grant, &lost, &[1, 2]).unwrap();
    let held = [1, 2].map(|node| cluster.receive(node, None).unwrap());
    cluster.roll_back(&copy, 2);
    cluster.wait(TTL + 1);
    // The count of changes passes the lost one.
    cluster.put("other", 1, &[2, 3]);
    cluster.delete("deleted").unwrap();

    assert!(cluster.shard.awaits_position(NodeId(1), held[0].position));
    cluster.testify(&held[0], &[]);
    cluster.testify(&older, &[&lost]);
    assert_eq!((cluster.shard.witnesses(), cluster.shard.is_halted()), (&node_set(&[1]), false));
    assert_eq!([cluster.offer(2, &lost), cluster.offer(2, &deleted)], [Verdict::Keep, Verdict::Undecided]);
    assert_eq!((cluster.obey(2), cluster.receive(1, Some(&held[0]))), (vec![], None));
    cluster.testify(&held[1], &[]);
    assert!(cluster.shard.is_halted());

    let backup = cluster.shard.encode();
    cluster.restore(&backup);
    cluster.testify(&held[0], &[]);
    assert_eq!(cluster.inventory(1, &[&lost, &deleted]), [Verdict::Keep, Verdict::Forget]);
    assert_eq!((cluster.shard.witnesses().len(), cluster.shard.written_to(SPACE)), (0, WrittenTo::Same));
    assert!(cluster.receive(1, Some(&held[0])).is_some());
}

#[test]
fn a_put_that_no_position_covers_makes_a_witness_and_the_only_node_halts_the_shard() {
    let mut cluster = started(1, 1);
    let (held, copy) = (cluster.receive(1, None).unwrap(), cluster.shard.encode());
    let lost = cluster.put("lost", 1, &[1]);
    cluster.roll_back(&copy, 2);
    cluster.testify(&held, &[]);
    assert!(!cluster.shard.is_halted());
    cluster.testify(&held, &[&lost]);
    assert!(cluster.shard.is_halted());
    cluster.apply_feed(vec![FeedChange::Retired(NodeId(1))]);
    cluster.testify(&held, &[&lost]);
    assert!(cluster.shard.witnesses().is_empty());
}

#[test]
fn the_current_state_can_be_put_back_after_a_rollback_that_changed_no_value() {
    let mut cluster = started(2, 1);
    let kept = cluster.put("kept", 1, &[1, 2]);
    let copy = cluster.shard.encode();
    cluster.put("later", 1, &[1, 2]);
    let current = cluster.shard.encode();
    cluster.roll_back(&copy, 2);
    cluster.inventory(1, &[&kept]);
    let held = cluster.receive(1, None).unwrap();
    cluster.roll_back(&current, 3);
    cluster.testify(&held, &[&kept]);
    assert!(cluster.shard.witnesses().is_empty());
}

#[test]
fn a_position_that_is_older_than_every_remembered_branch_only_makes_orphans() {
    let mut cluster = started(2, 1);
    cluster.put("a", 1, &[1, 2]);
    let abandoned = page(&cluster.grant_on(&[1, 2], 1, PLAIN).unwrap(), 0, "abandoned", 1);
    let held = cluster.receive(1, None).unwrap();
    cluster.put("a", 2, &[1, 2]);
    cluster.wait(TTL + 1);
    for term in 2..BRANCHES_MAX as u64 + 3 {
        cluster.elect(term);
    }
    cluster.testify(&held, &[&abandoned]);
    assert!(cluster.shard.witnesses().is_empty() && cluster.receive(1, Some(&held)).is_some());
    assert_eq!(cluster.offer(1, &abandoned), Verdict::Keep);
}

#[test]
fn a_repeated_restore_makes_no_witness_even_if_the_node_misses_its_new_position() {
    let mut cluster = started(2, 1);
    let backup = cluster.shard.encode();
    cluster.restore(&backup);
    cluster.elect(2);
    cluster.inventory(1, &[]);
    let orphan = cluster.put("a", 1, &[1, 2]);
    let held = cluster.receive(1, None).unwrap();
    cluster.restore_as(&backup, held.position.generation);
    cluster.elect(3);
    cluster.testify(&held, &[&orphan]);
    cluster.inventory(1, &[&orphan]);
    cluster.testify(&held, &[&orphan]);
    // A damaged journal brings back the discarded page.
    cluster.decide(OrphanDecision::Discard, &orphan.name).unwrap();
    cluster.obey(1);
    let next = cluster.receive(1, Some(&held)).unwrap();
    cluster.testify(&next, &[&orphan]);
    assert!(cluster.shard.witnesses().is_empty());
}

#[test]
fn a_new_cluster_knows_the_names_that_old_pages_were_written_to() {
    let mut old = started(2, 1);
    old.create(8, "alpha");
    old.create(9, "beta");
    let mut orphan = old.put("a", 1, &[1, 2]);
    let held = old.receive(1, None).unwrap();
    let mut cluster = started(2, 2);
    cluster.create(8, "beta");
    cluster.create(10, "gamma");
    cluster.testify(&held, &[&orphan]);
    for id in [SPACE.0, 8, 9, 10] {
        orphan.name.namespace = NamespaceId(id);
        assert_eq!(cluster.offer(1, &orphan), Verdict::Keep);
    }
    let named = |name: &str| WrittenTo::Named(name.to_owned());
    let found = [SPACE.0, 8, 9, 10].map(|id| cluster.shard.written_to(NamespaceId(id)));
    assert_eq!(found, [WrittenTo::Same, named("alpha"), named("beta"), WrittenTo::Unknown]);
    assert!(cluster.shard.witnesses().is_empty());
    // The journals now hold pages of both namespaces with the number 8.
    assert_eq!(cluster.shard.namespace_names()[&NamespaceId(8)], "");

    // A node without a position may hold pages of yet another namespace.
    orphan.name.namespace = SPACE;
    cluster.offer(2, &orphan);
    assert_eq!(cluster.shard.written_to(SPACE), WrittenTo::Unknown);
    for id in cluster.shard.orphans(None).map(|it| it.id).collect::<Vec<_>>() {
        cluster.decide(OrphanDecision::Discard, id).unwrap();
    }
    assert_eq!(cluster.shard.namespace_names()[&NamespaceId(8)], "beta");
}

#[test]
fn without_positions_only_the_namespaces_of_the_backup_are_trusted() {
    let mut cluster = Cluster::new(2, 2);
    assert_eq!(cluster.shard.written_to(SPACE), WrittenTo::Unknown);
    let backup = cluster.shard.encode();
    cluster.restore(&backup);
    assert_eq!([SPACE, NamespaceId(9)].map(|id| cluster.shard.written_to(id)), [WrittenTo::Same, WrittenTo::Unknown]);
}

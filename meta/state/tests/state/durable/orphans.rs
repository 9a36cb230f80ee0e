//! Pages that a restored shard does not know.

use super::fixture::{Cluster, node_set};
use crate::bench::version;
use quarry_meta_state::shard::durable::{
    OrphanDecision::{Adopt, Discard},
    OrphanRefusal, Verdict,
};
use quarry_wire::{ids::NamespaceId, page::Page};

/// A restored cluster, and the pages of one key from before and after its backup. Only node 1 has recovered.
fn restored() -> (Cluster, Page, Page) {
    let mut cluster = Cluster::new(3, 2);
    let known = cluster.put("a", 1, &[1, 2]);
    let backup = cluster.shard.encode();
    let later = cluster.put("a", 2, &[1, 2]);
    cluster.restore(&backup);
    assert_eq!(cluster.inventory(1, &[&known, &later]), [Verdict::Keep; 2]);
    (cluster, known, later)
}

#[test]
fn an_orphan_stays_until_it_is_adopted_and_later_holders_join_it() {
    let (mut cluster, known, later) = restored();
    cluster.wait(365 * 86_400_000);
    let orphan = cluster.shard.orphans(None).next().unwrap();
    assert_eq!((orphan.id.version, orphan.nodes), (version(2), node_set(&[1])));
    assert_eq!((cluster.shard.orphans(Some(orphan.id)).count(), cluster.current("a")), (0, Some(version(1))));
    assert_eq!([Adopt, Adopt].map(|decision| cluster.decide(decision, &later.name)), [Ok(()); 2]);
    assert_eq!(cluster.inventory(2, &[&known, &later]), [Verdict::Forget, Verdict::Keep]);
    assert_eq!((cluster.current("a"), cluster.holders("a")), (Some(version(2)), vec![1, 2]));
}

#[test]
fn versions_removed_after_the_restore_do_not_become_orphans() {
    let (mut cluster, known, later) = restored();
    cluster.decide(Discard, &later.name).unwrap();
    cluster.delete("a").unwrap();
    assert_eq!(cluster.inventory(3, &[&known, &later]), [Verdict::Forget; 2]);
    assert_eq!(cluster.decide(Adopt, &later.name), Err(OrphanRefusal::Unknown));
    assert_eq!(cluster.obey(1), [known.name, later.name]);
}

#[test]
fn adoption_needs_the_namespace_and_never_overwrites_a_newer_value() {
    let (mut cluster, _, mut later) = restored();
    cluster.put("a", 3, &[1, 2]);
    assert_eq!(cluster.decide(Adopt, &later.name), Err(OrphanRefusal::Superseded { current: version(3) }));
    let namespace = NamespaceId(9);
    later.name.namespace = namespace;
    assert_eq!(cluster.offer(1, &later), Verdict::Keep);
    assert_eq!(cluster.decide(Adopt, &later.name), Err(OrphanRefusal::UnknownNamespace { namespace }));
}

#[test]
fn a_put_that_is_retried_after_the_restore_replaces_its_orphan() {
    let (mut cluster, known, later) = restored();
    cluster.put("a", 2, &[1, 2]);
    assert_eq!((cluster.shard.census().orphans, cluster.obey(1)), (0, vec![known.name, later.name]));
    assert_eq!(cluster.holders("a"), [1, 2]);
}

#[test]
fn an_orphan_disappears_with_its_last_page() {
    let (mut cluster, known, _) = restored();
    cluster.inventory(1, &[&known]);
    assert_eq!(cluster.shard.census().orphans, 0);
}

//! Grants, commits, quotas and holds.

use super::fixture::{BULK, Cluster, PLAIN, SLOT_BYTES, page};
use crate::bench::{REGION_BYTES, SPACE, TTL, entry, key, version};
use quarry_meta_state::{
    directory::Policy,
    shard::{
        CommitRefusal, Committed, GrantRefusal, Mode,
        durable::{Terms, Verdict},
    },
};
use quarry_wire::{grant::Class, units::LogTime};
use std::time::Duration;

#[test]
fn a_commit_needs_two_journals_and_the_third_joins_later() {
    for terms in [PLAIN, BULK] {
        let mut cluster = Cluster::new(3, 3);
        let grant = cluster.grant_on(&[1, 2, 3], 2, terms).unwrap();
        let (refused, retried) = (page(&grant, 0, "a", 1), page(&grant, 1, "a", 1));
        let too_few = Err(CommitRefusal::NotEnoughHolders { needed: 2, attested: 1 });
        assert_eq!(cluster.attest(&grant, &refused, &[1]), too_few);
        assert_eq!(cluster.attest(&grant, &retried, &[1, 2]), Ok(Committed::Applied));
        assert_eq!(cluster.attest(&grant, &refused, &[2, 3]), too_few);
        assert_eq!(cluster.holders("a"), [1, 2]);
        assert_eq!(cluster.shard.census().under_replicated, 1);
        assert_eq!(cluster.attest(&grant, &retried, &[3]), Ok(Committed::Applied));
        assert_eq!(cluster.holders("a"), [1, 2, 3]);
        assert_eq!(cluster.offer(1, &refused), Verdict::Forget);
        cluster.drain();
    }
}

#[test]
fn a_put_chooses_its_number_of_copies() {
    for (of_namespace, copies, least) in [(2, 1, 1), (1, 2, 2), (1, 3, 2), (3, 2, 2)] {
        let mut cluster = Cluster::new(3, of_namespace);
        let grant = cluster.grant_on(&[1, 2, 3], 1, Terms { copies: Some(copies), ..PLAIN }).unwrap();
        assert_eq!((grant.holders.len(), grant.least), (copies.into(), least));
        cluster.commit(&grant, entry(0, "a", 1, Mode::Create)).unwrap();
        assert_eq!(cluster.locate("a").wanted, copies);
    }
}

#[test]
fn a_replace_that_is_never_published_leaves_the_old_value() {
    let mut cluster = Cluster::new(2, 2);
    let old = cluster.put("a", 1, &[1, 2]);
    let new = page(&cluster.grant_on(&[1, 2], 1, PLAIN).unwrap(), 0, "a", 2);
    assert_eq!(cluster.inventory(1, &[&old, &new]), [Verdict::Keep, Verdict::Undecided]);
    cluster.wait(TTL);
    assert_eq!(cluster.inventory(1, &[&old, &new]), [Verdict::Keep, Verdict::Forget]);
    assert_eq!((cluster.current("a"), cluster.holders("a")), (Some(version(1)), vec![1, 2]));
}

#[test]
fn a_late_copy_does_not_bring_back_a_deleted_value() {
    for terms in [PLAIN, BULK] {
        let mut cluster = Cluster::new(3, 3);
        let grant = cluster.grant_on(&[1, 2, 3], 2, terms).unwrap();
        let page = page(&grant, 0, "a", 1);
        cluster.attest(&grant, &page, &[1, 2]).unwrap();
        cluster.delete("a").unwrap();
        assert_eq!(cluster.attest(&grant, &page, &[1, 2, 3]), Ok(Committed::Applied));
        assert_eq!((cluster.current("a"), cluster.offer(3, &page)), (None, Verdict::Forget));
    }
}

#[test]
fn a_bulk_slab_is_freed_at_each_holder_that_has_settled_all_of_it() {
    let mut cluster = Cluster::new(3, 3);
    let grant = cluster.grant_on(&[1, 2, 3], 4, BULK).unwrap();
    let (free, first, second) = (cluster.free_bytes(), page(&grant, 0, "a", 1), page(&grant, 1, "b", 1));
    cluster.attest(&grant, &first, &[1, 2, 3]).unwrap();
    cluster.attest(&grant, &second, &[1, 2]).unwrap();
    assert_eq!(cluster.shard.resolve(SPACE, &key("a")).unwrap().copies, []);
    assert_eq!(cluster.free_bytes(), free, "the writer may still use the slab");
    cluster.seal(&grant, 2);
    assert_eq!(cluster.free_bytes(), free + 2 * 4 * SLOT_BYTES);
    assert_eq!(cluster.offer(3, &second), Verdict::Keep);
    assert_eq!((cluster.free_bytes(), cluster.shard.live_grants()), (3 * REGION_BYTES, 0));
}

#[test]
fn writes_larger_than_memory_become_bulk_and_never_wait() {
    let mut cluster = Cluster::new(2, 2);
    let values = REGION_BYTES / SLOT_BYTES + 1;
    for number in 1..=values {
        cluster.put(&number.to_string(), 1, &[1, 2]);
    }
    assert_eq!(cluster.locate("1").resident.len(), 2);
    assert_eq!(cluster.locate(&values.to_string()).resident, []);
    assert_eq!(cluster.free_bytes(), REGION_BYTES, "half of the memory stays free");
}

#[test]
fn the_quota_counts_all_journaled_copies_until_the_value_is_deleted() {
    let limit = 2 * SLOT_BYTES + 2_000;
    let mut cluster = Cluster::with(2, Policy { quota_bytes: Some(limit), ..Policy::new(Class::Durable, 2) }, 1);
    cluster.put_with("a", 1, &[1, 2], BULK);
    let full = GrantRefusal::Quota { limit, used: 2 * 1_152, asked: 2 * SLOT_BYTES, comes_back: false };
    assert_eq!(cluster.grant_on(&[1, 2], 1, PLAIN), Err(full));
    cluster.delete("a").unwrap();
    cluster.grant_on(&[1, 2], 1, PLAIN).unwrap();
    let busy = cluster.grant_on(&[1, 2], 1, PLAIN);
    assert!(matches!(busy, Err(GrantRefusal::Quota { comes_back: true, .. })), "{busy:?}");
}

#[test]
fn a_hold_ends_by_log_time_alone_and_is_counted() {
    let mut cluster = Cluster::new(2, 2);
    let page = cluster.put_with("a", 1, &[1, 2], Terms { hold: Some(Duration::from_secs(3_600)), ..PLAIN });
    cluster.wait(3_599_999);
    assert_eq!(cluster.inventory(1, &[&page]), [Verdict::Keep]);
    assert_eq!(cluster.shard.next_deadline(), Some(LogTime(cluster.at + 1)));
    cluster.wait(1);
    assert_eq!((cluster.current("a"), cluster.shard.census().expired), (None, 1));
    assert_eq!(cluster.obey(1), [page.name]);
}

#[test]
fn a_new_version_does_not_inherit_the_hold() {
    let mut cluster = Cluster::new(2, 2);
    cluster.put_with("a", 1, &[1, 2], Terms { hold: Some(Duration::from_secs(1)), ..PLAIN });
    cluster.put("a", 2, &[1, 2]);
    cluster.wait(2_000);
    assert_eq!((cluster.current("a"), cluster.shard.census().expired), (Some(version(2)), 0));
}

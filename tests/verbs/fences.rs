//! The guarantees that depend on the card: fences, and the scope of keys.

use crate::support::{CLIENT_IP, MIB, NODE, cluster, endpoints, options, raw};
use futures::{StreamExt as _, stream::FuturesUnordered};
use quarry_client::{Clock as _, Cluster, SystemClock};
use quarry_fabric::{Access, Endpoint, LocalSpan, Memory, OperationError, RemoteSpan};
use quarry_keys::{
    credentials::{self, Validity},
    identity::Root,
};
use quarry_proto::v1;
use quarry_tests::{
    TestCluster, calls,
    cluster::create_namespace,
    raw::{GrantParams, Granted, OPERATION_TIMEOUT, RawWriter, reader},
    rounds::rounds,
    soon,
    wait::TIMEOUT,
};
use quarry_trust::Identity;
use quarry_wire::{
    certificate::Role,
    ids::{NamespaceId, RegionId, RegionIndex},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

const REGION: RegionId = RegionId { node: NODE, index: RegionIndex(0) };
/// One slot fills an extent of a region of 16 MiB.
const SLOT: u32 = 1 << 20;
/// The old writer keeps this many writes posted, so that the card is never idle.
const DEPTH: usize = 16;
const OLD: u8 = 0x11;
const NEW: u8 = 0x22;

pub(crate) fn slot(namespace: NamespaceId) -> GrantParams {
    GrantParams { namespace, slot_size: SLOT, slots: 1, ttl: Duration::from_secs(30), avoid: Vec::new() }
}

fn is_refused<T>(result: &Result<T, OperationError>) -> bool {
    matches!(result, Err(OperationError::Failed { .. }))
}

/// Takes all free memory until the shard grants the slab at `base` again.
pub(crate) async fn granted_again(raw: &RawWriter, namespace: NamespaceId, base: u64) -> Granted {
    soon("the slab is granted again", async || {
        loop {
            let next = raw.grant(&slot(namespace)).await.ok()?;
            if next.grant.holders[0].base.0 == base {
                return Some(next);
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_write_in_flight_at_the_fence_does_not_land_in_the_next_owners_slab() {
    for _ in 0..rounds(1) {
        let cluster = cluster(1, |spec| spec.region_bytes = vec![16 << 20]).await;
        let namespace = create_namespace(&cluster.client().await, 1, None).await.info().id;
        let (old, new) = (raw(&cluster).await, raw(&cluster).await);
        let first = old.grant(&slot(namespace)).await.unwrap();
        let (armed, base) = (old.arm(NODE, &first).await.unwrap(), first.grant.holders[0].base.0);
        // The shard ends the grant, but the node does not know: only the next token fences the old writer.
        old.seal(&first, 0).await.unwrap();
        let second = granted_again(&new, namespace, base).await;
        let record = new.record(REGION).await;
        assert_eq!(new.read(&record, base, 1).await.unwrap(), [0]);

        let (endpoint, memory) = (Endpoint::open(endpoints(CLIENT_IP)).unwrap(), Memory::allocate(MIB).unwrap());
        memory.copy_in(0, &vec![OLD; MIB]).unwrap();
        let local = Arc::new(endpoint.register(&memory, 0..MIB, Access::Local, None).unwrap());
        let (peer, remote) = (
            endpoint.connect(&armed.lane).unwrap(),
            RemoteSpan { address: armed.base, key: armed.key, len: SLOT.into() },
        );
        let write = || endpoint.write(&peer, LocalSpan::new(&local, 0..MIB).unwrap(), remote, Instant::now() + TIMEOUT);
        write().await.unwrap();
        let old_writes = async {
            let (mut writes, until) =
                ((0..DEPTH).map(|_| write()).collect::<FuturesUnordered<_>>(), Instant::now() + TIMEOUT);
            loop {
                match writes.next().await.unwrap() {
                    Ok(()) => writes.push(write()),
                    Err(error) => break error,
                }
                assert!(Instant::now() < until, "the old writer is never fenced");
            }
        };
        let next_owner = async {
            soon("the old writes are in flight", async || (endpoint.in_flight() >= DEPTH / 2).then_some(())).await;
            let armed = new.arm(NODE, &second).await.unwrap();
            new.write(&armed, 0, &vec![NEW; MIB]).await.unwrap();
        };
        let (error, ()) = tokio::join!(old_writes, next_owner);
        assert!(matches!(error, OperationError::Failed { .. }), "the fence did not hit a write in flight: {error}");
        soon("the card has ended the old writes", async || (endpoint.in_flight() == 0).then_some(())).await;
        assert!(new.read(&record, base, MIB).await.unwrap() == vec![NEW; MIB], "late bytes landed");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_limited_writers_key_reads_only_the_zeros_of_its_slab() {
    let cluster = cluster(1, |spec| {
        spec.region_bytes = vec![16 << 20];
        spec.plaintext = false;
    })
    .await;
    let admin = cluster.client().await;
    let (theirs, ours) = (create_namespace(&admin, 1, None).await, create_namespace(&admin, 1, None).await);
    let old = raw(&cluster).await;
    let first = old.grant(&slot(theirs.info().id)).await.unwrap();
    let armed = old.arm(NODE, &first).await.unwrap();
    old.write(&armed, 0, &vec![OLD; MIB]).await.unwrap();
    assert!(old.read_from(&armed.lane, armed.key, armed.base, MIB).await.unwrap() == vec![OLD; MIB], "it reads too");
    old.seal(&first, 0).await.unwrap();

    let new = limited_raw(&cluster, &ours.info().name).await;
    let second = granted_again(&new, ours.info().id, first.grant.holders[0].base.0).await;
    let armed = new.arm(NODE, &second).await.unwrap();
    assert!(new.read_from(&armed.lane, armed.key, armed.base, MIB).await.unwrap() == vec![0; MIB]);
    let beyond = new.read_from(&armed.lane, armed.key, armed.base + 1, MIB).await;
    assert!(is_refused(&beyond), "the key reads a byte behind its slab");
}

/// A writer that is limited to `namespace`. Later raw calls to the cluster use its credentials.
async fn limited_raw(cluster: &TestCluster, namespace: &str) -> RawWriter {
    let root = Root::read(&cluster.dir().join("root.key")).unwrap();
    let identity = Identity::client(root.cluster, &[Role::Writer], "limited").unwrap();
    let (pem, toml) = (cluster.dir().join("limited.pem"), cluster.dir().join("limited.toml"));
    let validity = Validity::lasting(SystemClock.wall_ms(), Duration::from_hours(1));
    credentials::write(&pem, &root, &identity.limited_to(&[namespace]).unwrap(), &[], validity).unwrap();
    let file = Cluster::from_file(cluster.cluster_file()).unwrap().with_credentials(&pem);
    std::fs::write(&toml, file.to_toml()).unwrap();
    RawWriter::connect(&toml).await.with_endpoints(&endpoints(CLIENT_IP))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn an_old_read_key_is_refused_after_a_rotation() {
    let cluster = cluster(1, |spec| spec.region_bytes = vec![16 << 20]).await;
    let namespace = create_namespace(&cluster.client_with(options()).await, 1, None).await;
    namespace.put("key", "value").await.unwrap();
    let raw = raw(&cluster).await;
    for _ in 0..rounds(2) {
        let old = raw.record(REGION).await;
        raw.read(&old, 0, 64).await.unwrap();
        let request = v1::RotateRegionRequest { region: None, why: "test".to_owned() };
        calls::reply(calls::data_node(raw.address(NODE)).await.unwrap().rotate_region(request)).await.unwrap();
        assert!(raw.read(&old, 0, 64).await.is_err(), "the key of epoch {} still reads", old.epoch);
        let new = raw.record(REGION).await;
        // The refusal has ended the connection. On a new one, only the key differs between the two reads.
        soon("the new key reads", async || raw.read(&new, 0, 64).await.ok()).await;
        let stale = raw.read_from(&reader(&new), old.read_key, new.base, 64).await;
        assert!(is_refused(&stale), "{stale:?}");
        soon("the new key reads again", async || raw.read(&new, 0, 64).await.ok()).await;
        assert_eq!(namespace.get("key").await.unwrap().unwrap().bytes, "value");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_read_key_cannot_write_and_a_write_key_reaches_only_its_slab() {
    let cluster = cluster(1, |spec| spec.region_bytes = vec![16 << 20]).await;
    let namespace = create_namespace(&cluster.client().await, 1, None).await.info().id;
    let owner = raw(&cluster).await;
    let granted = owner.grant(&slot(namespace)).await.unwrap();
    let (armed, record) = (owner.arm(NODE, &granted).await.unwrap(), owner.record(REGION).await);
    let base = granted.grant.holders[0].base.0;
    owner.write(&armed, 0, &[NEW; 64]).await.unwrap();
    let beside = if base == 0 { u64::from(SLOT) } else { base - 64 };
    for (what, peer, key, offset) in [
        ("the read key", &reader(&record), record.read_key, base),
        ("the read key on the lane", &armed.lane, record.read_key, base),
        ("the write key on the reader", &reader(&record), armed.key, base),
        ("the write key beside its slab", &armed.lane, armed.key, beside),
    ] {
        // A new connection, so that no earlier refusal explains this one.
        let written =
            raw(&cluster).await.write_to(peer, key, record.base + offset, &[OLD; 64], OPERATION_TIMEOUT).await;
        assert!(is_refused(&written), "{what}: {written:?}");
    }
    assert_eq!(owner.read(&record, base, 64).await.unwrap(), [NEW; 64]);
    assert_eq!(owner.read(&record, beside, 64).await.unwrap(), [0; 64]);
}

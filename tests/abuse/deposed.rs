//! A leader that is stopped for ten seconds, and wakes up deposed (*Leases hold*, *Linearizable*).

use quarry_client::PutMode;
use quarry_proto::v1;
use quarry_tests::{
    TestCluster, calls,
    cluster::{SHARD, create_namespace},
    raw::{GrantParams, RawWriter},
    rounds::rounds,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use quarry_wire::{
    ids::NodeId,
    limits::{EXTENT_BYTES, QUARANTINE},
};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const STOPPED: Duration = Duration::from_secs(10);
const NODE: NodeId = NodeId(101);
/// Requests that are queued at the stopped leader when it resumes.
const QUEUED_REQUESTS: usize = 20;
/// One slot fills the slab and its extent.
const SLOT: u32 = 64 << 20;

/// Without the read index, the resumed leader would reply from stale state. Without the inherited lease horizon, the
/// new leader would grant memory that is still leased.
#[tokio::test]
async fn deposed_leader_serves_no_stale_read_and_its_leases_hold() {
    let mut cluster = TestCluster::start_with(|spec| {
        spec.data_nodes = 1;
        spec.region_bytes = vec![1 << 30];
        // `resolve_at` connects without TLS.
        spec.plaintext = true;
    })
    .await;
    let client = cluster.patient_client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let params = GrantParams {
        namespace: blocks.info().id,
        slot_size: SLOT,
        slots: 1,
        ttl: Duration::from_secs(30),
        avoid: Vec::new(),
    };
    for round in 0..rounds(1) {
        let mut raw = cluster.raw().await;
        let key = format!("key-{round}");
        let (granted, frame) = committed(&mut raw, &params, &key).await;
        let base = granted.grant.holders[0].base.0;
        let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
        // Leases stay short for a while after the previous round's grants lacked memory.
        let (sent, lease) = soon("a long lease is given", async || {
            // The lease is measured from before the request is sent.
            let sent = Instant::now();
            let resolved = resolve_at(&cluster.address(leader), &blocks, &key).await.unwrap();
            assert_eq!(resolved.items[0].version, Some(frame.version.into()));
            let lease = Duration::from_millis(resolved.lease_ms.into());
            (lease > Duration::from_secs(1)).then_some((sent, lease))
        })
        .await;
        cluster.pause(leader).await.unwrap();
        let stopped = Instant::now();
        // These requests wait in the socket until the leader resumes.
        let address = cluster.address(leader);
        raw.exclude_meta(&address);
        let waiting: Vec<_> = (0..QUEUED_REQUESTS)
            .map(|_| {
                let (address, blocks, key) = (address.clone(), blocks.clone(), key.clone());
                tokio::spawn(async move { resolve_at(&address, &blocks, &key).await })
            })
            .collect();
        // The new leader may reuse the deleted value's memory only after the old leader's lease has expired.
        let deleted = raw.delete(blocks.info().id, &[&key]).await.unwrap();
        assert_eq!(deleted.outcomes[0].version, Some(frame.version.into()), "{deleted:?}");
        let mut others = Vec::new();
        // The planner picks this location last, because a lane to it may still be open.
        let again = soon("the deleted value's memory is granted again", async || {
            let next = raw.grant(&params).await.ok()?;
            let found = next.grant.holders[0].base.0 == base;
            others.push(next);
            if found { Some(Instant::now()) } else { None }
        })
        .await;
        assert!(again >= sent + lease + QUARANTINE, "granted again {:?} after a lease of {lease:?}", again - sent);
        for other in others {
            raw.seal(&other, 0).await.unwrap();
        }
        let newer = blocks.put_with(&key, pattern(round as u64, 3_000), PutMode::Create).await.unwrap();
        sleep_until(stopped + STOPPED).await;
        cluster.resume(leader).await.unwrap();
        for result in waiting {
            // The old leader may refuse, but it must not return the old version.
            if let Ok(reply) = result.await.unwrap() {
                assert_eq!(reply.items[0].version, Some(newer.into()), "a stale answer");
            }
        }
        cluster.wait_ready(TIMEOUT).await.unwrap();
        assert!(blocks.fresh().get(&key).await.unwrap().unwrap().version == newer);
    }
    client.close().await.unwrap();
    cluster.assert_converged().await;
}

/// Commits a small value in a slot that fills an extent.
async fn committed(
    raw: &mut RawWriter,
    params: &GrantParams,
    key: &str,
) -> (quarry_tests::raw::Granted, quarry_tests::raw::Framed) {
    assert_eq!(u64::from(SLOT), EXTENT_BYTES);
    let granted = raw.grant(params).await.unwrap();
    let armed = raw.arm_all(&granted).await;
    let frame = raw.frame(&granted, 0, key, &pattern(7, 1_000));
    raw.write_frame(&granted, &armed, &frame).await;
    let outcomes = raw.commit(NODE, &granted, [NODE], vec![frame.entry.clone()]).await.unwrap();
    assert_eq!(outcomes[0].code(), v1::commit_outcome::Code::Committed, "{outcomes:?}");
    raw.seal(&granted, 1).await.unwrap();
    raw.close(NODE, &granted).await.unwrap();
    (granted, frame)
}

/// Sends a linearizable Resolve with the longest lease to one meta node.
async fn resolve_at(
    address: &str,
    blocks: &quarry_client::Namespace,
    key: &str,
) -> calls::CallResult<v1::ResolveReply> {
    let request = v1::ResolveRequest {
        shard: SHARD,
        namespace: blocks.info().id.0,
        keys: vec![key.to_owned().into()],
        lease_ms: 5_000,
        stale: false,
        seen: None,
    };
    // The channels of `calls` would time out while the leader is stopped.
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let channel = endpoint.connect().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let announced = tonic::service::interceptor::InterceptedService::new(channel, quarry_proto::protocol::Announce);
    let mut control = v1::control_client::ControlClient::new(announced);
    calls::reply(async {
        // The leader stays stopped while the test waits up to `TIMEOUT` for the other nodes.
        tokio::time::timeout(TIMEOUT * 2, control.resolve(request)).await.expect("the node replies once resumed")
    })
    .await
}

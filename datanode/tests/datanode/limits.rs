//! Per-client limits on calls, connections and message size. Meta nodes use the same listener.

use crate::support::{
    FakeMeta, PublishMode, SLOT, arm, client, commit, frame, grant, node, node_with, refusal, sign, status, until,
};
use bytes::Bytes;
use quarry_proto::{
    refusal::Refusal,
    v1::{self, commit_outcome::Code},
};
use quarry_trust::Limits;
use quarry_wire::limits::MESSAGE_BYTES_MAX;

fn too_many(refusal: Refusal) -> (String, u64, u64) {
    match refusal {
        Refusal::TooManyRequests(it) if it.retry_after_ms > 0 => (it.resource, it.limit, it.found),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn calls_over_the_client_limit_are_refused_except_admin_calls() {
    let meta = FakeMeta::start().await;
    let few = Limits { calls_per_client_max: 1, ..Limits::default() };
    let a = node_with(&meta, 10, |config| config.limits = few).await.unwrap();
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let signed = sign(&meta, &grant);
    let armed = arm(&a, &signed, 7).await.unwrap();
    let one = frame(&grant, 0, "one");
    crate::support::Peer::new().put(&armed, &one).await.unwrap();

    // The shard does not answer, so the commit holds the client's only permit.
    meta.state.lock().publish_mode = PublishMode::Hang;
    let frames = [&one];
    let mut waiting = Box::pin(commit(&a, &grant, &frames));
    tokio::select! {
        answer = &mut waiting => panic!("the commit has not waited for the shard: {answer:?}"),
        () = until("the shard has the commit", async || meta.state.lock().hung_publishes > 0) => {}
    }

    let Err(refused) = arm(&a, &signed, 7).await else { panic!("the call limit was not enforced") };
    assert!(refused.to_string().contains("limits.calls_per_client_max"), "{refused}");
    assert_eq!(too_many(refused), ("calls of one client in flight".to_owned(), 1, 2));

    // Status calls are served while the commit is in flight.
    assert!(futures::poll!(&mut waiting).is_pending());
    assert_eq!(status(&a).await.claims_open, 1);

    // Cancelling the commit frees its permit, and the frame can still be committed.
    meta.state.lock().publish_mode = PublishMode::Apply;
    drop(waiting);
    until("the permit is released", async || arm(&a, &signed, 7).await.is_ok()).await;
    assert_eq!(commit(&a, &grant, &[&one]).await.unwrap(), [Code::Committed]);
}

#[tokio::test]
async fn a_connection_over_the_limit_is_refused_until_another_closes() {
    let meta = FakeMeta::start().await;
    let few = Limits { connections_max: 2, connections_per_client_max: 2, ..Limits::default() };
    let a = node_with(&meta, 10, |config| config.limits = few).await.unwrap();
    let second = client(a.node.address()).await;
    let mut third = client(a.node.address()).await;
    let request = v1::RegionRecordRequest { region: 0 };
    second.clone().region_record(request).await.unwrap();
    let refused = refusal(&third.region_record(request).await.unwrap_err());
    assert_eq!(too_many(refused), ("connections of one client".to_owned(), 2, 3));
    drop(second);
    // The refused client reconnects after its connection was closed.
    until("it is served", async || third.region_record(request).await.is_ok()).await;
    assert!(status(&a).await.regions.len() == 1, "existing connections are kept");
}

#[tokio::test]
async fn an_oversized_message_is_refused_and_the_connection_stays_usable() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    for _ in 0..2 {
        let request = v1::ArmRequest {
            grant: vec![7; MESSAGE_BYTES_MAX].into(),
            writer: Bytes::from_static(&[1; 16]),
            rails: Vec::new(),
        };
        let refused = refusal(&a.client.clone().arm(request).await.unwrap_err());
        let Refusal::TooLarge(it) = refused else { panic!("{refused:?}") };
        assert_eq!(it.limit, MESSAGE_BYTES_MAX as u64);
        assert!((it.limit + 1..it.limit + u64::from(SLOT)).contains(&it.found), "{it:?}");
    }
    assert!(status(&a).await.regions.len() == 1);
}

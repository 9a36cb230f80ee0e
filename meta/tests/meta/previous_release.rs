//! The calls and fields that only release 0.4.0 needs, and the refusal of earlier releases.

use crate::{
    cluster::{Cluster, refusal, until},
    fakes::{DataNode, Writer, entry},
    objects::Fixture,
    pins,
    runs::lookup_request,
};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{grant::Grant, runs::Runs};

#[track_caller]
fn assert_told_to_upgrade(refusal: &Refusal) {
    assert!(refusal.to_string().contains("release 0.4.0 or later (upgrade it)"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_is_granted_looked_up_and_kept_by_the_special_forms_of_the_calls() {
    let cluster = Cluster::blank_of(1, 1, |config| config.metadata_budget = Some(1 << 30)).await;
    cluster.bootstrap().await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let mut control = cluster.nodes[0].control();
    let request = writer.grant_request(&cluster, 1).await;
    let granted = until("a grant", async || control.clone().grant(request.clone()).await.ok()).await;
    let grant = convert::signed::<Grant>(&granted.get_ref().grant).unwrap().statement;
    let entries = [entry(0, "key")];
    control.publish(writer.publish(&grant, &entries, &[node.attest(&grant, &entries)])).await.unwrap();

    let lookup = lookup_request(&writer, &["key"]);
    let found = control.lookup(lookup.clone()).await.unwrap().into_inner();
    assert_eq!(Runs::decode(&found.runs).unwrap().runs.len(), 1);
    assert_told_to_upgrade(&refusal(control.lookup(v1::LookupRequest { accepts_runs: false, ..lookup }).await));

    let request = pins::request(&cluster, &writer, &["key"], 60_000).await;
    let pinned = pins::pin(&cluster, &request).await.unwrap();
    let (owner, pin, pinned_ms) = (request.owner, pinned.pin, pinned.values.unwrap().applied_ms);
    let request = Some(cluster.request(1).await);
    let renew = v1::RenewPinRequest { shard: 1, request, owner: owner.clone(), pin, duration_ms: 120_000 };
    let renewed = control.renew_pin(renew.clone()).await.unwrap().into_inner();
    assert!(renewed.duration_ms == 120_000 && renewed.applied_ms >= pinned_ms, "{renewed:?}");
    for _ in 0..2 {
        let released = control.release_pin(v1::ReleasePinRequest { shard: 1, owner: owner.clone(), pin }).await;
        assert!(released.unwrap().into_inner().applied_ms >= renewed.applied_ms);
    }
    assert!(matches!(refusal(control.renew_pin(renew).await), Refusal::UnknownPin(_)));

    let status = async || cluster.nodes[0].admin().status(v1::StatusRequest {}).await.ok()?.into_inner().metadata.pop();
    assert!(until("the budget", status).await.is_enforced);
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_about_objects_have_the_fields_of_0_4_0_and_earlier_programs_are_told_to_upgrade() {
    let fixture = Fixture::start(1, 0).await;
    let meta = &fixture.cluster.nodes[0];
    let described = meta.objects().describe_objects(v1::DescribeObjectsRequest::default()).await;
    assert!(described.unwrap().into_inner().knows_overwrite);
    let open = fixture.open_request("key", v1::UploadMode::Never).await;
    assert!(meta.objects().open_object(open.clone()).await.unwrap().into_inner().knows_options);

    assert_told_to_upgrade(&refusal(
        meta.objects().open_object(v1::OpenObjectRequest { condition: None, ..open }).await,
    ));
    let list = v1::ListRequest { shard: 1, namespace: fixture.writer.namespace.0, limit: 1, ..Default::default() };
    assert_told_to_upgrade(&refusal(meta.objects().list_objects(list).await));
    let registration = v1::RegisterRegionRequest { instance: 0, ..fixture.node.node.registration(1) };
    assert_told_to_upgrade(&refusal(meta.registry().register_region(registration).await));
}

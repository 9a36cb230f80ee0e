//! The version of live weights that servers have served outlasts bad publishes, also if its reports are lost.

use quarry_client::{
    NamespaceSpec,
    weights::{Layout, Rewind, Slice, Tensor, VersionId, Weights},
};
use quarry_tests::{Member, Signal, TestCluster, wait::TIMEOUT};

/// Publishes a version whose bytes are its step.
async fn publish(weights: &Weights, step: u8) -> VersionId {
    let layout = Layout::plan(&[vec![slice()]]).unwrap();
    let attempt = weights.begin(step.into(), Rewind::Refuse).await.unwrap();
    weights.write(attempt, &layout, 0, &[(slice(), [step; 64])]).await.unwrap();
    weights.commit(attempt, &layout).await.unwrap().id
}

fn slice() -> Slice {
    Slice::whole(Tensor::new("bias", "U8", [64]))
}

async fn assert_kept(weights: &Weights, steps: &[u8]) {
    let mut found = Vec::new();
    for version in weights.versions().await.unwrap() {
        let mut targets = [(slice(), [0; 64])];
        weights.open(version.id).await.unwrap().read_into(&mut targets).await.unwrap();
        found.push(targets[0].1[0]);
    }
    assert_eq!(found, steps);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_served_version_outlasts_bad_publishes_its_server_and_the_leader() {
    let mut cluster = TestCluster::start_small(1, 1 << 30).await;
    let client = cluster.patient_client().await;
    let spec = NamespaceSpec { copies: 1, quota_bytes: Some(1 << 29), ..NamespaceSpec::cache("models") };
    client.create_memory_namespace(spec).await.unwrap();
    let weights = client.weights("models", "policy").await.unwrap();
    let serve = async |version| {
        let server = weights.report("server").await.unwrap();
        server.set(Some(version), "");
        weights.wait_until_served(Some(version), 1, TIMEOUT).await.unwrap();
        server
    };

    let server = serve(publish(&weights, 1).await).await;
    publish(&weights, 2).await;
    drop(server);
    publish(&weights, 3).await;
    let server = serve(publish(&weights, 4).await).await;
    assert_kept(&weights, &[1, 3, 4]).await;
    let fifth = publish(&weights, 5).await;
    assert_kept(&weights, &[4, 5]).await;

    // Only the leader knows that step 5 is served, and the next one hears of it late.
    server.set(Some(fifth), "");
    weights.wait_until_served(None, 1, TIMEOUT).await.unwrap();
    cluster.kill(Member::Meta(1), Signal::KILL).await.unwrap();
    drop(server);
    cluster.start(TIMEOUT).await.unwrap();
    publish(&weights, 6).await;
    publish(&weights, 7).await;
    assert_kept(&weights, &[4, 5, 6, 7]).await;

    let _server = serve(fifth).await;
    publish(&weights, 8).await;
    assert_kept(&weights, &[5, 7, 8]).await;
}

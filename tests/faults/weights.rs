//! The version of live weights that servers have served outlasts bad publishes, and operators see a lost one.

use quarry_admin::scrape::Scrape;
use quarry_client::{
    NamespaceSpec,
    weights::{Layout, Rewind, Slice, Tensor, VersionId, Weights},
};
use quarry_tests::{Member, Signal, TestCluster, soon, wait::TIMEOUT};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_and_metrics_show_bad_servers_and_a_lost_version_until_a_copy_restores_it() {
    let mut cluster = TestCluster::start_small(1, 1 << 30).await;
    let client = cluster.patient_client().await;
    let spec = |name| NamespaceSpec { copies: 1, quota_bytes: Some(1 << 28), ..NamespaceSpec::cache(name) };
    client.create_memory_namespace(spec("models")).await.unwrap();
    client.create_namespace(NamespaceSpec { copies: 1, ..NamespaceSpec::durable("releases") }).await.unwrap();
    let weights = client.weights("models", "policy").await.unwrap();
    let release = client.weights("releases", "policy").await.unwrap();
    let (first, second) = (publish(&weights, 1).await, publish(&weights, 2).await);
    weights.tag(second, "prod").await.unwrap();
    release.copy(&weights.open(second).await.unwrap(), Rewind::Refuse).await.unwrap();

    let (refusing, lagging) = (weights.report("refusing").await.unwrap(), weights.report("lagging").await.unwrap());
    let pinned = client.weights("models", "policy@1").await.unwrap().report("pinned").await.unwrap();
    refusing.refuse(Some(first), second, "no fit\x1b");
    lagging.set(Some(first), "no memory");
    pinned.set(Some(first), "");
    let health = soon("health has both servers", async || {
        let health = cluster.raft_admin(&["health"]).await.json();
        let has = |list: &str, words| health[list].to_string().contains(words);
        let is_known = has("problems", "1 server refusing") && has("warnings", "1 server lagging");
        Some(health.to_string()).filter(|text| is_known && !text.contains("pinned"))
    });
    assert!(health.await.contains(r"no fit\\u{1b}"));
    let admin = cluster.admin_address(Member::Meta(1)).await;
    let scrape = Scrape::of(&admin, TIMEOUT).await.unwrap();
    let count = |state| scrape.first("quarry_meta_weights_servers", &[("namespace", "models"), ("state", state)]);
    assert_eq!(["serving", "lagging", "refusing", "silent"].map(count), [1.0, 1.0, 1.0, 0.0].map(Some));

    let node = *cluster.members().iter().find(|it| !matches!(it, Member::Meta(_))).unwrap();
    cluster.kill(node, Signal::KILL).await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    let wait_for_lost = async |counts: [f64; 2]| {
        soon("the survey has the lost versions", async || {
            let scrape = Scrape::of(&admin, TIMEOUT).await.unwrap();
            let found = ["models", "releases"].map(|it| scrape.first("quarry_meta_weights_lost", &[("namespace", it)]));
            (found == counts.map(Some)).then_some(())
        })
        .await;
    };
    wait_for_lost([1.0, 0.0]).await;
    let problems = cluster.raft_admin(&["health"]).await.json()["problems"].to_string();
    assert!(problems.contains(&format!("{second} of the model quarry://models/policy is lost")), "{problems}");

    // The trainer goes on, and a copy by another client restores only the tagged version.
    let third = publish(&weights, 3).await;
    let operator = cluster.patient_client().await.weights("models", "policy").await.unwrap();
    operator.copy(&release.open_followed().await.unwrap(), Rewind::Refuse).await.unwrap();
    wait_for_lost([0.0, 0.0]).await;
    assert_eq!(weights.versions().await.unwrap().pop().unwrap().id, third);
    publish(&weights, 4).await;
    assert_eq!(weights.tags().await.unwrap()["prod"].id, second);
    let mut targets = [(slice(), [0; 64])];
    weights.open(second).await.unwrap().read_into(&mut targets).await.unwrap();
    assert_eq!(targets[0].1, [2; 64]);
}

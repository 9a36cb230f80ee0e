//! Revocations are permanent, and the copies that a revoked key signed are removed.

use quarry_admin::{revocations, revocations::List};
use quarry_client::{Cluster, Key};
use quarry_keys::identity::Root;
use quarry_tests::{TestCluster, cluster::create_namespace, soon, tools, wait::TIMEOUT};
use quarry_wire::ids::CertificateSerial;
use serde_json::{Value, json};
use std::time::Duration;

fn path(cluster: &TestCluster, name: &str) -> String {
    cluster.dir().join(name).to_str().unwrap().to_owned()
}

async fn certificate(cluster: &TestCluster, node: u64) -> Value {
    let listed = cluster.raft_admin(&["certificate", "list"]).await.expect_success();
    listed["certificates"].as_array().unwrap().iter().find(|it| it["node"] == node).unwrap().clone()
}

async fn revoke(cluster: &TestCluster, list: &str, args: &[&str]) -> Value {
    let root = path(cluster, "root.key");
    let command = ["keys", "revoke", "-o", "json", "--root", &root, "--list", list];
    tools::run("quarry", &[&command[..], args].concat()).await.expect_success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_and_restore_refuse_a_list_that_omits_a_revoked_serial() {
    let cluster = TestCluster::start_small(2, 64 << 20).await;
    let serial = certificate(&cluster, 101).await["serial"].as_u64().unwrap();
    let [first, second, root, backup, plan, dir] =
        ["first.toml", "second.toml", "root.key", "backup", "bootstrap.toml", "restored"].map(|it| path(&cluster, it));
    assert_eq!(revoke(&cluster, &first, &[&serial.to_string()]).await["created"], true);
    cluster.raft_admin(&["revocation", "apply", &first]).await.expect_success();
    cluster.raft_admin(&["snapshot", "save", &backup]).await.expect_success();

    // Concurrent updates of one file lose no serial.
    tokio::join!(revoke(&cluster, &second, &["4000"]), revoke(&cluster, &second, &["4001"]));
    let error = cluster.raft_admin(&["revocation", "apply", &second]).await.expect_failure();
    assert!(error.contains("list 2 cannot follow the cluster's list 1: it lacks 1 of"), "{error}");
    assert_eq!(certificate(&cluster, 101).await["revoked"], true);
    let restore =
        ["snapshot", "restore", &backup, "--dir", &dir, "--node", "1", "--plan", &plan, "--revocations", &second];
    let error = tools::run("raft-admin", &restore).await.expect_failure();

    let advice = error.split_once(": quarry ").unwrap().1.replace("FILE", &second).replace("ROOT.KEY", &root);
    tools::run("quarry", &advice.split_whitespace().collect::<Vec<_>>()).await.expect_success();
    tools::run("raft-admin", &restore).await.expect_success();
    let applied = cluster.raft_admin(&["revocation", "apply", &second]).await.expect_success();
    assert_eq!((&applied["certificates"], &applied["unknown"]), (&json!(1), &json!([4000, 4001])));
    let file = cluster.cluster_file();
    let apply = ["revocation", "apply", &second, "--cluster", file.to_str().unwrap(), "--timeout", "20s"];
    let text = tools::run("raft-admin", &apply).await.stdout;
    assert!(text.contains("1 certificate is revoked") && text.contains("4000 4001"), "{text}");
    assert_eq!(revoke(&cluster, &second, &["--after", "9"]).await["number"], 10);

    revoke(&cluster, &second, &["--name", "trainer"]).await;
    let error = cluster.raft_admin(&["revocation", "apply", &second]).await.expect_failure();
    assert!(error.contains("meta node 1 runs without TLS"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_of_conflicting_revocation_lists_is_accepted() {
    let cluster = TestCluster::start_small(2, 64 << 20).await;
    let root = Root::read(&cluster.dir().join("root.key")).unwrap();
    let config = Cluster::from_file(cluster.cluster_file()).unwrap();
    let trust = config.trust().unwrap();
    let apply = async |list: List| {
        let result = revocations::apply(&trust, &config.metas, &list.signed, TIMEOUT).await;
        result.is_ok().then_some(list)
    };
    let mut held = None;
    for round in 1..=8 {
        let [one, two, three] = [1, 2, 3]
            .map(|index| round * 1000 + index)
            .map(|number| List::after_number(held.as_ref(), number, &root, [CertificateSerial(number)]));
        let results: [_; 3] = tokio::join!(apply(one), apply(two), apply(three)).into();
        let mut accepted: Vec<List> = results.into_iter().flatten().collect();
        assert_eq!(accepted.len(), 1, "{accepted:?}");
        held = accepted.pop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_the_only_holder_removes_the_value() {
    let cluster = TestCluster::start_small(2, 64 << 20).await;
    let client = cluster.client().await;
    let (single, pairs) = (create_namespace(&client, 1, None).await.fresh(), create_namespace(&client, 2, None).await);
    let keys = ["{a}pinned", "{a}plain"];
    let mut pins = Vec::new();
    for namespace in [&single, &pairs] {
        for key in keys {
            namespace.put(key, "old").await.unwrap();
        }
        pins.push(namespace.pin(&[Key::new(keys[0]).unwrap()], Duration::from_secs(300)).await.unwrap());
    }
    let raw = cluster.raw().await;
    let holder = raw.copies(single.info().id, keys[0]).await[0].region.node;
    // Each slab may have another holder: rewrite until both values share one.
    soon("both values are on one node", async || {
        single.delete(keys[1]).await.unwrap();
        single.put(keys[1], "old").await.unwrap();
        (raw.copies(single.info().id, keys[1]).await[0].region.node == holder).then_some(())
    })
    .await;
    let list = path(&cluster, "revocations.toml");
    revoke(&cluster, &list, &[&certificate(&cluster, holder.0).await["serial"].to_string()]).await;
    cluster.raft_admin(&["revocation", "apply", &list]).await.expect_success();

    soon("the keys are not listed", async || single.list("", None, 10).await.unwrap().entries.is_empty().then_some(()))
        .await;
    for key in keys {
        assert!(single.get(key).await.unwrap().is_none());
        assert!(single.stat(key).await.unwrap().is_none());
        assert!(!single.exists(key).await.unwrap());
        single.put(key, "new").await.unwrap();
        assert_eq!(single.get(key).await.unwrap().unwrap().bytes, "new");
        assert_eq!(pairs.get(key).await.unwrap().unwrap().bytes, "old");
    }
    for pin in pins {
        pin.release().await.unwrap();
    }
    soon("only valid copies are counted", async || {
        let page = pairs.list("", None, 10).await.unwrap();
        page.entries.iter().map(|it| it.copies).eq([1, 1]).then_some(())
    })
    .await;
    client.close().await.unwrap();
}

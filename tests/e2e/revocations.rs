//! Certificate revocation and signing key rotation, from the commands to their effect on readers.

use quarry_local::Member;
use quarry_tests::{TestCluster, cluster::create_namespace, soon, tools};

/// Runs a tool, asserts success and returns its JSON output.
async fn tool(name: &str, args: &[&str]) -> serde_json::Value {
    tools::run(name, &[args, &["-o", "json"]].concat()).await.expect_success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_skip_copies_signed_by_a_revoked_node() {
    let cluster = TestCluster::start_small(2, 64 << 20).await;
    let client = cluster.client().await;
    let (pairs, single) = (create_namespace(&client, 2, None).await, create_namespace(&client, 1, None).await);
    for number in 0..8 {
        pairs.put(format!("key-{number}"), format!("value-{number}")).await.unwrap();
        pairs.get(format!("key-{number}")).await.unwrap().unwrap();
    }
    single.put("only", "here").await.unwrap();
    single.get("only").await.unwrap().unwrap();
    let raw = cluster.raw().await;
    let holder = raw.copies(single.info().id, "only").await[0].region.node;

    let (file, dir) = (cluster.cluster_file(), cluster.dir().to_owned());
    let file = file.to_str().unwrap();
    let serial = async || {
        let listed = cluster.raft_admin(&["certificate", "list"]).await.expect_success();
        let all = listed["certificates"].as_array().unwrap().clone();
        let own = all.into_iter().find(|it| it["node"] == holder.0 && it["role"] == "datanode").unwrap();
        (
            own["serial"].as_u64().unwrap(),
            own["revoked"].as_bool().unwrap(),
            listed["revocation_list"].as_u64().unwrap(),
        )
    };
    let (number, revoked, list) = serial().await;
    assert_eq!((revoked, list), (false, 0));
    let (root, path) = (dir.join("root.key"), dir.join("revocations.toml"));
    let (root, path) = (root.to_str().unwrap(), path.to_str().unwrap());
    let made = tool("quarry", &["keys", "revoke", "--root", root, "--list", path, &number.to_string()]).await;
    assert_eq!((&made["number"], &made["serials"]), (&1.into(), &serde_json::json!([number])));
    for _ in 0..2 {
        let report = tool("raft-admin", &["revocation", "apply", path, "--cluster", file, "--timeout", "20s"]).await;
        assert_eq!((&report["number"], &report["serials"]), (&1.into(), &1.into()));
        assert_eq!(report["silenced"], serde_json::json!([holder.0]), "it has no other certificate");
    }
    assert_eq!(serial().await, (number, true, 1));
    let health = cluster.raft_admin(&["health"]).await;
    let problems = health.json()["problems"].to_string();
    assert!(
        !health.succeeded() && problems.contains(&format!("data node {}", holder.0)) && problems.contains("revoked"),
        "{problems}"
    );

    // The first reply with the new list number invalidates the client's cached verifications.
    for number in 0..8 {
        let value = pairs.clone().fresh().get(format!("key-{number}")).await.unwrap().unwrap();
        assert_eq!(value.bytes, format!("value-{number}"));
    }
    soon("the value is gone", async || matches!(single.get("only").await, Ok(None)).then_some(())).await;
    // A later list includes the serials of the first.
    let made = tool("quarry", &["keys", "revoke", "--root", root, "--list", path, "4000"]).await;
    assert_eq!((&made["number"], &made["serials"]), (&2.into(), &serde_json::json!([number, 4000])));
    tool("raft-admin", &["revocation", "apply", path, "--cluster", file, "--timeout", "20s"]).await;
    soon("the second list holds", async || (serial().await == (number, true, 2)).then_some(())).await;

    // A new key returns the node to service. Copies signed with the old key stay unreadable.
    let (folder, id) = (cluster.member_dir(Member::Data(holder.0)), holder.0.to_string());
    let folder = folder.to_str().unwrap();
    let new_key = ["keys", "node", "--new-key", "--root", root, "--role", "datanode", "--id", &id, "--out", folder];
    tool("quarry", &new_key).await;
    let report = cluster.raft_admin(&["node", "rotate-key", &id, "--why", "a test"]).await.expect_success();
    assert_eq!((&report["resigned"], &report["older"]), (&0.into(), &serde_json::json!([])));
    let health = cluster.raft_admin(&["health"]).await.json();
    let problems = health["problems"].as_array().unwrap();
    assert!(problems.iter().all(|it| it.as_str().unwrap().starts_with("with 1 voter")), "{health}");
    single.put("only", "again").await.unwrap();
    pairs.put("both", "again").await.unwrap();
    assert_eq!(raw.copies(pairs.info().id, "both").await.len(), 2);
    client.close().await.unwrap();
}

/// A key rotation signs the node's attestations (`datanode/src/membership/re_sign.rs`) and region records again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_stay_readable_after_key_rotation_and_revocation() {
    let cluster = TestCluster::start_small(2, 64 << 20).await;
    let (writer, reader) = (cluster.client().await, cluster.client().await);
    let single = create_namespace(&writer, 1, None).await;
    let name = single.info().name.clone();
    for number in 0..32 {
        single.put(format!("key-{number}"), format!("value-{number}")).await.unwrap();
    }
    let blocks = reader.namespace(&name).await.unwrap().cached();
    let read_all = async || {
        for number in 0..32 {
            let value = blocks.get(format!("key-{number}")).await.unwrap().unwrap();
            assert_eq!(value.bytes, format!("value-{number}"));
        }
    };
    read_all().await;
    // Open grants could still commit attestations of the old key, so the command would wait for their expiry.
    writer.close().await.unwrap();

    let (file, dir) = (cluster.cluster_file(), cluster.dir().to_owned());
    let (root, path) = (dir.join("root.key"), dir.join("revocations.toml"));
    let (file, root, path) = (file.to_str().unwrap(), root.to_str().unwrap(), path.to_str().unwrap());
    let (mut old, mut resigned) = (Vec::new(), 0);
    for node in [101, 102] {
        let folder = cluster.member_dir(Member::Data(node));
        let (folder, node) = (folder.to_str().unwrap(), node.to_string());
        let id = ["--root", root, "--role", "datanode", "--id", &node, "--out", folder];
        let rotate = async || cluster.raft_admin(&["node", "rotate-key", &node, "--why", "a test"]).await;
        assert!(rotate().await.expect_failure().contains("has no new key"));
        let key_file = format!("{folder}/node.key");
        let earlier = std::fs::read(&key_file).unwrap();
        tool("quarry", &[&["keys", "node", "--new-key"], &id[..]].concat()).await;
        let report = rotate().await.expect_success();
        resigned += report["resigned"].as_u64().unwrap();
        let older = report["older"].as_array().unwrap();
        assert_eq!(older.len(), 1, "{report}");
        old.push(older[0].to_string());
        let again = rotate().await.expect_failure();
        assert!(again.contains("has no new key") && again.contains(&older[0].to_string()), "{again}");
        std::fs::write(&key_file, earlier).unwrap();
        assert!(rotate().await.expect_failure().contains("holds the earlier certificate"));
    }
    assert!(resigned > 0, "the values are held by one of them at least");
    let old: Vec<&str> = old.iter().map(String::as_str).collect();
    tool("quarry", &[&["keys", "revoke", "--root", root, "--list", path], &old[..]].concat()).await;
    tool("raft-admin", &["revocation", "apply", path, "--cluster", file, "--timeout", "20s"]).await;
    // The first reply with the new list number invalidates the client's cached verifications.
    blocks.clone().fresh().get("key-0").await.unwrap().unwrap();
    read_all().await;
    let after = cluster.client().await;
    let theirs = after.namespace(&name).await.unwrap().cached();
    theirs.put("after", "it").await.unwrap();
    assert_eq!(blocks.get("after").await.unwrap().unwrap().bytes, "it");
    for client in [reader, after] {
        client.close().await.unwrap();
    }
}

//! Observability: metrics, health endpoints and request ids in logs.

use quarry_admin::scrape::{Scrape, get};
use quarry_client::Options;
use quarry_tests::{
    Member, TestCluster,
    cluster::{SHARD, create_namespace, steady},
    eventually, soon, tools,
    wait::TIMEOUT,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Stdio,
    time::Duration,
};
use tokio::process::Command;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The admin address of every process.
async fn admin_ports(cluster: &TestCluster) -> BTreeMap<Member, String> {
    let mut ports = BTreeMap::new();
    for member in cluster.members() {
        ports.insert(member, cluster.admin_address(member).await);
    }
    ports
}

async fn scrape_all(ports: &BTreeMap<Member, String>) -> BTreeMap<Member, Scrape> {
    let mut all = BTreeMap::new();
    for (member, address) in ports {
        all.insert(*member, Scrape::of(address, REQUEST_TIMEOUT).await.unwrap());
    }
    all
}

#[tokio::test]
async fn every_process_exports_health_and_documented_metrics() {
    let cluster = TestCluster::start_configured(&[("cache.size", r#""64MiB""#)], steady).await;
    let ports = admin_ports(&cluster).await;
    assert_eq!(ports.len(), 5);
    for (member, address) in &ports {
        for path in ["/livez", "/readyz"] {
            eventually(TIMEOUT, &format!("{member}{path} is 200"), async || {
                (get(address, path, REQUEST_TIMEOUT).await.ok()?.status == 200).then_some(())
            })
            .await;
        }
        // A meta node is not ready for a moment after a leader missed its health check.
        let status = soon(format!("{member}/status says ready"), async || {
            let page = get(address, "/status", REQUEST_TIMEOUT).await.unwrap();
            let status: serde_json::Value = serde_json::from_str(&page.body).unwrap();
            (status["ready"] == true).then_some(status)
        })
        .await;
        assert_eq!(status["node"], member.node().0, "{status}");
        assert_eq!(get(address, "/nothing", REQUEST_TIMEOUT).await.unwrap().status, 404);
    }
    let before = scrape_all(&ports).await;
    // A repeated commit would be counted twice.
    let client =
        cluster.client_with(Options { timeout: TIMEOUT, attempt_timeout: TIMEOUT, ..Options::default() }).await;
    let blocks = create_namespace(&client, 2, None).await;
    for key in 0..8 {
        blocks.put(format!("key-{key}"), vec![7; 10_000]).await.unwrap();
        assert!(blocks.get(format!("key-{key}")).await.unwrap().is_some());
    }
    let leader = soon("the shard has a leader", async || cluster.leader(SHARD, TIMEOUT).await.ok()).await;
    let after = eventually(TIMEOUT, "the numbers of the leader show eight keys", async || {
        let now = scrape_all(&ports).await;
        let has_disks = now[&leader].names().into_iter().any(|name| name == "quarry_meta_disk_values");
        (now[&leader].sum("quarry_meta_keys", &[]) >= 8.0 && has_disks).then_some(now)
    })
    .await;
    let moved = |member: Member, name: &str, labels: &[(&str, &str)]| {
        after[&member].sum(name, labels) - before[&member].sum(name, labels)
    };
    assert_eq!(moved(leader, "quarry_meta_commits_total", &[("outcome", "committed")]), 8.0);
    assert!(moved(leader, "quarry_meta_grants_total", &[]) >= 1.0);
    assert!(moved(leader, "quarry_raft_proposals_total", &[("group", "1")]) >= 2.0);
    assert!(moved(leader, "quarry_raft_fsync_duration_seconds_count", &[]) >= 2.0);
    assert!(moved(leader, "quarry_raft_applied_index", &[("group", "1")]) >= 2.0);
    assert_eq!(after[&leader].sum("quarry_raft_is_leader", &[("group", "1")]), 1.0);
    assert_eq!(after[&leader].sum("quarry_meta_slots", &[("state", "committed")]), 16.0, "two copies of eight");
    let over_data = |name: &str, labels: &[(&str, &str)]| -> f64 {
        cluster.data_nodes().into_iter().map(|member| moved(member, name, labels)).sum()
    };
    assert_eq!(over_data("quarry_datanode_commit_entries_total", &[]), 8.0);
    assert_eq!(over_data("quarry_datanode_confirm_entries_total", &[("verdict", "confirmed")]), 16.0);
    assert!(over_data("quarry_datanode_lanes_open", &[]) >= 2.0);
    let called = [("method", "/quarry.v1.DataNode/Commit"), ("code", "ok")];
    assert!(over_data("quarry_rpc_requests_total", &called) >= 1.0);
    let catalogue = quarry_daemon::metrics::catalogue();
    for (member, scrape) in &after {
        for name in scrape.names() {
            assert!(catalogue.contains_key(name), "{member} shows {name}, which is not documented");
        }
    }
    // Every documented metric must be exported, except those of clients and gateways, and those whose event did not occur.
    let shown: BTreeSet<&str> = after.values().flat_map(Scrape::names).collect();
    let needs = ["quarry_raft_snapshot_bytes", "quarry_raft_snapshot_duration_seconds", "quarry_rpc_refusals_total"];
    let is_of_node = |name: &str| !name.starts_with("quarry_client_") && !name.starts_with("quarry_gateway_");
    for name in catalogue.keys().filter(|name| is_of_node(name) && !needs.contains(&name.as_str())) {
        assert!(shown.contains(name.as_str()), "{name} is documented but not exported");
    }
    client.close().await.unwrap();
}

#[tokio::test]
async fn request_id_appears_in_client_coordinator_and_leader_logs() {
    let cluster = TestCluster::start_with(|spec| {
        steady(spec);
        spec.environment.push(("QUARRY_LOG".to_owned(), "info,quarry_proto=debug".to_owned()));
        spec.environment.push(("QUARRY_LOG_FORMAT".to_owned(), "json".to_owned()));
    })
    .await;
    let (client, blocks) = cluster.namespace().await;
    let binary = quarry_local::built_binary().unwrap();
    let output = Command::new(binary)
        .args(["--log-format", "json", "put", "traced", "-n", &blocks.info().name, "--cluster"])
        .arg(cluster.cluster_file())
        .env("QUARRY_LOG", "quarry_client=debug")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let stderr = String::from_utf8(output.stderr).unwrap();
    let lines: Vec<serde_json::Value> = stderr.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let put = lines.iter().find(|line| line["span"]["call"] == "put").unwrap_or_else(|| panic!("{stderr}"));
    let id = put["span"]["request"].as_str().unwrap().to_owned();
    assert_eq!(id.len(), 16, "64 random bits: {id}");
    let leader = soon("the shard has a leader", async || cluster.leader(SHARD, TIMEOUT).await.ok()).await;
    // Whether `member` logged a call of `method` with the right request id, shard and node.
    let logged = |member: Member, method: &str| {
        let text = fs::read_to_string(cluster.log_file(member)).unwrap();
        let lines = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        lines.into_iter().any(|line| {
            line["span"]["request"] == id.as_str()
                && line["span"]["method"] == method
                && line["span"]["shard"] == SHARD
                && line["node"] == member.node().0
        })
    };
    eventually(TIMEOUT, "the leader logged grant and publish", async || {
        let both = ["/quarry.v1.Durability/GrantWith", "/quarry.v1.Control/Publish"];
        both.into_iter().all(|method| logged(leader, method)).then_some(())
    })
    .await;
    // The client repeats a slow commit at the other holder, so both may log it.
    soon("a coordinator logged the commit", async || {
        cluster.data_nodes().into_iter().find(|member| logged(*member, "/quarry.v1.DataNode/Commit"))
    })
    .await;
    client.close().await.unwrap();
}

#[tokio::test]
async fn top_shows_a_row_for_every_process_of_the_cluster() {
    let cluster = TestCluster::start_with(steady).await;
    let file = cluster.cluster_file();
    // The command waits only 2 s for a process.
    let table = soon("every process answers in time", async || {
        let output = tools::run("quarry", &["top", "--once", "-o", "json", "--cluster", file.to_str().unwrap()]).await;
        eprintln!("{output:?}");
        let table = output.json();
        let answers = |row: &&serde_json::Value| row["error"].is_null() && row["rpcs_per_second"].as_f64() > Some(0.0);
        let answering = table["processes"].as_array()?.iter().filter(answers).count();
        (output.succeeded() && answering == 5).then_some(table)
    })
    .await;
    let rows = table["processes"].as_array().unwrap();
    let nodes: Vec<u64> = rows.iter().filter_map(|row| row["node"].as_u64()).collect();
    assert_eq!(nodes, [1, 2, 3, 101, 102], "{table}");
    let leaders = rows.iter().flat_map(|row| row["leads"].as_array().unwrap());
    assert_eq!(leaders.count(), 2, "one leader of each group: {table}");
}

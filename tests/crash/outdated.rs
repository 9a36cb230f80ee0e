//! Outdated knowledge: a lagging meta node without a leader, and a client whose meta nodes have all been replaced.

use quarry_client::{Client, Cluster, Options};
use quarry_tests::{
    Member, Signal, TestCluster, calls,
    cluster::{DIRECTORY, create_namespace},
    soon,
    tools::run,
    wait::TIMEOUT,
};
use std::fs;

const WARNING: &str = "no confirmed leader";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_passes_off_a_lagging_nodes_state_as_current() {
    let mut cluster = TestCluster::start_with(|spec| spec.data_nodes = 1).await;
    let lists = ["member", "node", "orphan", "region", "certificate"];
    for list in lists {
        soon(format!("{list} list has no warning"), async || {
            let output = cluster.raft_admin(&[list, "list"]).await;
            (output.succeeded() && output.stderr.is_empty()).then_some(())
        })
        .await;
    }
    cluster.kill(Member::Meta(3), Signal::TERM).await.unwrap();
    let client = cluster.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    let name = create_namespace(&client, 1, None).await.info().name.clone();
    for meta in [Member::Meta(1), Member::Meta(2)] {
        cluster.kill(meta, Signal::KILL).await.unwrap();
    }
    cluster.restart(Member::Meta(3)).unwrap();

    for list in lists {
        soon(format!("{list} list warns"), async || {
            let output = cluster.raft_admin(&[list, "list", "--timeout", "1s"]).await;
            assert!(!output.succeeded() || output.stderr.contains(WARNING), "{output:?}");
            output.succeeded().then_some(())
        })
        .await;
    }
    let file = cluster.cluster_file().display().to_string();
    for command in [&["namespace", "list"][..], &["get", "--namespace", &name, "key"]] {
        let output = run("quarry", &[command, &["--cluster", &file, "--timeout", "1s"]].concat()).await;
        assert!(output.code == Some(6) && output.stdout.is_empty(), "{output:?}");
    }

    cluster.restart(Member::Meta(1)).unwrap();
    assert!(client.list_namespaces().await.unwrap().iter().any(|it| it.name == name));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_finds_the_new_meta_nodes_in_its_cluster_file() {
    let mut cluster = TestCluster::start_with(|spec| (spec.metas, spec.data_nodes) = (1, 1)).await;
    let (file, mut config) = (cluster.dir().join("client.toml"), Cluster::from_file(cluster.cluster_file()).unwrap());
    fs::write(&file, config.to_toml()).unwrap();
    let options = Options { timeout: TIMEOUT, ..Options::default() };
    let idle = Client::connect(Cluster::from_file(&file).unwrap(), options).await.unwrap();

    let (new, address) = cluster.add_meta().unwrap();
    let address = address.to_string();
    calls::register_trust([address.clone()], cluster.trust());
    soon("the new node listens", async || cluster.status(new).await.ok()).await;
    cluster.raft_admin(&["member", "add", "2", &address]).await.expect_success();
    cluster.raft_admin(&["member", "promote", "2"]).await.expect_success();
    cluster.raft_admin(&["member", "remove", "1"]).await.expect_success();
    cluster.kill(Member::Meta(1), Signal::KILL).await.unwrap();
    cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();

    config.metas = vec![address];
    fs::write(&file, config.to_toml()).unwrap();
    idle.list_namespaces().await.unwrap();
}

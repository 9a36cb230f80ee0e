//! Revoking TLS credentials as an operator does it. One cluster goes through all steps, up to a restore.

use quarry_client::{Client, Cluster, Namespace, Options};
use quarry_proto::{refusal::Refusal, v1, v1::control_client::ControlClient};
use quarry_tests::{
    Member, Signal, TestCluster, calls,
    cluster::{create_namespace, small},
    soon,
    tools::{self, CommandOutput},
    wait::TIMEOUT,
};
use quarry_trust::Trust;
use serde_json::{Value, json};
use std::fs;
use tokio::time::timeout;
use tonic::Streaming;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};

const META: Member = Member::Meta(1);
const FIRST: Member = Member::Data(101);
const SECOND: Member = Member::Data(102);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_credentials_lose_their_connections_and_stay_refused() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 2, 64 << 20);
        spec.plaintext = false;
    });
    let mut operator = Operator { cluster: cluster.await };
    operator.admin(&["snapshot", "save", &operator.path("old-backup")]).await.expect_success();
    Box::pin(operator.revoke_a_file_under_its_running_client()).await;
    Box::pin(operator.replace_the_credentials_of_a_node()).await;
    Box::pin(operator.revoke_a_name_while_a_node_is_down()).await;
    Box::pin(operator.lock_out_neither_the_caller_nor_a_member()).await;
    Box::pin(operator.restart_and_restore()).await;
    Box::pin(operator.restore_a_backup_that_lacks_the_revocations()).await;
    Box::pin(operator.restore_without_data_nodes()).await;
}

struct Operator {
    cluster: TestCluster,
}

impl Operator {
    async fn revoke_a_file_under_its_running_client(&self) {
        let issued = self.issue("leaked", "trainer").await;
        self.issue("kept", "trainer").await;
        let name = create_namespace(&self.cluster.client().await, 2, None).await.info().name.clone();
        let (leaked, kept) = (self.open("leaked", &name).await, self.open("kept", &name).await);
        leaked.put("key", "value").await.unwrap();
        for namespace in [&leaked, &kept] {
            namespace.get("key").await.unwrap().unwrap();
        }
        let mut streams = Vec::new();
        for member in self.cluster.members() {
            streams.push(self.watch("leaked", member).await);
        }
        let epochs = self.epochs().await;

        let list = self.revoke("list", &["--credentials", &self.path("leaked")]).await;
        assert_eq!(list["serials"], json!([issued["serial"]]));
        let applied = self.apply("list").await.expect_success();
        assert_eq!((&applied["credentials"], &applied["rotated"]), (&list["serials"], &json!([101, 102])));
        assert!(self.epochs().await.iter().zip(epochs).all(|(after, before)| *after > before));
        for mut stream in streams {
            // It may still hold the changes of health from before the revocation.
            let end = async { while let Ok(Some(_)) = stream.message().await {} };
            timeout(TIMEOUT, end).await.expect("the stream ends");
        }
        self.assert_refused("leaked", &self.cluster.members()).await;
        // The client has a descriptor and an armed slab, and neither helps it.
        let read = leaked.get("key").await.unwrap_err().to_string();
        assert!(read.contains("they are revoked"), "{read}");
        let written = leaked.put("other", "value").await.unwrap_err().to_string();
        assert!(written.contains("they are revoked"), "{written}");

        assert_eq!(kept.get("key").await.unwrap().unwrap().bytes, "value");
        kept.put("other", "value").await.unwrap();
    }

    async fn replace_the_credentials_of_a_node(&self) {
        let folder = self.cluster.member_dir(FIRST);
        fs::copy(folder.join("tls.pem"), self.path("old-node")).unwrap();
        let list = self.revoke("list", &["--credentials", &self.path("old-node")]).await;
        let refused = self.apply("list").await;
        assert!(refused.code == Some(4) && refused.stderr.contains("cut off data node 101"), "{refused:?}");

        let renewed =
            self.keys(&["node", "--role", "datanode", "--id", "101", "--out", folder.to_str().unwrap()]).await;
        assert_eq!(renewed["replaced"], list["credentials"][0]["serial"]);
        soon("the node loads its new credentials", async || {
            let status = calls::node_status(&self.cluster.address(FIRST)).await.ok()?.credentials?;
            status.serials.contains(&renewed["serial"].as_u64()?).then_some(())
        })
        .await;
        self.apply("list").await.expect_success();
        self.assert_refused("old-node", &self.cluster.members()).await;
        create_namespace(&self.cluster.client().await, 2, Some(2)).await.put("key", "value").await.unwrap();
    }

    async fn revoke_a_name_while_a_node_is_down(&mut self) {
        let printed = self.issue("gone", "trainer").await;
        self.cluster.kill(SECOND, Signal::KILL).await.unwrap();
        self.revoke("list", &["--name", printed["identity"].as_str().unwrap()]).await;
        let partly = self.admin(&["revocation", "apply", &self.path("list"), "--wait", "0s"]).await;
        assert!(partly.code == Some(6) && partly.stderr.contains("data node 102"), "{partly:?}");

        self.cluster.restart(SECOND).unwrap();
        self.cluster.wait_ready(TIMEOUT).await.unwrap();
        self.apply("list").await.expect_success();
        self.issue("later", "trainer").await;
        for file in ["gone", "kept", "later"] {
            self.assert_refused(file, &self.cluster.members()).await;
        }
    }

    async fn lock_out_neither_the_caller_nor_a_member(&self) {
        for (options, why) in
            [(["--credentials", &self.path("client.pem")], "of this command"), (["--node", "1"], "cut off meta node 1")]
        {
            fs::copy(self.path("list"), self.path("mistake")).unwrap();
            self.revoke("mistake", &options).await;
            let refused = self.apply("mistake").await;
            assert!(refused.code == Some(4) && refused.stderr.contains(why), "{refused:?}");
        }
        assert_eq!(self.admin(&["certificate", "list"]).await.expect_success()["revocation_list"], 3);
    }

    async fn restart_and_restore(&mut self) {
        self.admin(&["snapshot", "save", &self.path("new-backup")]).await.expect_success();
        let file = self.cluster.member_dir(FIRST).join("data/revoked");
        soon("the data node has saved three serials", async || (fs::read(&file).ok()?.len() == 36).then_some(())).await;
        for member in [META, FIRST] {
            self.cluster.kill(member, Signal::KILL).await.unwrap();
        }
        // The data node comes first, so no meta node can tell it.
        for member in [FIRST, META] {
            self.cluster.restart(member).unwrap();
            self.assert_refused("kept", &[member]).await;
        }
        self.restore("new-backup", &[]).await;
        self.assert_refused("kept", &[META]).await;
        self.cluster.wait_ready(TIMEOUT).await.unwrap();
    }

    /// Only the first data node has the last list, and only on its disk. That list also revokes a signing key.
    async fn restore_a_backup_that_lacks_the_revocations(&mut self) {
        self.issue("last", "last").await;
        let file = self.cluster.member_dir(FIRST).join("data/revocations");
        let saved = fs::read(&file).unwrap();
        self.cluster.kill(SECOND, Signal::KILL).await.unwrap();
        self.revoke("list", &["--name", "last", "4000"]).await;
        let partly = self.admin(&["revocation", "apply", &self.path("list"), "--wait", "0s"]).await;
        assert_eq!(partly.code, Some(6), "{partly:?}");
        soon("the data node has saved the list", async || (fs::read(&file).ok()? != saved).then_some(())).await;
        self.cluster.kill(FIRST, Signal::KILL).await.unwrap();

        self.restore("old-backup", &[]).await;
        self.assert_held("last").await;
        for member in [SECOND, FIRST] {
            self.cluster.restart(member).unwrap();
        }
        self.cluster.wait_ready(TIMEOUT).await.unwrap();
        self.assert_refused("kept", &self.cluster.members()).await;
        self.assert_refused("last", &[META]).await;
        assert_eq!(self.admin(&["certificate", "list"]).await.expect_success()["revocation_list"], 4);
        create_namespace(&self.cluster.client().await, 2, None).await.put("key", "value").await.unwrap();
    }

    async fn restore_without_data_nodes(&mut self) {
        for member in [FIRST, SECOND] {
            self.cluster.kill(member, Signal::KILL).await.unwrap();
        }
        self.restore("old-backup", &[]).await;
        // An empty folder knows no revocation, so it must not end the wait.
        fs::remove_dir_all(self.cluster.member_dir(FIRST).join("data")).unwrap();
        self.cluster.restart(FIRST).unwrap();
        let log = self.cluster.log_file(FIRST);
        let is_refused = || fs::read_to_string(&log).unwrap().contains("--data-nodes-lost").then_some(());
        soon("the empty node is refused", async || is_refused()).await;
        self.cluster.kill(FIRST, Signal::KILL).await.unwrap();
        self.assert_held("client.pem").await;
        // Any administrator may have been revoked.
        for command in [&["node", "forget", "102"], &["snapshot", "save", &self.path("copy")]] {
            let refused = self.admin(&[&command[..], &["--timeout", "1s"]].concat()).await.expect_failure();
            assert!(refused.contains("waits for a data node"), "{refused}");
        }

        self.restore("old-backup", &["--data-nodes-lost", "--generation", "9"]).await;
        let namespace = create_namespace(&self.cluster.client().await, 1, None).await;
        assert!(namespace.list("", None, 1).await.unwrap().entries.is_empty());
    }

    /// Asserts that the meta node's first reply to a listing is that it waits for a data node.
    async fn assert_held(&self, file: &str) {
        let (trust, address) = (self.trust(file), self.cluster.address(META));
        let connection = soon("the meta node listens", async || calls::connect_as(&trust, &address).await.ok()).await;
        let reply = calls::reply(ControlClient::new(connection).list(v1::ListRequest::default())).await;
        let refusal = calls::refusal(reply);
        assert!(matches!(&refusal, Refusal::NotReady(it) if it.why.contains("waits for a data node")), "{refusal}");
    }

    async fn restore(&mut self, backup: &str, more: &[&str]) {
        self.cluster.kill(META, Signal::KILL).await.unwrap();
        let dir = self.path("meta-1/data");
        fs::remove_dir_all(&dir).unwrap();
        let (backup, plan) = (self.path(backup), self.path("bootstrap.toml"));
        let options = ["--dir", &dir, "--node", "1", "--plan", &plan, "-o", "json"];
        tools::run("raft-admin", &[&["snapshot", "restore", &backup], &options[..], more].concat())
            .await
            .expect_success();
        self.cluster.restart(META).unwrap();
    }

    /// Asserts that the first reply of each member is a refusal.
    async fn assert_refused(&self, file: &str, members: &[Member]) {
        let trust = self.trust(file);
        for member in members {
            let why = soon(format!("{member} listens"), async || {
                match calls::channel_as(&trust, &self.cluster.address(*member)).await {
                    Ok(_) => panic!("{member} accepts {file}"),
                    Err(calls::CallFailure::Refused(Refusal::Untrusted(v1::Untrusted { why }))) => Some(why),
                    Err(_) => None,
                }
            });
            let why = why.await;
            assert!(why.contains("they are revoked") && why.contains(file), "{why}");
        }
    }

    /// Opens a stream on which neither side has anything to send.
    async fn watch(&self, file: &str, member: Member) -> Streaming<HealthCheckResponse> {
        let channel = calls::channel_as(&self.trust(file), &self.cluster.address(member)).await.unwrap();
        let mut stream = HealthClient::new(channel).watch(HealthCheckRequest::default()).await.unwrap().into_inner();
        stream.message().await.unwrap().unwrap();
        stream
    }

    async fn epochs(&self) -> Vec<u64> {
        let listed = self.admin(&["region", "list"]).await.expect_success();
        listed["regions"].as_array().unwrap().iter().map(|it| it["epoch"].as_u64().unwrap()).collect()
    }

    async fn open(&self, file: &str, namespace: &str) -> Namespace {
        let client = Client::connect(self.named(file), Options { timeout: TIMEOUT, ..Options::default() }).await;
        client.unwrap().namespace(namespace).await.unwrap()
    }

    async fn issue(&self, file: &str, name: &str) -> Value {
        self.keys(&["client", "--role", "writer", "--name", name, "--out", &self.path(file)]).await
    }

    async fn revoke(&self, list: &str, options: &[&str]) -> Value {
        self.keys(&[&["revoke", "--list", &self.path(list)], options].concat()).await
    }

    async fn keys(&self, args: &[&str]) -> Value {
        let common = ["--root", &self.path("root.key"), "-o", "json"];
        tools::run("quarry", &[&["keys"], args, &common].concat()).await.expect_success()
    }

    async fn apply(&self, list: &str) -> CommandOutput {
        self.admin(&["revocation", "apply", &self.path(list), "--wait", "30s"]).await
    }

    async fn admin(&self, args: &[&str]) -> CommandOutput {
        self.cluster.raft_admin(args).await
    }

    fn trust(&self, file: &str) -> Trust {
        self.named(file).trust().unwrap()
    }

    fn named(&self, file: &str) -> Cluster {
        Cluster::from_file(self.cluster.cluster_file()).unwrap().with_credentials(self.path(file))
    }

    fn path(&self, name: &str) -> String {
        self.cluster.dir().join(name).to_str().unwrap().to_owned()
    }
}

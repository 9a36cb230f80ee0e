//! A daemon whose standard error is a pipe that is not read.

use quarry_local::built_binary;
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{create_namespace, fresh_name},
    soon,
    wait::TIMEOUT,
};
use std::{
    io::{BufRead as _, BufReader, PipeReader, PipeWriter, Write as _, pipe},
    process::Stdio,
    time::Duration,
};
use tokio::{
    process::{Child, Command},
    task::spawn_blocking,
    time::timeout,
};

const META: Member = Member::Meta(1);

/// A pipe that takes no further byte.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while writer.write(b"\n").is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    (reader, writer)
}

fn start_meta(cluster: &TestCluster, log: PipeWriter, filter: &str) -> Child {
    let mut command = Command::new(built_binary().unwrap());
    command.arg("meta").arg("--config").arg(cluster.member_dir(META).join("config.toml")).env("QUARRY_LOG", filter);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).kill_on_drop(true).spawn().unwrap()
}

/// Reads `log` up to the first line that contains `text`.
async fn line_with(log: PipeReader, text: &'static str) -> String {
    let find = move || BufReader::new(log).lines().map_while(Result::ok).find(|line| line.contains(text));
    timeout(TIMEOUT, spawn_blocking(find)).await.expect(text).unwrap().expect(text)
}

#[tokio::test]
async fn a_log_that_is_not_read_costs_lines_and_no_puts() {
    let mut cluster = TestCluster::start_small(1, 16 << 20).await;
    let client = cluster.patient_client().await;
    let values = create_namespace(&client, 1, None).await;
    cluster.kill(META, Signal::TERM).await.unwrap();
    let (reader, writer) = full_pipe();
    let _meta = start_meta(&cluster, writer, "trace");
    soon("lines are dropped", async || {
        values.put(fresh_name("key"), "value").await.unwrap();
        let admin = cluster.status(META).await.ok()?.admin_address;
        let metrics = quarry_admin::scrape::get(&admin, "/metrics", TIMEOUT).await.unwrap().body;
        let dropped = metrics.lines().find_map(|line| line.strip_prefix("quarry_log_lines_dropped_total ")).unwrap();
        (dropped != "0").then_some(())
    })
    .await;
    values.put("last", "value").await.unwrap();
    assert!(line_with(reader, "log lines were dropped").await.contains(" lines="));
}

#[tokio::test]
async fn a_fatal_error_waits_for_the_log_but_not_forever() {
    let cluster = TestCluster::start_small(1, 16 << 20).await;
    // The running node has the ports and the folder.
    let [(read, log), (_unread, stuck)] = [full_pipe(), full_pipe()];
    let mut nodes = [log, stuck].map(|log| start_meta(&cluster, log, "info"));
    assert!(timeout(Duration::from_secs(1), nodes[0].wait()).await.is_err(), "it has ended without its message");
    line_with(read, "quarry: ").await;
    for node in &mut nodes {
        assert_eq!(timeout(TIMEOUT, node.wait()).await.expect("the node ends").unwrap().code(), Some(1));
    }
}

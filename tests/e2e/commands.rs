//! Output and exit codes of the `quarry` command.

use quarry_tests::{cluster::fresh_name, seed::pattern, shared};
use std::{path::Path, process::Stdio};
use tokio::{io::AsyncWriteExt as _, process::Command};

const OK: i32 = 0;
const USAGE: i32 = 2;
const NOT_FOUND: i32 = 3;
const EXISTS: i32 = 4;
const UNAVAILABLE: i32 = 6;

struct CommandOutput {
    code: i32,
    out: Vec<u8>,
    err: String,
}

async fn quarry(cluster: Option<&Path>, arguments: &[&str], input: &[u8]) -> CommandOutput {
    let mut command = Command::new(quarry_local::built_binary().unwrap());
    command.args(arguments).env_remove("QUARRY_CLUSTER").kill_on_drop(true);
    if let Some(file) = cluster {
        command.env("QUARRY_CLUSTER", file);
    }
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("quarry can be run");
    let mut stdin = child.stdin.take().unwrap();
    // A command that reads no input may have closed it.
    let _ = stdin.write_all(input).await;
    drop(stdin);
    let output = child.wait_with_output().await.unwrap();
    let code = output.status.code().expect("it was not killed");
    CommandOutput { code, out: output.stdout, err: String::from_utf8_lossy(&output.stderr).into_owned() }
}

#[tokio::test]
async fn value_commands_round_trip_and_set_exit_codes() {
    let cluster = shared().await;
    let file = cluster.cluster_file();
    let folder = tempfile::tempdir().unwrap();
    let run = async |arguments: &[&str], input: &[u8]| quarry(Some(&file), arguments, input).await;
    let name = fresh_name("command");
    let expect = |output: &CommandOutput, code: i32| assert_eq!(output.code, code, "{}", output.err);

    expect(&run(&["namespace", "create", &name, "--copies", "2"], b"").await, OK);
    expect(&run(&["namespace", "create", &name, "--copies", "2"], b"").await, EXISTS);
    let listed = run(&["namespace", "list"], b"").await;
    expect(&listed, OK);
    assert!(String::from_utf8_lossy(&listed.out).contains(&name));

    let bytes = pattern(1, 300_000);
    let value = folder.path().join("value");
    std::fs::write(&value, &bytes).unwrap();
    let value = value.to_str().unwrap();
    expect(&run(&["put", "--namespace", &name, "from-file", value], b"").await, OK);
    expect(&run(&["put", "--namespace", &name, "from-input", "-"], b"hello\n").await, OK);
    let again = run(&["put", "--namespace", &name, "from-input", "-"], b"again\n").await;
    expect(&again, EXISTS);
    assert!(!again.err.is_empty(), "the error is printed");

    let got = run(&["get", "--namespace", &name, "from-input"], b"").await;
    expect(&got, OK);
    assert_eq!(got.out, b"hello\n");
    let copy = folder.path().join("copy");
    expect(&run(&["get", "--namespace", &name, "from-file", "-O", copy.to_str().unwrap()], b"").await, OK);
    assert!(std::fs::read(&copy).unwrap() == bytes);

    expect(&run(&["rm", "--namespace", &name, "from-input"], b"").await, OK);
    expect(&run(&["get", "--namespace", &name, "from-input"], b"").await, NOT_FOUND);
    expect(&run(&["rm", "--namespace", &name, "from-input"], b"").await, NOT_FOUND);
    expect(&run(&["get", "--namespace", &fresh_name("none"), "key"], b"").await, NOT_FOUND);
}

#[tokio::test]
async fn usage_errors_and_unreachable_clusters_have_distinct_exit_codes() {
    for arguments in [&["put"][..], &["no-such-command"], &["get", "--no-such-flag", "key"], &["namespace", "create"]] {
        let output = quarry(None, arguments, b"").await;
        assert_eq!(output.code, USAGE, "{arguments:?}: {}", output.err);
    }
    // The cluster file is valid, but no process runs.
    let folder = tempfile::tempdir().unwrap();
    let spec = quarry_tests::cluster::spec();
    let local = quarry_local::LocalCluster::create(&folder.path().join("down"), spec).unwrap();
    let output = quarry(Some(&local.cluster_file()), &["get", "--namespace", "blocks", "key"], b"").await;
    assert_eq!(output.code, UNAVAILABLE, "{}", output.err);
}

#[tokio::test]
async fn unknown_configuration_key_is_reported_and_prevents_the_start() {
    let cluster = shared().await;
    let folder = tempfile::tempdir().unwrap();
    for (member, command) in [(cluster.metas()[0], "meta"), (cluster.data_nodes()[0], "datanode")] {
        let good = cluster.member_dir(member).join("config.toml");
        let checked = quarry(None, &[command, "--config", good.to_str().unwrap(), "--check-config"], b"").await;
        assert_eq!(checked.code, OK, "{}", checked.err);
        let text = std::fs::read_to_string(&good).unwrap().replace("[membership]", "[membership]\nnode_silense_ms = 1");
        let bad = folder.path().join(format!("{command}.toml"));
        std::fs::write(&bad, text).unwrap();
        let output = quarry(None, &[command, "--config", bad.to_str().unwrap()], b"").await;
        assert_ne!(output.code, OK);
        assert!(output.err.contains("node_silense_ms"), "{}", output.err);
    }
}

#[tokio::test]
async fn the_binary_is_the_one_that_was_built_with_these_tests() {
    let output = quarry(None, &["--build-id"], b"").await;
    assert_eq!((output.code, String::from_utf8_lossy(&output.out).trim()), (OK, quarry_build_id::BUILD_ID));
}

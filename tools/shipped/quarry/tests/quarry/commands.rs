//! `up`, the client commands, and the daemons' `--check-config`.

use crate::{Up, code, eventually, quarry, runs, signal, text};
use quarry_build_id::BUILD_ID;
use rustix::process::Signal;
use std::{
    fs,
    io::{Read as _, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    process::{Child, Output, Stdio},
};

fn on(cluster: &Path, line: &str) -> Output {
    quarry().env("QUARRY_CLUSTER", cluster).env("QUARRY_NAMESPACE", "kv").args(line.split(' ')).output().unwrap()
}

fn put(cluster: &Path, line: &str, bytes: &[u8]) -> Output {
    let mut command = quarry();
    command.env("QUARRY_CLUSTER", cluster).env("QUARRY_NAMESPACE", "kv").args(line.split(' '));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(bytes).unwrap();
    child.wait_with_output().unwrap()
}

fn get(cluster: &Path, key: &str) -> Child {
    let mut command = quarry();
    command.env("QUARRY_CLUSTER", cluster).env("QUARRY_NAMESPACE", "kv").args(["get", key]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[tokio::test]
async fn up_takes_durable_values_into_a_folder_in_memory_only_if_allowed() {
    for options in [&[][..], &["--allow-volatile"]] {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut up = Up::with_options(dir.path(), options);
        let cluster = up.ready().await;
        assert_eq!(code(&on(&cluster, "namespace create kv --class durable --copies 1")), 0);
        let stored = put(&cluster, "put greeting", b"hello");
        assert_eq!(text(&stored.stderr).contains("allow_volatile"), options.is_empty(), "{stored:?}");
        assert_eq!(stored.status.success(), !options.is_empty());
    }
}

#[tokio::test]
async fn up_serves_values_stops_gracefully_and_reopens_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut up = Up::start(dir.path());
    let cluster = up.ready().await;
    let exit = |line: &str| code(&on(&cluster, line));

    assert_eq!(exit("get greeting"), 3, "there is no such namespace");
    assert_eq!(exit("namespace create kv --copies 1"), 0);
    assert_eq!(exit("namespace create kv --copies 1"), 4, "it exists already");
    let listed: serde_json::Value = serde_json::from_slice(&on(&cluster, "namespace list -o json").stdout).unwrap();
    assert_eq!((&listed[0]["name"], &listed[0]["copies"]), (&"kv".into(), &1.into()));

    let written = put(&cluster, "put greeting -o json", b"hello");
    assert_eq!(code(&written), 0, "{}", text(&written.stderr));
    let written: serde_json::Value = serde_json::from_slice(&written.stdout).unwrap();
    assert_eq!((&written["key"], &written["bytes"]), (&"greeting".into(), &5.into()));
    assert_eq!(code(&put(&cluster, "put greeting", b"other")), 4, "it exists already");
    assert_eq!(on(&cluster, "get greeting").stdout, b"hello");
    assert_eq!(code(&put(&cluster, "put greeting --replace", b"good bye")), 0);
    let file = dir.path().join("value");
    assert_eq!(exit(&format!("get greeting -O {}", file.display())), 0);
    assert_eq!(fs::read(&file).unwrap(), b"good bye");
    assert_eq!(exit(&format!("put copy {}", file.display())), 0);
    assert_eq!(code(&put(&cluster, "put large", &[7; 900 << 10])), 0);
    let mut reader = get(&cluster, "large");
    reader.stdout.take().unwrap().read_exact(&mut [0; 5]).unwrap();
    let ended = reader.wait_with_output().unwrap();
    assert_eq!((code(&ended), text(&ended.stderr)), (0, String::new()), "a closed pipe is not an error");

    let removed = on(&cluster, "rm greeting nothing copy -o json");
    assert_eq!(code(&removed), 3, "one of the keys is not there");
    let rows: Vec<serde_json::Value> =
        text(&removed.stdout).lines().map(|row| serde_json::from_str(row).unwrap()).collect();
    assert!(rows[0]["deleted"].is_string() && rows[2]["deleted"].is_string(), "{rows:?}");
    assert_eq!(rows[1]["error"]["code"], "not_found");
    assert_eq!(exit("get greeting"), 3);

    let pids = up.pids();
    up.signal(Signal::TERM);
    let status = eventually("quarry up to end", || up.child.try_wait().unwrap()).await;
    assert!(status.success(), "{status}: {}", fs::read_to_string(dir.path().join("up.log")).unwrap());
    assert!(!pids.iter().any(|pid| runs(*pid)));
    assert!(!up.ready.exists());
    for (member, message) in [("meta-1", "drains"), ("data-101", "finishes its calls")] {
        let log = fs::read_to_string(up.dir.join(member).join("log")).unwrap();
        assert!(log.contains(message), "{member} did not shut down gracefully:\n{log}");
    }

    // Move the folder, with one configuration naming the cluster file by absolute path as version 0.1.0 did.
    let config = up.dir.join("data-101/config.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(config, text.replace("\"../cluster.toml\"", &format!("{cluster:?}"))).unwrap();
    let elsewhere = dir.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::rename(&up.dir, elsewhere.join("cluster")).unwrap();
    let origin = elsewhere.join("cluster/origin");
    let mode = || fs::metadata(&origin).unwrap().mode() & 0o777;
    assert_eq!(mode(), 0o700);
    // Earlier releases left the origin open to all users.
    fs::set_permissions(&origin, fs::Permissions::from_mode(0o755)).unwrap();
    let shrunk = quarry().args(["up", "--region", "8MiB", "--dir"]).arg(elsewhere.join("cluster")).output().unwrap();
    assert!(code(&shrunk) == 2 && self::text(&shrunk.stderr).contains("cannot shrink"), "{shrunk:?}");

    let mut up = Up::with_region(&elsewhere, "64MiB");
    let cluster = up.ready().await;
    assert_eq!(mode(), 0o700);
    assert_eq!(code(&put(&cluster, "put larger", &[7; 2 << 20])), 0, "the first region has no room for this value");
    assert!(cluster.starts_with(fs::canonicalize(&elsewhere).unwrap()), "{cluster:?}");
    assert_eq!(code(&on(&cluster, "namespace create kv --copies 1")), 4, "namespaces outlive a restart");
    assert_eq!(code(&put(&cluster, "put greeting", b"hello again")), 0);

    // Log rotation sends SIGHUP to the nodes, a closed terminal to `quarry up`.
    let pids = up.pids();
    pids.iter().for_each(|pid| signal(*pid, Signal::HUP));
    for member in ["meta-1", "data-101"] {
        let log = up.dir.join(member).join("log");
        let noted = || fs::read_to_string(&log).unwrap().contains("SIGHUP").then_some(());
        eventually(&format!("{member} to note the SIGHUP"), noted).await;
    }
    assert!(pids.iter().all(|pid| runs(*pid)));
    assert_eq!(on(&cluster, "get greeting").stdout, b"hello again");
    let stops =
        |member: &str| fs::read_to_string(up.dir.join(member).join("log")).unwrap().matches(" stopped node=").count();
    let before = ["meta-1", "data-101"].map(stops);
    up.signal(Signal::HUP);
    let status = eventually("quarry up to end", || up.child.try_wait().unwrap()).await;
    assert!(status.success() && !up.ready.exists(), "{status}");
    assert_eq!(["meta-1", "data-101"].map(stops), before.map(|count| count + 1), "the nodes shut down gracefully");
}

#[tokio::test]
async fn killing_up_kills_its_processes() {
    let dir = tempfile::tempdir().unwrap();
    let mut up = Up::start(dir.path());
    up.ready().await;
    let pids = up.pids();
    assert!(pids.iter().all(|pid| runs(*pid)));
    up.signal(Signal::KILL);
    eventually("the processes to end", || (!pids.iter().any(|pid| runs(*pid))).then_some(())).await;
}

#[test]
fn a_command_without_an_answering_cluster_ends_as_unavailable() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.toml");
    let root = quarry_keys::identity::Root::generate().unwrap();
    let unreachable = vec!["127.0.0.1:1".to_owned()];
    let cluster = quarry_client::Cluster::new(root.cluster, root.public(), unreachable).unwrap().without_tls();
    fs::write(&file, cluster.to_toml()).unwrap();
    let output = on(&file, "get greeting --timeout 300ms");
    assert_eq!(code(&output), 6, "{}", text(&output.stderr));
    assert_eq!(code(&on(&dir.path().join("none"), "get greeting")), 3);
    assert_eq!(code(&on(&file, "get")), 2);
}

#[test]
fn a_file_larger_than_any_value_is_refused_before_it_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("large");
    fs::File::create(&file).unwrap().set_len(1 << 40).unwrap();
    // The cluster file is missing, so the error must come before any connection.
    let refused = |output: &Output, found: &str| {
        let stderr = text(&output.stderr);
        assert_eq!(code(output), 1, "{stderr}");
        assert!(stderr.contains("at most 67108736 bytes") && stderr.contains(found), "{stderr}");
    };
    let none = dir.path().join("none");
    refused(&on(&none, &format!("put key {}", file.display())), "1099511627776");
    refused(&on(&none, "put key /dev/zero"), "/dev/zero has more");
    let mut command = quarry();
    command.env("QUARRY_CLUSTER", &none).env("QUARRY_NAMESPACE", "kv").args(["put", "key", "-"]);
    refused(&command.stdin(fs::File::open("/dev/zero").unwrap()).output().unwrap(), "has more");
}

#[test]
fn check_config_accepts_what_up_wrote_and_names_an_unknown_key() {
    let dir = tempfile::tempdir().unwrap();
    let spec = quarry_local::LocalSpec::new(env!("CARGO_BIN_EXE_quarry").into());
    let cluster = quarry_local::LocalCluster::create(&dir.path().join("cluster"), spec).unwrap();
    let check = |daemon: &str, config: &Path| {
        let output = quarry().arg(daemon).arg("--config").arg(config).arg("--check-config").output().unwrap();
        (code(&output), text(&output.stderr))
    };
    for (daemon, member) in [("meta", cluster.metas()[0]), ("datanode", cluster.data_nodes()[0])] {
        let config = cluster.member_dir(member).join("config.toml");
        assert_eq!(check(daemon, &config), (0, String::new()));
        let other = if daemon == "meta" { "datanode" } else { "meta" };
        assert_eq!(check(other, &config).0, 1, "a {daemon} is no {other}");
        if daemon == "datanode" {
            for (setting, variable, cause) in [
                ("fabric.provider=nonesuch", "", "nonesuch"),
                ("fabric.congestion_control=no-such-algorithm", "", "use one of: reno"),
                ("fabric.lanes_max=9", "no-such-algorithm", "QUARRY_CONGESTION_CONTROL: the TCP congestion control"),
            ] {
                let mut command = quarry();
                command.args(["datanode", "--check-config", "--set", setting, "--config"]).arg(&config);
                let output = command.env("QUARRY_CONGESTION_CONTROL", variable).output().unwrap();
                assert_eq!(code(&output), 1);
                assert!(text(&output.stderr).contains(cause), "{}", text(&output.stderr));
            }
        }
        fs::write(&config, fs::read_to_string(&config).unwrap() + "\n[nodes]\nid = 1\n").unwrap();
        let (code, stderr) = check(daemon, &config);
        assert_eq!(code, 1);
        assert!(stderr.contains("unknown key nodes"), "{stderr}");
    }
}

#[test]
fn the_binary_prints_the_build_id_of_the_library() {
    let output = quarry().arg("--build-id").output().unwrap();
    assert_eq!(text(&output.stdout).trim(), BUILD_ID);
    let output = quarry().arg("--version").output().unwrap();
    assert!(text(&output.stdout).contains(BUILD_ID));
}

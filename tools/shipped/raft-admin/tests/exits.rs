//! Exit codes and errors, with and without JSON: the same as those of `quarry`.
#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use quarry_admin::{BootstrapPlan, PlannedMeta};
use quarry_encryption::{DataKey, MasterKey};
use quarry_meta::backup::{BackupWriter, Origin, PartHead};
use quarry_meta_state::{
    Directory, Shard,
    directory::{self, DirectoryCommand},
    shard::Settings,
};
use quarry_wire::{
    certificate::Role,
    ids::{CertificateSerial, ClusterUuid, Generation, NodeId, ShardId},
    units::LogTime,
};
use std::{
    fs,
    os::unix::{
        fs::{PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::Path,
    process::{Command, Output, Stdio},
};

fn run(cluster: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-admin"));
    command.env("QUARRY_CLUSTER", cluster).args(line.split(' ')).stdin(Stdio::null());
    command.output().unwrap()
}

fn expect(cluster: &Path, line: &str, code: i32, name: &str) -> serde_json::Value {
    let plain = run(cluster, line);
    assert_eq!(plain.status.code(), Some(code), "{line}: {}", String::from_utf8_lossy(&plain.stderr));
    let output = run(cluster, &format!("{line} -o json"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{line}: {stderr}");
    let error: serde_json::Value = serde_json::from_str(stderr.trim()).unwrap_or_else(|_| panic!("no JSON: {stderr}"));
    assert_eq!((&error["error"]["code"], &error["error"]["exit_code"]), (&name.into(), &code.into()), "{stderr}");
    error
}

#[test]
fn exit_codes_distinguish_usage_missing_files_and_unreachable_clusters() {
    let dir = tempfile::tempdir().unwrap();
    let none = dir.path().join("none");
    let root = quarry_keys::identity::Root::generate().unwrap();
    let cluster =
        quarry_client::Cluster::new(root.cluster, root.public(), vec!["127.0.0.1:1".to_owned()]).unwrap().without_tls();
    let silent = dir.path().join("cluster.toml");
    fs::write(&silent, cluster.to_toml()).unwrap();
    for line in ["status", "health"] {
        expect(&none, &format!("{line} --no-such-flag"), 2, "usage");
        let error = expect(&none, line, 3, "not_found");
        assert!(error["error"]["hint"].as_str().unwrap().contains("QUARRY_CLUSTER"), "{error}");
    }
    expect(&silent, "bootstrap", 2, "usage");
    expect(&silent, "bootstrap --plan /no/such/plan", 2, "usage");
    expect(&silent, "bootstrap --plan /no/such/plan --no-tls", 3, "not_found");
    for line in [
        "snapshot status /no/such/file",
        "revocation apply /no/such/file",
        "log dump --dir /no/such/folder",
        "recover --offline --look --dir /no/such/folder --keep-node 1",
        "check perf --disk-only --dir /no/such/folder",
        "member add 4 h:1 --certificate /no/such/file",
    ] {
        expect(&silent, line, 3, "not_found");
    }
    fs::write(dir.path().join("backup"), "something else").unwrap();
    let backup = dir.path().join("backup").display().to_string();
    expect(&silent, &format!("snapshot save {backup}"), 4, "conflict");
    expect(&silent, &format!("snapshot status {backup}"), 1, "error");
    for line in ["add 0 127.0.0.1:1", "promote 0", "remove 0", "replace 1 0 127.0.0.1:1"] {
        let error = expect(&silent, &format!("member {line}"), 2, "usage");
        assert!(error["error"]["message"].as_str().unwrap().contains("0 is not in 1.."), "{error}");
    }
    let error = expect(&silent, "status", 6, "unavailable");
    assert!(error["error"]["message"].as_str().unwrap().contains("127.0.0.1:1"), "{error}");
    // An unhealthy cluster is regular output of `health`, not an error.
    let health = run(&silent, "health -o json");
    assert_eq!(health.status.code(), Some(6));
    let report: serde_json::Value = serde_json::from_slice(&health.stdout).unwrap();
    assert!(report["state"] == "unavailable" && !report["problems"].as_array().unwrap().is_empty(), "{report}");
}

/// Writes the backup of an empty cluster, and a plan with one node.
fn backup_and_plan(dir: &Path, master: Option<&MasterKey>) -> ClusterUuid {
    let root = quarry_keys::identity::Root::generate().unwrap();
    let (mut directory, shard) = (Directory::new(), Shard::new(ShardId(1), Settings::new(Generation(1), 1)));
    let cluster = directory::Cluster { uuid: root.cluster, generation: Generation(1), shards: 1, root: root.public() };
    directory.apply(LogTime(0), DirectoryCommand::InitCluster(cluster));
    let mut writer = BackupWriter::create(&dir.join("backup")).unwrap();
    if let Some(master) = master {
        let key = DataKey::generate();
        let wrapped = master.wrap(&key);
        writer.encrypt(key, &wrapped).unwrap();
    }
    for (group, state, feed) in
        [(1, shard.encode(), shard.feed_position()), (0, directory.encode(), directory.feed_position())]
    {
        writer.begin(PartHead { group, term: 1, applied: 1, log_time_ms: 0, feed });
        writer.write(&state).unwrap();
        writer.end().unwrap();
    }
    let (cluster, public, build) = (root.cluster.to_string(), root.public().to_string(), String::new());
    writer.finish(Origin { cluster, root: public, generation: 1, shards: 1, build }).unwrap();
    let certificate = root.certify(CertificateSerial(1), NodeId(1), Role::Meta).unwrap().certificate;
    let metas = vec![PlannedMeta { node: 1, address: "secret-host:1".to_owned(), certificate }];
    BootstrapPlan { cluster: root.cluster, root: root.public(), shards: 1, metas }.write(&dir.join("plan")).unwrap();
    root.cluster
}

#[test]
fn offline_commands_need_the_master_key_of_an_encrypted_backup_or_folder() {
    let (master, later) = (MasterKey::generate(), MasterKey::generate());
    let needed = master.id().to_string();
    for is_encrypted in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let cluster = backup_and_plan(dir.path(), is_encrypted.then_some(&master));
        for (name, keys) in [("later", vec![&later]), ("both", vec![&later, &master])] {
            let lines: Vec<String> = keys.iter().map(|key| key.to_hex().to_string()).collect();
            fs::write(dir.path().join(name), lines.join("\n")).unwrap();
            fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o600)).unwrap();
        }
        let check = |line: &str, code: i32, text: &str| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_raft-admin"));
            let output = command.current_dir(&dir).args(line.split(' ')).stdin(Stdio::null()).output().unwrap();
            let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(output.status.code() == Some(code) && printed.contains(text), "{line}: {printed}");
        };
        let reveals = |name: &str| {
            Command::new("grep").args(["-rqa", "secret-host"]).arg(dir.path().join(name)).status().unwrap().success()
        };
        let restore = "snapshot restore backup --plan plan --node 1 --dir";
        if is_encrypted {
            check("snapshot status backup", 0, &format!("encrypted under master key {needed}"));
            check(&format!("{restore} node"), 1, &format!("needs master key {needed}: pass --master-key-file"));
            check(&format!("{restore} node --master-key-file later"), 1, &format!("master key {needed} is needed"));
            assert!(!dir.path().join("node").exists());
            check(&format!("{restore} plain --master-key-file both --plain-folder"), 0, "generation 2");
            assert!(reveals("plain"));
            check("log dump --dir plain", 0, "only in the snapshot");
        }
        check(&format!("{restore} node --master-key-file both"), 0, "generation 2");
        let recover = format!("recover --offline --dir node --keep-node 1 --confirm {cluster}");
        for (line, text) in [(&*recover, "generation 3"), ("log dump --dir node/raft.generation-2", "in the snapshot")]
        {
            check(line, 1, &format!("needs master key {}", later.id()));
            check(&format!("{line} --master-key-file later"), 0, text);
        }
        assert!(!reveals("node"));
    }
}

#[test]
#[ignore = "needs root"]
fn offline_commands_of_root_leave_only_files_of_the_folders_owner() {
    // The owner cannot enter this folder, as with a container's volume.
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
    let cluster = backup_and_plan(dir.path(), None);
    let volume = dir.path().join("volume");
    fs::create_dir(&volume).unwrap();
    chown(&volume, Some(4001), Some(4002)).unwrap();
    for line in [
        "snapshot restore backup --plan plan --node 1",
        "log dump",
        "recover --offline --keep-node 1 --look",
        &format!("recover --offline --keep-node 1 --confirm {cluster}"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raft-admin"));
        let output = command.current_dir(&dir).args(line.split(' ')).arg("--dir=volume/node").output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        let others = Command::new("find").arg(&volume).args("! -uid 4001 -o ! -gid 4002".split(' ')).output().unwrap();
        assert!(others.status.success() && others.stdout.is_empty(), "{line}: {others:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_restore_that_cannot_write_its_folder_names_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    backup_and_plan(dir.path(), None);
    // The other user may have no access to the build folder.
    assert!(Command::new("cp").arg(env!("CARGO_BIN_EXE_raft-admin")).arg(dir.path()).status().unwrap().success());
    fs::create_dir(dir.path().join("of-root")).unwrap();
    for name in [".", "backup", "plan", "raft-admin", "of-root"] {
        fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    for (folder, remedy) in [("absent", "install -d -m 700 -o 4001 absent"), ("of-root", "chown -R 4001 /")] {
        let mut command = Command::new(dir.path().join("raft-admin"));
        command.args("snapshot restore backup --plan plan --node 1 --dir".split(' ')).arg(folder);
        let output = command.current_dir(&dir).uid(4001).gid(4002).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(remedy), "{output:?}");
    }
}

//! Root leaves a node's keys usable, and a node names the remedy for files of another user.

use crate::{code, quarry, text};
use std::{
    fs,
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::Path,
    process::Command,
};

const NODE_KEYS: &str = "keys node --root root.key --role meta --id 1 --address 127.0.0.1 --out node --new-key";

fn run(dir: &Path, line: &str) -> String {
    let output = quarry().current_dir(dir).args(line.split(' ')).output().unwrap();
    assert_eq!(code(&output), 0, "{line}: {}", text(&output.stderr));
    text(&output.stdout)
}

fn set_access(path: &Path, (user, group, mode): (u32, u32, u32)) {
    chown(path, Some(user), Some(group)).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
#[ignore = "needs root"]
fn keys_that_root_writes_stay_readable_for_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node");
    let files = [node.join("node.key"), node.join("tls.pem")];
    let issue = |expected: (u32, u32, u32)| {
        run(dir.path(), NODE_KEYS);
        for file in &files {
            let found = fs::metadata(file).unwrap();
            assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), expected);
        }
    };
    run(dir.path(), "keys root --out root.key");
    fs::create_dir(&node).unwrap();
    set_access(&node, (4001, 4002, 0o700));
    issue((4001, 4002, 0o600));
    set_access(&node, (0, 0, 0o755));
    for access in [(0, 4002, 0o640), (4001, 4002, 0o600)] {
        for file in &files {
            set_access(file, access);
        }
        issue(access);
    }
    // Any user could have left the files in a shared folder.
    set_access(&node, (0, 0, 0o1777));
    issue((0, 0, 0o600));
}

#[test]
#[ignore = "needs root"]
fn a_node_names_the_remedy_for_files_of_root() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let root = run(dir.path(), "keys root --out root.key");
    run(dir.path(), NODE_KEYS);
    let identity = root.split_once('\n').unwrap().1;
    fs::write(at("cluster.toml"), format!("version = 1\nmetas = ['127.0.0.1:1']\n{identity}")).unwrap();
    let config = "version = 1\n[node]\ncluster = 'cluster.toml'\nkey = 'node/node.key'\ndata_dir = 'data'\n\
                  listen = '127.0.0.1:0'\n[admin]\nlisten = '127.0.0.1:0'\n[tls]\ncredentials = 'node/tls.pem'\n";
    fs::write(at("config.toml"), config).unwrap();
    fs::create_dir_all(at("data/raft")).unwrap();
    set_access(&at("data/raft"), (0, 0, 0o700));
    // The other user may have no access to the build folder.
    assert!(Command::new("cp").arg(env!("CARGO_BIN_EXE_quarry")).arg(dir.path()).status().unwrap().success());
    for name in [".", "quarry", "cluster.toml", "config.toml", "node", "data"] {
        set_access(&at(name), (4001, 4002, 0o700));
    }
    for name in ["node/node.key", "node/tls.pem", "data/raft"] {
        let mut node = Command::new("timeout");
        node.args(["60", "./quarry", "meta", "--config", "config.toml"]).current_dir(&dir).uid(4001).gid(4002);
        let error = text(&node.output().unwrap().stderr);
        assert!(error.contains(&format!("{name} belongs to root")) && error.contains("chown -R 4001 "), "{error}");
        set_access(&at(name), (4001, 4002, 0o700));
    }
}

//! `quarry keys` overwrites no secret by mistake, and revokes only what it can identify.

use crate::{code, quarry, text};
use std::{fs, path::Path, process::Output};

fn keys(dir: &Path, line: &str) -> Output {
    quarry().current_dir(dir).arg("keys").args(line.split(' ')).output().unwrap()
}

#[test]
fn a_wrong_command_costs_no_key() {
    let dir = tempfile::tempdir().unwrap();
    let node = "node --root root.key --role datanode --id 101 --out .";
    let client = "client --root root.key --role reader --name a --out";
    for line in ["root", "master", node, &format!("{client} a.pem"), &format!("{client} a.pem")] {
        assert_eq!(code(&keys(dir.path(), line)), 0, "{line}");
    }
    let secrets = ["root.key", "master.key", "node.key"];
    let read = || secrets.map(|name| fs::read(dir.path().join(name)).unwrap());
    let before = read();
    for name in secrets {
        assert_eq!(code(&keys(dir.path(), &format!("{client} {name}"))), 4, "{name}");
    }
    assert_eq!(code(&keys(dir.path(), &format!("{node} --new-key --address höst"))), 1);
    assert!(read() == before);
}

#[test]
fn credentials_of_another_cluster_or_no_credentials_are_not_revoked() {
    let dir = tempfile::tempdir().unwrap();
    for line in ["root", "root --out other.key"] {
        assert_eq!(code(&keys(dir.path(), line)), 0);
    }
    let printed = text(&keys(dir.path(), "client --root other.key --role reader --name a --out a.pem").stdout);
    let identity = printed.split_once(',').unwrap().0;
    for (options, why) in [
        ("--credentials a.pem", "not of the root key's cluster"),
        (&format!("--name {identity}"), "not of the root key's cluster"),
        ("--credentials root.key", "holds no TLS credentials"),
        ("--name a/b", "the name of a client must be"),
    ] {
        let refused = keys(dir.path(), &format!("revoke --root root.key --list list {options}"));
        assert!(code(&refused) != 0 && text(&refused.stderr).contains(why), "{refused:?}");
    }
    assert!(!dir.path().join("list").exists());
}

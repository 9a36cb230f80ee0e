//! `quarry cluster files --kubernetes`. The long test `kubernetes` runs pods with its Secrets.

use crate::{cluster::contents, code, quarry, text};
use quarry_trust::revoked::Issued;
use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _, path::Path};

fn run(dir: &Path, arguments: &str) -> String {
    let output = quarry().current_dir(dir).args(arguments.split(' ')).output().unwrap();
    assert_eq!(code(&output), 0, "{arguments}: {}", text(&output.stderr));
    text(&output.stdout)
}

fn assert_refused(dir: &Path, flags: &str, cause: &str) {
    let before = contents(dir);
    let output = quarry().current_dir(dir).args(["cluster", "files"]).args(flags.split(' ')).output().unwrap();
    assert!(code(&output) != 0 && text(&output.stderr).contains(cause), "{flags}: {}", text(&output.stderr));
    assert_eq!(contents(dir), before, "{flags}");
}

/// The decoded entries of a namespace's Secrets, by `SECRET/ENTRY`.
fn secrets(dir: &Path, namespace: &str) -> BTreeMap<String, String> {
    let path = dir.join(format!("cluster/secrets/{namespace}.yaml"));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let mut entries = BTreeMap::new();
    for object in fs::read_to_string(path).unwrap().split("---\n") {
        let Some((_, rest)) = object.split_once("kind: Secret\nmetadata: { name: ") else { continue };
        let (secret, _) = rest.split_once(',').unwrap();
        for (entry, value) in rest.lines().filter_map(|line| line.strip_prefix("  ")?.split_once(": ")) {
            let bytes = base64_simd::STANDARD.decode_to_vec(value.trim_matches('"')).unwrap();
            entries.insert(format!("{secret}/{entry}"), String::from_utf8(bytes).unwrap());
        }
    }
    entries
}

#[test]
fn secrets_have_all_keys_but_the_root_key_and_a_renewal_changes_only_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    run(dir, "cluster files --kubernetes quarry --client-namespace engines");
    run(dir, "keys master --out cluster/master.key");
    run(dir, "access-key create --keys cluster/access-keys.toml --name jobs --role writer");
    run(dir, "cluster files --kubernetes");
    let files = contents(&dir.join("cluster"));
    let before = secrets(dir, "quarry");
    for (entry, file) in [
        ("quarry-meta-keys/meta-3.node.key", "meta-3/node.key"),
        ("quarry-datanode-keys/data-101.tls.pem", "data-101/tls.pem"),
        ("quarry-admin/admin.pem", "admin.pem"),
        ("quarry-master-key/master.key", "master.key"),
        ("quarry-gateway/client.pem", "gateway.pem"),
        ("quarry-gateway/access-keys.toml", "access-keys.toml"),
    ] {
        assert_eq!(before[entry], files[file]);
    }
    assert!(before.values().all(|text| *text != files["root.key"]));
    let engines = secrets(dir, "engines");
    assert!(engines.values().eq([&files["client-engines.pem"], &files["cluster.toml"]]));

    fs::rename(dir.join("cluster/root.key"), dir.join("safe.key")).unwrap();
    assert!(run(dir, "cluster files --kubernetes --root safe.key").contains("nothing to change"));
    run(dir, "cluster files --kubernetes --root safe.key --renew");
    for (namespace, before) in [("quarry", before), ("engines", engines)] {
        let after = secrets(dir, namespace);
        for (entry, text) in before {
            assert_eq!(after[&entry] != text, entry.ends_with(".pem"), "{entry}");
        }
    }
}

#[test]
fn the_limit_of_a_client_namespace_stays_until_another_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let issued = |namespace| Issued::from_pem(secrets(dir, namespace)["quarry-client/client.pem"].as_bytes()).unwrap();
    run(dir, "cluster files --kubernetes quarry --client-namespace engines,jobs --client-namespace team=ckpt,kv");
    assert_eq!(issued("team").identity.limit(), ["ckpt", "kv"]);
    let unlimited = issued("engines");
    assert!(!unlimited.identity.is_limited());

    let steps = run(dir, "cluster files --kubernetes --client-namespace engines=kv,models:reader");
    assert!(steps.contains(&format!("revoke serial {} ", unlimited.serial.0)), "{steps}");
    assert_eq!(issued("engines").identity.limit(), ["kv", "models:reader"]);
    assert!(run(dir, "cluster files --kubernetes --client-namespace engines").contains("nothing to change"));

    fs::remove_file(dir.join("cluster/client-team.pem")).unwrap();
    assert!(!run(dir, "cluster files --kubernetes --renew").contains("new limit"));
    let limits = ["engines", "team", "jobs"].map(|namespace| issued(namespace).identity.limit().join(","));
    assert_eq!(limits, ["kv,models:reader", "ckpt,kv", ""]);
}

#[test]
fn a_pod_never_gets_a_number_that_was_used() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    // The manifests of release 0.3.0 made their folder in this way.
    run(dir, "cluster keys --shards 2 cluster 1=quarry-meta-0.quarry-meta.quarry.svc:7400 -- 101 102 104");
    let released = contents(dir);
    assert_refused(dir, "--kubernetes other", "no keys of such a pod");
    run(dir, "cluster files --kubernetes quarry");
    let files = contents(dir);
    assert!(released.iter().all(|(name, text)| files[name] == *text));

    let nodes_after = |flags: &str| {
        run(dir, &format!("cluster files --kubernetes {flags}"));
        let mut map = secrets(dir, "quarry");
        map.retain(|entry, _| entry.contains("/quarry-"));
        Vec::from_iter(map.into_values()).join(" ")
    };
    assert_eq!(nodes_after("--data-nodes 1 --dry-run"), "data-101 data-102 meta-1");
    assert_eq!(nodes_after("--data-nodes 1"), "data-101 meta-1");
    fs::remove_dir_all(dir.join("cluster/data-104")).unwrap();
    assert_eq!(nodes_after("--data-nodes 3"), "data-101 data-105 data-106 meta-1");
    assert_eq!(nodes_after("--replace quarry-datanode-0"), "data-107 data-105 data-106 meta-1");
    assert!(secrets(dir, "quarry").keys().all(|entry| !entry.contains("data-101")));
    let steps = run(dir, "cluster files --kubernetes --replace quarry-meta-0");
    assert!(steps.contains("raft-admin member replace 1 2 quarry-meta-0.quarry-meta.quarry.svc:7400"), "{steps}");

    fs::remove_file(dir.join("cluster/pods.toml")).unwrap();
    assert_refused(dir, "--kubernetes quarry", "pods.toml");
}

#[test]
fn a_mistaken_command_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert_refused(dir, "--kubernetes --data-nodes 4", "holds no cluster");
    assert_refused(dir, "--kubernetes quarry --renew", "holds no cluster");
    assert_refused(dir, "--kubernetes Quarry", "lower-case");
    assert_refused(dir, "hosts.toml --kubernetes", "cannot be used with");
    assert_refused(dir, "hosts.toml --data-nodes 4", "--data-nodes works only with --kubernetes");
    assert_refused(dir, "--replace quarry-meta-0", "--replace works only with --kubernetes");

    run(dir, "cluster files --kubernetes quarry");
    assert_refused(dir, "--kubernetes other", "has the namespace quarry");
    assert_refused(dir, "--kubernetes --client-namespace a/b", "lower-case");
    assert_refused(dir, "--kubernetes --client-namespace a=", "the name of a namespace");
    assert_refused(dir, "--kubernetes --client-namespace a=kv,b=kv", "the name of a namespace");
    assert_refused(dir, "--kubernetes --client-namespace a=kv:admin", "the role after a namespace");
    assert_refused(dir, "--kubernetes --client-namespace quarry=kv", "cannot be limited");
    assert_refused(dir, "--kubernetes --replace quarry-meta-3", "has no pod");
    assert_refused(dir, "--kubernetes --shards 2", "bootstrap.toml has 1");
    fs::write(dir.join("hosts.toml"), "nodes.meta-1 = 'a'").unwrap();
    assert_refused(dir, "hosts.toml --update", "a cluster in Kubernetes");
}

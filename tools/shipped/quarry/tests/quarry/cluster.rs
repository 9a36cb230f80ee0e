//! `quarry cluster files`, its wrapper, and the checks of a host. `deploy/systemd/rehearse` tests the installation.

use crate::{code, quarry, text};
use quarry_admin::BootstrapPlan;
use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Command, Output},
};

const LIST: &str = r#"
[data]
memory.region_bytes = ["64MiB", 67108864]
fabric.ports = "7600-7999"
cache = { size = "1GiB", folder = "/mnt/quarry" }

[nodes]
meta-1 = "192.0.2.1"
meta-2 = "meta-2.example"
meta-3 = "[2001:db8::3]:7410"
data-101 = "192.0.2.1"
"#;

fn make(dir: &Path, list: &str, flags: &[&str]) -> Output {
    fs::write(dir.join("hosts.toml"), list).unwrap();
    quarry().current_dir(dir).args(["cluster", "files", "hosts.toml"]).args(flags).output().unwrap()
}

/// The text of all files below `dir`, by their relative paths.
pub(crate) fn contents(dir: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            files.extend(contents(&entry.path()).into_iter().map(|(inner, text)| (format!("{name}/{inner}"), text)));
        } else {
            files.insert(name, fs::read_to_string(entry.path()).unwrap());
        }
    }
    files
}

/// Runs the command, and returns the files that it has created or changed.
fn changed_by(dir: &Path, list: &str, flags: &[&str]) -> Vec<String> {
    let before = contents(&dir.join("cluster"));
    let output = make(dir, list, flags);
    assert_eq!(code(&output), 0, "{}", text(&output.stderr));
    let mut after = contents(&dir.join("cluster"));
    after.retain(|name, text| before.get(name) != Some(text));
    after.into_keys().collect()
}

/// Returns the warnings of a check that passes.
fn check_config(dir: &Path, role: &str, node: &str, settings: &[&str]) -> String {
    let mut check = quarry();
    check.current_dir(dir.join("cluster").join(node));
    check.args([role, "--check-config", "--config", "config.toml", "--cluster", "cluster.toml", "--data-dir", "data"]);
    let output = check.args(settings.iter().map(|setting| format!("--set={setting}"))).output().unwrap();
    assert_eq!(code(&output), 0, "{}", text(&output.stderr));
    text(&output.stderr)
}

#[test]
fn the_same_list_adds_a_node_and_renews_credentials_and_changes_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(changed_by(dir, LIST, &["--dry-run"]).is_empty());
    assert_eq!(changed_by(dir, LIST, &[]).len(), 4 * 4 + 5);
    let plan = BootstrapPlan::read(&dir.join("cluster/bootstrap.toml")).unwrap();
    let addresses = Vec::from_iter(plan.metas.iter().map(|meta| meta.address.as_str()));
    assert_eq!(addresses, ["192.0.2.1:7400", "meta-2.example:7400", "[2001:db8::3]:7410"]);
    assert_eq!(check_config(dir, "meta", "meta-2", &[]), "");
    assert!(changed_by(dir, &format!("\u{feff}{}", LIST.replace('\n', "\r\n")), &["--update"]).is_empty());

    let renewed = ["admin.pem", "client.pem", "data-101/tls.pem", "meta-1/tls.pem", "meta-2/tls.pem", "meta-3/tls.pem"];
    assert_eq!(changed_by(dir, LIST, &["--renew"]), renewed);

    let larger = LIST.replace("64MiB", "1GiB");
    assert!(text(&make(dir, &larger, &[]).stderr).contains("data-101/config.toml differs and stays"));
    assert_eq!(changed_by(dir, &larger, &["--update"]), ["data-101/config.toml"]);

    fs::rename(dir.join("cluster/root.key"), dir.join("safe.key")).unwrap();
    let longer = format!("{larger}data-102 = {{ address = 'b.example', fabric.bind = '192.0.2.2' }}");
    assert!(text(&make(dir, &longer, &[]).stderr).contains("--root"));
    let added = ["data-102/cluster.toml", "data-102/config.toml", "data-102/node.key", "data-102/tls.pem"];
    assert_eq!(changed_by(dir, &longer, &["--root", "safe.key"]), added);

    for conflict in ["meta-102 = 'c.example'", "[meta]\nraft.shards = 2"] {
        assert_eq!(code(&make(dir, &format!("{larger}{conflict}"), &["--root", "safe.key"])), 4, "{conflict}");
    }
}

#[test]
fn an_update_warns_of_resized_memory_but_not_of_added_memory() {
    let dir = tempfile::tempdir().unwrap();
    changed_by(dir.path(), LIST, &[]);
    let warnings = |sizes| text(&make(dir.path(), &LIST.replace("67108864", sizes), &["--update", "--dry-run"]).stderr);
    assert!(warnings("'1GiB'").contains("data-101/config.toml: memory.region_bytes changes a region from 64"));
    assert_eq!(warnings("'64MiB', '1GiB'"), "");
}

#[test]
fn a_mistake_in_the_list_is_named_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    for (line, cause) in [
        ("data-1 = '192.0.2.9'", "meta-1 and data-1 have the same number"),
        ("meta-1 = '192.0.2.9'", "duplicate key"),
        ("meta-4 = 'META-2.example:7400'", "the same address"),
        ("meta-4 = '192.0.2.1:7401'", "both use port 7401"),
        ("data-102 = '192.0.2.1:7502'", "both use port 7600"),
        ("meta-4 = '192.0.2.9:80'", "a port from 1024 on"),
        ("data-102 = { address = '192.0.2.1:7502', fabric.ports = '8000-8400' }", "a cache.folder of its own"),
        ("data-102 = { address = '192.0.2.9', memory.region_bytes = '1GB' }", "a size such as"),
        ("meta-4 = '192.0.2.l'", "a letter in place of a digit"),
        ("meta-4 = '192.O.2.9:7400'", "a letter in place of a digit"),
        ("meta-4 = '224.0.0.1'", "cannot connect"),
        ("meta-4 = 192.0.2.9", "line 12: this value needs straight quotes: write \"192.0.2.9\""),
        ("meta-4 = b.example:7400 # new", "write \"b.example:7400\""),
        ("meta-4 = “192.0.2.9”", "write \"192.0.2.9\""),
        ("data-102 = { address = '192.0.2.9', memory.region_bytes = [1.5GiB] }", "write \"1.5GiB\""),
        ("meta-4 = 'localhost'", "loopback"),
        ("data-102 = 'b.example'", "fabric.bind"),
        ("data-0 = '192.0.2.9'", "1 or more"),
        ("node-7 = '192.0.2.9'", "meta-NUMBER or data-NUMBER"),
        ("data-102 = { host = '192.0.2.9' }", "address ="),
        ("data-102 = { address = '192.0.2.9', journal.sise = 1 }", "data-102: unknown key journal.sise"),
        ("data-102 = { address = '192.0.2.9', memory.region_bytes = ['5TiB'] }", "at most 4096 GiB"),
        ("data-102 = { address = '192.0.2.9', node.data_dir = '/x' }", "cannot set node.data_dir"),
        ("meta-4 = { address = '192.0.2.9', raft.shards = 2 }", "under [meta]"),
    ] {
        let output = make(dir.path(), &format!("{LIST}{line}"), &[]);
        assert!(code(&output) == 1 && text(&output.stderr).contains(cause), "{line}: {}", text(&output.stderr));
        assert!(!dir.path().join("cluster").exists(), "{line}");
    }
}

#[test]
fn a_list_that_may_be_meant_is_accepted_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let warnings = |shared: &str, second: &str| {
        let list = format!(
            "[data]\nmemory.region_bytes = '1.5TiB'\njournal.size = '1.5TiB'\n{shared}\n\
             [nodes]\nmeta-1 = 'a'\ndata-101 = '192.0.2.1'\ndata-102 = {{ address = '192.0.2.2', {second}"
        );
        let output = make(dir.path(), &list, &["--dry-run"]);
        assert_eq!(code(&output), 0, "{}", text(&output.stderr));
        text(&output.stderr)
    };
    assert_eq!(warnings("labels.zone = 'r-1-11'\nnode.listen = '[::]:7500'", "labels.zone = 'r-11-1' }"), "");
    for (shared, second, cause) in [
        ("", "node.listen = '0.0.0.0:7510' }", "but others connect to 192.0.2.2:7500"),
        ("", "node.listen = '127.0.0.1:7500' }", "but others connect to 192.0.2.2:7500"),
        ("labels.zone = 'rack-1'", "labels.zone = 'Rack-1' }", "two failure domains"),
        ("labels.zone = 'rack-1'", "labels.zone = 'rack-1 ' }", "two failure domains"),
        ("labels.host = 'gpu1'", "labels.host = 'gpu 01' }", "two failure domains"),
        ("", "labels.zone = 'rack-1' }", "data-101 has none"),
        ("labels.host = 'gpu'", "}", "their hosts count as one"),
        ("", "}\ndata-103 = { address = '192.0.2.2:7510', labels.host = 'b' }", "share a host but not their labels"),
        ("fabric.bind = '192.0.2.1'", "}", "fabric.bind of both"),
        ("fabric.rails = ['192.0.2.1']", "}", "fabric.rails of both"),
        ("admin.listen = '192.0.2.1:7501'", "}", "admin.listen of both"),
        ("", "}\nmeta-2 = 'A.:7410'\nmeta-3 = 'b'", "2 of 3 meta nodes are on a,"),
        ("", "}\nmeta-2 = '192.0.2.x'\nmeta-3 = '192.0.2.3.example'", "mistyped IP address"),
    ] {
        let found = warnings(shared, second);
        assert!(found.contains(cause) && found.lines().count() == 1, "{shared} {second}: {found}");
    }
}

#[test]
fn a_command_for_an_existing_cluster_notices_that_its_folder_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let renewal = make(dir, LIST, &["--renew"]);
    assert!(code(&renewal) != 0 && text(&renewal.stderr).contains("holds no cluster"));
    assert!(!dir.join("cluster").exists());
    assert!(text(&make(dir, LIST, &["--update"]).stderr).contains("this is a new one"));

    // The root key alone is enough for credentials that the cluster accepts.
    let renewal = make(dir, LIST, &["--renew", "--root", "cluster/root.key", "--out", "other"]);
    assert!(code(&renewal) == 0 && text(&renewal.stderr).contains("new signing keys"));
}

#[test]
fn data_nodes_drain_on_stop_unless_the_list_says_otherwise() {
    const SETTING: &str = "drain_timeout = \"4m\"\n";
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    changed_by(dir, LIST, &[]);
    let config = &contents(dir)["cluster/data-101/config.toml"];
    assert!(config.contains(SETTING), "{config}");

    changed_by(
        dir,
        &format!("{LIST}data-102 = {{ address = '192.0.2.2', cache.drain_timeout = '0s' }}"),
        &["--update"],
    );
    let config = &contents(dir)["cluster/data-102/config.toml"];
    assert!(config.contains("drain_timeout = \"0s\"\n"), "{config}");
}

#[test]
fn the_script_refuses_mistakes_and_a_list_can_take_over_its_folder() {
    let dir = tempfile::tempdir().unwrap();
    let script = |arguments: &str| {
        let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/cluster-files"));
        script.env("QUARRY", env!("CARGO_BIN_EXE_quarry")).env("SHARDS", "8").current_dir(dir.path());
        script.arg("cluster").args(arguments.split(' ')).output().unwrap()
    };
    for (arguments, cause) in
        [("1=a:7400 101", "put --"), ("1=a -- 101", "HOST:PORT"), ("1=a:7400 -- 1", "same number")]
    {
        let output = script(arguments);
        assert!(code(&output) == 2 && text(&output.stderr).contains(cause), "{arguments}: {}", text(&output.stderr));
        assert!(!dir.path().join("cluster").exists(), "{arguments}");
    }
    assert_eq!(code(&script("1=a:7400")), 0);
    assert_eq!(code(&script("1=a:7400")), 1);
    let added = changed_by(dir.path(), "nodes.meta-1 = 'a'", &["--update"]);
    assert_eq!(added, ["meta-1/cluster.toml", "meta-1/config.toml"]);
    assert!(contents(dir.path())["cluster/meta-1/config.toml"].contains("shards = 8"));
}

#[test]
fn checking_a_configuration_warns_of_what_this_host_cannot_do() {
    let dir = tempfile::tempdir().unwrap();
    let list = "data.memory.region_bytes = ['64MiB']\n[nodes]\nmeta-1 = 'localhost'\ndata-101 = 'localhost'";
    changed_by(dir.path(), list, &[]);
    let warnings = |settings: &[&str]| check_config(dir.path(), "datanode", "data-101", settings);
    assert_eq!(warnings(&["journal.size=1MiB"]), "");
    assert!(warnings(&["fabric.bind=203.0.113.77"]).contains("fabric.bind names 203.0.113.77, which is not"));
    assert!(warnings(&["journal.size=1000TiB"]).contains("journal.size is 1024000.0 GiB, but the disk"));
    assert!(warnings(&["journal.size=1GiB", "cache.size=1000TiB"]).contains("journal.size plus cache.size"));
    let terabyte = format!("memory.region_bytes=[{}]", ["16GiB"; 64].join(","));
    let is_too_much = quarry_tools_common::machine::Memory::here().unwrap().total_bytes < 1 << 40;
    assert_eq!(warnings(&[&terabyte]).contains("memory.region_bytes adds up to 1024.0 GiB"), is_too_much);
}

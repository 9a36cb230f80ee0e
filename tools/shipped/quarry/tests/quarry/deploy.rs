//! Checks the files in deploy/: their references resolve, and their own validators accept them.

use crate::quarry;
use quarry_admin::BootstrapPlan;
use quarry_daemon::metrics::catalogue;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn tool(name: &str, arguments: &[&str], folder: &Path) -> Output {
    Command::new(name).args(arguments).current_dir(folder).output().unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn assert_success(output: &Output) {
    let diagnostics = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{diagnostics}");
}

/// The values of `key` in a YAML file whose strings are quoted as in JSON.
fn yaml_strings(text: &str, key: &str) -> Vec<String> {
    let values = text.lines().filter_map(|line| line.trim().strip_prefix(key));
    values.map(|value| serde_json::from_str(value).unwrap_or_else(|error| panic!("{key} {value}: {error}"))).collect()
}

fn rule_expressions() -> Vec<String> {
    let expressions = yaml_strings(&read("deploy/prometheus/rules.yml"), "expr: ");
    assert!(expressions.len() > 20, "{}", expressions.len());
    expressions
}

fn dashboard() -> Value {
    serde_json::from_str(&read("deploy/grafana/quarry.json")).unwrap()
}

fn dashboard_expressions() -> Vec<String> {
    let dashboard = dashboard();
    let targets = dashboard["panels"].as_array().unwrap().iter().filter_map(|panel| panel["targets"].as_array());
    let expressions: Vec<String> = targets.flatten().map(|it| it["expr"].as_str().unwrap().to_owned()).collect();
    assert!(expressions.len() > 30, "{}", expressions.len());
    expressions
}

/// Names in an expression that begin with `quarry_`.
fn metrics_in(expression: &str) -> BTreeSet<String> {
    let letter = |byte: char| byte.is_ascii_alphanumeric() || byte == '_' || byte == ':';
    let words = expression.split(|byte| !letter(byte));
    words.filter(|word| word.starts_with("quarry_")).map(ToOwned::to_owned).collect()
}

#[test]
fn rules_and_dashboard_use_only_exported_metrics() {
    let catalogue = catalogue();
    let mut named = BTreeSet::new();
    for expression in rule_expressions().iter().chain(&dashboard_expressions()) {
        for name in metrics_in(expression) {
            let series = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
            let known = catalogue.contains_key(&name) || series.is_some_and(|it| catalogue.contains_key(it));
            assert!(known, "{name} is in no process: {expression}");
            named.insert(name);
        }
    }
    assert!(named.len() > 30, "{named:?}");
}

#[test]
fn every_rule_that_is_used_is_recorded() {
    let rules = read("deploy/prometheus/rules.yml");
    let recorded: BTreeSet<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- record: ")).collect();
    for expression in rule_expressions() {
        for word in expression.split(|byte: char| !(byte.is_ascii_alphanumeric() || byte == '_' || byte == ':')) {
            assert!(!word.starts_with("quarry:") || recorded.contains(word), "{word} is not recorded: {expression}");
        }
    }
}

#[test]
fn every_alert_links_to_an_existing_runbook() {
    let rules = read("deploy/prometheus/rules.yml");
    let page = read("docs/operate/alerts.md");
    let anchors: BTreeSet<String> = page
        .lines()
        .filter(|line| line.starts_with('#'))
        .map(|line| line.trim_start_matches('#').trim().to_ascii_lowercase().replace(' ', "-"))
        .collect();
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let runbooks: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("runbook_url: ")).collect();
    assert!(alerts.len() > 15 && alerts.len() == runbooks.len(), "{alerts:?} {runbooks:?}");
    for (alert, runbook) in alerts.iter().zip(runbooks) {
        let anchor = runbook.strip_prefix("docs/operate/alerts.md#").unwrap_or_else(|| panic!("{runbook}"));
        assert!(anchors.contains(anchor), "{alert}: docs/operate/alerts.md has no heading for #{anchor}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_rules_and_their_tests_pass() {
    let folder = root().join("deploy/prometheus");
    assert_success(&tool("promtool", &["check", "rules", "rules.yml"], &folder));
    assert_success(&tool("promtool", &["test", "rules", "rules_test.yml"], &folder));
    assert_success(&tool("promtool", &["check", "config", "prometheus.example.yml"], &folder));
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_every_dashboard_expression() {
    // Substitute Grafana's variables and wrap the expressions in rules, so that one call checks them all.
    let mut rules = "groups:\n  - name: dashboard\n    rules:\n".to_owned();
    for (number, expression) in dashboard_expressions().iter().enumerate() {
        let expression = expression.replace("$__rate_interval", "1m").replace("$cluster", ".*");
        assert!(!expression.contains('$'), "{expression}");
        rules += &format!("      - record: expression_{number}\n        expr: {}\n", Value::from(expression));
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("rules.yml"), rules).unwrap();
    assert_success(&tool("promtool", &["check", "rules", "rules.yml"], dir.path()));
}

#[test]
fn the_dashboard_keeps_its_uid_and_uses_the_selected_data_source() {
    let dashboard = dashboard();
    assert_eq!(dashboard["uid"], "quarry");
    let variables: Vec<&str> =
        dashboard["templating"]["list"].as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap()).collect();
    assert_eq!(variables, ["datasource", "cluster"]);
    let panels = dashboard["panels"].as_array().unwrap();
    let mut ids = BTreeSet::new();
    for panel in panels {
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "{panel}");
        assert!(panel["type"] == "row" || panel["datasource"]["uid"] == "${datasource}", "{panel}");
    }
}

#[test]
#[ignore = "needs kubectl"]
fn kustomize_builds_the_manifests() {
    assert_success(&tool("kubectl", &["kustomize", "deploy/kubernetes/base"], &root()));
    assert_success(&tool("kubectl", &["kustomize", "deploy/kubernetes/gateway"], &root()));
    assert_success(&tool("kubectl", &["kustomize", "deploy/kubernetes/admin"], &root()));
}

#[test]
fn the_generated_manifests_are_current() {
    assert_success(&tool("bash", &["deploy/kubernetes/generate", "--check"], &root()));
}

#[test]
fn the_manifests_name_the_image_of_this_release() {
    for (file, before) in [
        ("helm/quarry/Chart.yaml", "appVersion: "),
        ("kubernetes/base/kustomization.yaml", "newTag: "),
        ("kubernetes/admin/kustomization.yaml", "newTag: "),
        ("kubernetes/gateway/kustomization.yaml", "newTag: "),
        ("kubernetes/engines/clients.yaml", "quarry:"),
        ("kubernetes/engines/vllm.yaml", "quarry-vllm:"),
    ] {
        let expected = format!("{before}{}", env!("CARGO_PKG_VERSION"));
        assert!(read(&format!("deploy/{file}")).contains(&expected), "{file} lacks {expected}");
    }
}

/// Runs the init container's script for a data node's pod, with `keys` and `run` in `dir` as its mounts.
fn link_keys(dir: &Path, pod: &str) -> Output {
    let manifest = read("deploy/kubernetes/base/datanode.yaml");
    let (_, rest) = manifest.split_once("- |\n").unwrap();
    let (script, _) = rest.split_once("terminationMessagePolicy").unwrap();
    let script = script.replace("/etc/quarry", "$PWD").replace("/run/quarry", "run");
    Command::new("bash").args(["-euc", &script]).env("POD_NAME", pod).current_dir(dir).output().unwrap()
}

#[test]
fn a_pod_follows_the_keys_of_its_own_node_and_takes_no_others() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir(dir.join("keys")).unwrap();
    fs::create_dir(dir.join("run")).unwrap();
    let set_entry = |name: &str, text: &str| fs::write(dir.join("keys").join(name), text).unwrap();
    let credentials = || fs::read_to_string(dir.join("run/tls.pem")).unwrap();
    for node in ["data-101", "data-102"] {
        set_entry(&format!("{node}.node.key"), node);
        set_entry(&format!("{node}.tls.pem"), node);
    }

    // The Secrets of release 0.3.0 map no pod.
    assert_success(&link_keys(dir, "quarry-datanode-0"));
    assert_eq!(credentials(), "data-101");

    set_entry("quarry-datanode-0", "data-102");
    assert_success(&link_keys(dir, "quarry-datanode-0"));
    assert_eq!(credentials(), "data-102");
    set_entry("data-102.tls.pem", "renewed");
    assert_eq!(credentials(), "renewed");

    // By its ordinal, this pod would be node 102 as well.
    let refused = link_keys(dir, "quarry-datanode-1");
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("no keys for quarry-datanode-1"));
}

#[test]
#[ignore = "needs helm"]
fn helm_accepts_all_options_and_names_a_mistaken_value() {
    let lint = ["lint", "--strict", "deploy/helm/quarry", "--values", "deploy/helm/all-options.yaml"];
    assert_success(&tool("helm", &lint, &root()));
    for (mistake, named) in [
        ("datanode.replica=4", "replica"),
        ("datanode.memory=16GB", "memory"),
        ("namespaces.kv.copies=4", "copies"),
        ("image.repository=quarry:1", "repository"),
        ("rdma.enabled=true", "rdma.rails"),
        ("datanode.settings.memory.region_bytes=8GiB", "datanode.memory"),
    ] {
        let output = tool("helm", &["template", "deploy/helm/quarry", "--set", mistake], &root());
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(named), "{mistake}: {error}");
    }
}

#[test]
fn every_example_configuration_is_valid_with_generated_keys() {
    let dir = tempfile::tempdir().unwrap();
    let files = dir.path().join("files");
    let made = Command::new(root().join("deploy/cluster-files"))
        .arg(&files)
        .args(["1=meta-1:7400", "2=meta-2:7400", "3=meta-3:7400", "--", "101", "102"])
        .env("QUARRY", env!("CARGO_BIN_EXE_quarry"))
        .output();
    assert_success(&made.unwrap());
    let plan = BootstrapPlan::read(&files.join("bootstrap.toml")).unwrap();
    assert_eq!(plan.metas.iter().map(|meta| meta.node).collect::<Vec<_>>(), [1, 2, 3]);
    for (role, config, key) in [
        ("meta", "systemd/meta.example.toml", "meta-1"),
        ("meta", "compose/meta.toml", "meta-2"),
        ("meta", "kubernetes/base/meta.toml", "meta-3"),
        ("datanode", "systemd/datanode.example.toml", "data-101"),
        ("datanode", "compose/datanode.toml", "data-102"),
        ("datanode", "kubernetes/base/datanode.toml", "data-101"),
    ] {
        let text = read(&format!("deploy/{config}"));
        // The shard count must match the plan.
        assert!(role != "meta" || text.contains(&format!("shards = {}", plan.shards)), "{config}");
        let mut check = quarry();
        check.arg(role).arg("--check-config").arg("--config").arg(root().join("deploy").join(config));
        if !config.starts_with("systemd") {
            // Containers get their advertised address from the environment.
            check.env("QUARRY_NODE__ADVERTISE", format!("{key}:7500"));
        }
        check.arg("--cluster").arg(files.join("cluster.toml")).arg("--key").arg(files.join(key).join("node.key"));
        assert_success(&check.output().unwrap());
    }
}

#[test]
fn the_rdma_overlay_selects_the_verbs_provider() {
    let overlay = read("deploy/kubernetes/overlays/rdma/kustomization.yaml");
    let patch =
        "/spec/template/spec/containers/0/env/-, value: { name: QUARRY_FABRIC__PROVIDER, value: \"verbs;ofi_rxm\" }";
    assert!(overlay.contains(patch), "data nodes would move their bytes over TCP");
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_accepts_the_units() {
    let dir = tempfile::tempdir().unwrap();
    for unit in ["quarry-meta@", "quarry-datanode@"] {
        // Point the unit at the built binary, and verify the template through an instance.
        let text = read(&format!("deploy/systemd/{unit}.service"));
        assert!(text.contains("Type=notify\n") && text.contains("TimeoutStartSec=infinity\n"), "{unit}");
        assert!(text.contains("\nRestart=always\n"), "{unit} starts again after any unexpected end");
        let text = text.replace("/usr/bin/quarry", env!("CARGO_BIN_EXE_quarry"));
        for name in [format!("{unit}.service"), format!("{unit}1.service")] {
            fs::write(dir.path().join(name), &text).unwrap();
        }
    }
    let gateway =
        read("deploy/systemd/quarry-gateway.service").replace("/usr/bin/quarry", env!("CARGO_BIN_EXE_quarry"));
    fs::write(dir.path().join("quarry-gateway.service"), gateway).unwrap();
    for unit in ["quarry-meta@1.service", "quarry-datanode@1.service", "quarry-gateway.service"] {
        let output = tool("systemd-analyze", &["verify", &format!("./{unit}")], dir.path());
        let diagnostics = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success() && !diagnostics.contains("Unknown"), "{unit}: {diagnostics}");
    }
}

//! Generates `metrics.md` from the metric catalogue. The catalogue has no labels, so they are kept from the page.

use super::{assert_current, read, reference_page, row, table};
use quarry_daemon::metrics::catalogue;
use std::collections::BTreeMap;

const INTRODUCTION: &str = "\
# Metrics

Nodes export their metrics at `/metrics` of the [admin port](../operate/monitor.md#admin-port). Counters end in `_total`,
units are seconds and bytes, and labels never hold a key.

<!-- Only the column of labels is edited by hand. -->";

/// Each section's heading, the subsystems of its metrics, and its introduction.
const SECTIONS: [(&str, &[&str], &str); 8] = [
    ("Every node", &["build", "encryption", "log", "process"], "Meta and data nodes export these."),
    (
        "Calls and connections",
        &["rpc", "listener", "tls"],
        "Meta and data nodes export these for incoming calls. `listener` is `grpc` or `http` (the admin port). For\n\
         connections, `of` is `client`, `admin`, `datanode`, `meta` or `turned_away` (accepted only to receive a refusal).\n\
         For calls, it is `client`, `admin`, `node`, `raft` or `health`.",
    ),
    (
        "Meta nodes",
        &["raft", "meta"],
        "`group` is the Raft group: 0 is the directory, and shards start at 1. A shard's leader counts space and slots at\n\
         most once a second. Other nodes report 0, so sums over all nodes are correct.",
    ),
    ("Data nodes", &["datanode"], "Data nodes export these."),
    (
        "Objects and origins",
        &["objects", "origin"],
        "Meta nodes export `quarry_objects_*`, and data nodes `quarry_origin_*`. `state` is an\n\
         [upload state](../use/objects.md#states).",
    ),
    ("Fabric", &["fabric"], "Data nodes and client applications export these."),
    ("Gateways", &["gateway"], "[Gateways](../operate/gateway.md) export these, and those of a client."),
    ("Clients", &["client"], "To export these, an application installs a `metrics` recorder before it connects."),
];

fn labels_by_metric(page: &str) -> BTreeMap<&str, &str> {
    let rows = page.lines().filter(|line| line.starts_with("| `quarry_"));
    let cells = rows.map(|row| row.split('|').map(str::trim).collect::<Vec<_>>());
    cells.map(|cells| (cells[1].trim_matches('`'), cells[3])).collect()
}

#[test]
fn the_page_of_metrics_is_current() {
    let old = read(&reference_page("metrics.md"));
    let labels = labels_by_metric(&old);
    let mut unlisted = catalogue();
    let mut page = vec![INTRODUCTION.to_owned()];
    for (heading, subsystems, introduction) in SECTIONS {
        let mut rows = Vec::new();
        for (name, metric) in unlisted.extract_if(.., |name, _| subsystems.contains(&name.split('_').nth(1).unwrap())) {
            let labels = labels.get(name.as_str()).copied().unwrap_or_default();
            rows.push(row(&[&format!("`{name}`"), metric.kind.name(), labels, &metric.help]));
        }
        let table = table(&["name", "kind", "labels", "meaning"], &rows);
        page.extend([format!("## {heading}"), introduction.to_owned(), table]);
    }
    assert!(unlisted.is_empty(), "no section has the subsystem of {unlisted:#?}");
    assert_current("metrics.md", &page);
}

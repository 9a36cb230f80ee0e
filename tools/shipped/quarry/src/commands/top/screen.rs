//! The text of `quarry top`: one narrow table per subject.

use super::namespaces;
use quarry_admin::usage;
use quarry_proto::v1;
use quarry_tools_common::{machine::size, output::compact_table};
use serde_json::Value;

const WIDTH: u16 = 100;

/// A heading, and the cell that a row has below it.
type Column<Row> = (&'static str, fn(&Row) -> String);

const NAMESPACES: &[Column<namespaces::Row>] = &[
    ("\nnamespace", |row| row.name.clone()),
    ("\nmemory", |row| size(row.used_bytes)),
    ("\nlookups/s", |row| format!("{:.0}", row.lookups_per_second)),
    ("hit\nrate", |row| percent(row.hit_rate)),
    ("overall\nhit rate", |row| percent(row.total_hit_rate)),
    ("limited\nlookups/s", |row| format!("{:.0}", row.limited_lookups_per_second)),
    ("stored\nMiB/s", |row| mib(row.stored_bytes_per_second)),
    ("evicted\nMiB/s", |row| mib(row.evicted_bytes_per_second)),
    ("victims'\nage", |row| or_dash(row.victim_age_seconds, |age| format!("{age:.0} s"))),
];

const LOAD: &[Column<Value>] = &[
    ("\nprocess", name),
    ("\ncommits/s", |row| count(&row["commits_per_second"])),
    ("commit\np99", |row| or_dash(row["commit_p99_seconds"].as_f64(), |p99| format!("{:.2} ms", p99 * 1e3))),
    ("\ncalls/s", |row| count(&row["rpcs_per_second"])),
    ("refused\ncalls/s", |row| count(&row["rpc_refusals_per_second"])),
    ("calls in\nflight", |row| count(&row["calls_in_flight"])),
    ("\nconnections", |row| count(&row["connections"])),
    ("resident\nmemory", |row| bytes(&row["resident_bytes"])),
];

const GROUPS: &[Column<Value>] = &[
    ("\nmeta node", name),
    ("leads\ngroup IDs", led_groups),
    ("highest\nterm", highest_term),
    ("\nproposals/s", |row| count(&row["proposals_per_second"])),
    ("granted\nslots", |row| count(&row["granted_slots"])),
    ("committed\nslots", |row| count(&row["committed_slots"])),
    ("pinned\nslots", |row| count(&row["pinned_slots"])),
    ("\npins", |row| count(&row["pins"])),
];

const MEMORY: &[Column<Value>] = &[
    ("shards led by", name),
    ("free memory", |row| bytes(&row["free_bytes"])),
    ("granted", |row| bytes(&row["granted_bytes"])),
    ("committed", |row| bytes(&row["committed_bytes"])),
    ("pinned", |row| bytes(&row["pinned_bytes"])),
    ("quarantined", |row| bytes(&row["quarantined_bytes"])),
    ("evicted/s", |row| bytes(&row["evicted_bytes_per_second"])),
];

const DATA_NODES: &[Column<Value>] = &[
    ("data node", name),
    ("registered memory", |row| bytes(&row["registered_bytes"])),
    ("writers' lanes", |row| count(&row["lanes"])),
    ("journal", |row| string(&row["journal"]["summary"])),
];

const DISKS: &[Column<Value>] = &[
    ("data node", name),
    ("disk tier", |row| string(&row["disk_tier"]["summary"])),
    ("read/s", |row| bytes(&row["disk_read_bytes_per_second"])),
    ("written/s", |row| bytes(&row["disk_written_bytes_per_second"])),
];

const REFUSALS: &[Column<Value>] = &[("process", name), ("refused calls/s, by exhausted resource", refusals)];

const ERRORS: &[Column<Value>] = &[("process", name), ("error", |row| string(&row["error"]))];

/// All tables that have rows.
pub(super) fn tables(namespaces: &[namespaces::Row], footprints: &[v1::Footprint], processes: &[Value]) -> String {
    let scraped = || processes.iter().filter(|row| row["error"].is_null());
    let metas = || scraped().filter(|row| row["role"] == "meta");
    let tables = [
        table(NAMESPACES, namespaces.iter()),
        table(usage::COLUMNS, footprints.iter().filter(|it| it.metadata_bytes + it.memory_bytes > 0)),
        table(LOAD, scraped()),
        table(GROUPS, metas()),
        table(MEMORY, metas()),
        table(DATA_NODES, scraped().filter(|row| row["role"] == "datanode")),
        table(DISKS, scraped().filter(|row| row["disk_tier"].is_object())),
        table(REFUSALS, scraped().filter(|row| !refusals(row).is_empty())),
        table(ERRORS, processes.iter().filter(|row| row["error"].is_string())),
    ];
    Vec::from_iter(tables.into_iter().flatten()).join("\n\n")
}

/// Wraps `text` to the width of the tables, below an empty line.
pub(super) fn paragraph(text: &str) -> String {
    format!("\n{}", compact_table(WIDTH, &[text], []))
}

fn table<'a, Row: 'a>(columns: &[Column<Row>], rows: impl Iterator<Item = &'a Row>) -> Option<String> {
    let rows: Vec<Vec<String>> = rows.map(|row| columns.iter().map(|(_, cell)| cell(row)).collect()).collect();
    if rows.is_empty() {
        return None;
    }
    let header: Vec<&str> = columns.iter().map(|(heading, _)| *heading).collect();
    Some(compact_table(WIDTH, &header, rows))
}

fn name(row: &Value) -> String {
    format!("{}-{}", string(&row["role"]), row["node"])
}

fn led_groups(row: &Value) -> String {
    Vec::from_iter(row["leads"].as_array().into_iter().flatten().map(string)).join(" ")
}

fn highest_term(row: &Value) -> String {
    let terms = row["terms"].as_object().into_iter().flatten().filter_map(|(_, term)| term.as_f64());
    or_dash(terms.reduce(f64::max), |term| format!("{term:.0}"))
}

fn refusals(row: &Value) -> String {
    let rates = row["refusals_per_second"].as_object().into_iter().flatten();
    Vec::from_iter(rates.map(|(resource, rate)| format!("{} {resource}", count(rate)))).join(", ")
}

fn string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn count(value: &Value) -> String {
    or_dash(value.as_f64(), |count| format!("{count:.0}"))
}

#[expect(clippy::cast_possible_truncation, reason = "fractions of a byte are not shown")]
fn bytes(value: &Value) -> String {
    or_dash(value.as_f64(), |bytes| size(bytes as u64))
}

fn mib(bytes: f64) -> String {
    format!("{:.0}", bytes / f64::from(1 << 20))
}

fn percent(rate: Option<f64>) -> String {
    or_dash(rate, |rate| format!("{:.1}%", rate * 100.0))
}

fn or_dash(figure: Option<f64>, show: fn(f64) -> String) -> String {
    figure.map_or_else(|| "-".to_owned(), show)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_large_busy_cluster_fits_100_columns_and_no_figure_wraps() {
        let memory = 65_536_u64 << 30;
        let namespace = namespaces::Row {
            name: "llama-3-405b-instruct-fp8-tensor-parallel-8-production".to_owned(),
            used_bytes: memory,
            lookups_per_second: 25e6,
            hit_rate: Some(1.0),
            total_hit_rate: Some(1.0),
            limited_lookups_per_second: 1e6,
            stored_bytes_per_second: 5e11,
            evicted_bytes_per_second: 5e11,
            victim_age_seconds: Some(604_800.0),
        };
        let groups: Vec<String> = (0..64).map(|group| group.to_string()).collect();
        let meta = json!({
            "role": "meta", "node": 11, "leads": groups, "terms": { "0": 3, "1": 12_345 },
            "proposals_per_second": 250_000, "committed_slots": 1_234_567_890,
            "granted_slots": 50_000_000, "pinned_slots": 50_000_000, "pins": 1_000_000,
            "free_bytes": memory, "granted_bytes": memory, "committed_bytes": memory,
            "pinned_bytes": memory, "quarantined_bytes": memory, "evicted_bytes_per_second": 5e11,
        });
        let data_node = json!({
            "role": "datanode", "node": 1_101, "commits_per_second": 2_000_000, "commit_p99_seconds": 12.5,
            "resident_bytes": 2e12, "registered_bytes": 2e12, "disk_read_bytes_per_second": 1e9,
            "journal": { "summary": "15000.0 GiB of 16384.0 GiB, slow, 1200 damaged" },
            "disk_tier": { "summary": "30000.0 GiB of 32768.0 GiB, 500000000 values, read-only, write-limited" },
        });
        let long = "it does not answer; ".repeat(12);
        let silent = json!({ "role": "datanode", "node": 1_102, "error": long });
        let footprint = v1::Footprint {
            name: namespace.name.clone(),
            memory_bytes: memory,
            journal_bytes: memory,
            disk_tier_bytes: memory,
            ..Default::default()
        };
        let text = tables(&[namespace], &[footprint], &[meta, data_node, silent]) + &paragraph(&long);
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
        assert_eq!(text.matches("65536.0 GiB").count(), 9, "{text}");
        for whole in ["25000000", "604800 s", "1234567890", "12500.00 ms", "proposals/s", "quarantined"] {
            assert!(text.contains(whole), "{whole} in\n{text}");
        }
    }
}

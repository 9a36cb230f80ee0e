//! Each benchmark completes and prints consistent rows. The figures depend on the build profile and are not checked.

use crate::{code, quarry, text};
use serde_json::Value;
use std::{path::Path, sync::Mutex};

/// A benchmark takes every core, so that several at once would miss each other's deadlines.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Runs a tiny benchmark in `dir`, validates its report and returns the rows.
fn rows(dir: &Path, arguments: &[&str]) -> Vec<Value> {
    let mut command = quarry();
    command.arg("bench").args(arguments).args(["--tiny", "--seconds", "0.02", "-o", "json", "--dir"]).arg(dir);
    let output = {
        let _guard = ONE_AT_A_TIME.lock();
        command.output().unwrap()
    };
    assert_eq!(code(&output), 0, "{arguments:?}: {}", text(&output.stderr));
    let mut report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["machine"]["cores"].as_u64().unwrap() > 0, "{report}");
    assert!(["release", "debug"].contains(&report["machine"]["profile"].as_str().unwrap()), "{report}");
    let left: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(left.is_empty(), "{left:?}");
    let Value::Array(rows) = report["rows"].take() else { panic!("no rows: {report}") };
    for row in &rows {
        let number = |name: &str| row[name].as_f64();
        // A tiny run may have a single get, which misses.
        let may_be_zero = row["case"].as_str().unwrap().ends_with("/hits");
        let least = if may_be_zero { 0.0 } else { f64::MIN_POSITIVE };
        assert!(number("value").unwrap() >= least, "{row}");
        assert!(["GiB/s", "us", "B/B", "%", "CPU s/GiB"].contains(&row["unit"].as_str().unwrap()), "{row}");
        if let (Some(p50), Some(p99)) = (number("p50_us"), number("p99_us")) {
            assert!(p50 > 0.0 && p99 >= p50, "{row}");
        }
        match (number("reference_value"), number("ratio")) {
            (Some(reference), Some(ratio)) => {
                let value = number("value").unwrap();
                assert!((ratio * reference - value).abs() <= 1e-9 * value, "{row}");
                assert!(!row["reference"].as_str().unwrap().is_empty(), "{row}");
            }
            (None, None) => {}
            _ => panic!("a ratio needs a reference: {row}"),
        }
    }
    rows
}

fn names(rows: &[Value]) -> Vec<&str> {
    rows.iter().map(|row| row["case"].as_str().unwrap()).collect()
}

#[test]
fn bench_full_compares_with_an_ideal_cache() {
    let dir = tempfile::tempdir().unwrap();
    let rows = rows(dir.path(), &["full", "--filter", "mixed/narrow"]);
    assert_eq!(names(&rows), ["put", "slowest", "hits", "memory"].map(|name| format!("full/mixed/narrow/{name}")));
    assert_eq!(rows[2]["reference"], "ideal LRU");
}

#[test]
fn bench_fabric_compares_with_raw_operations() {
    let dir = tempfile::tempdir().unwrap();
    let rows = rows(dir.path(), &["fabric", "--filter", "64KiB"]);
    assert_eq!(names(&rows), ["put/64KiB/copies1/best", "get/64KiB/best"]);
    for row in &rows {
        assert!(row["reference"].as_str().unwrap().contains("depth "), "{row}");
        assert!(row["ratio"].is_number(), "{row}");
    }
}

#[test]
fn bench_calls_has_a_row_per_kind_of_call() {
    let dir = tempfile::tempdir().unwrap();
    let rows = rows(dir.path(), &["calls", "--filter", "/4KiB/batch1/"]);
    assert_eq!(names(&rows), ["put/4KiB/batch1/copies1", "get/4KiB/batch1/cold", "get/4KiB/batch1/warm"]);
    for process in ["client", "data_node", "leader", "followers"] {
        assert!(rows[0]["cpu_us"][process].as_f64().unwrap() > 0.0, "{}", rows[0]);
    }
}

#[test]
fn bench_calls_reads_past_a_frozen_node() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(names(&rows(dir.path(), &["calls", "--filter", "frozen"])), ["frozen/64KiB/batch100/p99.9"]);
}

#[test]
fn a_filter_that_matches_nothing_starts_nothing_and_names_the_cases() {
    let dir = tempfile::tempdir().unwrap();
    let output = quarry().args(["bench", "all", "--filter", "nonsense", "--dir"]).arg(dir.path()).output().unwrap();
    assert_eq!(code(&output), 1);
    let stderr = text(&output.stderr);
    assert!(stderr.contains("nonsense") && stderr.contains("get/4KiB/batch100/warm"), "{stderr}");
    assert!(output.stdout.is_empty());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn bench_durable_compares_with_the_disk_and_states_its_aims() {
    let dir = tempfile::tempdir().unwrap();
    let rows = rows(dir.path(), &["durable"]);
    let row = |case: &str| {
        rows.iter().find(|row| row["case"] == format!("durable/{case}")).unwrap_or_else(|| panic!("no {case}"))
    };
    for case in ["put/1MiB/copies1/best", "put/4KiB/batch100/copies1/writers64", "restart/rate"] {
        let (ratio, aim) = (row(case)["ratio"].as_f64().unwrap(), &row(case)["aim"]);
        assert_eq!(aim["met"], ratio >= aim["ratio_at_least"].as_f64().unwrap(), "{case}");
    }
    let cleaning = row("cleaning/full50/journal-bytes");
    assert!(cleaning["value"].as_f64().unwrap() > 1.0, "{cleaning}");
    assert!(row("put/4MiB/copies2/writers2")["ratio"].is_number());
}

#[test]
fn bench_object_compares_with_its_references() {
    let dir = tempfile::tempdir().unwrap();
    let rows = rows(dir.path(), &["object"]);
    let compared = rows.iter().filter(|row| row["ratio"].is_number()).count();
    // A kernel may keep no CPU times.
    let cpu = rows.iter().filter(|row| row["unit"] == "CPU s/GiB" && row["value"].as_f64() > Some(0.0)).count();
    assert_eq!(cpu == 4, Path::new("/proc/self/schedstat").exists(), "{:?}", names(&rows));
    assert_eq!((rows.len() - cpu, compared), (18, 13), "{:?}", names(&rows));
}

#[test]
fn bench_encryption_compares_with_a_plain_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let rows = rows(dir.path(), &["encryption"]);
    assert_eq!(names(&rows), ["encryption/durable/put/1MiB", "encryption/object/get"]);
    assert!(rows.iter().all(|row| row["ratio"].is_number()), "{rows:?}");
}

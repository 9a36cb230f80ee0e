//! The results of `tools/bench/links.py`, and the tables and chart that show them.
//!
//! That script compares the stores over network links of limited rate.

use super::{
    bars::{Bar, Chart, Group},
    plots::{BLUE, GREY, ORANGE},
    tables::{MISSING, NOT_MEASURED, line, table},
};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The ID and the name of a store.
type Store = (&'static str, &'static str);
const QUARRY: Store = ("quarry", "Quarry");
const SOCKETS: Store = ("sockets", "plain sockets");
const STORES: [Store; 3] = [QUARRY, ("mooncake", "Mooncake"), SOCKETS];
/// A case, one of its phases, and the label of the row.
type Row = (&'static str, &'static str, &'static str);
/// The rows of blocks, which all stores have.
const ROWS: [Row; 6] = [
    ("scale", "put", "eight clients put"),
    ("scale", "get", "eight clients get"),
    ("hot", "get", "eight clients get the same prefix"),
    ("one", "put", "one fast client puts"),
    ("one", "get", "one fast client gets"),
    ("grow", "joined", "four clients put after an empty node has joined"),
];
const OBJECT_ROWS: [Row; 5] = [
    ("checkpoint", "save", "eight clients save an object each"),
    ("checkpoint", "load own", "eight clients load their own object"),
    ("checkpoint", "load same", "eight clients load the same object"),
    ("ranks", "save", "32 clients save on three nodes"),
    ("disks", "save", "eight clients save on three busy disks, as a share of the disks' rate"),
];
/// The chart has room only for short labels.
const CHART_LABELS: [&str; ROWS.len()] = [
    "eight clients put",
    "eight clients get",
    "eight get one prefix",
    "one fast client puts",
    "one fast client gets",
    "four put after a join",
];
/// With a smaller share of idle CPU, the cores may have been the limit instead of the links.
const CPU_IDLE_MIN: f64 = 0.05;

#[derive(Default, Debug, Deserialize)]
pub(super) struct Links(Vec<Measured>);

/// One case with one store.
#[derive(Debug, Deserialize)]
struct Measured {
    case: String,
    store: String,
    /// The store's name and version, and Quarry's profile.
    software: String,
    day: String,
    machine: String,
    runs: u32,
    phases: BTreeMap<String, Figures>,
}

#[derive(Debug, Deserialize)]
struct Figures {
    /// The throughput, as a share of what the links allow.
    of_ideal: f64,
    /// The share of the payload that was stored or found.
    done: f64,
    /// The bytes on the clients' links per byte of payload.
    client_wire: f64,
    cpu_idle: f64,
}

impl Links {
    pub(super) fn blocks(&self) -> String {
        self.table(&ROWS, &STORES)
    }

    /// Mooncake has no objects.
    pub(super) fn objects(&self) -> String {
        self.table(&OBJECT_ROWS, &[QUARRY, SOCKETS])
    }

    /// A dagger marks a figure that the CPU may have limited.
    fn table(&self, rows: &[Row], stores: &[Store]) -> String {
        if self.0.is_empty() {
            return NOT_MEASURED.to_owned();
        }
        let row = |row: &Row| {
            let wire = self.figures(QUARRY.0, row).map(|it| format!("{:.2}", it.client_wire));
            let mut cells = self.shares(row, stores);
            for (cell, (store, _)) in cells.iter_mut().zip(stores) {
                if self.figures(store, row).is_some_and(|it| it.cpu_idle < CPU_IDLE_MIN) {
                    cell.insert_str(0, "† ");
                }
            }
            let (_, _, label) = *row;
            line(label, cells.into_iter().chain([wire.unwrap_or_else(|| MISSING.to_owned())]))
        };
        let is_measured = |row: &&Row| stores.iter().any(|(store, _)| self.figures(store, row).is_some());
        let names: Vec<_> = stores.iter().map(|(_, name)| *name).collect();
        let header = format!("share of the links' rate | {} | Quarry's bytes per payload byte", names.join(" | "));
        format!(
            "{}\n† The CPU was less than {:.0} % idle, so the store may do better with more cores.",
            table(&header, rows.iter().filter(is_measured).map(row)),
            100.0 * CPU_IDLE_MIN
        )
    }

    /// The chart of the README and of the page's summary.
    pub(super) fn chart(&self) -> Chart {
        let group = |(row, label): (&Row, &str)| {
            let values = STORES.map(|(store, _)| self.figures(store, row).map(|it| it.of_ideal));
            let bars = values.into_iter().zip(self.shares(row, &STORES)).map(|(value, label)| Bar { value, label });
            Group { label: label.to_owned(), bars: bars.collect() }
        };
        Chart {
            title: "Blocks on eight data nodes: share of the links' rate",
            series: STORES.map(|(_, name)| name).into_iter().zip([BLUE, ORANGE, GREY]).collect(),
            groups: ROWS.iter().zip(CHART_LABELS).map(group).collect(),
        }
    }

    fn figures(&self, store: &str, (case, phase, _): &Row) -> Option<&Figures> {
        self.0.iter().find(|it| it.store == store && it.case == *case)?.phases.get(*phase)
    }

    fn shares(&self, row: &Row, stores: &[Store]) -> Vec<String> {
        let share = |(store, _): &Store| match self.figures(store, row) {
            None => MISSING.to_owned(),
            Some(it) if it.done < 1.0 => format!("{:.2} ({:.1} % failed)", it.of_ideal, 100.0 * (1.0 - it.done)),
            Some(it) => format!("{:.2}", it.of_ideal),
        };
        stores.iter().map(share).collect()
    }

    /// A line for each build, day and machine.
    pub(super) fn sources(&self) -> String {
        let mut sources: Vec<String> = Vec::new();
        for it in &self.0 {
            let runs = if it.runs == 1 { "one run".to_owned() } else { format!("the median of {} runs", it.runs) };
            let source = format!("- {}: {runs} on {}; {}.\n", it.software, it.day, it.machine);
            if !sources.contains(&source) {
                sources.push(source);
            }
        }
        sources.concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn measured(case: &str, store: &str, phase: &str, [of_ideal, done, cpu_idle]: [f64; 3]) -> Value {
        let figures = json!({ "of_ideal": of_ideal, "done": done, "client_wire": 1.02, "cpu_idle": cpu_idle });
        json!({ "case": case, "store": store, "software": store, "day": "2026-01-02", "machine": "m", "runs": 1,
            "phases": { phase: figures } })
    }

    #[test]
    fn the_table_shows_failures_gaps_and_a_busy_cpu_and_each_source_is_listed_once() {
        let links: Links = serde_json::from_value(json!([
            measured("scale", "quarry", "put", [0.8, 1.0, 0.5]),
            measured("grow", "quarry", "joined", [0.7, 1.0, 0.01]),
            measured("scale", "mooncake", "put", [0.6, 0.9, 0.75]),
        ]))
        .unwrap();
        let table = links.blocks();
        assert!(table.contains("| eight clients put | 0.80 | 0.60 (10.0 % failed) | – | 1.02 |"), "{table}");
        assert!(table.contains("has joined | † 0.70 | – | – | 1.02 |"), "{table}");
        assert_eq!(links.sources(), "- quarry: one run on 2026-01-02; m.\n- mooncake: one run on 2026-01-02; m.\n");
        let chart = links.chart().svg();
        assert!(chart.contains(">0.60 (10.0 % failed)<") && chart.contains(">0.70<"), "{chart}");
    }

    #[test]
    fn the_figures_of_a_published_table_are_from_one_day_and_one_machine() {
        let Links(all) = serde_json::from_str(include_str!("../../../../../docs/performance/links.json")).unwrap();
        for rows in [&ROWS[..], &OBJECT_ROWS] {
            let shown: Vec<_> = all.iter().filter(|it| rows.iter().any(|(case, ..)| it.case == *case)).collect();
            for it in &shown {
                assert_eq!(
                    (&it.day, &it.machine),
                    (&shown[0].day, &shown[0].machine),
                    "run `cargo xtask figures --links`"
                );
            }
        }
    }
}

//! The generated blocks of the pages. A figure that the results lack is a dash.
//!
//! `cargo xtask figures` writes these tables and lists into docs/performance.md and the README, each between two HTML
//! comments with its name. A case, such as `object/upload`, names one result of a benchmark.

use super::results::{Call, Results, Store};
use crate::prepare::SCRIPTS;
use std::fmt::Write as _;

/// The name of a block's markers, and its text.
type Block = (&'static str, String);

pub(super) const MISSING: &str = "–";
pub(super) const NOT_MEASURED: &str = "No run has been recorded.";

pub(super) fn performance(results: &Results) -> Vec<Block> {
    vec![
        ("run", run(results)),
        ("prompts", prompts(results)),
        ("conversation", conversation(results)),
        ("full-stores", full_stores(results)),
        ("full-shapes", full_shapes(results)),
        ("full-traces", full_traces(results)),
        ("python-calls", python_calls(results)),
        ("rust-fabric", rust_fabric(results)),
        ("rust-redis", rust_redis(results)),
        ("durable-puts", rates(results, &DURABLE)),
        ("object-rates", rates(results, &OBJECTS)),
        ("encryption", rates(results, &ENCRYPTED)),
        ("failures", failures(results)),
    ]
}

/// Where Quarry is ahead and where it is behind, for the README and the top of the performance page.
pub(super) fn summary(results: &Results) -> Vec<Block> {
    let prompt = |step, shape| Store::ALL.map(|store| results.prompt_us(store, step, shape));
    let small_put = Call { is_put: true, batch: 1, kib: 4 };
    let figures = [
        ("Finding and loading a long prompt of 96 MiB", prompt("hit", "48x2MiB")),
        ("Finding and loading a short prompt of 1 MiB", prompt("hit", "4x256KiB")),
        ("The lookup of that short prompt alone", prompt("lookup", "4x256KiB")),
        ("A single put of 4 KiB", Store::ALL.map(|store| results.call_us(store, small_put))),
    ];
    let mut text = String::new();
    for (what, micros) in figures {
        let [quarry, mooncake, redis] = micros.map(|it| rate(it.map(|micros| micros / 1e3)));
        let _ = writeln!(text, "- {what} takes **{quarry} ms**. Mooncake takes {mooncake} ms, and Redis {redis} ms.");
    }
    let machine = results.run_of("prefix/quarry/hit/48x2MiB").and_then(|run| run.machine.as_ref());
    let source = match machine {
        Some(it) => format!("All processes share {} cores of {} and use loopback TCP.", it.cores, it.processor),
        None => NOT_MEASURED.to_owned(),
    };
    vec![("figures", format!("{text}\n{source}"))]
}

/// Describes each run. A later one repeats only what differs from the first.
fn run(results: &Results) -> String {
    let mut lines = Vec::new();
    for (at, run) in results.runs().enumerate() {
        let (Some(machine), Some(first)) = (&run.machine, run.parts.first()) else { continue };
        let day = first.started.split('T').next().unwrap_or_default();
        let Results { command, build, profile, note, software, .. } = run;
        let debug = if machine.is_release() { "" } else { ", a debug build" };
        let source = format!("`{command}` on {day}; {build} in the profile `{profile}`{debug}.");
        let is_first = lines.is_empty();
        lines.push(if at == 0 {
            format!("- Run: {source}")
        } else {
            format!("- Later run: {source} It measured {}.", parts(run))
        });
        let indent = if at == 0 { "" } else { "  " };
        if is_first || run.machine != results.machine {
            let note = note.as_ref().map_or_else(String::new, |note| format!(" {note}"));
            lines.push(format!("{indent}- Machine: {machine}.{note}"));
        }
        if is_first || *software != results.software {
            lines.push(format!("{indent}- Other software: {}.", software.join(", ")));
        }
    }
    if lines.is_empty() { NOT_MEASURED.to_owned() } else { lines.join("\n") }
}

/// The commands of a run's parts, without folders and sizes.
fn parts(run: &Results) -> String {
    let short = |command: &str| {
        let end =
            ["--memory", "--seconds", "--no-rust", "--rounds"].iter().filter_map(|option| command.find(option)).min();
        format!(
            "`{}`",
            command[..end.unwrap_or(command.len())].trim().trim_start_matches(&format!("python {SCRIPTS}/"))
        )
    };
    Vec::from_iter(run.parts.iter().map(|part| short(&part.command))).join(", ")
}

fn prompts(results: &Results) -> String {
    let shapes = [
        ("4x256KiB", "4 × 256 KiB"),
        ("8x2x128KiB", "8 × 2 × 128 KiB, grouped"),
        ("512x70KB", "512 × 70 KB, grouped"),
        ("48x2MiB", "48 × 2 MiB"),
        ("32x2x1.25MiB", "32 × 2 × 1.25 MiB, grouped"),
    ];
    let (all, small) = (&shapes[..], &shapes[..2]);
    let steps = [
        ("miss", "lookup that misses", all),
        ("lookup", "lookup that hits", all),
        ("hit", "lookup and load", all),
        ("store", "store", all),
        ("fill", "store after a miss", small),
    ];
    let mut rows = Vec::new();
    for (step, what, shapes) in steps {
        for (shape, prompt) in shapes {
            let times = Store::ALL.map(|store| results.prompt_us(store, step, shape));
            let ratio = times[0].zip(times[1]).map(|(ours, theirs)| ours / theirs);
            rows.push(line(&format!("{what}: {prompt}"), times.map(whole).into_iter().chain([rate(ratio)])));
        }
    }
    table("µs per prompt | Quarry | Mooncake | Redis | Quarry ÷ Mooncake", rows)
}

fn conversation(results: &Results) -> String {
    let figures = [
        ("lookup", "µs for the lookup"),
        ("hit", "µs for lookup and load"),
        ("rate", "lookups per second, from eight engines"),
        ("cpu", "µs of the index's CPU for each of those"),
        ("loaded_cpu", "the same if they also load each hit"),
    ];
    let row = |(figure, what)| {
        let value = |store| results.value(&format!("conversation/{store}/{figure}"));
        line(what, ["quarry1", "quarry8", "mooncake"].map(value).map(whole))
    };
    table("a prefix of ten turns | Quarry | with eight shards | Mooncake", figures.map(row))
}

const FULL_HEADER: &str = "empty, GiB/s | full, GiB/s | hit rate | slowest call, ms | memory with values";

/// The cells of [`FULL_HEADER`]. `case` maps a figure, such as `hits`, to the name of its row in the results.
fn full_cells(results: &Results, case: impl Fn(&str) -> String) -> [String; 5] {
    let value = |figure| results.value(&case(figure));
    let empty = results.reference(&case("put"));
    [rate(empty), rate(value("put")), percent(value("hits")), millis(value("slowest")), percent(value("memory"))]
}

fn full_stores(results: &Results) -> String {
    let row = |store: Store| {
        let refused = percent(results.value(&store.full("refused")));
        line(store.name(), full_cells(results, |figure| store.full(figure)).into_iter().chain([refused]))
    };
    table(&format!("from Python | {FULL_HEADER} | refused puts"), Store::ALL.map(row))
}

fn full_shapes(results: &Results) -> String {
    let shapes = [
        ("1MiB", "1 MiB values"),
        ("quota", "at a quota"),
        ("64KiB", "64 KiB values"),
        ("2copies", "two copies"),
        ("8shards", "eight shards"),
    ];
    let row = |(shape, label)| line(label, full_cells(results, |figure| format!("full/{shape}/{figure}")));
    table(&format!("Quarry from Rust | {FULL_HEADER}"), shapes.map(row))
}

fn full_traces(results: &Results) -> String {
    let loads = [
        ("zipf", "Zipf (0.99) over eight times the memory"),
        ("chats", "multi-turn chats"),
        ("mixed/narrow", "Zipf, values of 1 to 2 MiB in 1 GiB"),
        ("mixed/wide", "Zipf, values of 64 KiB to 8 MiB in 1 GiB"),
        ("read-after-write", "every value read right after its put"),
    ];
    let row = |(load, label)| {
        let value = |figure| results.value(&format!("full/{load}/{figure}"));
        let ideal = results.reference(&format!("full/{load}/hits")).map_or_else(String::new, |it| percent(Some(it)));
        let puts = whole(value("put").map(|gib| gib * 1024.0));
        line(label, [puts, percent(value("hits")), ideal, millis(value("slowest")), percent(value("memory"))])
    };
    table("paced load | puts, MiB/s | hit rate | ideal LRU | slowest call, ms | memory with values", loads.map(row))
}

fn python_calls(results: &Results) -> String {
    let row = |(batch, kib)| {
        let calls = [true, false].map(|is_put| Call { is_put, batch, kib });
        let times = calls.map(|call| Store::ALL.map(|store| whole(results.call_us(store, call))));
        line(&calls[0].values(), times.concat())
    };
    let sizes = [(1, 4), (1, 64), (1, 1024), (100, 4), (100, 64), (100, 1024)];
    table("µs per call | put: Quarry | Mooncake | Redis | get: Quarry | Mooncake | Redis", sizes.map(row))
}

fn rust_fabric(results: &Results) -> String {
    let row = |(size, label)| {
        let cases = [("put", "copies1/best"), ("put", "copies1/reserved/best"), ("get", "best"), ("get", "into/best")];
        let cell = |(call, how)| {
            let case = format!("{call}/{size}/{how}");
            format!("{} ({} %)", rate(results.value(&case)), whole(results.share(&case)))
        };
        line(label, cases.map(cell))
    };
    let sizes = [("4KiB", "4 KiB"), ("64KiB", "64 KiB"), ("1MiB", "1 MiB"), ("4MiB", "4 MiB")];
    table("GiB/s (share of raw) | `put_many` | `reserve_many` | `get_many` | `get_into_many`", sizes.map(row))
}

fn rust_redis(results: &Results) -> String {
    let calls = [
        ("put/4KiB/batch100/copies1", "put"),
        ("get/4KiB/batch100/cold", "cold get"),
        ("get/4KiB/batch100/warm", "warm get"),
        ("get/4KiB/batch100/shuffled100slabs/warm", "warm get of scattered values"),
    ];
    let row = |(case, label)| line(label, [results.value(case), results.reference(case)].map(whole));
    table("100 × 4 KiB from Rust, µs | Quarry | Redis", calls.map(row))
}

/// The case of a rate, its label and that of its reference.
type Rate = (&'static str, &'static str, &'static str);

const DURABLE: [Rate; 6] = [
    ("durable/put/1MiB/copies1/best", "1 MiB, one copy", "disk"),
    ("durable/redis/1MiB/copies1/best", "1 MiB, one copy", "Redis, `appendfsync always`"),
    ("durable/put/1MiB/copies2/writers64", "1 MiB, two copies, 64 writers", "disk"),
    ("durable/put/1MiB/copies2/writers1", "1 MiB, two copies, one writer", "disk"),
    ("durable/put/4KiB/copies2/writers16", "4 KiB, two copies, 16 writers", "disk"),
    ("durable/put/4KiB/copies2/writers1", "4 KiB, two copies, one writer", "disk"),
];
const OBJECTS: [Rate; 3] = [
    ("object/put/streams1", "put", "the slower of fabric and disk"),
    ("object/get/streams1", "get", "the slower of fabric and disk"),
    ("object/upload", "upload", "a plain client, from memory"),
];
const ENCRYPTED: [Rate; 2] = [
    ("encryption/durable/put/1MiB", "durable put, 1 MiB, two copies", "not encrypted"),
    ("encryption/object/get", "object get from the journals", "not encrypted"),
];

fn rates(results: &Results, rates: &[Rate]) -> String {
    let row = |&(case, label, reference): &Rate| {
        let [ours, theirs] = [results.value(case), results.reference(case)].map(rate);
        line(label, [ours, theirs, reference.to_owned()])
    };
    table("GiB/s | Quarry | reference | the reference is", rates.iter().map(row))
}

fn failures(results: &Results) -> String {
    let percentiles = |case, label| {
        let row = results.row(case);
        line(label, [row.and_then(|it| it.p50_us), row.and_then(|it| it.p99_us)].map(millis))
    };
    let rows = [
        percentiles("outage/leader-kill", "from SIGKILL of a shard leader to the next put"),
        percentiles("frozen/64KiB/batch100/p99.9", "a get of 100 × 64 KiB while one of two holders freezes"),
    ];
    let [present, verified] =
        ["present", "verified"].map(|it| rate(results.value(&format!("durable/restart/{it}")).map(|us| us / 1e6)));
    format!(
        "{}\nAfter SIGKILL of all nodes, with a cold page cache, 2 GiB of durable values are available after {present} s, \
         and all\nare read and verified after {verified} s.",
        table("ms | median | p99", rows)
    )
}

/// A Markdown table whose columns after the first are aligned to the right.
pub(super) fn table(header: &str, lines: impl IntoIterator<Item = String>) -> String {
    let rule = " ---: |".repeat(header.matches('|').count());
    format!("| {header} |\n| --- |{rule}\n{}", String::from_iter(lines))
}

pub(super) fn line(label: &str, cells: impl IntoIterator<Item = String>) -> String {
    format!("| {label} | {} |\n", Vec::from_iter(cells).join(" | "))
}

fn shown(value: Option<f64>, format: impl FnOnce(f64) -> String) -> String {
    value.map_or_else(|| MISSING.to_owned(), format)
}

/// Two decimals, or as many as two significant digits need.
pub(super) fn rate(value: Option<f64>) -> String {
    let decimals = |value: f64| 2 + [0.1, 0.01, 0.001].iter().filter(|limit| value < **limit).count();
    shown(value, |value| format!("{value:.*}", decimals(value)))
}

pub(super) fn percent(value: Option<f64>) -> String {
    shown(value, |value| format!("{} %", format!("{value:.1}").trim_end_matches(".0")))
}

fn millis(micros: Option<f64>) -> String {
    whole(micros.map(|micros| micros / 1e3))
}

/// A whole number with its thousands separated.
fn whole(value: Option<f64>) -> String {
    shown(value, |value| {
        let mut digits = format!("{value:.0}");
        for at in (1..digits.len()).rev().skip(2).step_by(3) {
            digits.insert(at, ',');
        }
        digits
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_the_digits_that_matter() {
        assert_eq!([12.0, 123.4, 1234.0, 1_234_567.0].map(Some).map(whole), ["12", "123", "1,234", "1,234,567"]);
        assert_eq!([1.234, 0.123, 0.0123, 0.00123].map(Some).map(rate), ["1.23", "0.12", "0.012", "0.0012"]);
        assert_eq!([100.0, 68.26, 0.0].map(Some).map(percent), ["100 %", "68.3 %", "0 %"]);
    }

    #[test]
    fn a_full_cache_has_its_hit_rate_beside_its_rate_and_a_missing_store_has_dashes() {
        let results = Results::of(&[
            ("full/python/quarry/put", 1.5, Some(2.0)),
            ("full/python/quarry/hits", 99.5, None),
            ("full/python/quarry/slowest", 31_200.0, None),
            ("full/python/quarry/memory", 85.0, None),
            ("full/python/quarry/refused", 0.0, None),
        ]);
        let page = full_stores(&results);
        assert!(page.contains("| Quarry | 2.00 | 1.50 | 99.5 % | 31 | 85 % | 0 % |\n| Mooncake | – | – |"), "{page}");
    }

    #[test]
    fn the_summary_states_times_in_milliseconds() {
        let (_, text) = &summary(&Results::of(&[("calls/python/put/4KiB/batch1", 1_500.0, None)]))[0];
        assert!(text.contains("put of 4 KiB takes **1.50 ms**. Mooncake takes – ms"), "{text}");
    }
}

//! `cargo xtask peers`: benchmarks Quarry and other stores on this machine and prints the tables.
//!
//! The task runs the scripts for Mooncake, Redis and NIXL, each in its own Python environment, and then `quarry bench
//! calls` in a release build. A script is called as `python SCRIPT --runs N --out FILE` and writes `{"median": [{op,
//! size, per_call, gib_s, p50_us}, ..]}`. The benchmarks run sequentially and need an idle machine.
//!
//! `quarry bench meta --peers` starts and measures Debian's etcd. Those results form a second table, and
//! [`full`] measures a third.

pub(crate) mod full;

use crate::{
    execute::{ExecuteError, execute, output},
    page::{self, FileError},
    prepare::{self, MOONCAKE, PrepareError, SCRIPTS},
};
use clap::Args;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// A store to compare with.
struct Peer {
    name: &'static str,
    script: &'static str,
    arguments: &'static [&'static str],
    /// Arguments of each `pip install`. Dependencies are listed explicitly where the package's own are unavailable.
    packages: &'static [&'static [&'static str]],
    /// (Quarry call, whether it is batched, the peer's operation).
    operations: &'static [(&'static str, bool, &'static str)],
}

const PEERS: [Peer; 3] = [
    Peer {
        name: "mooncake",
        script: "bench_mooncake.py",
        arguments: &[],
        packages: &[&[MOONCAKE, "numpy"]],
        operations: &[
            ("put", false, "put"),
            ("get", false, "get"),
            ("put", true, "put_batch"),
            ("get", true, "get_batch"),
        ],
    },
    Peer {
        name: "redis",
        script: "bench_redis.py",
        arguments: &[],
        packages: &[&["redis", "hiredis", "numpy"]],
        operations: &[("put", false, "SET"), ("get", false, "GET"), ("put", true, "SET-batch"), ("get", true, "MGET")],
    },
    Peer {
        name: "nixl",
        script: "bench_nixl.py",
        arguments: &["--tls", "tcp"],
        packages: &[&["--no-deps", "nixl-cu12==1.5.1"], &["numpy", "pyyaml"]],
        operations: &[("put", false, "WRITE"), ("get", false, "READ"), ("put", true, "WRITE"), ("get", true, "READ")],
    },
];

#[derive(Args, Debug)]
pub(crate) struct PeersArgs {
    /// Folder with the scripts bench_mooncake.py, bench_redis.py, bench_nixl.py and full.py
    /// [default: client/python/bench].
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Stores to measure: quarry, mooncake, redis, nixl, etcd; or `full`, the first three as a full cache. Earlier
    /// results of the others are still shown.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Runs of each script; the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=20))]
    runs: u32,
    /// Install and build, but do not measure.
    #[arg(long)]
    prepare: bool,
    /// Also add the tables to the end of docs/performance.md.
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    full: full::FullArgs,
}

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeersError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    Page(#[from] FileError),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Figures { path: PathBuf, source: serde_json::Error },
    #[error("there is no {} in {}: name the folder of the peers' scripts", script, dir.display())]
    NoScript { script: &'static str, dir: PathBuf },
    #[error("unknown peer {found:?}: expected quarry, mooncake, redis, nixl, etcd or full")]
    Unknown { found: String },
    #[error("nothing was measured")]
    Nothing,
}

/// One figure: GiB/s and the median time of a call.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Figure {
    gib_s: f64,
    p50_us: f64,
}

/// (size, whether it is batched, call). Size comes first so that rows sort by it.
type Case = (u64, bool, String);
/// Results by case, then by store.
type Table = BTreeMap<Case, BTreeMap<&'static str, Figure>>;

/// Not in [`PEERS`] because it has no script: `quarry bench meta --peers` measures it.
const ETCD: &str = "etcd";
/// (peer, program, Debian package) of the servers that pip does not install.
const SERVERS: [(&str, &str, &str); 3] = [
    (ETCD, ETCD, "etcd-server"),
    ("redis", "redis-server", "redis-server"),
    (full::NAME, "redis-server", "redis-server"),
];

pub(crate) fn run(repository: &Path, args: &PeersArgs) -> Result<String, PeersError> {
    let known = |name: &str| ["quarry", ETCD, full::NAME].contains(&name) || PEERS.iter().any(|peer| peer.name == name);
    if let Some(found) = args.only.iter().find(|name| !known(name)) {
        return Err(PeersError::Unknown { found: found.clone() });
    }
    let wanted = |name: &str| args.only.is_empty() || args.only.iter().any(|only| only == name);
    let dir = prepare::target(repository).join("peers");
    fs::create_dir_all(&dir).map_err(|source| PeersError::Io { path: dir.clone(), source })?;
    let scripts = args.from.clone().unwrap_or_else(|| repository.join(SCRIPTS));
    for peer in PEERS.iter().filter(|peer| wanted(peer.name)) {
        script(&scripts, peer.script)?;
        prepare::environment(&dir, peer.name, peer.packages)?;
    }
    for (_, program, package) in SERVERS.into_iter().filter(|(name, ..)| wanted(name)) {
        prepare::server(program, package)?;
    }
    if wanted(full::NAME) {
        full::prepare(repository, &dir, &scripts, &args.full)?;
    }
    let build = (wanted("quarry") || wanted(ETCD)).then(|| prepare::dist(repository, &["quarry"])).transpose()?;
    let quarry = build.map(|folder| folder.join("quarry"));
    if args.prepare {
        return Ok(format!("ready in {}", dir.display()));
    }
    let mut table = Table::new();
    for peer in &PEERS {
        let out = dir.join(format!("{}.json", peer.name));
        if wanted(peer.name) {
            let mut python = Command::new(dir.join(peer.name).join("bin/python"));
            python.arg(script(&scripts, peer.script)?).args(peer.arguments).arg("--runs").arg(args.runs.to_string());
            python.arg("--out").arg(&out).stdout(Stdio::null());
            execute(peer.script, &mut python)?;
        }
        add_peer(&mut table, peer, &out)?;
    }
    let out = dir.join("quarry.json");
    if let Some(quarry) = quarry.as_ref().filter(|_| wanted("quarry")) {
        save_bench(quarry, &["calls", "-o", "json"], &out)?;
    }
    add_quarry(&mut table, &out)?;
    let etcd_out = dir.join("etcd.md");
    if let Some(quarry) = quarry.as_ref().filter(|_| wanted(ETCD)) {
        save_bench(quarry, &["meta", "--peers", "--filter", "etcd/", "--markdown"], &etcd_out)?;
    }
    let full_out = dir.join("full.md");
    if wanted(full::NAME) {
        let text = full::measure(&dir, &scripts, args.runs, &args.full)?;
        fs::write(&full_out, text).map_err(|source| PeersError::Io { path: full_out.clone(), source })?;
    }
    let tables = [
        ("peers", (!table.is_empty()).then(|| render(&table))),
        (ETCD, read_if_exists(&etcd_out)?),
        (full::TABLE, read_if_exists(&full_out)?),
    ];
    let mut parts = Vec::new();
    for (name, text) in tables {
        let Some(text) = text else { continue };
        if args.write {
            page::write_extra_table(repository, name, &text)?;
        }
        parts.push(text);
    }
    if parts.is_empty() { Err(PeersError::Nothing) } else { Ok(parts.join("\n\n")) }
}

/// Returns the path of a script.
fn script(dir: &Path, name: &'static str) -> Result<PathBuf, PeersError> {
    let script = dir.join(name);
    if script.is_file() { Ok(script) } else { Err(PeersError::NoScript { script: name, dir: dir.to_owned() }) }
}

/// The output of a peer's script.
#[derive(Deserialize)]
struct ScriptOutput {
    median: Vec<Median>,
}

#[derive(Deserialize)]
struct Median {
    op: String,
    size: u64,
    per_call: u64,
    gib_s: f64,
    p50_us: f64,
}

fn add_peer(table: &mut Table, peer: &Peer, out: &Path) -> Result<(), PeersError> {
    let Some(text) = read_if_exists(out)? else { return Ok(()) };
    let output: ScriptOutput =
        serde_json::from_str(&text).map_err(|source| PeersError::Figures { path: out.to_owned(), source })?;
    for row in output.median {
        let many = row.per_call > 1;
        let ours = peer.operations.iter().find(|(_, batch, op)| *batch == many && *op == row.op);
        if let Some((call, _, _)) = ours {
            let figure = Figure { gib_s: row.gib_s, p50_us: row.p50_us };
            table.entry((row.size, many, (*call).to_owned())).or_default().insert(peer.name, figure);
        }
    }
    Ok(())
}

/// The fields of the `quarry bench` output that the table needs.
#[derive(Deserialize)]
struct Bench {
    rows: Vec<BenchRow>,
}

#[derive(Deserialize)]
struct BenchRow {
    case: String,
    value: f64,
    p50_us: Option<f64>,
}

/// Column names. Cold gets are comparable with the other stores, and warm gets have a separate column.
const COLD: &str = "quarry";
const WARM: &str = "quarry warm";

fn add_quarry(table: &mut Table, out: &Path) -> Result<(), PeersError> {
    let Some(text) = read_if_exists(out)? else { return Ok(()) };
    let bench: Bench =
        serde_json::from_str(&text).map_err(|source| PeersError::Figures { path: out.to_owned(), source })?;
    for row in bench.rows {
        let words: Vec<&str> = row.case.split('/').collect();
        let &[call @ ("put" | "get"), size, batch, how] = words.as_slice() else { continue };
        let (Some(size), Some(p50_us)) = (bytes(size), row.p50_us) else { continue };
        let column = if how == "warm" { WARM } else { COLD };
        let figure = Figure { gib_s: row.value, p50_us };
        table.entry((size, batch != "batch1", call.to_owned())).or_default().insert(column, figure);
    }
    Ok(())
}

fn bytes(size: &str) -> Option<u64> {
    let (number, shift) = match size.strip_suffix("KiB") {
        Some(number) => (number, 10),
        None => (size.strip_suffix("MiB")?, 20),
    };
    Some(number.parse::<u64>().ok()? << shift)
}

/// Runs `quarry bench` and saves its output. A failed run keeps the previous file.
fn save_bench(quarry: &Path, arguments: &[&str], path: &Path) -> Result<(), PeersError> {
    let text = output(&format!("quarry bench {}", arguments[0]), Command::new(quarry).arg("bench").args(arguments))?;
    fs::write(path, text + "\n").map_err(|source| PeersError::Io { path: path.to_owned(), source })
}

fn read_if_exists(path: &Path) -> Result<Option<String>, PeersError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(PeersError::Io { path: path.to_owned(), source }),
    }
}

/// The table in Markdown: GiB/s, and in brackets the median time of a call in microseconds.
fn render(table: &Table) -> String {
    let columns = [COLD, WARM].into_iter().chain(PEERS.iter().map(|peer| peer.name));
    let mut text = format!("| case | {} | ratio |\n", columns.clone().collect::<Vec<_>>().join(" | "));
    text += &format!("| --- |{}\n", " ---: |".repeat(columns.clone().count() + 1));
    for ((size, many, call), figures) in table {
        let size = if *size < 1 << 20 { format!("{} KiB", size >> 10) } else { format!("{} MiB", size >> 20) };
        let _ = write!(text, "| {call} {} {size} |", if *many { "100 ×" } else { "1 ×" });
        for column in columns.clone() {
            let cell = figures.get(column).map_or_else(String::new, |it| format!("{:.3} ({:.0})", it.gib_s, it.p50_us));
            let _ = write!(text, " {cell} |");
        }
        let ratio = ratio_to_best_store(figures).map_or_else(String::new, |ratio| format!("{ratio:.2}"));
        let _ = writeln!(text, " {ratio} |");
    }
    text + "\nGiB/s, in brackets the median time of a call in µs. The ratio is quarry ÷ the faster of mooncake and redis."
}

/// NIXL does not count: it stores nothing.
fn ratio_to_best_store(figures: &BTreeMap<&'static str, Figure>) -> Option<f64> {
    let stores = ["mooncake", "redis"].into_iter().filter_map(|store| Some(figures.get(store)?.gib_s));
    Some(figures.get(COLD)?.gib_s / stores.reduce(f64::max)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temporary(name: &str, text: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("quarry-peers-{}-{name}", std::process::id()));
        fs::write(&path, text).unwrap();
        path
    }

    #[test]
    fn results_of_one_case_share_a_row() {
        let redis = temporary(
            "redis.json",
            r#"{"median": [{"op": "SET-batch", "size": 4096, "per_call": 100, "gib_s": 0.25, "p50_us": 1400.0, "n": 1},
                {"op": "SET", "size": 4096, "per_call": 1, "gib_s": 0.05, "p50_us": 70.0},
                {"op": "UNKNOWN", "size": 4096, "per_call": 1, "gib_s": 9.0, "p50_us": 9.0}]}"#,
        );
        let quarry = temporary(
            "quarry.json",
            r#"{"rows": [{"case": "put/4KiB/batch100/copies1", "value": 0.5, "p50_us": 700.0},
                {"case": "frozen/64KiB/batch100/p99.9", "value": 9.0, "p50_us": 9.0},
                {"case": "get/1MiB/batch1/cold", "value": 2.0, "p50_us": 400.0},
                {"case": "get/1MiB/batch1/warm", "value": 4.0, "p50_us": 200.0}]}"#,
        );
        let mut table = Table::new();
        add_peer(&mut table, &PEERS[1], &redis).unwrap();
        add_peer(&mut table, &PEERS[0], Path::new("/no/such/file")).unwrap();
        add_quarry(&mut table, &quarry).unwrap();
        for path in [redis, quarry] {
            fs::remove_file(path).unwrap();
        }
        let text = render(&table);
        let line = |start: &str| text.lines().find(|line| line.starts_with(start)).unwrap().to_owned();
        assert_eq!(line("| case"), "| case | quarry | quarry warm | mooncake | redis | nixl | ratio |");
        assert_eq!(line("| put 100 × 4 KiB"), "| put 100 × 4 KiB | 0.500 (700) |  |  | 0.250 (1400) |  | 2.00 |");
        assert_eq!(line("| put 1 × 4 KiB"), "| put 1 × 4 KiB |  |  |  | 0.050 (70) |  |  |");
        assert_eq!(line("| get 1 × 1 MiB"), "| get 1 × 1 MiB | 2.000 (400) | 4.000 (200) |  |  |  |  |");
        assert!(!text.contains('9'), "{text}");
    }

    #[test]
    fn the_repository_has_a_script_for_every_peer() {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(SCRIPTS);
        assert!(PEERS.iter().all(|peer| script(&scripts, peer.script).is_ok()));
        assert!(matches!(script(Path::new("/no/such/folder"), PEERS[0].script), Err(PeersError::NoScript { .. })));
    }

    #[test]
    fn figures_that_cannot_be_read_are_an_error() {
        let broken = temporary("broken.json", "{");
        let mut table = Table::new();
        assert!(matches!(add_quarry(&mut table, &broken), Err(PeersError::Figures { .. })));
        assert!(matches!(add_peer(&mut table, &PEERS[2], &broken), Err(PeersError::Figures { .. })));
        fs::remove_file(broken).unwrap();
    }
}

//! The parts of a run, and the testbed that measures them. Each part is one process with a cluster of its own.
//!
//! A run is one call of `cargo xtask figures`. A part is one of its benchmark commands: `quarry bench` or a Python
//! script.

use super::{
    FiguresError,
    results::{Machine, Measured, Results, Row, Store, parse},
};
use crate::{
    execute::{execute, output},
    page::{self, FileError},
    prepare::{self, MOONCAKE, SCRIPTS},
};
use serde::Deserialize;
use std::{
    env, fmt, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The suites of `quarry bench`, each with the filter of its cases.
const BENCHES: [(&str, &str); 20] = [
    ("small", "4KiB"),
    ("full", "full/1MiB"),
    ("full", "full/quota"),
    ("full", "full/64KiB"),
    ("full", "full/2copies"),
    ("full", "full/8shards"),
    ("full", "full/zipf"),
    ("full", "full/chats"),
    ("full", "full/mixed"),
    ("full", "full/read-after-write"),
    ("fabric", "best"),
    ("durable", "1MiB/copies1/best"),
    ("durable", "1MiB/copies2"),
    ("durable", "put/4KiB/copies2/writers1"),
    ("durable", "restart"),
    ("object", "streams1"),
    ("object", "object/upload"),
    ("encryption", "encryption"),
    ("calls", "frozen"),
    ("meta", "leader-kill"),
];
/// Filters that match no case with `--tiny`.
const NOT_TINY: [&str; 2] = ["put/4KiB/copies2/writers1", "leader-kill"];
/// Several times what the longest part takes, per second of `--seconds`.
const TIMEOUT_SECONDS: f64 = 300.0;
/// The name of the Python environment.
const ENVIRONMENT: &str = "figures";
const LINKS_SCRIPT: &str = "tools/bench/links.py";

/// The options that set the size of a run.
#[derive(Clone, Copy)]
pub(super) struct Scale<'a> {
    pub(super) seconds: &'a str,
    pub(super) is_tiny: bool,
}

pub(super) struct Part {
    kind: Kind,
    /// The arguments of `quarry` or of the interpreter.
    arguments: String,
    timeout_seconds: f64,
}

#[derive(Clone, Copy)]
enum Kind {
    Bench,
    PythonCalls,
    PythonFull(Store),
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if matches!(self.kind, Kind::Bench) { "quarry" } else { "python" }, self.arguments)
    }
}

/// The parts in the order of a run. The first identifies the machine and the profile, and the README's figures follow.
pub(super) fn all(scale: Scale<'_>) -> Vec<Part> {
    let (bench, full, calls, prefix) = if scale.is_tiny {
        (" --tiny", "--memory-mib 512 --seconds 1 --runs 1", "--memory-gib 2 --rounds 1", 1)
    } else {
        ("", "--memory-mib 2048 --seconds 15 --runs 3", "--memory-gib 4 --rounds 7", 15)
    };
    let timeout_seconds = TIMEOUT_SECONDS * scale.seconds.parse().unwrap_or(1.0_f64).max(1.0);
    let part = |kind, arguments| Part { kind, arguments, timeout_seconds };
    let mut benches =
        BENCHES.iter().filter(|(_, filter)| !(scale.is_tiny && NOT_TINY.contains(filter))).map(|(suite, filter)| {
            part(Kind::Bench, format!("bench {suite} --filter {filter} --seconds {}{bench}", scale.seconds))
        });
    let mut parts = Vec::from_iter(benches.next());
    parts.push(part(Kind::PythonCalls, format!("{SCRIPTS}/prefix.py --rounds {prefix}")));
    parts.push(part(Kind::PythonCalls, format!("{SCRIPTS}/conversation.py --rounds {prefix}")));
    parts.extend(Store::ALL.map(|it| part(Kind::PythonFull(it), format!("{SCRIPTS}/full.py {} {full}", it.id()))));
    parts.push(part(Kind::PythonCalls, format!("{SCRIPTS}/compare.py --no-rust {calls}")));
    parts.extend(benches);
    parts
}

/// The first part and those whose command contains `text`, or `None` if none does.
pub(super) fn matching(scale: Scale<'_>, text: &str) -> Option<Vec<Part>> {
    let is_match = |part: &Part| part.to_string().contains(text);
    let parts = all(scale).into_iter().enumerate().filter(|(at, part)| *at == 0 || is_match(part));
    let parts: Vec<Part> = parts.map(|(_, part)| part).collect();
    parts.iter().any(is_match).then_some(parts)
}

/// The output of `quarry bench`, `compare.py`, `prefix.py` and `conversation.py`.
#[derive(Deserialize)]
struct Report {
    machine: Option<Machine>,
    rows: Vec<Row>,
}

/// The output of `full.py`.
#[derive(Deserialize)]
struct Figures {
    empty_gib_s: f64,
    full_gib_s: f64,
    slowest_ms: f64,
    refused_share: f64,
    hit_share: f64,
    held_share: f64,
}

/// The files to measure.
pub(super) struct Build<'a> {
    /// Has the programs and the library of the Python package.
    pub(super) folder: &'a Path,
    pub(super) profile: &'a str,
    pub(super) programs: &'a [&'a str],
}

/// A build of Quarry, and a Python environment with the other stores.
pub(super) struct Testbed {
    repository: PathBuf,
    environment: PathBuf,
    /// Has copies of the programs and the Python package, so that a new build cannot change a run.
    stage: PathBuf,
    profile: String,
}

impl Testbed {
    pub(super) fn prepare(repository: &Path, build: &Build<'_>, environments: &Path) -> Result<Self, FiguresError> {
        prepare::server("redis-server", "redis-server")?;
        prepare::environment(environments, ENVIRONMENT, &[&[MOONCAKE, "redis", "hiredis", "numpy"]])?;
        let environment = environments.join(ENVIRONMENT).canonicalize().map_err(FileError::at(environments))?;
        let stage = environment.join("stage");
        if stage.exists() {
            fs::remove_dir_all(&stage).map_err(FileError::at(&stage))?;
        }
        fs::create_dir(&stage).map_err(FileError::at(&stage))?;
        let package = [
            (repository.join("client/python/quarry_store"), "quarry_store"),
            (build.folder.join("libquarry_python.so"), "quarry_store/_native.abi3.so"),
        ];
        for (from, to) in build.programs.iter().map(|name| (build.folder.join(name), *name)).chain(package) {
            execute("cp", Command::new("cp").arg("-RL").arg(from).arg(stage.join(to)))?;
        }
        // Writeback of the copies would delay the syncs of the first part.
        execute("sync", Command::new("sync").arg("--file-system").arg(&stage))?;
        Ok(Self { repository: repository.to_owned(), environment, stage, profile: build.profile.to_owned() })
    }

    /// The results of a run without any part.
    pub(super) fn describe(&self, scale: Scale<'_>) -> Result<Results, FiguresError> {
        const VERSIONS: &str = "import platform, quarry_store; from importlib.metadata import version
print('Mooncake', version('mooncake-transfer-engine-non-cuda'))
print('Python', platform.python_version())
print('redis-py', version('redis'))
print('hiredis', version('hiredis'))";
        let mut python = Command::new(self.environment.join("bin/python"));
        let versions = output("python", python.env("PYTHONPATH", &self.stage).args(["-c", VERSIONS]))?;
        let redis = output("redis-server", Command::new("redis-server").arg("--version"))?;
        let redis = redis.split(' ').find_map(|word| word.strip_prefix("v=")).map(|it| format!("Redis {it}"));
        let seconds = if scale.seconds == "1" { String::new() } else { format!(" --seconds {}", scale.seconds) };
        Ok(Results {
            command: format!("cargo xtask figures{seconds}{}", if scale.is_tiny { " --tiny" } else { "" }),
            build: output("quarry", Command::new(self.stage.join("quarry")).arg("--version"))?,
            profile: self.profile.clone(),
            software: redis.into_iter().chain(versions.lines().map(str::to_owned)).collect(),
            ..Results::default()
        })
    }

    /// Runs a part. Only `quarry bench` describes the machine.
    pub(super) fn measure(&self, part: &Part) -> Result<(Option<Machine>, Measured), FiguresError> {
        let command = part.to_string();
        let started = now()?;
        let text = self.run(part)?;
        let Report { machine, rows } = match part.kind {
            Kind::Bench | Kind::PythonCalls => parse(&command, &text)?,
            Kind::PythonFull(store) => Report { machine: None, rows: full_rows(store, &parse(&command, &text)?) },
        };
        Ok((machine, Measured { command, started, ended: now()?, rows }))
    }

    /// Runs the model of links, which merges its results into `file`. No `stores` means all.
    pub(super) fn measure_links(&self, stores: &[String], file: &Path) -> Result<(), FiguresError> {
        let mut python = Command::new(self.environment.join("bin/python"));
        python.arg(self.repository.join(LINKS_SCRIPT)).args(["--profile", &self.profile]).arg("--out").arg(file);
        python.arg("--binaries").arg(&self.stage).arg("--package").arg(&self.stage);
        if !stores.is_empty() {
            python.arg("--stores").args(stores);
        }
        Ok(execute(LINKS_SCRIPT, &mut python)?)
    }

    /// Returns the JSON output of a part.
    fn run(&self, part: &Part) -> Result<String, FiguresError> {
        // On SIGINT, a part stops its servers.
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--signal=INT", "--kill-after=30", &part.timeout_seconds.to_string()]);
        command.current_dir(&self.repository);
        if matches!(part.kind, Kind::Bench) {
            command.arg(self.stage.join("quarry")).args(part.arguments.split(' ')).args(["-o", "json"]);
            return Ok(output(&part.to_string(), &mut command)?);
        }
        let mut path = self.stage.clone().into_os_string();
        let file = self.stage.join("part.json");
        path.push(":");
        path.push(env::var_os("PATH").unwrap_or_default());
        command.env("PATH", path).env("PYTHONPATH", &self.stage).arg(self.environment.join("bin/python"));
        execute(&part.to_string(), command.args(part.arguments.split(' ')).arg("--out").arg(&file))?;
        Ok(page::read(&file)?)
    }
}

fn now() -> Result<String, FiguresError> {
    Ok(output("date", Command::new("date").args(["--utc", "+%FT%TZ"]))?)
}

/// The output of `full.py`, with the names and units of `quarry bench full`.
fn full_rows(store: Store, figures: &Figures) -> Vec<Row> {
    let row = |name, value, unit: &str| Row { case: store.full(name), value, unit: unit.to_owned(), ..Row::default() };
    let put = row("put", figures.full_gib_s, "GiB/s");
    vec![
        Row { reference: Some("empty".to_owned()), reference_value: Some(figures.empty_gib_s), ..put },
        row("slowest", 1e3 * figures.slowest_ms, "us"),
        row("refused", 100.0 * figures.refused_share, "%"),
        row("hits", 100.0 * figures.hit_share, "%"),
        row("memory", 100.0 * figures.held_share, "%"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_of_parts_begins_with_the_one_that_identifies_the_machine() {
        let scale = Scale { seconds: "1", is_tiny: false };
        let commands = |text| matching(scale, text).map(|parts| Vec::from_iter(parts.iter().map(Part::to_string)));
        let first = "quarry bench small --filter 4KiB --seconds 1";
        assert_eq!(commands("frozen").unwrap(), [first, "quarry bench calls --filter frozen --seconds 1"]);
        assert_eq!(commands("small").unwrap(), [first]);
        assert_eq!(commands("absent"), None);
    }
}

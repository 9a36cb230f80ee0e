//! The JSON file of one run: its build, its machine, and the command and rows of each part. Later runs can
//! replace some of its parts.
//!
//! A run is one call of `cargo xtask figures`, and a part is one of its benchmark commands.

use super::FiguresError;
use crate::page;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{fmt, iter, path::Path};

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Results {
    /// The task with the options that affect the figures.
    pub(super) command: String,
    /// The output of `quarry --version`.
    pub(super) build: String,
    /// The Cargo profile of the build.
    pub(super) profile: String,
    /// Known after the first part that runs `quarry bench`.
    pub(super) machine: Option<Machine>,
    pub(super) note: Option<String>,
    /// Names and versions of the other stores and their clients.
    pub(super) software: Vec<String>,
    pub(super) parts: Vec<Measured>,
    /// The runs of `--only`, oldest first. Each part is in one run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) later: Vec<Self>,
}

/// The machine as `quarry bench` describes it.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(super) struct Machine {
    pub(super) processor: String,
    pub(super) cores: u32,
    memory_gib: u64,
    kernel: String,
    disk: String,
    libfabric: String,
    pub(super) provider: String,
    congestion: String,
    pub(super) profile: String,
}

/// A part that succeeded.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Measured {
    pub(super) command: String,
    /// RFC 3339, in UTC.
    pub(super) started: String,
    pub(super) ended: String,
    pub(super) rows: Vec<Row>,
}

/// A row of `quarry bench`, or one of the same form from a Python script.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) case: String,
    pub(super) value: f64,
    pub(super) unit: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reference: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reference_value: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) p50_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) p99_us: Option<f64>,
}

impl Results {
    pub(super) fn load(path: &Path) -> Result<Self, FiguresError> {
        parse(&path.display().to_string(), &page::read(path)?)
    }

    pub(super) fn save(&self, path: &Path) -> Result<(), FiguresError> {
        let text = serde_json::to_string_pretty(self).expect("all keys are strings");
        Ok(page::write(path, &(text + "\n"))?)
    }

    /// Returns these results if `run` has the same build, options and other stores.
    pub(super) fn resumed_by(self, run: &Self) -> Result<Self, FiguresError> {
        let [expected, found] =
            [&self, run].map(|it| format!("`{}` on {} with {}", it.command, it.build, it.software.join(", ")));
        if expected == found { Ok(self) } else { Err(FiguresError::OtherRun { expected, found }) }
    }

    /// Adds a part, unless it ran on another machine than the earlier ones.
    pub(super) fn add(&mut self, machine: Option<Machine>, part: Measured) -> Result<(), FiguresError> {
        if let Some(found) = machine {
            let expected = self.machine.get_or_insert_with(|| found.clone());
            if *expected != found {
                return Err(FiguresError::OtherRun { expected: expected.to_string(), found: found.to_string() });
            }
        }
        self.parts.push(part);
        Ok(())
    }

    /// Adds a later run, and removes the earlier results of its parts.
    pub(super) fn supersede(&mut self, run: Self) {
        for parts in iter::once(&mut self.parts).chain(self.later.iter_mut().map(|it| &mut it.parts)) {
            parts.retain(|part| !run.has(&part.command));
        }
        self.later.retain(|it| !it.parts.is_empty());
        self.later.push(run);
    }

    /// This run and the later ones.
    pub(super) fn runs(&self) -> impl Iterator<Item = &Self> {
        iter::once(self).chain(&self.later)
    }

    /// The run that measured `case`.
    pub(super) fn run_of(&self, case: &str) -> Option<&Self> {
        self.runs().find(|run| run.parts.iter().flat_map(|part| &part.rows).any(|row| row.case == case))
    }

    pub(super) fn has(&self, command: &str) -> bool {
        self.runs().flat_map(|run| &run.parts).any(|part| part.command == command)
    }

    pub(super) fn row(&self, case: &str) -> Option<&Row> {
        self.runs().flat_map(|run| &run.parts).flat_map(|part| &part.rows).find(|row| row.case == case)
    }

    pub(super) fn value(&self, case: &str) -> Option<f64> {
        Some(self.row(case)?.value)
    }

    pub(super) fn reference(&self, case: &str) -> Option<f64> {
        self.row(case)?.reference_value
    }

    /// The value as a percentage of its reference.
    pub(super) fn share(&self, case: &str) -> Option<f64> {
        Some(100.0 * self.value(case)? / self.reference(case)?)
    }

    /// Microseconds of one step for a prompt of `shape`, both as `prefix.py` names them.
    pub(super) fn prompt_us(&self, store: Store, step: &str, shape: &str) -> Option<f64> {
        self.value(&format!("prefix/{}/{step}/{shape}", store.id()))
    }

    /// Microseconds per call from Python. A get is the faster of the store's two forms.
    pub(super) fn call_us(&self, store: Store, call: Call) -> Option<f64> {
        // `compare.py` names Quarry's clients by their language.
        let client = if store == Store::Quarry { "python" } else { store.id() };
        let time = |form: &str| self.value(&format!("calls/{client}/{form}/{}KiB/batch{}", call.kib, call.batch));
        if call.is_put { time("put") } else { Some(time("get")?.min(time("get_into")?)) }
    }
}

impl Machine {
    pub(super) fn is_release(&self) -> bool {
        self.profile == "release"
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { processor, cores, memory_gib, kernel, disk, libfabric, provider, congestion, profile: _ } = self;
        write!(f, "{cores} cores of {processor}, {memory_gib} GiB, Linux {kernel}, {disk}; ")?;
        write!(f, "libfabric {libfabric} (`{provider}`), TCP `{congestion}`")
    }
}

/// A store that is measured from Python.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Store {
    Quarry,
    Mooncake,
    Redis,
}

impl Store {
    pub(super) const ALL: [Self; 3] = [Self::Quarry, Self::Mooncake, Self::Redis];

    pub(super) const fn id(self) -> &'static str {
        match self {
            Self::Quarry => "quarry",
            Self::Mooncake => "mooncake",
            Self::Redis => "redis",
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Quarry => "Quarry",
            Self::Mooncake => "Mooncake",
            Self::Redis => "Redis",
        }
    }

    /// The case of one figure of its full cache.
    pub(super) fn full(self, figure: &str) -> String {
        format!("full/python/{}/{figure}", self.id())
    }
}

/// A call from Python, with `batch` values of `kib` KiB.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) is_put: bool,
    pub(super) batch: u32,
    pub(super) kib: u32,
}

impl Call {
    pub(super) fn gib_per_second(self, micros: f64) -> f64 {
        f64::from(self.batch * self.kib) / f64::from(1 << 20) / (micros / 1e6)
    }

    /// The values of the call, such as `100 × 4 KiB`.
    pub(super) fn values(self) -> String {
        let size = if self.kib < 1024 { format!("{} KiB", self.kib) } else { format!("{} MiB", self.kib / 1024) };
        if self.batch == 1 { size } else { format!("{} × {size}", self.batch) }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.is_put { "put" } else { "get" }, self.values())
    }
}

pub(super) fn parse<T: DeserializeOwned>(what: &str, text: &str) -> Result<T, FiguresError> {
    serde_json::from_str(text).map_err(|source| FiguresError::Json { what: what.to_owned(), source })
}

#[cfg(test)]
impl Results {
    /// Results with these cases, values and references.
    pub(super) fn of(rows: &[(&str, f64, Option<f64>)]) -> Self {
        let row = |&(case, value, reference_value): &(&str, _, _)| Row {
            case: case.to_owned(),
            value,
            reference_value,
            ..Row::default()
        };
        Self {
            parts: vec![Measured { rows: rows.iter().map(row).collect(), ..Measured::default() }],
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_another_build_or_machine_are_not_mixed() {
        let run = |build: &str| Results { build: build.to_owned(), ..Results::default() };
        assert!(matches!(run("a").resumed_by(&run("b")), Err(FiguresError::OtherRun { .. })));
        let mut results = run("a").resumed_by(&run("a")).unwrap();
        let mut add = |cores: Option<u32>| {
            results.add(cores.map(|cores| Machine { cores, ..Machine::default() }), Measured::default()).is_ok()
        };
        assert_eq!([None, Some(2), Some(2), None, Some(4)].map(&mut add), [true, true, true, true, false]);
        assert_eq!(results.parts.len(), 4);
    }

    #[test]
    fn a_later_run_replaces_only_its_own_parts() {
        let run = |build: &str, cases: &[&str], value| {
            let part = |case: &&str| Measured {
                command: (*case).to_owned(),
                rows: vec![Row { case: (*case).to_owned(), value, ..Row::default() }],
                ..Measured::default()
            };
            Results { build: build.to_owned(), parts: cases.iter().map(part).collect(), ..Results::default() }
        };
        let mut results = run("first", &["a", "b"], 1.0);
        results.supersede(run("second", &["b"], 2.0));
        results.supersede(run("third", &["b"], 3.0));
        assert_eq!(["a", "b"].map(|case| results.value(case)), [Some(1.0), Some(3.0)]);
        assert_eq!(["a", "b"].map(|case| &*results.run_of(case).unwrap().build), ["first", "third"]);
        assert_eq!(results.runs().count(), 2);
    }

    #[test]
    fn a_get_counts_with_the_faster_form_of_each_store() {
        let results = Results::of(&[
            ("calls/python/get/4KiB/batch1", 5.0, None),
            ("calls/python/get_into/4KiB/batch1", 7.0, None),
            ("calls/mooncake/get/4KiB/batch1", 9.0, None),
            ("calls/mooncake/get_into/4KiB/batch1", 3.0, None),
        ]);
        let times = Store::ALL.map(|store| results.call_us(store, Call { is_put: false, batch: 1, kib: 4 }));
        assert_eq!(times, [Some(5.0), Some(3.0), None]);
    }
}

//! Benchmark results and their output formats.

use super::{cpu::CpuCost, error::BenchError, machine::Machine, measure::Measured};
use quarry_tools_common::output;
use serde::Serialize;
use std::fmt;

/// The unit of a row's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) enum Unit {
    /// Payload throughput; more is better.
    #[serde(rename = "GiB/s")]
    GibPerSecond,
    /// The time of an event, or the median latency of calls. Less is better.
    #[serde(rename = "us")]
    Micros,
    /// Bytes written per byte of payload; less is better.
    #[serde(rename = "B/B")]
    BytesPerByte,
    /// A hit rate or a share of the memory; more is better.
    #[serde(rename = "%")]
    Percent,
    /// CPU time of all processes per GiB of payload; less is better.
    #[serde(rename = "CPU s/GiB")]
    CpuSecondsPerGib,
}

impl Unit {
    const fn name(self) -> &'static str {
        match self {
            Self::GibPerSecond => "GiB/s",
            Self::Micros => "us",
            Self::BytesPerByte => "B/B",
            Self::Percent => "%",
            Self::CpuSecondsPerGib => "CPU s/GiB",
        }
    }

    /// Extracts the value in this unit from a measurement.
    pub(crate) fn of(self, measured: &Measured) -> f64 {
        match self {
            Self::GibPerSecond => measured.rate() / f64::from(1 << 30),
            Self::Micros => measured.percentile_us(0.5),
            Self::BytesPerByte | Self::Percent | Self::CpuSecondsPerGib => measured.rate(),
        }
    }
}

/// The design target of a row. Missing it is a result, not an error.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Aim {
    RatioAtLeast(f64),
    ValueAtMost(f64),
    ValueAtLeast(f64),
}

/// An aim, and whether the row meets it.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct Verdict {
    #[serde(flatten)]
    aim: Aim,
    met: bool,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = if self.met { "met" } else { "missed" };
        match self.aim {
            Aim::RatioAtLeast(least) => write!(f, "ratio >= {least:.2}: {outcome}"),
            Aim::ValueAtMost(most) => write!(f, "value <= {}: {outcome}", number(most)),
            Aim::ValueAtLeast(least) => write!(f, "value >= {}: {outcome}", number(least)),
        }
    }
}

/// One result. `ratio` is `value / reference_value`.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) case: String,
    pub(crate) value: f64,
    pub(crate) unit: Unit,
    /// The baseline's label.
    pub(crate) reference: Option<String>,
    pub(crate) reference_value: Option<f64>,
    pub(crate) ratio: Option<f64>,
    /// Latency percentiles of Quarry's calls.
    pub(crate) p50_us: Option<f64>,
    pub(crate) p99_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) aim: Option<Verdict>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cpu_us: Option<CpuCost>,
}

/// The minimum number of calls per workload for a valid row.
const CALLS_MIN: usize = 5;

impl Row {
    /// A row without a baseline.
    ///
    /// # Errors
    /// [`BenchError::TooFew`].
    pub(crate) fn alone(case: &str, unit: Unit, ours: &Measured) -> Result<Self, BenchError> {
        check_sample_size(case, ours)?;
        Ok(Self {
            case: case.to_owned(),
            value: unit.of(ours),
            unit,
            reference: None,
            reference_value: None,
            ratio: None,
            p50_us: Some(ours.percentile_us(0.5)),
            p99_us: Some(ours.percentile_us(0.99)),
            aim: None,
            cpu_us: None,
        })
    }

    /// A row that compares two alternating workloads.
    ///
    /// # Errors
    /// [`BenchError::TooFew`].
    pub(crate) fn compared(
        case: &str,
        unit: Unit,
        ours: &Measured,
        reference: impl Into<String>,
        theirs: &Measured,
    ) -> Result<Self, BenchError> {
        check_sample_size(case, theirs)?;
        let row = Self::alone(case, unit, ours)?;
        Ok(row.against(reference, unit.of(theirs)))
    }

    /// Adds a baseline value in the row's unit.
    pub(crate) fn against(self, reference: impl Into<String>, reference_value: f64) -> Self {
        let ratio = self.value / reference_value;
        Self { reference: Some(reference.into()), reference_value: Some(reference_value), ratio: Some(ratio), ..self }
    }

    /// Judges the finished row against `aim`.
    pub(crate) fn aiming(self, aim: Aim) -> Self {
        let met = match aim {
            Aim::RatioAtLeast(least) => self.ratio.is_some_and(|ratio| ratio >= least),
            Aim::ValueAtMost(most) => self.value <= most,
            Aim::ValueAtLeast(least) => self.value >= least,
        };
        Self { aim: Some(Verdict { aim, met }), ..self }
    }

    /// The cells of a table row.
    fn cells(&self) -> [String; COLUMNS] {
        let some = |value: Option<f64>| value.map_or_else(String::new, number);
        let cpu = |of: fn(CpuCost) -> f64| some(self.cpu_us.map(of));
        [
            self.case.clone(),
            number(self.value),
            self.unit.name().to_owned(),
            some(self.p50_us),
            some(self.p99_us),
            self.reference.clone().unwrap_or_default(),
            some(self.reference_value),
            some(self.ratio),
            self.aim.map_or_else(String::new, |aim| aim.to_string()),
            cpu(|it| it.client),
            cpu(|it| it.data_node),
            cpu(|it| it.leader),
            cpu(|it| it.followers),
        ]
    }

    /// A row named `{of}/{what}` for a resource figure of the case `of`.
    pub(crate) fn cost(of: &str, what: &str, unit: Unit, value: f64) -> Self {
        Self::plain(format!("{of}/{what}"), unit, value)
    }

    /// A row without percentiles or a baseline.
    pub(crate) const fn plain(case: String, unit: Unit, value: f64) -> Self {
        Self {
            case,
            value,
            unit,
            reference: None,
            reference_value: None,
            ratio: None,
            p50_us: None,
            p99_us: None,
            aim: None,
            cpu_us: None,
        }
    }

    /// A one-line summary for progress output.
    pub(crate) fn summary(&self) -> String {
        let mut summary = format!("{}: {} {}", self.case, number(self.value), self.unit.name());
        if let (Some(reference), Some(value), Some(ratio)) = (&self.reference, self.reference_value, self.ratio) {
            summary += &format!(", {reference} {}, ratio {}", number(value), number(ratio));
        }
        summary
    }
}

fn check_sample_size(case: &str, measured: &Measured) -> Result<(), BenchError> {
    let found = measured.calls();
    if found >= CALLS_MIN {
        return Ok(());
    }
    Err(BenchError::TooFew { case: case.to_owned(), expected: CALLS_MIN, found })
}

/// The results of a run.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) machine: Machine,
    pub(crate) rows: Vec<Row>,
}

const COLUMNS: usize = 13;
/// Later columns are omitted if they are empty.
const FIXED_COLUMNS: usize = 8;
/// The title of each column, and whether it holds numbers.
const HEADER: [(&str, bool); COLUMNS] = [
    ("case", false),
    ("value", true),
    ("unit", false),
    ("p50 us", true),
    ("p99 us", true),
    ("reference", false),
    ("its value", true),
    ("ratio", true),
    ("aim", false),
    ("client CPU us", true),
    ("data node CPU us", true),
    ("leader CPU us", true),
    ("followers CPU us", true),
];

impl Report {
    /// Formats the report as a text table.
    pub(crate) fn to_text(&self) -> String {
        let mut table = output::table(&self.shown(HEADER.map(|(title, _)| title)));
        for row in &self.rows {
            table.add_row(self.shown(row.cells()));
        }
        format!("{}\n{table}", self.machine)
    }

    /// Formats the report for `docs/performance.md`.
    pub(crate) fn markdown(&self) -> String {
        let line = |cells: [String; COLUMNS]| format!("| {} |", self.shown(cells).join(" | "));
        let mut lines = vec![
            format!("{}\n", self.machine),
            line(HEADER.map(|(title, _)| title.replace(" us", " µs"))),
            line(HEADER.map(|(_, is_number)| if is_number { "---:" } else { "---" }.to_owned())),
        ];
        for row in &self.rows {
            let mut cells = row.cells();
            cells[0] = format!("`{}`", row.case);
            lines.push(line(cells));
        }
        lines.join("\n")
    }

    fn shown<T>(&self, cells: [T; COLUMNS]) -> Vec<T> {
        let is_shown =
            |column: usize| column < FIXED_COLUMNS || self.rows.iter().any(|row| !row.cells()[column].is_empty());
        cells.into_iter().enumerate().filter(|(column, _)| is_shown(*column)).map(|(_, cell)| cell).collect()
    }
}

/// Formats about three significant digits, with no decimals from 100 upwards.
fn number(value: f64) -> String {
    match value.abs() {
        at if at >= 100.0 => format!("{value:.0}"),
        at if at >= 10.0 => format!("{value:.1}"),
        at if at >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::measure::Round;
    use std::time::Duration;

    fn calls(count: usize, each: Duration) -> Measured {
        let mut measured = Measured::default();
        let mut round = Round::default();
        for _ in 0..count {
            round.add(f64::from(1 << 20), each);
        }
        measured.add(round);
        measured
    }

    #[test]
    fn a_ratio_is_ours_over_theirs_in_the_unit_of_the_row() {
        let (ours, theirs) = (calls(10, Duration::from_millis(2)), calls(10, Duration::from_millis(1)));
        let speed = Row::compared("put", Unit::GibPerSecond, &ours, "raw", &theirs).unwrap();
        assert!((speed.ratio.unwrap() - 0.5).abs() < 1e-9);
        assert!((speed.value - 500.0 / 1024.0).abs() < 1e-6, "{}", speed.value);
        let time = Row::compared("put", Unit::Micros, &ours, "raw", &theirs).unwrap();
        assert!((time.ratio.unwrap() - 2.0).abs() < 1e-9);
        assert!((time.value - 2000.0).abs() < 1e-9);
    }

    #[test]
    fn a_row_of_too_few_calls_is_refused() {
        let (some, few) = (calls(CALLS_MIN, Duration::from_millis(1)), calls(CALLS_MIN - 1, Duration::from_millis(1)));
        assert!(Row::alone("put", Unit::Micros, &some).is_ok());
        let refused = [
            Row::alone("put", Unit::Micros, &few),
            Row::compared("put", Unit::Micros, &some, "raw", &few),
            Row::compared("put", Unit::Micros, &few, "raw", &some),
        ];
        for row in refused {
            assert!(matches!(row, Err(BenchError::TooFew { found: 4, .. })), "{row:?}");
        }
    }

    #[test]
    fn numbers_have_three_digits() {
        assert_eq!([0.123_4, 1.234, 12.34, 123.4, 51_234.0].map(number), ["0.123", "1.23", "12.3", "123", "51234"]);
    }
}

//! Progress and summaries on standard error.
//!
//! Progress appears only on a terminal. A summary is printed with `-v`, after a signal, or if some values already
//! existed.

use crate::cli::ProgressArgs;
use quarry_tools_common::{exit::Format, output::plural, stderr};
use serde_json::{Value, json};
use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};
use tokio::time::Instant;

/// Delay before progress first appears.
const INITIAL_DELAY: Duration = Duration::from_millis(700);
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// Returns to the start of the line and clears it.
const CLEAR_LINE: &str = "\r\u{1b}[K";

/// Counts the transferred keys and bytes.
pub(crate) struct Progress {
    /// What the user does after a signal.
    pub(crate) rerun_hint: &'static str,
    enabled: bool,
    verbose: bool,
    format: Format,
    began: Instant,
    next: Instant,
    shown: bool,
    done: Done,
}

#[derive(Clone, Copy, Default)]
struct Done {
    keys: usize,
    /// How many of `keys` already had the same value.
    already: usize,
    of: usize,
    bytes: u64,
}

impl Progress {
    /// Starts tracking a command on `of` keys.
    pub(crate) fn new(watch: &ProgressArgs, format: Format, of: usize) -> Self {
        let began = Instant::now();
        Self {
            rerun_hint: "run the same command again to finish",
            enabled: !watch.no_progress && format == Format::Text && io::stderr().is_terminal(),
            verbose: watch.verbose,
            format,
            began,
            next: began + INITIAL_DELAY,
            shown: false,
            done: Done { of, ..Done::default() },
        }
    }

    /// Counts a transferred value.
    pub(crate) fn add(&mut self, bytes: u64) {
        self.done.keys += 1;
        self.done.bytes += bytes;
    }

    /// Sets the bytes so far, including those of unfinished transfers.
    pub(crate) fn set_bytes(&mut self, bytes: u64) {
        self.done.bytes = bytes;
    }

    /// Counts a key that already had the same value.
    pub(crate) fn already(&mut self) {
        self.done.keys += 1;
        self.done.already += 1;
    }

    /// Redraws the progress line if it is due.
    pub(crate) fn show(&mut self) {
        let now = Instant::now();
        if self.enabled && now >= self.next {
            self.shown = true;
            self.next = now + REFRESH_INTERVAL;
            // Progress is best effort.
            let _ = write!(io::stderr().lock(), "{CLEAR_LINE}{}", self.done.summary(self.began.elapsed()));
        }
    }

    /// Erases the progress line before other output.
    pub(crate) fn clear(&mut self) {
        if std::mem::take(&mut self.shown) {
            let _ = write!(io::stderr().lock(), "{CLEAR_LINE}");
        }
    }

    /// Prints the final summary, if one applies.
    pub(crate) fn end(&mut self) {
        self.clear();
        match self.format {
            Format::Text if self.verbose => stderr::line(self.done.summary(self.began.elapsed())),
            Format::Text if self.done.already > 0 => {
                let Done { already, of, .. } = self.done;
                stderr::line(format_args!("quarry: {already} of {} already had the same bytes", plural(of, "key")));
            }
            Format::Json if self.verbose => stderr::line(json!({ "summary": self.done.json(self.began.elapsed()) })),
            Format::Text | Format::Json => {}
        }
    }

    /// Prints the summary after a signal.
    pub(crate) fn interrupted(&mut self) {
        self.clear();
        let elapsed = self.began.elapsed();
        match self.format {
            Format::Text => {
                stderr::line(format_args!("quarry: interrupted: {}", self.done.summary(elapsed)));
                stderr::line(format_args!("  hint: {}", self.rerun_hint));
            }
            Format::Json => {
                let mut summary = self.done.json(elapsed);
                summary["interrupted"] = true.into();
                stderr::line(json!({ "summary": summary }));
            }
        }
    }
}

impl Done {
    fn rate(self, elapsed: Duration) -> f64 {
        self.bytes as f64 / elapsed.as_secs_f64().max(1e-9)
    }
    fn summary(self, elapsed: Duration) -> String {
        let Self { keys, already, of, bytes } = self;
        let mib = f64::from(1 << 20);
        let done = bytes as f64 / mib;
        let rate = self.rate(elapsed) / mib;
        let before = if already > 0 { format!(" ({already} there already)") } else { String::new() };
        format!(
            "{keys} of {}{before}, {done:.1} MiB in {:.2} s, {rate:.1} MiB/s",
            plural(of, "key"),
            elapsed.as_secs_f64()
        )
    }
    fn json(self, elapsed: Duration) -> Value {
        let Self { keys, already, of, bytes } = self;
        let seconds = elapsed.as_secs_f64();
        let rate = self.rate(elapsed);
        json!({ "keys": keys, "already_there": already, "of": of, "bytes": bytes, "seconds": seconds, "bytes_per_second": rate })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_shows_keys_bytes_and_rate() {
        let done = Done { keys: 3, already: 0, of: 4, bytes: 3 << 20 };
        assert_eq!(done.summary(Duration::from_secs(2)), "3 of 4 keys, 3.0 MiB in 2.00 s, 1.5 MiB/s");
        let json = done.json(Duration::from_secs(2));
        assert_eq!(json["bytes_per_second"].as_f64(), Some(f64::from(3 << 19)));
        assert_eq!(done.json(Duration::ZERO)["keys"], 3);
        let again = Done { already: 2, ..done };
        assert_eq!(
            again.summary(Duration::from_secs(2)),
            "3 of 4 keys (2 there already), 3.0 MiB in 2.00 s, 1.5 MiB/s"
        );
        assert_eq!(again.json(Duration::ZERO)["already_there"], 2);
    }
}

//! A local Mooncake Store, for comparison with its batched existence check. Requires `--mooncake`.
//!
//! A Python script starts the servers and calls them through Mooncake's client. The script times the calls itself, so
//! the pipe to this process is not measured.

use crate::bench::{
    error::BenchError,
    measure::{Round, Workload},
};
use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

const SCRIPT: &str = include_str!("mooncake_existence.py");
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a round may overrun its duration.
const GRACE: Duration = Duration::from_secs(20);

/// The running script and its servers, stopped on drop.
pub(in crate::bench) struct Mooncake {
    /// Exits when its stdin closes.
    _child: Child,
    pipes: Pipes,
    version: String,
}

struct Pipes {
    stdin: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl Mooncake {
    /// Runs the script with `python`. Logs go to `dir`.
    pub(in crate::bench) async fn start(python: &Path, dir: &Path) -> Result<Self, BenchError> {
        let script: PathBuf = dir.join("mooncake_existence.py");
        std::fs::write(&script, SCRIPT).map_err(|source| BenchError::Folder { path: script.clone(), source })?;
        let mut command = std::process::Command::new(python);
        command.arg(&script).arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        quarry_fabric::without_our_descriptors(&mut command);
        let named = python.display();
        let mut child = Command::from(command).spawn().map_err(BenchError::io(named.to_string()))?;
        let stdin = child.stdin.take().expect("it is piped");
        let stdout = child.stdout.take().expect("it is piped");
        let mut pipes = Pipes { stdin, stdout: BufReader::new(stdout).lines() };
        let line = pipes.read_line(READY_TIMEOUT).await?;
        let version = line.strip_prefix("ready ").ok_or_else(|| unexpected("ready and its version", &line))?.to_owned();
        Ok(Self { _child: child, pipes, version })
    }

    pub(in crate::bench) fn version(&self) -> &str {
        &self.version
    }

    /// The workload that checks 100 existing keys per call.
    pub(in crate::bench) fn existence(&mut self) -> Existence<'_> {
        Existence(&mut self.pipes)
    }
}

impl Pipes {
    async fn read_line(&mut self, within: Duration) -> Result<String, BenchError> {
        let timed_out =
            |_| BenchError::Mooncake { expected: format!("an answer within {within:?}"), found: "none".to_owned() };
        let line = timeout(within, self.stdout.next_line()).await.map_err(timed_out)?;
        line.map_err(BenchError::io("mooncake"))?.ok_or_else(|| unexpected("a reply", "end of output"))
    }
}

fn unexpected(expected: &str, found: &str) -> BenchError {
    BenchError::Mooncake { expected: expected.to_owned(), found: found.to_owned() }
}

/// Rounds of existence checks.
pub(in crate::bench) struct Existence<'a>(&'a mut Pipes);

impl Workload for Existence<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let request = format!("{}\n", time.as_secs_f64());
        self.0.stdin.write_all(request.as_bytes()).await.map_err(BenchError::io("mooncake"))?;
        let line = self.0.read_line(time + GRACE).await?;
        let mut round = Round::default();
        for word in line.split_whitespace() {
            let micros: f64 = word.parse().map_err(|_| unexpected("microseconds", word))?;
            round.add(1.0, Duration::from_secs_f64(micros / 1e6));
        }
        Ok(round)
    }
}

//! End-to-end tests of the `quarry` binary, with real processes and clusters.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod bench;
mod browser;
mod cluster;
mod cluster_secrets;
mod commands;
mod completions;
mod demo;
mod deploy;
mod docs;
mod doctor;
mod encryption;
mod equality;
mod exits;
mod files;
mod folders;
mod gateway;
mod keys;
mod library;
mod local;
mod markers;
mod multipart;
mod objects;
mod overwrites;
mod owners;
mod page;
mod service;
mod values;
mod weights;

use quarry_local::PanicCheck;
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

/// Timeout for every expected event.
const DEADLINE: Duration = Duration::from_secs(120);

/// The command under test, without the caller's cluster and logging variables.
fn quarry() -> Command {
    // A test run in the background ignores these signals, and its children would inherit that.
    let mut command = Command::new("/usr/bin/env");
    command.args(["--default-signal=HUP,INT", env!("CARGO_BIN_EXE_quarry")]);
    for name in ["QUARRY_CLUSTER", "QUARRY_NAMESPACE", "QUARRY_LOG", "QUARRY_LOG_FORMAT"] {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

/// Polls `found` until it returns a value.
async fn eventually<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let until = tokio::time::Instant::now() + DEADLINE;
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(tokio::time::Instant::now() < until, "gave up waiting for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A `quarry up` process, killed on drop.
struct Up {
    child: Child,
    dir: PathBuf,
    ready: PathBuf,
    _panics: PanicCheck,
}

impl Up {
    /// One meta node and one data node in `dir/cluster`.
    fn start(dir: &Path) -> Self {
        Self::with_region(dir, "16MiB")
    }

    fn with_region(dir: &Path, region: &str) -> Self {
        Self::with_options(dir, &["--region", region])
    }

    fn with_options(dir: &Path, options: &[&str]) -> Self {
        let panics = PanicCheck::new(dir);
        let (ready, log, dir) = (dir.join("ready"), dir.join("up.log"), dir.join("cluster"));
        let log = fs::File::options().create(true).append(true).open(log).unwrap();
        let mut command = quarry();
        command.args(["up", "--metas", "1", "--data-nodes", "1"]).args(options);
        command.arg("--dir").arg(&dir).arg("--ready-file").arg(&ready);
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Self { child, dir, ready, _panics: panics }
    }

    /// Waits until the cluster is ready and returns the path of its cluster file.
    async fn ready(&mut self) -> PathBuf {
        let (child, ready) = (&mut self.child, &self.ready);
        let text = eventually("quarry up to be ready", || {
            let ended = child.try_wait().unwrap();
            assert!(ended.is_none(), "quarry up ended: {ended:?}");
            fs::read_to_string(ready).ok()
        });
        PathBuf::from(text.await.trim())
    }

    fn signal(&self, signal: rustix::process::Signal) {
        self::signal(self.child.id(), signal);
    }

    /// Process ids of its members.
    fn pids(&self) -> Vec<u32> {
        ["meta-1", "data-101"].iter().map(|member| pid(&self.dir.join(member)).unwrap()).collect()
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        let _: io::Result<()> = self.child.kill();
        let _ = self.child.wait();
    }
}

fn signal(pid: u32, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    rustix::process::kill_process(pid, signal).unwrap();
}

fn pid(folder: &Path) -> Option<u32> {
    fs::read_to_string(folder.join("pid")).ok()?.trim().parse().ok()
}

/// Whether a process exists and is not a zombie.
fn runs(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
    !state.is_empty() && !state.starts_with('Z')
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or(-1)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

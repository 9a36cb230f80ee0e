//! Runs the `quarry` and `raft-admin` binaries of this build.

use crate::{TestCluster, wait::soon};
use serde_json::Value;
use std::{path::Path, process::Stdio, time::Duration};
use tokio::{process::Command, time::timeout};

/// Upper bound for one command. Commands that wait get a shorter `--timeout`.
const COMMAND_MAX: Duration = Duration::from_secs(90);

/// The exit code and output of a command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code, or `None` if a signal ended the command.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Whether the exit code is 0.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        self.code == Some(0)
    }

    /// Parses standard output as JSON. Invalid JSON yields `Null`.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_default()
    }

    /// Asserts success and parses standard output as JSON.
    ///
    /// # Panics
    /// If the command failed.
    pub fn expect_success(self) -> Value {
        assert!(self.succeeded(), "{self:?}");
        self.json()
    }

    /// Asserts failure and returns standard error.
    ///
    /// # Panics
    /// If the command succeeded.
    pub fn expect_failure(self) -> String {
        assert!(!self.succeeded(), "{self:?}");
        self.stderr
    }
}

/// Runs `quarry` or `raft-admin` to completion.
///
/// # Panics
/// If the command cannot start or times out.
pub async fn run(tool: &str, args: &[&str]) -> CommandOutput {
    let quarry = quarry_local::built_binary().unwrap_or_else(|error| panic!("{error}"));
    run_binary(&quarry.with_file_name(tool), args).await
}

/// Like [`run`], for a binary of any build.
///
/// # Panics
/// If the command cannot start or times out.
pub async fn run_binary(binary: &Path, args: &[&str]) -> CommandOutput {
    let tool = binary.display();
    let mut command = Command::new(binary);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(COMMAND_MAX, command.output()).await;
    let output = output.unwrap_or_else(|_| panic!("{tool} {args:?} timed out"));
    let output = output.unwrap_or_else(|error| panic!("{tool} {args:?}: {error}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    CommandOutput { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
}

impl TestCluster {
    /// Runs `raft-admin` against this cluster with JSON output.
    pub async fn raft_admin(&self, args: &[&str]) -> CommandOutput {
        let file = self.cluster_file();
        let file = file.to_str().expect("the folder of a test has a name in UTF-8");
        let common = ["--cluster", file, "-o", "json"];
        let deadline = if args.contains(&"--timeout") { &[][..] } else { &["--timeout", "10s"] };
        run("raft-admin", &[args, &common, deadline].concat()).await
    }

    /// Runs a `raft-admin member` command and asserts success. Repeats it while it is refused because a node missed the
    /// leader's short probe.
    pub async fn change_members(&self, args: &[&str]) -> Value {
        soon(format!("the nodes that {args:?} needs answer"), async || {
            let output = self.raft_admin(args).await;
            let is_silent = ["does not answer", "silent: "].iter().any(|why| output.stderr.contains(why));
            if output.succeeded() || !is_silent { Some(output.expect_success()) } else { None }
        })
        .await
    }

    /// Starts a data node whose journal was removed, and gives up its old disk.
    ///
    /// # Panics
    /// If the node does not wait for its disk, or does not join.
    pub async fn start_on_new_disk(&mut self, node: crate::Member) {
        self.restart(node).expect("the node starts");
        let number = node.node().0.to_string();
        self.raft_admin(&["node", "forget-disk", &number, "--force", "--wait", "60s"]).await.expect_success();
    }
}

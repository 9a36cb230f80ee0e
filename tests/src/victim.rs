//! A writer or reader child process that a test can stop, resume or kill during an operation.

use crate::sockets;
use quarry_wire::ids::NamespaceId;
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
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

/// Timeout for an expected event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// A handle to the child process, which is killed and reaped on drop.
pub struct Victim {
    child: Child,
    commands: ChildStdin,
    events: Lines<BufReader<ChildStdout>>,
}

impl Victim {
    /// Starts `binary` (`raw-writer` or `slow-reader`) and waits until it accepts commands.
    ///
    /// # Panics
    /// If it cannot be started.
    pub async fn start(binary: &str, cluster_file: &Path) -> Self {
        Self::spawn(Command::new(binary), cluster_file).await
    }

    /// Like [`start`](Self::start), for a test that watches the victim's sockets.
    ///
    /// # Panics
    /// If it cannot be started.
    pub async fn start_on_fabric(binary: &str, cluster_file: &Path) -> Self {
        let mut command = Command::new(binary);
        command.env("QUARRY_LOCAL_PATH", "off");
        Self::spawn(command, cluster_file).await
    }

    async fn spawn(mut command: Command, cluster_file: &Path) -> Self {
        command.arg(cluster_file).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().expect("the binaries of this package can be started");
        let commands = child.stdin.take().expect("its input was piped");
        let events = BufReader::new(child.stdout.take().expect("its output was piped")).lines();
        let mut victim = Self { child, commands, events };
        victim.wait_for("ready").await;
        victim
    }

    /// Requests a grant, arms it and writes one byte to each holder to establish the connections. Returns the grant.
    pub async fn arm(&mut self, namespace: NamespaceId, slot_size: u32, slots: u32, ttl: Duration) -> Value {
        let granted = self.grant(namespace, slot_size, slots, ttl).await;
        self.arm_granted().await;
        granted
    }

    /// Arms the last grant, as [`Victim::arm`] does.
    pub async fn arm_granted(&mut self) {
        self.send(&json!({"do": "arm"})).await;
        self.wait_for("armed").await;
    }

    /// Requests a grant.
    pub async fn grant(&mut self, namespace: NamespaceId, slot_size: u32, slots: u32, ttl: Duration) -> Value {
        let ttl_ms = u64::try_from(ttl.as_millis()).expect("a TTL is short");
        let command =
            json!({"do": "grant", "namespace": namespace.0, "slot_size": slot_size, "slots": slots, "ttl_ms": ttl_ms});
        self.send(&command).await;
        self.wait_for("granted").await
    }

    /// Starts one write that fills the slab at `node` with `byte`. The `written` event carries the result.
    pub async fn begin_write(&mut self, node: u64, byte: u8) {
        self.send(&json!({"do": "write", "node": node, "byte": byte})).await;
        self.wait_for("writing").await;
    }

    /// Writes the frame of a value to all holders, without committing it.
    pub async fn write_value(&mut self, key: &str, payload_seed: u64, payload_bytes: usize) {
        let command = json!({"do": "value", "key": key, "seed": payload_seed, "bytes": payload_bytes});
        self.send(&command).await;
        self.wait_for("value").await;
    }

    /// Starts committing the written value through `node`. The `committed` event carries the result.
    pub async fn begin_commit(&mut self, node: u64) {
        self.send(&json!({"do": "commit", "node": node})).await;
        self.wait_for("committing").await;
    }

    /// Sends a command.
    ///
    /// # Panics
    /// If the process has exited.
    pub async fn send(&mut self, command: &Value) {
        let line = format!("{command}\n");
        self.commands.write_all(line.as_bytes()).await.expect("the child's stdin is open");
    }

    /// Like [`Victim::wait_for`], but returns `None` if no event is pending.
    ///
    /// # Panics
    /// If the process reports another event or has exited.
    pub async fn poll_event(&mut self, what: &str) -> Option<Value> {
        timeout(Duration::ZERO, self.wait_for(what)).await.ok()
    }

    /// Waits for the next event, which must be `what`.
    ///
    /// # Panics
    /// If the process reports another event, exits or times out.
    pub async fn wait_for(&mut self, what: &str) -> Value {
        let line = timeout(EVENT_TIMEOUT, self.events.next_line()).await;
        let line = line.unwrap_or_else(|_| panic!("timed out waiting for event {what:?}"));
        let line =
            line.expect("its output can be read").unwrap_or_else(|| panic!("the child exited before event {what:?}"));
        let value: Value = serde_json::from_str(&line).expect("events are JSON");
        assert_eq!(value["event"], what, "{value}");
        value
    }

    fn pid(&self) -> Pid {
        i32::try_from(self.id()).ok().and_then(Pid::from_raw).expect("a process id is a positive i32")
    }

    /// Sends a signal to the process.
    ///
    /// # Panics
    /// If the process has exited.
    pub fn signal(&self, signal: Signal) {
        rustix::process::kill_process(self.pid(), signal).expect("the child can be signalled");
    }

    /// Bytes in the send queues of all TCP connections of the process.
    ///
    /// # Panics
    /// If the process has exited.
    #[must_use]
    pub fn unacknowledged_bytes(&self) -> u64 {
        sockets::of(self.id()).iter().map(|socket| socket.unacknowledged).sum()
    }

    /// Bytes in the receive queues of all TCP connections of the process.
    ///
    /// # Panics
    /// If the process has exited.
    #[must_use]
    pub fn unread_bytes(&self) -> u64 {
        sockets::of(self.id()).iter().map(|socket| socket.unread).sum()
    }

    /// Whether all threads of the process are stopped.
    ///
    /// # Panics
    /// If the process has exited.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.id())).expect("the child process is running");
        let state = |path: PathBuf| {
            // The format is "pid (name) state ...", and the name may contain parentheses.
            let stat = std::fs::read_to_string(path).ok()?;
            stat.rsplit_once(") ").map(|(_, rest)| rest.starts_with('T'))
        };
        threads.filter_map(|thread| state(thread.ok()?.path().join("stat"))).all(|stopped| stopped)
    }

    fn id(&self) -> u32 {
        self.child.id().expect("the child process is running")
    }

    /// Kills the process with SIGKILL and reaps it.
    ///
    /// # Panics
    /// If the signal cannot be sent.
    pub async fn kill(mut self) {
        self.child.kill().await.expect("a child can be killed");
    }
}

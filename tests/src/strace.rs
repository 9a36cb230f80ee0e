//! Attaches strace to a process of a test cluster, to record its system calls or to inject faults into them.

use crate::wait::TIMEOUT;
use rustix::process::{Pid, Signal};
use std::{path::Path, process::Stdio};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::timeout,
};

/// A running strace. Dropping it releases the traced process.
pub struct Strace(Child);

impl Strace {
    /// Attaches to all threads of a process and writes the trace to `file`.
    ///
    /// # Panics
    /// If strace does not attach in time.
    pub async fn attach(pid: u32, file: &Path, arguments: &[&str]) -> Self {
        let mut command = Command::new("strace");
        command.args(arguments).args(["-f", "-p", &pid.to_string(), "-o"]).arg(file);
        command.stdin(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut strace = command.spawn().expect("strace is installed (tools/setup does it)");
        let mut stderr = BufReader::new(strace.stderr.take().expect("it was piped")).lines();
        let attached = async {
            let mut printed = String::new();
            while let Ok(Some(line)) = stderr.next_line().await {
                if line.contains("attached") {
                    return;
                }
                printed += &line;
            }
            panic!("strace ended before it was attached: {printed}");
        };
        timeout(TIMEOUT, attached).await.expect("strace attaches in time");
        // Keep draining the pipe, so that strace never blocks on it.
        tokio::spawn(async move { while let Ok(Some(_)) = stderr.next_line().await {} });
        Self(strace)
    }

    /// Detaches from a process that stays alive, and waits until the trace is complete.
    ///
    /// # Panics
    /// If strace does not exit in time.
    pub async fn detach(mut self) {
        let pid = self.0.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        rustix::process::kill_process(pid.expect("strace was not reaped"), Signal::INT).expect("strace is our child");
        timeout(TIMEOUT, self.0.wait()).await.expect("strace detaches in time").expect("strace is our child");
    }
}

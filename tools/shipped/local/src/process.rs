//! Starts, signals and reaps child processes, and ties their lifetime to the parent's.

use quarry_daemon::local::PARENT_VARIABLE;
use rustix::process::{Pid, Signal};
use std::{
    fs::{self, File},
    io,
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    sync::{OnceLock, mpsc},
    time::Duration,
};

const POLL: Duration = Duration::from_millis(10);

/// A running child.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    pid: Pid,
    /// The length of the log before this process wrote to it.
    log_start: u64,
}

impl Process {
    /// Starts `command` and appends its output to `log`. The child gets its own process group, so that Ctrl-C reaches
    /// only the parent. Unless `detached`, it dies with the parent.
    pub(crate) fn start(mut command: Command, log: &Path, detached: bool) -> io::Result<Self> {
        let out = File::options().create(true).append(true).open(log)?;
        let log_start = out.metadata()?.len();
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out).process_group(0);
        if detached {
            command.env_remove(PARENT_VARIABLE);
        } else {
            command.env(PARENT_VARIABLE, std::process::id().to_string());
        }
        // Inherited descriptors would keep the ports of this process's fabric endpoints open.
        quarry_fabric::without_our_descriptors(&mut command);
        let child = spawn(command)?;
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        Ok(Self { child, pid: pid.expect("a process id is a positive i32"), log_start })
    }

    pub(crate) const fn pid(&self) -> Pid {
        self.pid
    }

    pub(crate) const fn log_start(&self) -> u64 {
        self.log_start
    }

    /// Sends a signal. This is harmless after an exit, because the pid is not reused until the child is reaped.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<()> {
        match rustix::process::kill_process(self.pid, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// The exit status, if the process has exited.
    pub(crate) fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits for the exit. Returns `None` on timeout.
    pub(crate) async fn wait(&mut self, deadline: Duration) -> io::Result<Option<ExitStatus>> {
        let until = tokio::time::Instant::now() + deadline;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(Some(status));
            }
            if tokio::time::Instant::now() >= until {
                return Ok(None);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Whether all threads are stopped. SIGSTOP reaches each thread asynchronously.
    pub(crate) fn is_stopped(&self) -> io::Result<bool> {
        for thread in fs::read_dir(format!("/proc/{}/task", self.pid().as_raw_nonzero()))? {
            // pid (name) state ...; the name may hold anything, parentheses too.
            let stat = fs::read_to_string(thread?.path().join("stat"))?;
            if stat.rsplit_once(") ").is_none_or(|(_, rest)| !rest.starts_with('T')) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Kills and reaps the process.
    pub(crate) fn kill(&mut self) -> io::Result<ExitStatus> {
        self.child.kill()?;
        self.child.wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Killing fails only if it has ended, and waiting then returns at once.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Spawns from a thread that never exits. The parent-death signal fires when the spawning thread exits, and runtime
/// threads may exit at any time.
fn spawn(command: Command) -> io::Result<Child> {
    type SpawnRequest = (Command, mpsc::Sender<io::Result<Child>>);
    static SPAWNER: OnceLock<mpsc::Sender<SpawnRequest>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (sender, receiver) = mpsc::channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, reply) in receiver {
                // The send fails only if the caller panicked. The child then dies with this process.
                let _ = reply.send(command.spawn());
            }
        });
        sender
    });
    let (reply, answer) = mpsc::channel();
    let gone = || io::Error::other("the thread that starts processes has ended");
    spawner.send((command, reply)).map_err(|_| gone())?;
    answer.recv().map_err(|_| gone())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt as _;

    fn sleeper(log: &Path) -> Process {
        let mut command = Command::new("sleep");
        command.arg("600");
        Process::start(command, log, false).unwrap()
    }

    #[tokio::test]
    async fn a_dropped_process_is_gone_and_reaped() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper(&dir.path().join("log"));
        let pid = process.pid();
        drop(process);
        assert_eq!(rustix::process::test_kill_process(pid), Err(rustix::io::Errno::SRCH));
    }

    #[tokio::test]
    async fn wait_ignores_a_stop_and_reports_the_fatal_signal() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = sleeper(&dir.path().join("log"));
        process.signal(Signal::STOP).unwrap();
        assert_eq!(process.wait(Duration::from_millis(30)).await.unwrap(), None);
        process.signal(Signal::KILL).unwrap();
        let status = process.wait(Duration::from_secs(10)).await.unwrap().unwrap();
        assert_eq!(status.signal(), Some(Signal::KILL.as_raw()));
        process.signal(Signal::TERM).unwrap();
    }
}

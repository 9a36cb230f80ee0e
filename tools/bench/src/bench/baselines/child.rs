//! Third-party servers for comparisons. They listen on loopback and are killed on drop or when this process exits.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    process::{Child, Command, ExitStatus, Stdio},
};

#[derive(Debug)]
pub(super) struct ServerProcess(Child);

impl ServerProcess {
    /// Starts `program` with its stdout redirected to `output`.
    pub(super) fn start<'a>(
        program: &str,
        arguments: impl IntoIterator<Item = &'a str>,
        output: Stdio,
    ) -> io::Result<Self> {
        // setpriv sets the parent-death signal, which a third-party server does not do itself.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", program]).args(arguments).stdin(Stdio::null()).stdout(output);
        quarry_fabric::without_our_descriptors(&mut command);
        command.spawn().map(Self)
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }

    /// The exit status, or `None` while the process runs.
    pub(super) fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.0.try_wait()
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        let _: io::Result<()> = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Finds `count` currently unused loopback ports, for servers that cannot bind port 0.
pub(super) fn free_ports(count: usize) -> io::Result<Vec<SocketAddr>> {
    let held: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect::<io::Result<_>>()?;
    held.iter().map(TcpListener::local_addr).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn free_ports_are_distinct() {
        let ports: BTreeSet<SocketAddr> = free_ports(16).unwrap().into_iter().collect();
        assert_eq!(ports.len(), 16);
    }

    #[test]
    fn a_server_is_killed_on_drop() {
        let mut server = ServerProcess::start("sleep", ["1000"], Stdio::null()).unwrap();
        assert!(server.exit_status().unwrap().is_none());
        let pid = server.pid();
        drop(server);
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
    }
}

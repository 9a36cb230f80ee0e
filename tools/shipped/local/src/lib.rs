//! A cluster of real processes on this host, in one folder.
//!
//! Generates keys and configurations, reserves ports, bootstraps, and starts and stops the processes. Used by `quarry
//! up`, `quarry demo` and the tests. Dropping the cluster kills its processes, except after `leave_running`.
//!
//! A *member* is one meta node or data node of the cluster. This file creates and reopens a [`LocalCluster`].
//! `lifecycle` starts and stops its members, `readiness` waits for them, and `layout` writes these files:
//!
//! ```text
//! DIR/local.toml            members and their addresses
//! DIR/cluster.toml          for clients: uuid, root key, meta nodes
//! DIR/bootstrap.toml        for `raft-admin bootstrap`
//! DIR/root.key              the cluster's root; needed to certify further nodes and clients only
//! DIR/client.pem            credentials of a client that may write, read and administer
//! DIR/master.key            the master keys, once the cluster is encrypted
//! DIR/origin/               the root of `folder://` origins
//! DIR/<member>/node.key     signing key and certificate
//! DIR/<member>/tls.pem      credentials for its connections
//! DIR/<member>/config.toml  configuration
//! DIR/<member>/data/        persistent data
//! DIR/<member>/log          its output
//! DIR/<member>/pid          its process id, while it runs
//! ```
#![warn(missing_docs)]

mod binary;
mod encryption;
mod environment;
mod error;
mod layout;
mod lifecycle;
mod panics;
mod ports;
mod process;
mod readiness;
mod shards;
mod spec;

pub use binary::built_binary;
pub use error::LocalError;
pub use panics::{PanicCheck, find_panic};
pub use quarry_tools_common::member::Member;
use rustix::process::Pid;
pub use rustix::process::Signal;
pub use shards::shards_for;
pub use spec::LocalSpec;

use binary::check_binary;
use layout::Layout;
use ports::Port;
use process::Process;
use quarry_admin::CallError;
use quarry_proto::v1;
use quarry_trust::Trust;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

/// Timeout of one status call.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Grace period between SIGTERM and SIGKILL. It exceeds a daemon's own drain timeout.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);
/// Lines of a log that an error quotes.
const QUOTED_LINES: usize = 12;

/// The status reply of one process.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the variants are public, and there is one report per process")]
pub enum Report {
    /// From a meta node.
    Meta(Result<Box<v1::StatusReply>, CallError>),
    /// From a data node.
    Data(Result<v1::NodeStatusReply, CallError>),
}

impl Report {
    /// The `host:port` of the admin port, if the process replied and has one.
    #[must_use]
    pub fn admin_address(&self) -> Option<&str> {
        let address = match self {
            Self::Meta(answer) => &answer.as_ref().ok()?.admin_address,
            Self::Data(answer) => &answer.as_ref().ok()?.admin_address,
        };
        (!address.is_empty()).then_some(address)
    }
}

/// A cluster of processes in a folder.
#[derive(Debug)]
pub struct LocalCluster {
    layout: Layout,
    trust: Trust,
    spec: LocalSpec,
    running: BTreeMap<Member, Process>,
    /// The data nodes that have exited because `raft-admin node forget` retired their numbers. That is no failure.
    forgotten: BTreeSet<Member>,
    /// Keeps the ports reserved, even while their processes are down.
    _ports: Vec<Port>,
}

impl LocalCluster {
    /// Creates a cluster in `dir`, which must be missing or empty. Starts no process.
    ///
    /// # Errors
    /// [`LocalError`], for example if the folder is in use or the binary is not of this build.
    pub fn create(dir: &Path, spec: LocalSpec) -> Result<Self, LocalError> {
        check_binary(&spec.binary)?;
        let mut ports = Vec::new();
        for _ in 0..spec.metas + spec.data_nodes {
            ports.push(Port::reserve().map_err(LocalError::Ports)?);
        }
        let addresses = ports.iter().map(Port::address).collect::<Vec<_>>();
        let layout = Layout::create(dir, &spec, &addresses)?;
        layout.make_origin_folder()?;
        let trust = layout.trust()?;
        Ok(Self { layout, trust, spec, running: BTreeMap::new(), forgotten: BTreeSet::new(), _ports: ports })
    }

    /// Reopens the cluster in `dir` on the same addresses and reissues its TLS credentials. Starts no process.
    ///
    /// The members keep their configuration files. For them, `spec` supplies only the binary, the environment, and
    /// whether they outlive this process.
    ///
    /// # Errors
    /// [`LocalError`], for example if it is running.
    pub fn open(dir: &Path, mut spec: LocalSpec) -> Result<Self, LocalError> {
        check_binary(&spec.binary)?;
        let layout = Layout::open(dir)?;
        // Meta nodes added later need the same shard count.
        spec.raft.shards = layout.plan()?.shards;
        // This fails if the cluster is running, because its ports are taken.
        let ports = layout.members().map(|(_, address)| Port::reserve_exactly(address.port()));
        let ports = ports.collect::<Result<_, _>>().map_err(LocalError::Ports)?;
        // The folder may have been moved or copied, or come from an older build.
        layout.repair_cluster_paths()?;
        layout.make_origin_folder()?;
        layout.renew_credentials()?;
        let trust = layout.trust()?;
        Ok(Self { layout, trust, spec, running: BTreeMap::new(), forgotten: BTreeSet::new(), _ports: ports })
    }

    /// Sets a key such as `journal.size` in a member's configuration file, for its next start. The rewritten file loses
    /// its comments.
    ///
    /// # Errors
    /// [`LocalError`] if the file cannot be rewritten. The member validates the setting when it starts.
    pub fn configure(&self, member: Member, key: &str, value: &str) -> Result<(), LocalError> {
        self.layout.configure(member, key, value)
    }

    /// The number of shards, set at bootstrap or restore.
    #[must_use]
    pub const fn shards(&self) -> u32 {
        self.spec.raft.shards
    }

    /// Whether `dir` holds a cluster.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        Layout::exists(dir)
    }

    /// The total region size of all data nodes.
    #[must_use]
    pub fn region_bytes(&self) -> u64 {
        self.regions().into_iter().flat_map(|(_, sizes)| sizes).fold(0, u64::saturating_add)
    }

    /// The sizes of each data node's regions, except for a node whose configuration is unreadable.
    #[must_use]
    pub fn regions(&self) -> Vec<(Member, Vec<u64>)> {
        self.layout.regions()
    }

    /// All members, meta nodes first.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.layout.members().map(|(member, _)| member).collect()
    }
    /// The meta nodes.
    #[must_use]
    pub fn metas(&self) -> Vec<Member> {
        self.members().into_iter().filter(|member| matches!(member, Member::Meta(_))).collect()
    }
    /// The data nodes.
    #[must_use]
    pub fn data_nodes(&self) -> Vec<Member> {
        self.members().into_iter().filter(|member| matches!(member, Member::Data(_))).collect()
    }
    /// Whether a member runs.
    #[must_use]
    pub fn is_running(&self, member: Member) -> bool {
        self.running.contains_key(&member)
    }
    /// A member's process id, if it runs.
    #[must_use]
    pub fn pid(&self, member: Member) -> Option<u32> {
        let pid = self.running.get(&member)?.pid().as_raw_nonzero().get();
        Some(u32::try_from(pid).expect("a process id is positive"))
    }
    /// host:port of a member's gRPC server.
    ///
    /// # Panics
    /// If there is no such member.
    #[must_use]
    pub fn address(&self, member: Member) -> String {
        let found = self.layout.members().find(|(it, _)| *it == member);
        found.expect("the member is one of this cluster").1.to_string()
    }
    /// The path of the cluster file.
    #[must_use]
    pub fn cluster_file(&self) -> PathBuf {
        self.layout.cluster_file()
    }
    /// The folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.layout.dir()
    }
    /// The root of `folder://` origins, unless a data node's configuration sets another `origin.folder`.
    #[must_use]
    pub fn origin_folder(&self) -> PathBuf {
        Layout::origin_folder(self.dir())
    }
    /// The credentials of a client with all roles.
    #[must_use]
    pub const fn trust(&self) -> &Trust {
        &self.trust
    }
    /// A member's folder.
    #[must_use]
    pub fn member_dir(&self, member: Member) -> PathBuf {
        self.layout.member_dir(member)
    }
    /// The file with a member's output.
    #[must_use]
    pub fn log_file(&self, member: Member) -> PathBuf {
        self.layout.member_dir(member).join("log")
    }

    /// Data nodes that exited because the cluster has forgotten them.
    #[must_use]
    pub const fn forgotten(&self) -> &BTreeSet<Member> {
        &self.forgotten
    }

    /// Stops tracking a member's process, and removes its pid file. Dropping the `Process` kills and reaps it.
    fn reap(&mut self, member: Member) {
        if let Some(process) = self.running.remove(&member) {
            remove_pid(&self.layout.member_dir(member), process.pid());
        }
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        // Kill all before waiting for any, so that none reacts to the others' exit.
        for process in self.running.values() {
            let _ = process.signal(Signal::KILL);
        }
        for (member, process) in std::mem::take(&mut self.running) {
            remove_pid(&self.layout.member_dir(member), process.pid());
        }
    }
}

/// Removes the pid file if it holds `pid`. Another pid means that the member was restarted by hand.
fn remove_pid(folder: &Path, pid: Pid) {
    let file = folder.join("pid");
    let held = fs::read_to_string(&file).unwrap_or_default();
    if held.trim() == pid.as_raw_nonzero().to_string() {
        // The folder may be gone already; nothing depends on the file.
        let _: io::Result<()> = fs::remove_file(file);
    }
}

fn time_left(until: tokio::time::Instant) -> Duration {
    until.saturating_duration_since(tokio::time::Instant::now())
}

/// Sleeps between two polls. Once `until` has passed, it fails instead, and names the `missing` condition.
async fn wait_for_next_poll(until: tokio::time::Instant, missing: &str) -> Result<(), LocalError> {
    if time_left(until).is_zero() {
        return Err(LocalError::Deadline { missing: missing.to_owned() });
    }
    tokio::time::sleep(POLL).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pid_file_that_names_another_process_stays() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, other) = (Pid::from_raw(41).unwrap(), Pid::from_raw(42).unwrap());
        fs::write(dir.path().join("pid"), "42\n").unwrap();
        remove_pid(dir.path(), ours);
        assert_eq!(fs::read_to_string(dir.path().join("pid")).unwrap(), "42\n");
        remove_pid(dir.path(), other);
        assert!(!dir.path().join("pid").exists());
        remove_pid(dir.path(), other);
    }
}

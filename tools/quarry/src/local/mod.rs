//! A cluster of real processes on this host, in one folder.
//!
//! Generates keys and configurations, reserves ports, bootstraps, and starts and stops the processes. Used by `quarry
//! up`, `quarry demo` and the tests. Dropping the cluster kills its processes, unless they were left running.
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

mod binary;
mod encryption;
mod environment;
mod error;
mod layout;
mod ports;
mod process;
mod shards;
mod spec;

pub use binary::built_binary;
pub use error::LocalError;
pub use process::{PARENT_VARIABLE, die_with_parent};
pub use quarry_tools_common::member::Member;
use rustix::process::Pid;
pub use rustix::process::Signal;
pub use shards::shards_for;
pub use spec::LocalSpec;

use crate::{
    admin::{self, CallError},
    exit::Code,
};
use binary::check_binary;
use layout::Layout;
use ports::Port;
use process::Process;
use quarry_proto::v1;
use quarry_tools_common::traffic::Traffic;
use quarry_trust::Trust;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Duration,
};

/// Timeout of one status call.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Grace period between SIGTERM and SIGKILL. It exceeds a daemon's own drain timeout.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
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
    /// Data nodes that exited because the cluster has forgotten them.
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

    /// Reopens the cluster in `dir` on the same addresses and reissues its TLS credentials. Starts no process. Only the
    /// binary, the environment and `detached` come from `spec`; the folder provides the rest.
    ///
    /// # Errors
    /// [`LocalError`], for example if it is running.
    pub fn open(dir: &Path, mut spec: LocalSpec) -> Result<Self, LocalError> {
        check_binary(&spec.binary)?;
        let layout = Layout::open(dir)?;
        // Meta nodes added later need the same shard count.
        spec.raft.shards = layout.plan()?.shards;
        let ports = layout.members().map(|(_, address)| Port::reserve_exactly(address.port()));
        let ports = ports.collect::<Result<_, _>>().map_err(LocalError::Ports)?;
        layout.repair_cluster_paths()?;
        layout.make_origin_folder()?;
        layout.renew()?;
        let trust = layout.trust()?;
        Ok(Self { layout, trust, spec, running: BTreeMap::new(), forgotten: BTreeSet::new(), _ports: ports })
    }

    /// Sets a key such as `journal.size` in a member's configuration file, for its next start. Drops comments.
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

    /// Starts all stopped members, bootstraps a new cluster, and waits until every data node's memory is available.
    ///
    /// # Errors
    /// [`LocalError`], with the tail of the log if a process exited.
    pub async fn start(&mut self, deadline: Duration) -> Result<(), LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        let mut started = Vec::new();
        for member in self.members() {
            if !self.running.contains_key(&member) {
                self.spawn(member)?;
                started.push(member);
            }
        }
        let plan = self.layout.plan()?;
        let trust = self.trust.clone();
        let mut bootstrap = std::pin::pin!(admin::bootstrap(&plan, &trust, left(until)));
        loop {
            self.all_alive()?;
            tokio::select! {
                result = &mut bootstrap => match result {
                    Ok(()) => break,
                    Err(error) if !error.is_transient() => return Err(LocalError::Bootstrap(error)),
                    Err(error) => {
                        return Err(LocalError::Deadline { missing: format!("the cluster is not bootstrapped yet: {error}") });
                    }
                },
                () = tokio::time::sleep(POLL) => {}
            }
        }
        self.wait_ready(left(until)).await?;
        for member in started.into_iter().filter(|member| matches!(member, Member::Data(_))) {
            self.wait_registered(member, until).await?;
        }
        Ok(())
    }

    /// Waits until the directory knows the data node's current region incarnations. Liveness is not enough: a restarted
    /// node still counts as alive with its old regions.
    async fn wait_registered(&mut self, member: Member, until: tokio::time::Instant) -> Result<(), LocalError> {
        let address = self.address(member);
        loop {
            self.all_alive()?;
            if self.forgotten.contains(&member) {
                return Ok(());
            }
            let replies = self.metas_status().await;
            let leader = admin::leader_of(&replies, admin::DIRECTORY);
            let leader_replies = replies.iter().filter(|reply| leader.is_some_and(|leader| reply.node == leader.0));
            let mut nodes = leader_replies.flat_map(|reply| &reply.data_nodes);
            let known = nodes.find(|node| node.node == member.node().0).map_or(&[][..], |node| &node.regions);
            let own = admin::node_status(&self.trust, &address, STATUS_TIMEOUT).await.map(|reply| reply.regions);
            if own.is_ok_and(|own| !own.is_empty() && own.iter().all(|region| known.contains(region))) {
                return Ok(());
            }
            pause(until, &format!("{member} has not registered its current regions yet")).await?;
        }
    }

    /// Waits until all running meta nodes know a leader for every group, and all running data nodes are alive and have
    /// free memory.
    ///
    /// # Errors
    /// [`LocalError::Deadline`] with the unmet condition, or [`LocalError::Ended`] if a process exited.
    pub async fn wait_ready(&mut self, deadline: Duration) -> Result<(), LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        loop {
            self.all_alive()?;
            let replies = self.metas_status().await;
            let Some(missing) = self.missing(&replies) else { return Ok(()) };
            pause(until, &missing).await?;
        }
    }

    /// Waits until the live data nodes have reported their journals, so that their durable values can be read.
    ///
    /// # Errors
    /// [`LocalError::Deadline`].
    pub async fn wait_recovered(&self, deadline: Duration) -> Result<(), LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        loop {
            let replies = self.metas_status().await;
            let Some(node) = replies.iter().flat_map(|it| &it.durable).find_map(|it| it.recovering.first()) else {
                return Ok(());
            };
            pause(until, &format!("{} has not reported its journal yet", Member::Data(*node))).await?;
        }
    }

    /// Describes the first unmet readiness condition.
    fn missing(&self, replies: &[v1::StatusReply]) -> Option<String> {
        for member in self.running.keys().filter(|member| matches!(member, Member::Meta(_))) {
            let Some(reply) = replies.iter().find(|reply| reply.node == member.node().0) else {
                return Some(format!("{member} does not answer"));
            };
            if reply.groups.iter().any(|group| group.leader == 0) {
                return Some(format!("{member} knows no leader of a group"));
            }
        }
        let groups: BTreeSet<u32> = replies.iter().flat_map(|reply| reply.groups.iter().map(|it| it.group)).collect();
        for group in groups.iter().copied() {
            if admin::leader_of(replies, group).is_none() {
                return Some(format!("group {group} has no leader"));
            }
        }
        let leader = admin::leader_of(replies, admin::DIRECTORY)?;
        for member in self.running.keys().filter(|member| matches!(member, Member::Data(_))) {
            let leader_replies = replies.iter().filter(|reply| reply.node == leader.0);
            let mut nodes = leader_replies.flat_map(|reply| &reply.data_nodes);
            let node = nodes.find(|node| node.node == member.node().0);
            if let Some(problem) = node.and_then(admin::durable::missing_disk) {
                return Some(problem);
            }
            let standing = node.map(v1::DataNodeStatus::standing);
            if standing != Some(v1::Standing::Decommissioned) && !node.is_some_and(|node| node.alive) {
                return Some(format!("{member} has not registered"));
            }
            if standing != Some(v1::Standing::Serving) {
                // The shards borrow no memory from this node.
                continue;
            }
            // Memory may be free in a shard or in the directory. A single shard is lent all of it at once, so check its
            // leader.
            let single_shard = groups.len() == 2;
            let reporter = if single_shard { admin::leader_of(replies, admin::FIRST_SHARD)? } else { leader };
            let rows = replies.iter().filter(|reply| reply.node == reporter.0).flat_map(|reply| &reply.space);
            let is_free = |space: &v1::SpaceStatus| {
                space.region.is_some_and(|region| region.node == member.node().0)
                    && space.free_bytes > 0
                    && (!single_shard || space.shard == admin::FIRST_SHARD)
            };
            if !rows.into_iter().any(is_free) {
                return Some(format!("{member} has no free memory"));
            }
        }
        None
    }

    /// Creates and starts an empty meta node, ready to be added to the cluster. Returns the member and its address.
    ///
    /// # Errors
    /// [`LocalError`].
    pub fn add_meta(&mut self) -> Result<(Member, SocketAddr), LocalError> {
        let port = Port::reserve().map_err(LocalError::Ports)?;
        let address = port.address();
        let member = self.layout.add_meta(address, &self.spec)?;
        self._ports.push(port);
        if self.master_key_file().exists() {
            self.encrypt_member(member)?;
        }
        self.spawn(member)?;
        Ok((member, address))
    }

    /// Waits until `group` has a leader and returns it.
    ///
    /// # Errors
    /// [`LocalError::Deadline`].
    pub async fn leader(&self, group: u32, deadline: Duration) -> Result<Member, LocalError> {
        let until = tokio::time::Instant::now() + deadline;
        loop {
            let replies = self.metas_status().await;
            if let Some(node) = admin::leader_of(&replies, group) {
                return Ok(Member::Meta(node.0));
            }
            pause(until, &format!("group {group} has no leader")).await?;
        }
    }

    /// Sends `signal` to a member. After SIGKILL or SIGTERM, waits for the exit and reaps the process.
    ///
    /// # Errors
    /// [`LocalError::NotRunning`], or [`LocalError::Deadline`] if the process does not exit.
    pub async fn kill(&mut self, member: Member, signal: Signal) -> Result<Option<ExitStatus>, LocalError> {
        let process = self.running.get_mut(&member).ok_or(LocalError::NotRunning { member })?;
        let io = |source| LocalError::Process { member, source };
        process.signal(signal).map_err(io)?;
        if signal != Signal::KILL && signal != Signal::TERM {
            return Ok(None);
        }
        let Some(status) = process.wait(SHUTDOWN_TIMEOUT).await.map_err(io)? else {
            return Err(LocalError::Deadline { missing: format!("{member} did not end after {signal:?}") });
        };
        self.forget(member);
        Ok(Some(status))
    }

    /// Suspends a member with SIGSTOP. Its connections stay open, but it sends no replies once this returns.
    ///
    /// # Errors
    /// [`LocalError::NotRunning`], or [`LocalError::Deadline`] if it does not stop.
    pub async fn pause(&mut self, member: Member) -> Result<(), LocalError> {
        self.kill(member, Signal::STOP).await?;
        let until = tokio::time::Instant::now() + SHUTDOWN_TIMEOUT;
        let process = self.running.get(&member).ok_or(LocalError::NotRunning { member })?;
        while !process.is_stopped().map_err(|source| LocalError::Process { member, source })? {
            pause(until, &format!("{member} did not stop")).await?;
        }
        Ok(())
    }

    /// Resumes a paused member.
    ///
    /// # Errors
    /// [`LocalError::NotRunning`].
    pub async fn resume(&mut self, member: Member) -> Result<(), LocalError> {
        self.kill(member, Signal::CONT).await.map(|_| ())
    }

    /// Starts a member again, with the same keys, folder and address; kills it first if it runs.
    ///
    /// # Errors
    /// [`LocalError::Process`].
    pub fn restart(&mut self, member: Member) -> Result<(), LocalError> {
        if let Some(mut process) = self.running.remove(&member) {
            process.kill().map_err(|source| LocalError::Process { member, source })?;
        }
        self.spawn(member)
    }

    /// Stops all processes gracefully and kills those that time out. Data nodes stop first, so that they can finish
    /// their commits while the meta nodes still run.
    ///
    /// # Errors
    /// [`LocalError::Killed`] lists the killed processes. All processes have exited in that case too.
    pub async fn stop(&mut self) -> Result<(), LocalError> {
        let mut killed = Vec::new();
        for data in [true, false] {
            let these: Vec<Member> =
                self.running.keys().copied().filter(|member| matches!(member, Member::Data(_)) == data).collect();
            for member in &these {
                if let Some(process) = self.running.get(member) {
                    // A paused process would not see SIGTERM.
                    for signal in [Signal::TERM, Signal::CONT] {
                        process.signal(signal).map_err(|source| LocalError::Process { member: *member, source })?;
                    }
                }
            }
            for member in these {
                let Some(process) = self.running.get_mut(&member) else { continue };
                let ended =
                    process.wait(SHUTDOWN_TIMEOUT).await.map_err(|source| LocalError::Process { member, source })?;
                if ended.is_none() {
                    killed.push(member);
                }
                self.forget(member);
            }
        }
        if killed.is_empty() { Ok(()) } else { Err(LocalError::Killed { members: killed }) }
    }

    /// Releases the processes without stopping them. They outlive this process only if they were started detached.
    pub fn leave_running(mut self) {
        for process in std::mem::take(&mut self.running).into_values() {
            std::mem::forget(process);
        }
    }

    /// Fetches the status of every member, including those that are down.
    pub async fn status(&self) -> BTreeMap<Member, Report> {
        let mut tasks = Vec::new();
        for (member, address) in self.layout.members() {
            let trust = self.trust.clone();
            let address = address.to_string();
            tasks.push(tokio::spawn(async move {
                let report = match member {
                    Member::Meta(_) => {
                        Report::Meta(admin::status(&trust, &address, STATUS_TIMEOUT).await.map(Box::new))
                    }
                    Member::Data(_) => Report::Data(admin::node_status(&trust, &address, STATUS_TIMEOUT).await),
                };
                (member, report)
            }));
        }
        let mut reports = BTreeMap::new();
        for task in tasks {
            let (member, report) = task.await.expect("the status task does not panic");
            reports.insert(member, report);
        }
        reports
    }

    /// Sums the gRPC counters of all running members.
    ///
    /// # Errors
    /// [`LocalError::Call`] if a running member does not reply, because the sum would be incomplete.
    pub async fn traffic(&self) -> Result<Traffic, LocalError> {
        let mut traffic = Traffic::default();
        for (member, report) in self.status().await {
            if !self.running.contains_key(&member) {
                continue;
            }
            let counters = match report {
                Report::Meta(answer) => answer.map(|reply| reply.counters),
                Report::Data(answer) => answer.map(|reply| reply.counters),
            };
            traffic.add(&counters.map_err(|source| LocalError::Call { member, source })?);
        }
        Ok(traffic)
    }

    /// The total region size of all data nodes.
    #[must_use]
    pub fn region_bytes(&self) -> u64 {
        self.layout.region_bytes()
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
    /// The [origin folder](Self::origin_folder) of the local cluster that `cluster_file` belongs to, if there is one.
    ///
    /// Data nodes take it as their default. A generated setting would keep older builds from starting in the folder.
    #[must_use]
    pub fn origin_folder_of(cluster_file: &Path) -> Option<PathBuf> {
        let file = fs::canonicalize(cluster_file).ok()?;
        file.parent().filter(|dir| Self::exists(dir)).map(Layout::origin_folder)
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

    async fn metas_status(&self) -> Vec<v1::StatusReply> {
        let addresses: Vec<String> = self
            .layout
            .members()
            .filter(|(it, _)| self.running.contains_key(it) && matches!(it, Member::Meta(_)))
            .map(|(_, address)| address.to_string())
            .collect();
        admin::status_all(&self.trust, &addresses, STATUS_TIMEOUT).await.into_iter().filter_map(Result::ok).collect()
    }

    fn spawn(&mut self, member: Member) -> Result<(), LocalError> {
        let folder = self.layout.member_dir(member);
        let mut command = Command::new(&self.spec.binary);
        command.arg(match member {
            Member::Meta(_) => "meta",
            Member::Data(_) => "datanode",
        });
        command.arg("--config").arg(folder.join("config.toml"));
        command.envs(self.spec.environment.iter().map(|(name, value)| (name, value)));
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.chain(self.spec.environment.iter().map(|(name, _)| name.into())) {
            if environment::is_foreign(member, &name) {
                command.env_remove(name);
            }
        }
        let io = |source| LocalError::Process { member, source };
        let process = Process::start(command, &folder.join("log"), self.spec.detached).map_err(io)?;
        fs::write(folder.join("pid"), format!("{}\n", process.pid().as_raw_nonzero())).map_err(io)?;
        self.running.insert(member, process);
        Ok(())
    }

    /// Reaps the processes that have exited since the last call.
    ///
    /// # Errors
    /// [`LocalError::Process`] if an exit status cannot be read.
    pub fn ended(&mut self) -> Result<Vec<(Member, ExitStatus)>, LocalError> {
        let mut ended = Vec::new();
        for (member, process) in &mut self.running {
            let status = process.ended().map_err(|source| LocalError::Process { member: *member, source })?;
            ended.extend(status.map(|status| (*member, status)));
        }
        for (member, _) in &ended {
            self.forget(*member);
        }
        Ok(ended)
    }

    /// Fails if a process has exited unexpectedly. A forgotten data node is expected to exit.
    fn all_alive(&mut self) -> Result<(), LocalError> {
        let log_starts: BTreeMap<_, _> = self.running.iter().map(|(member, it)| (*member, it.log_start())).collect();
        for (member, status) in self.ended()? {
            let is_forgotten = matches!(member, Member::Data(_)) && status.code() == Some(Code::Conflict as i32);
            if !is_forgotten {
                return Err(LocalError::Ended {
                    member,
                    status,
                    log: tail(&self.log_file(member), log_starts[&member]),
                });
            }
            self.forgotten.insert(member);
        }
        Ok(())
    }

    /// Data nodes that exited because the cluster has forgotten them.
    #[must_use]
    pub const fn forgotten(&self) -> &BTreeSet<Member> {
        &self.forgotten
    }

    /// Drops the process, which kills and reaps it.
    fn forget(&mut self, member: Member) {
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

fn left(until: tokio::time::Instant) -> Duration {
    until.saturating_duration_since(tokio::time::Instant::now())
}

async fn pause(until: tokio::time::Instant, missing: &str) -> Result<(), LocalError> {
    if left(until).is_zero() {
        return Err(LocalError::Deadline { missing: missing.to_owned() });
    }
    tokio::time::sleep(POLL).await;
    Ok(())
}

/// The last lines of `log` after the offset `start`.
fn tail(log: &Path, start: u64) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text =
        String::from_utf8_lossy(usize::try_from(start).ok().and_then(|start| text.get(start..)).unwrap_or(&text));
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(QUOTED_LINES)..].join("\n")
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

//! The interface through which the benchmarks and the demo control local clusters.

use futures::future::LocalBoxFuture;
use quarry_proto::v1;
use quarry_tools_common::{exit::Failure, member::Member, traffic::Traffic};
use std::{
    fmt::Debug,
    path::{Path, PathBuf},
    time::Duration,
};

/// The Raft group of the first shard. Group 0 is the directory.
pub const FIRST_SHARD: u32 = 1;

/// Creates local clusters that run the current binary.
#[derive(Clone, Copy, Debug)]
pub struct Launcher {
    /// The binary's build id.
    pub build_id: &'static str,
    /// The longest election timeout of the meta nodes.
    pub election_timeout_max: Duration,
    /// Creates a cluster in an absent or empty directory, without starting it.
    pub create: CreateFn,
}

/// The type of [`Launcher::create`].
pub type CreateFn = fn(&Path, ClusterSpec) -> Result<Box<dyn ClusterHandle>, Failure>;

/// The settings of a cluster with three meta nodes.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSpec {
    /// The number of data nodes.
    pub data_nodes: u32,
    /// The memory of each data node, populated at startup.
    pub region_bytes: u64,
    /// The number of shards, or `None` for this host's default.
    pub shards: Option<u32>,
    /// Whether the processes may outlive this one.
    pub detached: bool,
}

/// A cluster of processes on this host. Dropping it kills them.
pub trait ClusterHandle: Debug + Send + Sync {
    /// Sets a configuration key of a member, for its next start.
    fn configure(&self, member: Member, key: &str, value: &str) -> Result<(), Failure>;
    /// Starts all processes and waits until the cluster is ready.
    fn start(&mut self, timeout: Duration) -> LocalBoxFuture<'_, Result<(), Failure>>;
    /// Waits until every group has a leader and every running data node has free memory.
    fn wait_ready(&mut self, timeout: Duration) -> LocalBoxFuture<'_, Result<(), Failure>>;
    /// Sends SIGKILL to a member and waits for it to exit.
    fn kill(&mut self, member: Member) -> LocalBoxFuture<'_, Result<(), Failure>>;
    /// Starts a member again with the same keys, directory and address.
    fn restart(&mut self, member: Member) -> Result<(), Failure>;
    /// Shuts all processes down gracefully.
    fn stop(&mut self) -> LocalBoxFuture<'_, Result<(), Failure>>;
    /// Leaves the processes of a detached cluster running.
    fn leave_running(self: Box<Self>);
    /// Waits until `group` has a leader and returns it.
    fn leader(&self, group: u32, timeout: Duration) -> LocalBoxFuture<'_, Result<Member, Failure>>;
    /// The status of each meta node that replies.
    fn meta_statuses(&self) -> LocalBoxFuture<'_, Vec<v1::StatusReply>>;
    /// The status of a data node.
    fn node_status(&self, member: Member) -> LocalBoxFuture<'_, Result<v1::NodeStatusReply, Failure>>;
    /// The gRPC counters, summed over all running processes.
    fn traffic(&self) -> LocalBoxFuture<'_, Result<Traffic, Failure>>;
    /// All members, meta nodes first.
    fn members(&self) -> Vec<Member>;
    /// The process id of a running member.
    fn pid(&self, member: Member) -> Option<u32>;
    /// The cluster's directory.
    fn dir(&self) -> &Path;
    /// The cluster file for clients.
    fn cluster_file(&self) -> PathBuf;

    /// The meta nodes.
    fn metas(&self) -> Vec<Member> {
        self.members().into_iter().filter(|member| matches!(member, Member::Meta(_))).collect()
    }

    /// The data nodes.
    fn data_nodes(&self) -> Vec<Member> {
        self.members().into_iter().filter(|member| matches!(member, Member::Data(_))).collect()
    }
}

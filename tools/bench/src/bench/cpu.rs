//! The CPU time that calls cost in each process of a cluster.
//!
//! It reads the scheduler's nanosecond counters, because a round can be shorter than one tick of `/proc/PID/stat`.

use super::error::BenchError;
use crate::cluster::{ClusterHandle, FIRST_SHARD};
use quarry_tools_common::member::Member;
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use std::{fs, time::Duration};

const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Mean CPU time per call, in microseconds.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct CpuCost {
    pub(crate) client: f64,
    pub(crate) data_node: f64,
    /// The meta node that leads the first shard.
    pub(crate) leader: f64,
    /// The sum of the other meta nodes.
    pub(crate) followers: f64,
}

/// Adds up the CPU time of calls. Servers are measured from `begin` to `end`. The client is measured around each call,
/// which leaves out the benchmark's own checks.
#[derive(Debug)]
pub(super) struct CpuMeter {
    /// The processes of the data nodes, the leader and the followers.
    servers: [Vec<u32>; 3],
    began: [Duration; 3],
    spent: [Duration; 3],
    client: Duration,
    calls: u32,
}

impl CpuMeter {
    pub(super) async fn new(cluster: &dyn ClusterHandle) -> Result<Self, BenchError> {
        let leader = cluster.leader(FIRST_SHARD, LEADER_TIMEOUT).await?;
        let followers = cluster.metas().into_iter().filter(|member| *member != leader).collect();
        let pids = |members: Vec<Member>| members.into_iter().filter_map(|member| cluster.pid(member)).collect();
        let servers = [cluster.data_nodes(), vec![leader], followers].map(pids);
        let zero = [Duration::ZERO; 3];
        Ok(Self { servers, began: zero, spent: zero, client: Duration::ZERO, calls: 0 })
    }

    /// Discards what was counted so far.
    pub(super) fn reset(&mut self) {
        (self.spent, self.client, self.calls) = Default::default();
    }

    /// Starts a series of calls.
    pub(super) fn begin(&mut self) {
        self.began = self.of_servers();
    }

    pub(super) async fn call<T>(&mut self, call: impl Future<Output = T>) -> T {
        let own = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        let before = own();
        let result = call.await;
        self.client += own().saturating_sub(before);
        self.calls += 1;
        result
    }

    pub(super) fn end(&mut self) {
        for (role, now) in self.of_servers().into_iter().enumerate() {
            self.spent[role] += now.saturating_sub(self.began[role]);
        }
    }

    /// `None` if the kernel keeps no such counters.
    pub(super) fn cost(&self) -> Option<CpuCost> {
        let per_call = |time: Duration| time.as_secs_f64() * 1e6 / f64::from(self.calls);
        let [data_node, leader, followers] = self.spent.map(per_call);
        if self.began == [Duration::ZERO; 3] {
            return None;
        }
        Some(CpuCost { client: per_call(self.client), data_node, leader, followers })
    }

    /// The time of all processes per call, in seconds. `None` as for [`Self::cost`].
    pub(super) fn total_seconds(&self) -> Option<f64> {
        self.cost().map(|it| (it.client + it.data_node + it.leader + it.followers) / 1e6)
    }

    fn of_servers(&self) -> [Duration; 3] {
        self.servers.each_ref().map(|pids| pids.iter().map(|pid| of_process(*pid)).sum())
    }
}

/// The CPU time of a process's live threads.
fn of_process(pid: u32) -> Duration {
    let of_thread = |thread: fs::DirEntry| {
        let counters = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some(Duration::from_nanos(counters.split(' ').next()?.parse().ok()?))
    };
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().filter_map(of_thread).sum()
}

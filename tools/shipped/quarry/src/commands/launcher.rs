//! Supplies local clusters to `quarry bench` and `quarry demo`.
//!
//! Those commands live in crates that this one depends on, so they reach `LocalCluster` through the trait
//! `ClusterHandle`.

use futures::future::LocalBoxFuture;
use quarry_admin as admin;
use quarry_bench::cluster::{ClusterHandle, ClusterSpec, FIRST_SHARD, Launcher};
use quarry_build_id::BUILD_ID;
use quarry_daemon::config::RaftSection;
use quarry_local::{LocalCluster, LocalSpec, Report, Signal, find_panic};
use quarry_proto::v1;
use quarry_tools_common::{exit::Failure, member::Member, traffic::Traffic};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

// The benchmarks cannot import the constant from this crate.
const _: () = assert!(FIRST_SHARD == admin::FIRST_SHARD);

pub(crate) fn launcher() -> Launcher {
    let election_timeout_max = Duration::from_millis(RaftSection::default().election_ms_max);
    Launcher { build_id: BUILD_ID, election_timeout_max, create }
}

fn create(dir: &Path, spec: ClusterSpec) -> Result<Box<dyn ClusterHandle>, Failure> {
    let ClusterSpec { data_nodes, region_bytes, shards, detached } = spec;
    let defaults = LocalSpec::new(std::env::current_exe().map_err(Failure::error)?);
    let mut spec = LocalSpec { data_nodes, region_bytes: vec![region_bytes], populate: true, detached, ..defaults };
    if let Some(shards) = shards {
        spec.raft.shards = shards;
    }
    Ok(Box::new(Handle(LocalCluster::create(dir, spec)?)))
}

#[derive(Debug)]
struct Handle(LocalCluster);

impl ClusterHandle for Handle {
    fn configure(&self, member: Member, key: &str, value: &str) -> Result<(), Failure> {
        Ok(self.0.configure(member, key, value)?)
    }

    fn start(&mut self, timeout: Duration) -> LocalBoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { Ok(self.0.start(timeout).await?) })
    }

    fn wait_ready(&mut self, timeout: Duration) -> LocalBoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { Ok(self.0.wait_ready(timeout).await?) })
    }

    fn kill(&mut self, member: Member) -> LocalBoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { Ok(self.0.kill(member, Signal::KILL).await.map(drop)?) })
    }

    fn restart(&mut self, member: Member) -> Result<(), Failure> {
        Ok(self.0.restart(member)?)
    }

    fn stop(&mut self) -> LocalBoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.0.stop().await?;
            find_panic(self.0.dir()).map_or(Ok(()), |found| Err(Failure::error(found)))
        })
    }

    fn leave_running(self: Box<Self>) {
        self.0.leave_running();
    }

    fn leader(&self, group: u32, timeout: Duration) -> LocalBoxFuture<'_, Result<Member, Failure>> {
        Box::pin(async move { Ok(self.0.leader(group, timeout).await?) })
    }

    fn meta_statuses(&self) -> LocalBoxFuture<'_, Vec<v1::StatusReply>> {
        Box::pin(async move {
            let reply = |report| match report {
                Report::Meta(Ok(reply)) => Some(*reply),
                Report::Meta(Err(_)) | Report::Data(_) => None,
            };
            self.0.status().await.into_values().filter_map(reply).collect()
        })
    }

    fn node_status(&self, member: Member) -> LocalBoxFuture<'_, Result<v1::NodeStatusReply, Failure>> {
        Box::pin(async move {
            admin::node_status(self.0.trust(), &self.0.address(member), STATUS_TIMEOUT).await.map_err(Failure::error)
        })
    }

    fn traffic(&self) -> LocalBoxFuture<'_, Result<Traffic, Failure>> {
        Box::pin(async move { Ok(self.0.traffic().await?) })
    }

    fn members(&self) -> Vec<Member> {
        self.0.members()
    }

    fn pid(&self, member: Member) -> Option<u32> {
        self.0.pid(member)
    }

    fn dir(&self) -> &Path {
        self.0.dir()
    }

    fn cluster_file(&self) -> PathBuf {
        self.0.cluster_file()
    }
}

//! The simulated cluster: starts and crashes the meta nodes, and delivers client calls unreliably.

use crate::{checks::Checks, meta::Meta, scenario::Mutant, unreplicated::Unreplicated};
use quarry_meta::sim::{SimDetector, SimMeta};
use quarry_meta_state::{Shard, shard::Settings};
use quarry_proto::refusal::Refusal;
use quarry_raft::{
    FolderId, Host, HostConfig, RaftNodeId, Role, Timing,
    sim::{self, Disk, DiskProfile, Net},
};
use quarry_wire::ids::{Generation, ShardId};
use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) const SHARDS: u32 = 2;
pub(crate) const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(400),
    election_max: Duration::from_millis(800),
};
/// The timeout of one client call.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Rates of drifting clocks. The slowest is close to the limit of the leader lease, which is half the fastest.
const CLOCK_RATES: [f64; 4] = [0.55, 0.8, 1.0, 1.0];

/// Why a call failed.
#[derive(Debug)]
pub(crate) enum Failed {
    /// The request or its reply was lost.
    Lost,
    /// The node refused.
    Refused(Refusal),
}

struct RunningNode {
    host: Host,
    timing: Timing,
    meta: Arc<SimMeta>,
    down: CancellationToken,
}

/// A node's persistent storage.
pub(crate) struct Volume {
    disk: Disk,
    /// The folder with the snapshots and the mark of the node's latest start; `None` before its first start.
    files: Option<PathBuf>,
}

impl Volume {
    pub(crate) fn empty(disk_profile: DiskProfile) -> Self {
        Self { disk: Disk::new(disk_profile), files: None }
    }
}

struct Node {
    volume: Volume,
    /// The number of starts so far.
    incarnations: u32,
    /// The rate of its clock. That of the clients is 1.
    clock_rate: f64,
    up: Option<RunningNode>,
}

/// The whole simulated cluster, confined to one thread.
pub(crate) struct World {
    pub(crate) net: Net,
    pub(crate) checks: Arc<Checks>,
    metas: u64,
    mutant: Option<Mutant>,
    folder: TempDir,
    nodes: RefCell<BTreeMap<RaftNodeId, Node>>,
    /// If set, it receives all calls, and the nodes never start.
    unreplicated: OnceCell<Rc<RefCell<Unreplicated>>>,
    /// The loss rate of client requests and replies, per thousand.
    pub(crate) lost_per_mille: RefCell<u64>,
}

impl World {
    pub(crate) fn new(metas: u64, mutant: Option<Mutant>, checks: Arc<Checks>) -> io::Result<Rc<Self>> {
        let mut disk_profile = DiskProfile::default();
        if mutant == Some(Mutant::AcknowledgedEarly) {
            // Slow syncs widen the window in which a crash exposes the bug.
            let (least, most) = (Duration::from_millis(200), Duration::from_millis(800));
            disk_profile = DiskProfile { least, most, acknowledged_early: true };
        }
        let node = |id| {
            (RaftNodeId(id), Node { volume: Volume::empty(disk_profile), incarnations: 0, clock_rate: 1.0, up: None })
        };
        // Snapshots are real, synced files. Prefer tmpfs, so that thousands of seeds run fast.
        let memory = Path::new("/dev/shm");
        let folder = if memory.is_dir() { TempDir::with_prefix_in("quarry-sim-", memory)? } else { TempDir::new()? };
        Ok(Rc::new(Self {
            net: Net::default(),
            checks,
            metas,
            mutant,
            folder,
            nodes: RefCell::new((1..=metas).map(node).collect()),
            unreplicated: OnceCell::new(),
            lost_per_mille: RefCell::new(0),
        }))
    }

    /// Gives each node a clock of its own rate. Must precede the first start.
    pub(crate) fn draw_clock_rates(&self) {
        for (id, node) in self.nodes.borrow_mut().iter_mut() {
            node.clock_rate = CLOCK_RATES[usize::try_from(sim::roll(CLOCK_RATES.len() as u64)).expect("few rates")];
            sim::note(format_args!("the clock of node {id} runs at {}", node.clock_rate));
        }
    }

    pub(crate) fn mutant(&self) -> Option<Mutant> {
        self.mutant
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = RaftNodeId> + Clone + use<> {
        (1..=self.metas).map(RaftNodeId)
    }

    pub(crate) fn any_node(&self) -> RaftNodeId {
        RaftNodeId(1 + sim::roll(self.metas))
    }

    pub(crate) fn shards() -> impl Iterator<Item = ShardId> {
        (1..=SHARDS).map(ShardId)
    }

    /// The addresses of all nodes.
    pub(crate) fn members(&self) -> BTreeMap<RaftNodeId, String> {
        self.ids().map(|id| (id, format!("meta-{id}:1"))).collect()
    }

    fn settings(&self) -> Settings {
        let mut settings = Settings::new(Generation(1), SHARDS);
        if self.mutant == Some(Mutant::NoQuarantine) {
            settings.quarantine = Duration::ZERO;
        }
        settings
    }

    fn incarnation_folder(&self, node: RaftNodeId, incarnation: u32) -> PathBuf {
        self.folder.path().join(format!("node-{node}-incarnation-{incarnation}"))
    }

    /// Starts a stopped node from the data on its volume.
    pub(crate) async fn start(&self, node: RaftNodeId) -> Result<(), String> {
        let (disk, files, incarnation, clock_rate) = {
            let mut nodes = self.nodes.borrow_mut();
            let entry = nodes.get_mut(&node).expect("the node set is fixed");
            if entry.up.is_some() {
                return Ok(());
            }
            entry.incarnations += 1;
            let files = entry.volume.files.replace(self.incarnation_folder(node, entry.incarnations));
            (entry.volume.disk.clone(), files, entry.incarnations, entry.clock_rate)
        };
        sim::note(format_args!("node {node} starts incarnation {incarnation}"));
        let folder = self.incarnation_folder(node, incarnation);
        if let Some(files) = files {
            copy_files(&files, &folder).map_err(|error| format!("copy files: {error}"))?;
        }
        // A slow clock stretches every timer of Raft.
        let [heartbeat, election_min, election_max] =
            [TIMING.heartbeat, TIMING.election_min, TIMING.election_max].map(|time| time.div_f64(clock_rate));
        let timing = Timing { heartbeat, election_min, election_max };
        let config =
            HostConfig { timing, snapshot_after_entries: 150, entries_kept: 20, ..HostConfig::new(node, folder) };
        let host = Host::simulated(config, &disk, &self.net).map_err(|error| error.to_string())?;
        if self.mutant != Some(Mutant::UnmarkedVoter) {
            host.require_mark(folder_id(incarnation)).await.map_err(|error| error.to_string())?;
        }
        let observer = Arc::clone(&self.checks) as Arc<dyn quarry_meta::sim::Observer>;
        let starting = timeout(Duration::from_secs(20), SimMeta::start(&host, self.settings(), observer));
        let meta =
            starting.await.map_err(|_| "not recovered in 20 s".to_owned())?.map_err(|error| error.to_string())?;
        meta.set_clock_rate(clock_rate);
        let up = RunningNode { host, timing, meta: Arc::new(meta), down: CancellationToken::new() };
        self.nodes.borrow_mut().get_mut(&node).expect("the node set is fixed").up = Some(up);
        Ok(())
    }

    /// Starts an [`Unreplicated`] meta node in place of the others. Requires a `LocalSet`.
    pub(crate) fn start_unreplicated(&self) {
        let new = || Rc::new(Unreplicated::new(self.settings(), Arc::clone(&self.checks)).into());
        let meta = Rc::clone(self.unreplicated.get_or_init(new));
        tokio::task::spawn_local(async move {
            loop {
                sleep(Duration::from_millis(100)).await;
                meta.borrow_mut().tick();
            }
        });
    }

    pub(crate) fn has_raft(&self) -> bool {
        self.unreplicated.get().is_none()
    }

    fn unreplicated(&self) -> Option<Meta> {
        self.unreplicated.get().cloned().map(Meta::Unreplicated)
    }

    /// All running meta nodes.
    pub(crate) fn metas(&self) -> impl Iterator<Item = Meta> {
        self.ids().filter_map(|node| self.meta(node)).map(Meta::Replica).chain(self.unreplicated())
    }

    /// The meta node that claims to lead a shard.
    pub(crate) fn leading(&self, shard: ShardId) -> Option<Meta> {
        self.unreplicated().or_else(|| self.meta(self.leader(shard.0 as usize)?).map(Meta::Replica))
    }

    /// Reads a shard at the node that claims to lead it, as the leader's background tasks do.
    pub(crate) fn read_leader<R>(&self, shard: ShardId, read: impl FnOnce(&Shard) -> R) -> Option<R> {
        Some(self.leading(shard)?.read_shard(shard, read))
    }

    /// Sets the roster of `node`, which must be running, to each node's original folder ID.
    pub(crate) async fn mark_founders(&self, node: RaftNodeId) -> Result<(), String> {
        let host = self.nodes.borrow()[&node].up.as_ref().ok_or("the node is down")?.host.clone();
        host.mark(self.ids().map(|node| (node, folder_id(1))).collect()).await.map_err(|error| error.to_string())
    }

    /// Crashes a node and mounts `volume` for its next start. Returns the volume that it had.
    pub(crate) fn swap_volume(&self, node: RaftNodeId, volume: Volume) -> Volume {
        self.crash(node);
        sim::note(format_args!("node {node} gets another volume"));
        let mut nodes = self.nodes.borrow_mut();
        std::mem::replace(&mut nodes.get_mut(&node).expect("the node set is fixed").volume, volume)
    }

    /// Crashes a node, as in a power loss.
    pub(crate) fn crash(&self, node: RaftNodeId) {
        let mut nodes = self.nodes.borrow_mut();
        let entry = nodes.get_mut(&node).expect("the node set is fixed");
        let Some(RunningNode { host, meta, down, .. }) = entry.up.take() else { return };
        sim::note(format_args!("node {node} crashes"));
        self.net.leave(node);
        entry.volume.disk.crash();
        down.cancel();
        drop(meta);
        // The host is already disconnected from disk and network; this only frees its tasks.
        tokio::spawn(async move { host.shutdown().await });
    }

    /// Stops all nodes and their tasks.
    pub(crate) async fn end(&self) {
        let ups: Vec<RunningNode> = self.nodes.borrow_mut().values_mut().filter_map(|node| node.up.take()).collect();
        for RunningNode { host, meta, down, .. } in ups {
            down.cancel();
            drop(meta);
            host.shutdown().await;
        }
    }

    /// The node, if it is up.
    pub(crate) fn meta(&self, node: RaftNodeId) -> Option<Arc<SimMeta>> {
        self.nodes.borrow().get(&node)?.up.as_ref().map(|up| Arc::clone(&up.meta))
    }

    /// A new failure detector for a running node, and the signal of that node's crash.
    pub(crate) fn detector(&self, node: RaftNodeId, silence: Duration) -> Option<(SimDetector, CancellationToken)> {
        let nodes = self.nodes.borrow();
        let up = nodes.get(&node)?.up.as_ref()?;
        Some((SimDetector::new(&up.meta, up.host.clone(), up.timing, silence), up.down.clone()))
    }

    pub(crate) fn is_draining(&self, node: RaftNodeId) -> bool {
        self.nodes.borrow()[&node].up.as_ref().is_some_and(|up| up.host.is_draining())
    }

    pub(crate) fn is_up(&self, node: RaftNodeId) -> bool {
        self.nodes.borrow().get(&node).is_some_and(|node| node.up.is_some())
    }

    /// The node that claims to lead a group in the highest term.
    pub(crate) fn leader(&self, group: usize) -> Option<RaftNodeId> {
        let leading = self.ids().filter_map(|node| {
            let status = self.meta(node)?.status().swap_remove(group);
            (status.role == Role::Leader).then_some((status.term, node))
        });
        leading.max().map(|(_, node)| node)
    }

    /// Runs `work` on a node as a client call. A crash of the node cancels it.
    pub(crate) async fn call<T, F>(&self, node: RaftNodeId, work: impl FnOnce(Meta, Instant) -> F) -> Result<T, Failed>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        let delay = || sim::between(Duration::from_micros(200), Duration::from_millis(4));
        let deadline = Instant::now() + CALL_TIMEOUT;
        let is_lost = || sim::chance(*self.lost_per_mille.borrow());
        sleep(delay()).await;
        let running = self
            .nodes
            .borrow()
            .get(&node)
            .and_then(|node| node.up.as_ref().map(|up| (Meta::Replica(up.meta.clone()), up.down.clone())));
        let running = running.or_else(|| Some((self.unreplicated()?, CancellationToken::new())));
        let Some((meta, down)) = running else { return Err(Failed::Lost) };
        if is_lost() {
            sleep(CALL_TIMEOUT / 10).await;
            return Err(Failed::Lost);
        }
        let answer = tokio::select! {
            biased;
            () = down.cancelled() => Err(Failed::Lost),
            done = timeout(CALL_TIMEOUT, work(meta, deadline)) => match done {
                Ok(done) => done.map_err(Failed::Refused),
                Err(_) => Err(Failed::Lost),
            },
        };
        sleep(delay()).await;
        if is_lost() {
            return Err(Failed::Lost);
        }
        answer
    }
}

/// The ID that a new folder gets in the given incarnation of its node.
fn folder_id(incarnation: u32) -> FolderId {
    FolderId(u128::from(incarnation).to_le_bytes())
}

/// Copies the mark and the snapshots. They are written atomically and synced, so a crash leaves them intact.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    if from.join("MARK").exists() {
        fs::create_dir_all(to)?;
        fs::copy(from.join("MARK"), to.join("MARK"))?;
    }
    let from = from.join("snapshots");
    if !from.is_dir() {
        return Ok(());
    }
    for group in fs::read_dir(from)? {
        let group = group?;
        let target = to.join("snapshots").join(group.file_name());
        fs::create_dir_all(&target)?;
        for file in fs::read_dir(group.path())? {
            let file = file?;
            if file.path().extension().is_some_and(|found| found == "snap") {
                fs::copy(file.path(), target.join(file.file_name()))?;
            }
        }
    }
    Ok(())
}

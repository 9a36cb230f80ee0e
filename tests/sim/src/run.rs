//! One simulation run: bootstrap a cluster, inject faults, heal it, drain it, and check the histories.

use crate::{
    chaos::{self, FaultProfile},
    checks::Checks,
    client::{Client, ClientLog, KEYS, NAMESPACE},
    durable, eviction, grey, objects, partitions,
    scenario::{Mutant, Scenario},
    tier,
    world::{SHARDS, World},
};
use quarry_datanode::journal;
use quarry_meta_state::{
    RequestId, Shard,
    directory::{Cluster, DirectoryCommand, DirectoryOutcome, Policy},
    lending::ledger,
    shard::{DeleteKey, ShardCommand},
};
use quarry_models::history::{self, Verdict};
use quarry_raft::{Role, sim};
use quarry_wire::{
    certificate::{Certificate, Role as Certified},
    grant::Class,
    ids::{CertificateSerial, ClusterUuid, Generation, NodeId, RegionIndex, ShardId},
    key::Key,
    signed::SecretKey,
    units::LogTime,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    sync::{Arc, Once},
    time::Duration,
};
use tokio::{
    task::{JoinHandle, LocalSet},
    time::{Instant, sleep},
};

/// The data nodes. Their regions are small, to force memory reuse.
const DATA_NODES: [u64; 2] = [11, 12];
pub(crate) const REGION_BYTES: u64 = 1 << 20;
const CLIENTS: u8 = 4;
/// The duration of fault injection.
pub(crate) const FAULT_DURATION: Duration = Duration::from_secs(20);
/// How long a healed cluster may take to elect leaders and accept commands.
const RECOVERY: Duration = Duration::from_secs(30);
/// How long reclaiming memory may take after the last write: the longest grant, lease horizon and quarantine.
const DRAIN: Duration = Duration::from_secs(60);
/// How many acknowledged commits are repeated at the end.
const REPEATED_COMMITS: usize = 40;

/// The result of one seed.
#[derive(Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The invariant violations; empty on success.
    pub violations: Vec<String>,
    /// The hash of all events.
    pub trace: String,
    /// The number of events.
    pub events: u64,
    /// The elapsed virtual time.
    pub simulated: Duration,
    /// Entries in all logs.
    pub entries: u64,
    /// The number of client operations checked.
    pub operations: usize,
    /// The number of keys whose linearizability check hit the search limit.
    pub inconclusive: usize,
    /// How often each fault and operation occurred. The cache scenario counts none.
    pub coverage: BTreeMap<String, u64>,
}

thread_local! {
    /// The panics of the simulation on this thread; `None` outside a simulation.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Installs a hook that collects panics of simulated tasks as violations.
fn capture_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let taken = PANICS.with_borrow_mut(|panics| match panics {
                Some(panics) => {
                    panics.push(panic.to_string());
                    true
                }
                None => false,
            });
            if !taken {
                usual(panic);
            }
        }));
    });
}

/// Runs one seed with `cache` values. `verbose` prints every event to standard error.
#[must_use]
pub fn run(seed: u64, mutant: Option<Mutant>, verbose: bool) -> Report {
    run_scenario(Scenario::Cache, seed, mutant, verbose)
}

/// Like [`run()`], for any scenario.
#[must_use]
pub fn run_scenario(scenario: Scenario, seed: u64, mutant: Option<Mutant>, verbose: bool) -> Report {
    capture_panics();
    PANICS.set(Some(Vec::new()));
    let checks = Arc::new(Checks::default());
    let checked = Arc::clone(&checks);
    let outcome = catch_unwind(AssertUnwindSafe(|| sim::run(seed, verbose, simulate(scenario, seed, mutant, checked))));
    let panics = PANICS.take().unwrap_or_default();
    let mut violations = checks.violations();
    violations.extend(panics.into_iter().map(|panic| format!("panic: {panic}")));
    let (entries, _) = checks.counts();
    match outcome {
        Ok(outcome) => {
            let (operations, inconclusive) = outcome.result;
            let trace = hex::encode(outcome.trace);
            Report {
                seed,
                violations,
                trace,
                events: outcome.events,
                simulated: outcome.lasted,
                entries,
                operations,
                inconclusive,
                coverage: checks.coverage(),
            }
        }
        Err(_) => {
            let trace = String::new();
            Report {
                seed,
                violations,
                trace,
                events: 0,
                simulated: Duration::ZERO,
                entries,
                operations: 0,
                inconclusive: 0,
                coverage: checks.coverage(),
            }
        }
    }
}

async fn simulate(scenario: Scenario, seed: u64, mutant: Option<Mutant>, checks: Arc<Checks>) -> (usize, usize) {
    let profile = FaultProfile::draw();
    sim::note(format_args!("fault profile: {profile:?}"));
    journal::Mutant::inject(mutant.and_then(Mutant::in_data_node));
    if mutant == Some(Mutant::LoudLeader) {
        sim::inject_loud_leaders();
    }
    let world = match World::new(scenario.metas(), mutant, checks) {
        Ok(world) => world,
        Err(error) => panic!("no folder for snapshots: {error}"),
    };
    let log = Rc::new(ClientLog::default());
    if matches!(scenario, Scenario::Cache | Scenario::Eviction) {
        // Slow clocks lengthen quarantines, which would hide some mutants.
        if mutant.is_none() && sim::chance(500) {
            world.draw_clock_rates();
        }
        cache_scenario(&world, profile, &log, scenario == Scenario::Eviction).await;
    } else if scenario == Scenario::Grey {
        LocalSet::new().run_until(Box::pin(grey::scenario(&world, &log, seed))).await;
    } else if scenario == Scenario::Partitions {
        LocalSet::new().run_until(Box::pin(partitions::scenario(&world, &log))).await;
    } else {
        let phases = async {
            if !scenario.has_raft() {
                world.start_unreplicated();
            }
            if scenario.has_tier() {
                tier::scenario(&world, profile, &log, seed % 3 == 2).await;
            } else if matches!(scenario, Scenario::Objects | Scenario::Overwrites | Scenario::Uploads) {
                let overwrites = scenario == Scenario::Overwrites || scenario == Scenario::Uploads && sim::chance(500);
                objects::scenario(&world, profile, &log, overwrites).await;
            } else {
                let options =
                    durable::Options { keeps_history: scenario != Scenario::Journals, encrypts: seed % 3 == 2 };
                durable::scenario(&world, profile, &log, options).await;
            }
        };
        LocalSet::new().run_until(Box::pin(phases)).await;
    }
    // The history of an interrupted run lacks the operations in flight.
    let is_interrupted = scenario != Scenario::Cache && world.checks.has_violation();
    let loses_values = scenario == Scenario::Eviction || scenario.has_tier();
    let checked = if is_interrupted || loses_values { (0, 0) } else { check_linearizable(&world, &log) };
    world.end().await;
    checked
}

async fn cache_scenario(world: &Rc<World>, profile: FaultProfile, log: &Rc<ClientLog>, evicts: bool) {
    if let Err(why) = bootstrap(world).await {
        world.checks.violation(format!("bootstrap failed: {why}"));
    }
    let local = LocalSet::new();
    let keys = if evicts { eviction::KEYS } else { KEYS };
    let mut clients: Vec<_> =
        (1..=CLIENTS).map(|number| local.spawn_local(Client::new(number, world, log).work(keys))).collect();
    if evicts {
        clients.push(local.spawn_local(eviction::evict(Rc::clone(world), Rc::clone(log))));
    }
    let phases = async {
        chaos::inject_faults(world, profile, Instant::now() + FAULT_DURATION).await;
        finish_clients(world, log, clients).await;
    };
    local.run_until(phases).await;
}

/// Runs `data_faults` until the time that it is given, beside faults of the meta nodes or, without Raft, lost calls.
pub(crate) async fn inject_with_data_faults(
    world: &Rc<World>,
    profile: FaultProfile,
    data_faults: impl AsyncFnOnce(Instant),
) {
    let end = Instant::now() + FAULT_DURATION;
    if world.has_raft() {
        tokio::join!(chaos::inject_faults(world, profile, end), data_faults(end));
    } else {
        world.lost_per_mille.replace(20);
        data_faults(end).await;
        world.lost_per_mille.replace(0);
    }
}

/// Lets the healed cluster recover, stops the clients, and checks their memory, grants and commits.
pub(crate) async fn finish_clients(world: &Rc<World>, log: &Rc<ClientLog>, clients: Vec<JoinHandle<()>>) {
    recover(world).await;
    sleep(Duration::from_secs(1)).await;
    log.stop.set(true);
    for client in clients {
        if let Err(error) = client.await {
            world.checks.violation(format!("a client ended: {error}"));
        }
    }
    drain(world).await;
    check_acknowledged(world, log).await;
}

/// Sends a directory command to each node in turn until one accepts it.
pub(crate) async fn propose_to_directory(world: &World, command: DirectoryCommand) -> Result<DirectoryOutcome, String> {
    let until = Instant::now() + RECOVERY;
    for node in world.ids().cycle().take_while(|_| Instant::now() < until) {
        let command = command.clone();
        let done = world.call(node, |meta, deadline| async move { meta.propose_to_directory(command, deadline).await });
        match done.await {
            Ok(done) => return Ok(done.outcome),
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
    }
    Err(format!("no answer to {command:?} within {RECOVERY:?}"))
}

/// Bootstraps a cluster with one namespace and two data nodes.
pub(crate) async fn bootstrap(world: &Rc<World>) -> Result<(), String> {
    bootstrap_with(world, &DATA_NODES, Policy { least: 1, ..Policy::new(Class::Cache, 2) }).await
}

/// Bootstraps a cluster of the newest state version with these data nodes and one namespace.
pub(crate) async fn bootstrap_with(world: &Rc<World>, data_nodes: &[u64], policy: Policy) -> Result<(), String> {
    if world.has_raft() {
        form_groups(world).await?;
    }
    let root = SecretKey::from_seed(&[1; 32]);
    let uuid = ClusterUuid([3; 16]);
    let cluster = Cluster { uuid, generation: Generation(1), shards: SHARDS, root: root.public() };
    propose_to_directory(world, DirectoryCommand::InitCluster(cluster)).await?;
    propose_to_directory(world, DirectoryCommand::ENTER_NEWEST).await?;
    for shard in World::shards() {
        let entered = Client::internal(world).propose(shard, ShardCommand::ENTER_NEWEST).await;
        entered.ok_or("a shard does not enter the newest state version")?;
    }
    for (number, &node) in (20..).zip(data_nodes) {
        let key = SecretKey::from_seed(&[number; 32]).public();
        let node = NodeId(node);
        let certificate = Certificate { serial: CertificateSerial(node.0), node, role: Certified::DataNode, key };
        propose_to_directory(world, DirectoryCommand::AdmitCertificate(root.sign_as_root(uuid, certificate))).await?;
        let region = DirectoryCommand::RegisterRegion { node, index: RegionIndex(0), bytes: REGION_BYTES, life: 1 };
        propose_to_directory(world, region).await?;
    }
    let request = RequestId { at: LogTime(0), random: 1 };
    match propose_to_directory(world, DirectoryCommand::CreateNamespace { request, name: "blocks".to_owned(), policy })
        .await?
    {
        DirectoryOutcome::Namespace(Ok(NAMESPACE)) => Ok(()),
        other => Err(format!("the namespace: {other:?}")),
    }
}

async fn form_groups(world: &World) -> Result<(), String> {
    for node in world.ids() {
        world.start(node).await?;
    }
    let first = world.meta(quarry_raft::RaftNodeId(1)).ok_or("node 1 is down")?;
    world.mark_founders(quarry_raft::RaftNodeId(1)).await?;
    first.form(&world.members()).await.map_err(|error| error.to_string())
}

/// Whether every group has exactly one leader, known to all nodes.
fn has_leaders(world: &World) -> bool {
    let all: Option<Vec<_>> = world.ids().map(|node| world.meta(node).map(|meta| meta.status())).collect();
    let Some(all) = all else { return false };
    (0..=SHARDS as usize).all(|group| {
        let leaders: BTreeSet<_> =
            all.iter().map(|groups| groups[group].leader.as_ref().map(|(node, _)| *node)).collect();
        let leading = all.iter().filter(|groups| groups[group].role == Role::Leader).count();
        leaders.len() == 1 && leaders.first().is_some_and(Option::is_some) && leading == 1
    })
}

/// Checks that the healed cluster elects leaders and makes progress.
async fn recover(world: &Rc<World>) {
    let until = Instant::now() + RECOVERY;
    while world.has_raft() && !has_leaders(world) {
        if Instant::now() >= until || world.checks.has_violation() {
            return world
                .checks
                .violation(format!("no leader that all agree on {RECOVERY:?} after all faults were healed"));
        }
        sleep(Duration::from_millis(100)).await;
    }
    for shard in World::shards() {
        let key = Key::new("never-written-key1").expect("a short key");
        let mut client = Client::internal(world);
        let request = RequestId { at: LogTime(0), random: sim::draw() };
        let keys = vec![DeleteKey { key, expected: None }];
        let command = ShardCommand::Delete { request, namespace: NAMESPACE, keys };
        let done = client.call_with_retry(shard, |meta, deadline| {
            let command = command.clone();
            async move { meta.propose_to_shard(shard, command, deadline).await }
        });
        if !matches!(done.await, Some(Ok(_))) {
            world.checks.violation(format!("{shard} takes no command after all faults were healed"));
        }
    }
}

/// Checks *Nothing leaks*: after the last write, all memory on every replica becomes free or holds a value.
async fn drain(world: &World) {
    let until = Instant::now() + DRAIN;
    loop {
        let mut left = Vec::new();
        for shard in World::shards() {
            for meta in world.metas() {
                meta.read_shard(shard, |state| {
                    let total = state.space().total;
                    let unreclaimed = total.bytes - total.free_bytes - total.committed_bytes;
                    if unreclaimed > 0 {
                        left.push(format!("{shard} at {}: {unreclaimed} of {} bytes", meta.node(), total.bytes));
                    }
                    let lent = meta.read_directory(|directory| {
                        (directory.extents())
                            .all(|(extent, to, lend)| (to == Some(shard)) == (state.held(extent) == Some(lend)))
                    });
                    if !lent {
                        left.push(format!("{shard} at {} holds other extents than the directory lent", meta.node()));
                    }
                });
            }
        }
        for meta in world.metas() {
            let shards: Vec<Shard> = (1..=SHARDS).map(|shard| meta.read_shard(ShardId(shard), Shard::clone)).collect();
            let counted = meta.read_directory(|directory| ledger(directory, &shards.iter().collect::<Vec<_>>()));
            match counted {
                Ok(accounts) if accounts.values().all(|account| account.in_transit == 0) => {}
                Ok(accounts) => left.push(format!("in transit at {}: {accounts:?}", meta.node())),
                Err(broken) => left.push(format!("{broken} at {}", meta.node())),
            }
        }
        if left.is_empty() || world.checks.has_violation() {
            return;
        }
        if Instant::now() >= until {
            return world
                .checks
                .violation(format!("Nothing leaks: after {DRAIN:?} without writers {}", left.join("; ")));
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Checks that acknowledged grants still exist and that repeated commits return their first outcome.
async fn check_acknowledged(world: &Rc<World>, log: &Rc<ClientLog>) {
    let mut client = Client::new(101, world, log);
    let commits = log.commits.take();
    let step = (commits.len() / REPEATED_COMMITS).max(1);
    for (shard, publish, first) in commits.into_iter().step_by(step) {
        if world.checks.has_violation() {
            return;
        }
        match client.publish(shard, &publish).await {
            Some(again) if again == first => {}
            other => {
                let grant = publish.grant;
                world
                    .checks
                    .violation(format!("Idempotent commits: {grant} was {first:?} and is {other:?} in the end"));
            }
        }
    }
    for grant in log.grants.take() {
        for meta in world.metas() {
            if !meta.read_shard(grant.id.shard, |state| state.grant(grant.id).is_some()) {
                world.checks.violation(format!("acknowledged {} is missing on {}", grant.id, meta.node()));
            }
        }
    }
}

/// Checks *Linearizable* for each key. Returns the numbers of operations and of inconclusive keys.
fn check_linearizable(world: &World, log: &ClientLog) -> (usize, usize) {
    let mut count = 0;
    let mut inconclusive = 0;
    for (key, operations) in log.operations.borrow().iter() {
        count += operations.len();
        match history::check_linearizable(operations) {
            Verdict::Linearizable => {}
            Verdict::Inconclusive => inconclusive += 1,
            Verdict::Impossible => {
                let mut operations = operations.clone();
                operations.sort_by_key(|operation| operation.began);
                let lines: Vec<String> = operations.iter().map(|operation| format!("{operation:?}")).collect();
                world
                    .checks
                    .violation(format!("Linearizable: key {key} has no valid order:\n  {}", lines.join("\n  ")));
            }
        }
    }
    (count, inconclusive)
}

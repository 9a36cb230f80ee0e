//! Saves that offer far more than the data nodes can store (*Overload only delays*).
//!
//! The queues of the shard leaders are the production code. Each node is a disk that syncs all its waiting pages
//! together, and each rank keeps one page in flight. Ranks die with their pages, leaders lose their queues, and a
//! neighbour saves through a slow link or with far more ranks.

use quarry_meta::sim::SimWriteQueue;
use quarry_raft::sim;
use quarry_sharing::Host;
use quarry_wire::ids::{GrantId, NamespaceId, NodeId, Ordinal, WriterId};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
    time::Duration,
};
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::{JoinSet, LocalSet, spawn_local},
    time::{Instant, sleep},
};

const PAGE_MIB: u64 = 4;
const MEMORY_MIB: u64 = 1024;
/// A client's default timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_secs(1);

/// Ranks that save together.
#[derive(Clone)]
struct Job {
    namespace: NamespaceId,
    /// The hosts of each job have addresses of their own.
    subnet: u8,
    /// If set, all ranks are on one host behind this link. Otherwise, each host has eight ranks and no limit.
    link: Option<Rc<Link>>,
}

const JOB: Job = Job { namespace: NamespaceId(1), subnet: 1, link: None };
const NEIGHBOUR: Job = Job { namespace: NamespaceId(2), subnet: 2, link: None };

impl Job {
    fn writer(&self, rank: usize) -> (WriterId, NamespaceId, Host) {
        let host = if self.link.is_some() { 0 } else { u8::try_from(rank / 8).unwrap() };
        let id = u128::from(self.subnet) << 64 | rank as u128;
        (WriterId(id.to_le_bytes()), self.namespace, Some([10, 0, self.subnet, host].into()))
    }
}

/// The pages on a link divide its rate, as TCP connections do.
struct Link {
    mib_per_second: u32,
    turn: Mutex<()>,
}

impl Link {
    async fn send(&self, mib: u64) {
        for _ in 0..mib {
            let _turn = self.turn.lock().await;
            sleep(Duration::from_secs(1) / self.mib_per_second).await;
        }
    }
}

struct Cluster {
    queues: RefCell<Vec<Rc<SimWriteQueue>>>,
    disks: Vec<mpsc::UnboundedSender<oneshot::Sender<()>>>,
    grants: Cell<u64>,
    in_flight: Cell<u64>,
    most_in_flight: Cell<u64>,
}

impl Cluster {
    /// `rates` has the MiB/s of each disk.
    fn start(rates: &[u64], shards: u32) -> Rc<Self> {
        let disk = |&rate: &u64| {
            let (sender, mut pages) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
            spawn_local(async move {
                let mut group = Vec::new();
                while pages.recv_many(&mut group, 32).await > 0 {
                    sleep(Duration::from_millis(1000 * PAGE_MIB * group.len() as u64 / rate)).await;
                    group.drain(..).for_each(|synced| synced.send(()).unwrap());
                }
            });
            sender
        };
        let disks = rates.iter().map(disk).collect();
        let [grants, in_flight, most_in_flight] = [0; 3].map(Cell::new);
        let cluster = Self { queues: RefCell::default(), disks, grants, in_flight, most_in_flight };
        cluster.elect_leaders(shards);
        Rc::new(cluster)
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        (0..self.disks.len() as u64).map(NodeId)
    }

    fn elect_leaders(&self, shards: u32) {
        let queue = |_| Rc::new(SimWriteQueue::new(self.nodes(), MEMORY_MIB << 20, shards, PAGE_MIB << 20));
        self.queues.replace((0..shards).map(queue).collect());
    }

    fn queue(&self, rank: usize) -> Rc<SimWriteQueue> {
        let queues = self.queues.borrow();
        Rc::clone(&queues[rank % queues.len()])
    }

    /// Takes the nodes in turn, and the busy ones last.
    fn place(&self, busy: &BTreeSet<NodeId>) -> (GrantId, Vec<NodeId>) {
        let number = self.grants.replace(self.grants.get() + 1);
        let mut holders: Vec<NodeId> = self.nodes().collect();
        holders.sort_by_key(|node| (busy.contains(node), (node.0 + 2 * number) % self.disks.len() as u64));
        holders.truncate(2);
        (GrantId { sequence: Ordinal { number, ..Ordinal::default() }, ..GrantId::default() }, holders)
    }

    /// Waits for a grant as a client does. Returns `None` after a timeout without progress.
    async fn grant(&self, job: &Job, rank: usize) -> Option<(GrantId, Vec<NodeId>)> {
        let began = Instant::now();
        let mut deadline = began + TIMEOUT;
        while Instant::now() < deadline {
            sleep(sim::between(Duration::from_millis(1), Duration::from_millis(5))).await;
            let (queue, until) = (self.queue(rank), Instant::now() + POLL);
            match queue.grant(job.writer(rank), began.elapsed(), until, |busy| self.place(busy)).await {
                Ok(granted) => return Some(granted),
                Err(queued) => {
                    let idle = queued.stored_ms_ago.map_or(TIMEOUT, Duration::from_millis);
                    deadline = deadline.max(Instant::now() + TIMEOUT.saturating_sub(idle));
                }
            }
        }
        None
    }

    async fn save(self: Rc<Self>, job: Job, rank: usize, pages: u64) {
        for _ in 0..pages {
            let (grant, holders) = self.grant(&job, rank).await.expect("the queue advances");
            if let Some(link) = &job.link {
                link.send(2 * PAGE_MIB).await;
            }
            let sent_at = Instant::now();
            self.in_flight.set(self.in_flight.get() + 1);
            self.most_in_flight.set(self.most_in_flight.get().max(self.in_flight.get()));

            let mut syncs = Vec::new();
            for node in holders {
                let (sender, synced) = oneshot::channel();
                self.disks[usize::try_from(node.0).unwrap()].send(sender).unwrap();
                syncs.push(synced);
            }
            for synced in syncs {
                synced.await.unwrap();
            }

            assert!(sent_at.elapsed() < TIMEOUT, "a page waited {:?} for its disks", sent_at.elapsed());
            self.in_flight.set(self.in_flight.get() - 1);
            self.queue(rank).settle(grant);
        }
    }

    /// Returns the MiB/s that the disks have stored together for this job.
    async fn save_together(self: &Rc<Self>, job: &Job, ranks: usize, pages: u64) -> f64 {
        let began = Instant::now();
        let mut saves = JoinSet::new();
        for rank in 0..ranks {
            saves.spawn_local(Rc::clone(self).save(job.clone(), rank, pages));
        }
        saves.join_all().await;
        (2 * PAGE_MIB * pages * ranks as u64) as f64 / began.elapsed().as_secs_f64()
    }

    /// Returns the MiB/s of [`JOB`] alone, of the same save beside that of `neighbour`, and of the latter.
    async fn save_beside(self: &Rc<Self>, ranks: usize, pages: u64, neighbour: (&Job, usize, u64)) -> [f64; 3] {
        let alone = self.save_together(&JOB, ranks, pages).await;
        // The leaders forget the first save.
        sleep(2 * TIMEOUT).await;

        let (job, its_ranks, its_pages) = neighbour;
        let beside = async {
            sleep(sim::between(Duration::from_secs(2), Duration::from_secs(10))).await;
            self.save_together(&JOB, ranks, pages).await
        };
        let (beside, its_own) = tokio::join!(beside, self.save_together(job, its_ranks, its_pages));
        [alone, beside, its_own]
    }
}

fn simulate(seed: u64, scenario: impl Future<Output = ()>) {
    sim::run(seed, false, LocalSet::new().run_until(scenario));
}

#[test]
fn more_ranks_never_lower_the_rate_or_take_more_memory() {
    let clusters: [(&[u64], u32); 5] =
        [(&[25, 25], 1), (&[12; 3], 1), (&[25; 3], 8), (&[250; 3], 1), (&[10, 100, 100, 100, 100], 1)];
    for (seed, (rates, shards)) in (1..).zip(clusters) {
        for (ranks, pages) in [(64, 8), (256, 2), (512, 1)] {
            simulate(seed, async {
                let cluster = Cluster::start(rates, shards);
                let share = cluster.save_together(&JOB, ranks, pages).await / rates.iter().sum::<u64>() as f64;
                let mib_per_node = 2 * PAGE_MIB * cluster.most_in_flight.get() / rates.len() as u64;
                eprintln!(
                    "{ranks} ranks, {shards} shards, disks of {rates:?}: {share:.2}, {mib_per_node} MiB per node"
                );
                assert!(share >= 0.85 && mib_per_node <= MEMORY_MIB / 5);
            });
        }
    }
}

#[test]
fn ranks_behind_a_slow_link_keep_it_full_and_delay_no_other_host() {
    const LINK_MIB_PER_SECOND: u32 = 10;
    for namespace in [NEIGHBOUR.namespace, JOB.namespace] {
        for (seed, shards) in (1..).zip([1, 1, 1, 4, 4]) {
            simulate(seed, async {
                let link = Link { mib_per_second: LINK_MIB_PER_SECOND, turn: Mutex::default() };
                let slow = Job { namespace, link: Some(Rc::new(link)), ..NEIGHBOUR };
                let [alone, beside, its_own] =
                    Cluster::start(&[100; 3], shards).save_beside(8, 16, (&slow, 24, 4)).await;
                let rates = format!("seed {seed}, {namespace:?}: {alone:.0} alone, {beside:.0} beside {its_own:.1}");
                eprintln!("{rates}");
                assert!(1.5 * beside >= alone && its_own >= 0.85 * f64::from(LINK_MIB_PER_SECOND), "{rates}");
            });
        }
    }
}

#[test]
fn a_namespace_with_few_ranks_gets_half_of_the_disks_beside_one_with_many() {
    for seed in 0..5 {
        simulate(seed, async {
            let cluster = Cluster::start(&[25; 3], 1);
            let [alone, beside, its_own] = cluster.save_beside(4, 32, (&NEIGHBOUR, 128, 4)).await;
            let rates = format!("seed {seed}: {alone:.0} alone, {beside:.0} beside {its_own:.0}");
            eprintln!("{rates}");
            // The neighbour saves four times as much, so four fifths of the disks' time are its own.
            assert!(beside >= 0.4 * 75.0 && its_own >= 0.85 * 0.8 * 75.0, "{rates}");
        });
    }
}

#[test]
fn a_job_that_dies_with_the_whole_allowance_delays_the_next_by_seconds() {
    simulate(1, async {
        let cluster = Cluster::start(&[250; 3], 1);
        cluster.save_together(&JOB, 64, 4).await;
        let queue = cluster.queue(0);
        while queue.grant(JOB.writer(0), Duration::ZERO, Instant::now(), |busy| cluster.place(busy)).await.is_ok() {}

        let began = Instant::now();
        cluster.save_together(&JOB, 64, 1).await;
        assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    });
}

#[test]
fn saves_outlast_leaders_that_lose_their_queues() {
    for seed in 0..5 {
        simulate(seed, async {
            let cluster = Cluster::start(&[25; 3], 2);
            let elections = async {
                for _ in 0..4 {
                    sleep(sim::between(Duration::from_secs(2), Duration::from_secs(8))).await;
                    cluster.elect_leaders(2);
                }
            };
            let (rate, ()) = tokio::join!(cluster.save_together(&JOB, 128, 3), elections);
            assert!(rate >= 0.85 * 75.0, "seed {seed}: {rate}");
        });
    }
}

#[test]
fn a_queue_before_stuck_disks_shows_no_progress() {
    simulate(1, async {
        let (cluster, began) = (Cluster::start(&[25; 2], 1), Instant::now());
        let mut ranks = JoinSet::new();
        for rank in 0..64 {
            let cluster = Rc::clone(&cluster);
            ranks.spawn_local(async move { cluster.grant(&JOB, rank).await });
        }
        // The floor takes four pages, and probes pass after 1, 3 and 7 s.
        assert_eq!(ranks.join_all().await.into_iter().flatten().count(), 7);
        assert!(began.elapsed() < TIMEOUT + POLL);
    });
}

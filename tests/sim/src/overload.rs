//! Saves that offer far more than the data nodes can store (*Overload only delays*).
//!
//! The queues of the shard leaders are the production code. Each node is a disk that syncs all its waiting pages
//! together, and each rank keeps one page in flight. Ranks die with their pages, and leaders lose their queues.

use quarry_meta::sim::SimPageQueue;
use quarry_raft::sim;
use quarry_wire::ids::{GrantId, NodeId, Ordinal};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::{JoinSet, LocalSet, spawn_local},
    time::{Instant, sleep},
};

const PAGE_MIB: u64 = 4;
const MEMORY_MIB: u64 = 1024;
/// A client's default timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_secs(1);

struct Cluster {
    queues: RefCell<Vec<Rc<SimPageQueue>>>,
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
        let queue = |_| Rc::new(SimPageQueue::new(self.nodes(), MEMORY_MIB << 20, shards, PAGE_MIB << 20));
        self.queues.replace((0..shards).map(queue).collect());
    }

    fn queue(&self, rank: usize) -> Rc<SimPageQueue> {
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
    async fn grant(&self, rank: usize) -> Option<(GrantId, Vec<NodeId>)> {
        let began = Instant::now();
        let mut deadline = began + TIMEOUT;
        while Instant::now() < deadline {
            sleep(sim::between(Duration::from_millis(1), Duration::from_millis(5))).await;
            match self.queue(rank).grant(began.elapsed(), Instant::now() + POLL, |busy| self.place(busy)).await {
                Ok(granted) => return Some(granted),
                Err(queued) => {
                    let idle = queued.stored_ms_ago.map_or(TIMEOUT, Duration::from_millis);
                    deadline = deadline.max(Instant::now() + TIMEOUT.saturating_sub(idle));
                }
            }
        }
        None
    }

    async fn save(self: Rc<Self>, rank: usize, pages: u64) {
        for _ in 0..pages {
            let (grant, holders) = self.grant(rank).await.expect("the queue advances");
            let granted_at = Instant::now();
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

            assert!(granted_at.elapsed() < TIMEOUT, "a page took {:?} after its grant", granted_at.elapsed());
            self.in_flight.set(self.in_flight.get() - 1);
            self.queue(rank).settle(grant);
        }
    }

    /// Returns the MiB/s that the disks have stored together.
    async fn save_together(self: &Rc<Self>, ranks: usize, pages: u64) -> f64 {
        let began = Instant::now();
        let mut saves = JoinSet::new();
        for rank in 0..ranks {
            saves.spawn_local(Rc::clone(self).save(rank, pages));
        }
        saves.join_all().await;
        (2 * PAGE_MIB * pages * ranks as u64) as f64 / began.elapsed().as_secs_f64()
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
                let share = cluster.save_together(ranks, pages).await / rates.iter().sum::<u64>() as f64;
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
fn a_job_that_dies_with_the_whole_allowance_delays_the_next_by_seconds() {
    simulate(1, async {
        let cluster = Cluster::start(&[250; 3], 1);
        cluster.save_together(64, 4).await;
        while cluster.queue(0).grant(Duration::ZERO, Instant::now(), |busy| cluster.place(busy)).await.is_ok() {}

        let began = Instant::now();
        cluster.save_together(64, 1).await;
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
            let (rate, ()) = tokio::join!(cluster.save_together(128, 3), elections);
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
            ranks.spawn_local(async move { cluster.grant(rank).await });
        }
        // The floor takes four pages, and probes pass after 1, 3 and 7 s.
        assert_eq!(ranks.join_all().await.into_iter().flatten().count(), 7);
        assert!(began.elapsed() < TIMEOUT + POLL);
    });
}

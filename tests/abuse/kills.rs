//! Writers killed at every step of a put, and in the middle of their writes (*Nothing leaks*, *Idempotent commits*).
//!
//! Each round waits for its memory to be freed. Otherwise the grants of dead writers would fill the nodes.

use quarry_client::{Client, Namespace, PutError};
use quarry_proto::v1::commit_outcome::Code;
use quarry_tests::{
    Member, Seed, TestCluster, calls,
    cluster::{Space, create_namespace},
    eventually,
    raw::{GrantParams, Granted, RawWriter},
    rounds::rounds,
    seed::pattern,
    sockets, soon,
    victim::Victim,
};
use quarry_wire::{frame::header_bytes, ids::NodeId, version::Version};
use std::{ops::Range, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

const TTL: Duration = Duration::from_secs(4);
/// Covers a grant's TTL, the lease horizon and the quarantine.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(60);
/// A send queue above this size shows that a write is blocked on a stopped receiver.
const BLOCKED_BYTES: u64 = 100_000;
const NODE: NodeId = NodeId(101);
const MEMBER: Member = Member::Data(101);

/// The step at which a writer is killed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Step {
    Granted,
    Armed,
    MidWrite,
    Written,
    /// The commit request is unread in the holder's socket.
    CommitSent,
}

const STEPS: [Step; 5] = [Step::Granted, Step::Armed, Step::MidWrite, Step::Written, Step::CommitSent];
/// Large enough that a victim's write does not fit in the socket buffers.
const SLOT: u32 = 4 << 20;
const BYTES: usize = 100_000;
/// Number of writers killed at a random point of their commit.
const COMMITS: usize = 20;

async fn victim(cluster: &TestCluster) -> Victim {
    Victim::start(env!("CARGO_BIN_EXE_raw-writer"), &cluster.cluster_file()).await
}

/// Returns a long key, so that the commit request is larger than all earlier traffic on its connection.
fn key(what: &str) -> String {
    format!("{what}-{}", "k".repeat(450))
}

/// Unread bytes in the sockets of a gRPC port.
fn unread_bytes(address: &str) -> u64 {
    let (_, port) = address.rsplit_once(':').unwrap();
    let port: u16 = port.parse().unwrap();
    sockets::all().iter().filter(|socket| socket.port == port).map(|socket| socket.unread).sum()
}

/// Runs a new writer up to `step` and kills it. Returns its payload.
async fn die_at(cluster: &mut TestCluster, blocks: &Namespace, step: Step, key: &str, seed: u64) -> Vec<u8> {
    let mut victim = victim(cluster).await;
    victim.grant(blocks.info().id, SLOT, 1, TTL).await;
    if step >= Step::Armed {
        victim.arm_granted().await;
    }
    if step == Step::MidWrite {
        cluster.pause(MEMBER).await.unwrap();
        victim.begin_write(NODE.0, 0xbb).await;
        soon("the write fills the sockets' buffers", async || {
            (victim.unacknowledged_bytes() > BLOCKED_BYTES).then_some(())
        })
        .await;
    }
    if step >= Step::Written {
        victim.write_value(key, seed, BYTES).await;
    }
    if step == Step::CommitSent {
        let before = unread_bytes(&cluster.address(MEMBER));
        cluster.pause(MEMBER).await.unwrap();
        victim.begin_commit(NODE.0).await;
        let address = cluster.address(MEMBER);
        let sent = async || (unread_bytes(&address) > before + 600).then_some(());
        soon("the commit reaches the node's socket", sent).await;
    }
    victim.kill().await;
    // Resuming a running node has no effect.
    cluster.resume(MEMBER).await.unwrap();
    pattern(seed, BYTES)
}

/// The value that a key must hold.
struct Expected {
    key: String,
    version: Version,
    bytes: Vec<u8>,
}

/// Puts the dead writer's key. The put must succeed or find the dead writer's complete value.
async fn put_after(blocks: &Namespace, key: &str, theirs: &[u8], commit_sent: bool, seed: u64) -> Expected {
    let ours = pattern(seed, BYTES / 2);
    let (version, bytes) = match blocks.put(key, ours.clone()).await {
        Ok(version) => (version, ours),
        Err(PutError::Exists { current }) if commit_sent => (current, theirs.to_vec()),
        other => panic!("{key:.20}: {other:?}"),
    };
    let expected = Expected { key: key.to_owned(), version, bytes };
    expected.check(blocks).await;
    expected
}

impl Expected {
    async fn check(&self, blocks: &Namespace) {
        let value = blocks.fresh().get(&self.key).await.unwrap().unwrap();
        assert_eq!(value.version, self.version, "{:.20}", self.key);
        assert!(value.bytes == self.bytes, "{:.20} has wrong contents", self.key);
    }
}

/// Waits until no memory is granted or in quarantine.
async fn wait_until_reclaimed(cluster: &TestCluster) -> Space {
    eventually(RECLAIM_TIMEOUT, "the space of dead writers comes back", async || {
        let now = cluster.space().await;
        (now.granted == 0 && now.resting == 0).then_some(now)
    })
    .await
}

async fn assert_no_leak(cluster: &TestCluster, client: Client, blocks: &Namespace, left: &[Expected], before: Space) {
    client.close().await.unwrap();
    eventually(RECLAIM_TIMEOUT, "the grants of dead writers end", async || {
        (cluster.space().await.granted == 0).then_some(())
    })
    .await;
    let other = cluster.client().await;
    let theirs = other.namespace(&blocks.info().name).await.unwrap();
    for expected in left {
        // Late commits must not have changed the value.
        expected.check(&theirs).await;
        assert_eq!(theirs.delete(&expected.key).await.unwrap(), Some(expected.version));
    }
    assert_eq!(wait_until_reclaimed(cluster).await, before);
}

async fn two_small_nodes() -> TestCluster {
    TestCluster::start_small(2, 128 << 20).await
}

/// Grants expire by TTL (`meta/state/src/shard/writes/grants.rs`), a granted slot blocks no key, and a commit is atomic.
#[tokio::test]
async fn writer_killed_at_any_step_blocks_and_leaks_nothing() {
    let mut cluster = two_small_nodes().await;
    let before = cluster.space().await;
    assert_eq!((before.granted, before.committed, before.resting), (0, 0, 0), "{before:?}");
    let mut seed = Seed::draw();
    for _ in 0..rounds(1) {
        let client = cluster.client().await;
        let blocks = create_namespace(&client, 2, None).await;
        let mut left = Vec::new();
        for step in STEPS {
            let key = key(&format!("{step:?}"));
            let theirs = die_at(&mut cluster, &blocks, step, &key, seed.bits()).await;
            left.push(put_after(&blocks, &key, &theirs, step == Step::CommitSent, seed.bits()).await);
        }
        assert_no_leak(&cluster, client, &blocks, &left, before).await;
    }
}

/// One log entry records both a slot's outcome and its value (`meta/state/src/shard/writes/commits.rs`).
#[tokio::test]
async fn commit_of_a_killed_writer_is_atomic() {
    let cluster = two_small_nodes().await;
    let mut seed = Seed::draw();
    for _ in 0..rounds(1) {
        kill_during_commits(&cluster, &mut seed).await;
    }
}

async fn kill_during_commits(cluster: &TestCluster, seed: &mut Seed) {
    let before = cluster.space().await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 2, None).await;
    let mut left = Vec::new();
    let mut victim_wins = 0;
    for number in 0..COMMITS {
        let key = key(&format!("key-{number}"));
        let mut victim = victim(cluster).await;
        victim.arm(blocks.info().id, 1 << 20, 1, TTL).await;
        let theirs = seed.bits();
        victim.write_value(&key, theirs, BYTES).await;
        victim.begin_commit(NODE.0 + u64::from(seed.below(2) == 0)).await;
        let moment = Duration::from_micros(seed.below(12_000) as u64);
        let answered = timeout(moment, victim.wait_for("committed")).await;
        victim.kill().await;
        let expected = put_after(&blocks, &key, &pattern(theirs, BYTES), true, seed.bits()).await;
        let won = expected.bytes.len() == BYTES;
        if let Ok(event) = answered {
            assert!(event["ok"] == true && won, "{event}: the acknowledged value exists");
        }
        victim_wins += usize::from(won);
        left.push(expected);
    }
    eprintln!("{victim_wins} of {COMMITS} commits of killed writers took effect");
    assert_no_leak(cluster, client, &blocks, &left, before).await;
}

const WRITERS_KILLED: usize = 100;
const WRITERS_PER_WAVE: usize = 20;
/// Time to arm a whole wave. A writer whose grant expires before its write starts is not counted.
const WAVE_TTL: Duration = Duration::from_secs(20);
/// A write that is not in flight after this time has hit a closed lane.
const WRITE_START_TIMEOUT: Duration = Duration::from_secs(10);
/// A neighbouring slab has four completely filled slots.
const NEIGHBOUR_SLOT: u32 = 64 << 10;
const NEIGHBOUR_SLOTS: u32 = 4;

/// A committed slab and its expected contents.
struct Neighbour {
    span: Range<u64>,
    keys: Vec<String>,
    payloads: Vec<Vec<u8>>,
}

async fn granted(raw: &RawWriter, blocks: &Namespace) -> Granted {
    let (slot_size, slots) = (NEIGHBOUR_SLOT, NEIGHBOUR_SLOTS);
    let ttl = Duration::from_secs(30);
    raw.grant(&GrantParams { namespace: blocks.info().id, slot_size, slots, ttl, avoid: Vec::new() }).await.unwrap()
}

/// Fills a neighbour's slab and commits it.
async fn neighbour(raw: &mut RawWriter, granted: &Granted, seed: &mut Seed) -> Neighbour {
    let armed = raw.arm(NODE, granted).await.unwrap();
    let mut keys = Vec::new();
    let mut payloads = Vec::new();
    let mut bytes = Vec::new();
    let mut entries = Vec::new();
    for slot in 0..NEIGHBOUR_SLOTS {
        let key = format!("neighbour-{:032x}", u128::from(seed.bits()));
        let payload = pattern(seed.bits(), NEIGHBOUR_SLOT as usize - header_bytes(key.len()));
        let frame = raw.frame(granted, slot, &key, &payload);
        bytes.extend_from_slice(&frame.bytes);
        entries.push(frame.entry);
        keys.push(key);
        payloads.push(payload);
    }
    raw.write(&armed, 0, &bytes).await.unwrap();
    let outcomes = raw.commit(NODE, granted, [NODE], entries).await.unwrap();
    assert!(outcomes.iter().all(|it| it.code() == Code::Committed), "{outcomes:?}");
    raw.close(NODE, granted).await.unwrap();
    raw.seal(granted, NEIGHBOUR_SLOTS).await.unwrap();
    Neighbour { span: granted.grant.span(granted.grant.holder(NODE).unwrap()), keys, payloads }
}

/// Reads by key, because compaction may have moved the values and granted their old memory again.
async fn assert_intact(blocks: &Namespace, neighbours: &[Neighbour]) {
    for Neighbour { span, keys, payloads } in neighbours {
        for (key, payload) in keys.iter().zip(payloads) {
            let is_intact = blocks.fresh().get(key).await.map(|found| found.map(|value| value.bytes == *payload));
            assert!(matches!(is_intact, Ok(Some(true))), "{span:?}: a dead writer reached it: {is_intact:?}");
        }
    }
}

/// A write region covers exactly its slab (`datanode/src/memory/claims`), and lanes close at the end of their lifetime.
/// A closing lane also closes its claims, so this test cannot detect a claim that fails to expire at its TTL.
#[tokio::test]
async fn writers_killed_mid_write_damage_no_neighbour_and_leak_nothing() {
    let mut seed = Seed::draw();
    // Only in unused memory do consecutive grants lie side by side, so each round has a new node.
    for _ in 0..rounds(1) {
        let mut cluster = TestCluster::start_small(1, 1 << 30).await;
        let client = cluster.client().await;
        let blocks = create_namespace(&client, 1, None).await;
        let before = cluster.space().await;
        let process = cluster.pid(MEMBER).unwrap();
        let mut raw = cluster.raw().await;
        let neighbours = kill_between_neighbours(&mut cluster, &mut raw, &blocks, &mut seed).await;
        // The node has not restarted, and has released all lanes, claims and memory of the dead writers.
        let after = wait_until_reclaimed(&cluster).await;
        let held = neighbours.iter().map(|it| it.span.end - it.span.start).sum::<u64>();
        assert_eq!((after.committed, after.free + held), (held, before.free), "{before:?} {after:?}");
        let address = cluster.address(MEMBER);
        soon("no lane and no claim is left", async || {
            let status = calls::node_status(&address).await.ok()?;
            ((status.lanes, status.claims_open) == (0, 0)).then_some(())
        })
        .await;
        assert_eq!((cluster.pid(MEMBER), cluster.ended().unwrap().len()), (Some(process), 0));
        assert_intact(&blocks, &neighbours).await;
        blocks.put("after", "all is well").await.unwrap();
        assert_eq!(&blocks.get("after").await.unwrap().unwrap().bytes[..], b"all is well");
    }
}

/// Kills [`WRITERS_KILLED`] writers in the middle of a write, and returns the slabs that were committed beside theirs.
async fn kill_between_neighbours(
    cluster: &mut TestCluster,
    raw: &mut RawWriter,
    blocks: &Namespace,
    seed: &mut Seed,
) -> Vec<Neighbour> {
    let mut neighbours = Vec::new();
    let (mut touching, mut killed, mut waves) = (0, 0, 0);
    while killed < WRITERS_KILLED {
        waves += 1;
        assert!(waves <= 3 * WRITERS_KILLED / WRITERS_PER_WAVE, "only {killed} were in the middle of a write");
        let mut starting = JoinSet::new();
        for _ in 0..WRITERS_PER_WAVE {
            let file = cluster.cluster_file();
            starting.spawn(async move { Victim::start(env!("CARGO_BIN_EXE_raw-writer"), &file).await });
        }
        // Grant sequentially, so that each victim's slab lies between two neighbours.
        let (mut victims, mut next_to) = (Vec::new(), vec![granted(raw, blocks).await]);
        let mut bases = Vec::new();
        for mut victim in starting.join_all().await {
            let held = victim.grant(blocks.info().id, SLOT / 4, 4, WAVE_TTL).await;
            bases.push(held["holders"][0]["base"].as_u64().unwrap());
            victims.push(victim);
            next_to.push(granted(raw, blocks).await);
        }
        for granted in &next_to {
            neighbours.push(neighbour(raw, granted, seed).await);
        }
        let is_next = |base: u64, it: &Neighbour| it.span.end == base || it.span.start == base + u64::from(SLOT);
        touching += bases.iter().filter(|base| neighbours.iter().any(|it| is_next(**base, it))).count();
        // Arm concurrently, or the first grant could expire before the last is armed.
        let arming = victims.into_iter().map(|mut victim| async move {
            victim.arm_granted().await;
            victim
        });
        let mut victims = arming.collect::<JoinSet<Victim>>().join_all().await;
        cluster.pause(MEMBER).await.unwrap();
        for victim in &mut victims {
            victim.begin_write(NODE.0, 0xee).await;
        }
        let late = Instant::now() + WRITE_START_TIMEOUT;
        for victim in &mut victims {
            let full = soon("the write fills the sockets' buffers, or came too late", async || {
                let full = victim.unacknowledged_bytes() > BLOCKED_BYTES;
                (full || Instant::now() > late).then_some(full)
            })
            .await;
            killed += usize::from(full);
        }
        // Kill half while their bytes are queued, and the rest while the node receives them.
        for victim in victims.split_off(WRITERS_PER_WAVE / 2) {
            victim.kill().await;
        }
        cluster.resume(MEMBER).await.unwrap();
        for mut victim in victims {
            let moment = Duration::from_micros(seed.below(3_000) as u64);
            let _finished_before = timeout(moment, victim.wait_for("written")).await;
            victim.kill().await;
        }
        assert_intact(blocks, &neighbours).await;
    }
    assert!(touching >= killed / 2, "only {touching} of {killed} had a neighbour");
    neighbours
}

//! Writers that are stopped during a large write and resume after their slabs are granted again (*Fenced writers*).

use quarry_proto::v1::commit_outcome::Code;
use quarry_tests::{
    Member, Seed, Signal, TestCluster,
    cluster::create_namespace,
    eventually,
    raw::{GrantParams, Granted, RawWriter},
    rounds::slow_rounds,
    seed::pattern,
    soon,
    victim::Victim,
};
use quarry_wire::{
    frame::header_bytes,
    ids::{Generation, GrantId, NamespaceId, NodeId, Ordinal, RegionId, RegionIndex, ShardId, WriterId},
    key::Key,
    region::RegionRecord,
};
use std::{collections::BTreeMap, ops::Range, time::Duration};
use tokio::{task::JoinSet, time::Instant};

const NODE: NodeId = NodeId(101);
/// The long form runs multiples of this many batches of `WRITERS` stopped writers.
const BATCHES: usize = 5;
/// One batch expires, and one is sealed.
const QUICK_BATCHES: usize = 2;
const WRITERS: usize = 10;
/// One slot fills the slab and is written in one operation.
const SLOT: u32 = 32 << 20;
const SLAB: u64 = SLOT as u64;
/// Offsets sampled to measure the progress of a write.
const SAMPLES: u64 = 16;
/// After this many polls without progress, the test assumes that all sent bytes have arrived.
const STABLE_POLLS: u32 = 4;
/// TTL of grants that expire while their writer is stopped. It must leave time to stop a whole batch.
const TTL: Duration = Duration::from_secs(5);
/// A write that is not in flight after this time has hit a closed lane.
const WRITE_START_TIMEOUT: Duration = Duration::from_secs(10);
/// TTL of grants that must not expire.
const LONG_TTL: Duration = Duration::from_secs(30);

struct Fixture {
    cluster: TestCluster,
    raw: RawWriter,
    namespace: NamespaceId,
    record: RegionRecord,
    /// The last fill byte used. Each writer gets a different one.
    byte: u8,
}

/// A writer, stopped in the middle of its write.
struct Stopped {
    victim: Victim,
    /// Offset of the slab in the region.
    base: u64,
    /// The writer's fill byte.
    byte: u8,
    writer: WriterId,
    grant: GrantId,
}

impl Fixture {
    /// Counts the sampled offsets of the slab at `base` that hold `byte`.
    async fn landed(&self, base: u64, byte: u8) -> u64 {
        let mut count = 0;
        for sample in 0..SAMPLES {
            let at = base + (sample + 1) * (SLAB / SAMPLES) - 1;
            count += u64::from(self.raw.read(&self.record, at, 1).await.unwrap() == [byte]);
        }
        count
    }

    /// Starts writers and stops each during its write. The node is paused first, so that no write completes. Returns
    /// `None` if a grant expired too early.
    async fn stop_half_way(&mut self, ttl: Duration) -> Option<Vec<Stopped>> {
        let mut starting = JoinSet::new();
        for _ in 0..WRITERS {
            let file = self.cluster.cluster_file();
            starting.spawn(async move { Victim::start(env!("CARGO_BIN_EXE_raw-writer"), &file).await });
        }
        let mut writers = Vec::new();
        for mut victim in starting.join_all().await {
            let held = victim.grant(self.namespace, SLOT, 1, ttl).await;
            self.byte = self.byte.wrapping_add(1);
            writers.push(stopped(victim, &held, self.byte));
        }
        // Arm concurrently, or the first grant could expire before the last is armed.
        let arming: JoinSet<Stopped> = writers
            .drain(..)
            .map(|mut writer| async move {
                writer.victim.arm_granted().await;
                writer
            })
            .collect();
        writers = arming.join_all().await;
        let node = Member::Data(NODE.0);
        self.cluster.pause(node).await.unwrap();
        for writer in &mut writers {
            writer.victim.begin_write(NODE.0, writer.byte).await;
        }
        let (mut late, until) = (false, Instant::now() + WRITE_START_TIMEOUT);
        for writer in &writers {
            late |= soon("the write fills the sockets' buffers, or comes too late", async || {
                let full = writer.victim.unacknowledged_bytes() > 100_000;
                (full || Instant::now() > until).then_some(!full)
            })
            .await;
            writer.victim.signal(Signal::STOP);
            soon("the writer stops", async || writer.victim.is_stopped().then_some(())).await;
        }
        self.cluster.resume(node).await.unwrap();
        if late {
            return None;
        }
        for writer in &writers {
            let (mut before, mut same) = (0, 0);
            let landed = soon("no more bytes arrive", async || {
                let now = self.landed(writer.base, writer.byte).await;
                same = if now == before { same + 1 } else { 0 };
                before = now;
                (same >= STABLE_POLLS).then_some(now)
            })
            .await;
            assert!(landed < SAMPLES, "the whole write landed before the writer was stopped");
            // No byte arrives if the claim expired while the node was paused.
            late |= self.raw.read(&self.record, writer.base, 1).await.unwrap() != [writer.byte];
        }
        (!late).then_some(writers)
    }

    /// Ends the grant at the shard but leaves its claim open, so that only the higher token fences the stopped writer.
    async fn seal(&mut self, writer: &Stopped) {
        let own = std::mem::replace(&mut self.raw.id, writer.writer);
        self.raw.seal_id(writer.grant, 0).await.unwrap();
        self.raw.id = own;
    }

    /// Requests grants until it has every writer's slab, and commits a value in each as soon as it is granted. Keeps
    /// all other grants open until then, so that the planner must reuse those slabs.
    async fn granted_again(&mut self, writers: &[Stopped], payload: &mut [u8]) -> BTreeMap<u64, Regranted> {
        let params =
            GrantParams { namespace: self.namespace, slot_size: SLOT, slots: 1, ttl: LONG_TTL, avoid: Vec::new() };
        let (mut taken, mut others) = (BTreeMap::new(), Vec::new());
        eventually(Duration::from_secs(90), "the stopped writers' slabs are granted again", async || {
            // Take all free memory without pausing.
            while let Ok(next) = self.raw.grant(&params).await {
                let base = next.grant.holders[0].base.0;
                if writers.iter().any(|writer| writer.base == base) {
                    taken.insert(base, self.fill(&next, payload).await);
                } else {
                    others.push(next);
                }
            }
            (taken.len() == writers.len()).then_some(())
        })
        .await;
        for other in others {
            self.raw.seal(&other, 0).await.unwrap();
        }
        taken
    }

    /// Arms, fills and commits a slab. Payloads of different slabs differ in their first bytes.
    async fn fill(&mut self, granted: &Granted, payload: &mut [u8]) -> Regranted {
        let holder = granted.grant.holder(NODE).unwrap();
        let armed = self.raw.arm(NODE, granted).await.unwrap();
        let key = format!("key-{}", granted.grant.id.sequence.number);
        payload[..8].copy_from_slice(&granted.grant.id.sequence.number.to_le_bytes());
        let payload = &payload[..SLOT as usize - header_bytes(key.len())];
        let frame = self.raw.frame(granted, 0, &key, payload);
        self.raw.write(&armed, 0, &frame.bytes).await.unwrap();
        let outcomes = self.raw.commit(NODE, granted, [NODE], vec![frame.entry]).await.unwrap();
        assert_eq!(outcomes[0].code(), Code::Committed, "{outcomes:?}");
        Regranted { key: Key::new(key).unwrap(), span: granted.grant.span(holder), bytes: frame.bytes }
    }
}

/// A value committed in a stopped writer's former slab.
struct Regranted {
    key: Key,
    span: Range<u64>,
    /// Header and payload.
    bytes: Vec<u8>,
}

fn stopped(victim: Victim, held: &serde_json::Value, byte: u8) -> Stopped {
    let number = |name: &str| held[name].as_u64().unwrap();
    let generation = Generation(u32::try_from(number("generation")).unwrap());
    let sequence = Ordinal { generation, number: number("sequence") };
    let writer = hex::decode(held["writer"].as_str().unwrap()).unwrap();
    Stopped {
        victim,
        base: held["holders"][0]["base"].as_u64().unwrap(),
        byte,
        writer: WriterId(writer.try_into().unwrap()),
        grant: GrantId { shard: ShardId(1), sequence },
    }
}

/// Arming a higher token closes older overlapping claims *and their lanes* (`datanode/src/memory/claims`, `lanes.rs`). If only
/// the write region were closed, the rest of the write would still arrive.
#[tokio::test]
async fn stopped_writer_cannot_reach_a_regranted_slab() {
    let cluster = TestCluster::start_small(1, 1 << 30).await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let raw = cluster.raw().await;
    let record = raw.record(RegionId { node: NODE, index: RegionIndex(0) }).await;
    let mut fixture = Fixture { cluster, raw, namespace: blocks.info().id, record, byte: 0 };
    let mut payload = pattern(Seed::draw().bits(), SLOT as usize);
    let batches = slow_rounds(QUICK_BATCHES, BATCHES);
    for batch in 0..batches {
        // The first batch lets its grants expire. The others seal them.
        let expires = batch % BATCHES == 0;
        let mut ttl = if expires { TTL } else { LONG_TTL };
        let mut writers = loop {
            match fixture.stop_half_way(ttl).await {
                Some(writers) => break writers,
                // A busy machine needs a longer TTL.
                None => {
                    assert!(ttl < LONG_TTL, "a grant ran out before its writer could be stopped");
                    ttl = LONG_TTL.min(ttl * 2);
                }
            }
        };
        if !expires {
            for writer in &writers {
                fixture.seal(writer).await;
            }
        }
        let taken = fixture.granted_again(&writers, &mut payload).await;
        for writer in &writers {
            // The new value covers exactly the stopped writer's slab.
            assert_eq!(taken[&writer.base].span, writer.base..writer.base + SLAB);
        }
        for writer in &writers {
            writer.victim.signal(Signal::CONT);
        }
        for writer in &mut writers {
            let event = writer.victim.wait_for("written").await;
            assert_eq!(event["ok"], false, "batch {batch}: a fenced write was acknowledged: {event}");
        }
        for Regranted { span, bytes, .. } in taken.values() {
            let now = fixture.raw.read(&fixture.record, span.start, bytes.len()).await.unwrap();
            assert!(now == *bytes, "batch {batch}: a stopped writer reached the memory of another");
        }
        for Regranted { key, bytes, .. } in taken.into_values() {
            if batch + 1 == batches {
                // Read only in the last batch, because a lease delays the reuse of memory.
                let value = blocks.get(&key).await.unwrap().unwrap();
                assert!(
                    bytes.ends_with(&value.bytes)
                        && value.bytes.len() == bytes.len() - header_bytes(key.as_bytes().len())
                );
            }
            assert!(blocks.delete(&key).await.unwrap().is_some());
        }
    }
}

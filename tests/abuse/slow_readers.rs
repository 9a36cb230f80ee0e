//! Readers that are stopped during a get until their lease has expired and the memory is reused (*Leases hold*, *No
//! wrong value*).

use quarry_client::{Namespace, PutItem, PutMode};
use quarry_proto::refusal::Refusal;
use quarry_tests::{
    Member, Signal, TestCluster,
    calls::CallFailure,
    cluster::create_namespace,
    eventually,
    raw::{CopyLocation, GrantParams, Granted, RawWriter},
    seed::pattern,
    sockets, soon,
    victim::Victim,
};
use quarry_wire::{
    ids::NodeId,
    key::Key,
    limits::{FRAME_ALIGN, GRANT_TTL_MAX},
};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::{task::yield_now, time::Instant};

const NODE: NodeId = NodeId(101);
const MEMBER: Member = Member::Data(101);
const VALUES: usize = 20;
const BIG: &str = "big";
/// Larger than both socket buffers, so that a stopped reader receives only part of the value.
const BIG_BYTES: usize = 12 << 20;
/// The lease horizon plus quarantine, with a margin for busy machines.
const REUSED_WITHIN: Duration = Duration::from_secs(60);
/// Time for a resumed node to start sending.
const TRANSFER_START_TIMEOUT: Duration = Duration::from_secs(2);
/// More grants than it takes to exhaust a 256 MiB region.
const PIECES_MAX: u32 = 1000;
/// The smallest slot that a shard grants. It covers two units of [`FRAME_ALIGN`].
const SLOT_BYTES_MIN: u32 = 128;
const SLOT_BYTES_MAX: u32 = 4 << 20;
/// The byte that overwrites the old values.
const FILL_BYTE: u8 = 0xee;

fn key(index: usize) -> String {
    format!("key-{index}")
}

/// The original or the replacement payload of a key.
fn payload(key: &str, replaced: bool) -> Vec<u8> {
    let seed = u64::from(crc32c::crc32c(key.as_bytes())) << 1 | u64::from(replaced);
    let bytes = if key == BIG { BIG_BYTES } else { 10_000 + usize::try_from(seed % 60_000).unwrap() };
    pattern(seed, bytes)
}

/// The parameters of the get that a reader is stopped in.
#[derive(Clone, Debug)]
struct ReadSpec {
    api: &'static str,
    fresh: bool,
    keys: Vec<String>,
    namespace: String,
}

/// A reader, stopped in the middle of a get.
struct Stopped {
    victim: Victim,
    spec: ReadSpec,
    /// The clock read at which the reader stopped, and the total. `None` if it stopped during the transfer.
    at: Option<(u64, u64)>,
}

impl ReadSpec {
    fn command(&self, stop_at: u64) -> Value {
        json!({"api": self.api, "fresh": self.fresh, "keys": self.keys, "namespace": self.namespace, "stop_at": stop_at})
    }

    /// Establishes connections and caches descriptors. Returns the number of clock reads per get.
    async fn warm_up(&self, victim: &mut Victim) -> u64 {
        let mut clock_reads = 0;
        for _ in 0..2 {
            victim.send(&self.command(0)).await;
            victim.wait_for("reading").await;
            let got = victim.wait_for("got").await;
            for (key, value) in self.keys.iter().zip(got["values"].as_array().unwrap()) {
                assert_eq!(*value, digest(&payload(key, false)), "{key}");
            }
            clock_reads = got["clock_reads"].as_u64().unwrap();
        }
        clock_reads
    }

    /// Returns one stopped reader per clock read. A batch reads the clock once more per value, so only the first four
    /// reads and the last are used.
    async fn stopped(&self, cluster: &TestCluster) -> Vec<Stopped> {
        let mut all = Vec::new();
        let mut at = 1;
        loop {
            let mut victim = Victim::start(env!("CARGO_BIN_EXE_slow-reader"), &cluster.cluster_file()).await;
            let clock_reads = self.warm_up(&mut victim).await;
            victim.send(&self.command(at)).await;
            victim.wait_for("reading").await;
            soon(format!("{self:?} stops at clock read {at} of {clock_reads}"), async || {
                victim.is_stopped().then_some(())
            })
            .await;
            all.push(Stopped { victim, spec: self.clone(), at: Some((at, clock_reads)) });
            if at == clock_reads {
                return all;
            }
            at = if at < 4 { at + 1 } else { clock_reads };
        }
    }

    /// Stops a reader during the transfer. The node is paused first and sends the value once the reader has stopped.
    async fn stopped_half_way(&self, cluster: &mut TestCluster) -> Stopped {
        // On the local path, a read needs nothing from the node.
        let mut victim = Victim::start_on_fabric(env!("CARGO_BIN_EXE_slow-reader"), &cluster.cluster_file()).await;
        self.warm_up(&mut victim).await;
        let node = cluster.pid(MEMBER).unwrap();
        eventually(REUSED_WITHIN, "a reader is stopped during the transfer", async || {
            let unread = || sockets::of(node).iter().map(|socket| socket.unread).sum::<u64>();
            cluster.pause(MEMBER).await.unwrap();
            let before = unread();
            victim.send(&self.command(0)).await;
            victim.wait_for("reading").await;
            // If these bytes are not the read request, the attempt times out below and is repeated.
            soon("the request reaches the node", async || (unread() > before).then_some(())).await;
            victim.signal(Signal::STOP);
            soon("the reader stops", async || victim.is_stopped().then_some(())).await;
            cluster.kill(MEMBER, Signal::CONT).await.unwrap();
            let until = Instant::now() + TRANSFER_START_TIMEOUT;
            while Instant::now() < until {
                // The stopped reader's receive buffer fills up.
                if victim.unread_bytes() > 100_000 {
                    return Some(());
                }
                yield_now().await;
            }
            victim.signal(Signal::CONT);
            victim.wait_for("got").await;
            None
        })
        .await;
        Stopped { victim, spec: self.clone(), at: None }
    }
}

fn digest(bytes: &[u8]) -> Value {
    json!({"bytes": bytes.len(), "crc": crc32c::crc32c(bytes)})
}

/// Waits until all `places` are granted again, and overwrites them.
async fn reuse_memory(raw: &RawWriter, blocks: &Namespace, places: &[CopyLocation]) {
    let mut taken: Vec<(CopyLocation, Vec<bool>)> =
        places.iter().map(|place| (*place, vec![false; place.frame_bytes.div_ceil(FRAME_ALIGN)])).collect();
    let mut slot_size = SLOT_BYTES_MAX;
    eventually(REUSED_WITHIN, "the memory of replaced values is granted again", async || {
        // Take all free memory without pausing. The loop is bounded because expiring grants keep freeing memory.
        for _ in 0..PIECES_MAX {
            let Some(granted) = take_any(raw, blocks, &mut slot_size).await else { break };
            overwrite(raw, &granted, &mut taken).await;
            // A hole of one unit is smaller than any slot, so it cannot be granted.
            if taken.iter().all(|(_, units)| units.windows(2).all(|pair| pair[0] || pair[1])) {
                return Some(());
            }
        }
        None
    })
    .await;
}

/// Takes a piece of free memory, however small. A freed range is no multiple of the usual sizes, and its rest can hold
/// the end of a frame.
///
/// All memory must be taken before the first grants expire, also on a busy machine. `slot_size` therefore follows the
/// size of the remaining holes, so that a piece costs about two calls.
async fn take_any(raw: &RawWriter, blocks: &Namespace, slot_size: &mut u32) -> Option<Granted> {
    let namespace = blocks.info().id;
    loop {
        let params = GrantParams { namespace, slot_size: *slot_size, slots: 1, ttl: GRANT_TTL_MAX, avoid: Vec::new() };
        match raw.grant(&params).await {
            Ok(granted) => {
                *slot_size = SLOT_BYTES_MAX.min(*slot_size * 2);
                return Some(granted);
            }
            Err(CallFailure::Refused(Refusal::NoSpace(_))) if *slot_size > SLOT_BYTES_MIN => *slot_size /= 2,
            Err(CallFailure::Refused(Refusal::NoSpace(_))) => return None,
            Err(failure) => {
                eprintln!("a grant failed, and is requested again: {failure:?}");
                return None;
            }
        }
    }
}

/// Overwrites the slab if it overlaps one of the places, and marks the units that it covers.
async fn overwrite(raw: &RawWriter, granted: &Granted, taken: &mut [(CopyLocation, Vec<bool>)]) {
    let span = granted.grant.span(granted.grant.holder(NODE).unwrap());
    let mut used = false;
    for (place, units) in taken {
        for (unit, taken) in (0..).zip(units) {
            let covered = span.contains(&(place.offset + unit * FRAME_ALIGN as u64));
            *taken |= covered;
            used |= covered;
        }
    }
    if used {
        let armed = raw.arm(NODE, granted).await.unwrap();
        let bytes = vec![FILL_BYTE; usize::try_from(granted.grant.slab_bytes()).unwrap()];
        raw.write(&armed, 0, &bytes).await.unwrap();
    }
}

/// The client checks the lease after copying (`client/src/read/check.rs`), or it would count reused memory as damage.
/// It also verifies header and CRC. Freed memory waits for the lease horizon and the quarantine
/// (`meta/state/src/shard/memory/quarantine.rs`), or a reader with a valid lease would see reused memory.
#[tokio::test]
async fn reader_stopped_past_its_lease_never_sees_reused_memory() {
    let mut cluster = TestCluster::start_small(1, 256 << 20).await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let all: Vec<String> = (0..VALUES).map(key).chain([BIG.to_owned()]).collect();
    let items = |mode: PutMode, replaced: bool| {
        let item = |key: &String| PutItem { mode, ..PutItem::create(Key::new(key).unwrap(), payload(key, replaced)) };
        all.iter().map(item).collect::<Vec<PutItem>>()
    };
    for result in blocks.put_many(items(PutMode::Create, false)).await {
        result.unwrap();
    }
    client.close().await.unwrap();
    let raw = cluster.raw().await;
    let mut places = Vec::new();
    for key in &all {
        places.extend(raw.copies(blocks.info().id, key).await);
    }
    assert_eq!(places.len(), all.len());

    let spec = |api, fresh, keys: &[String]| ReadSpec {
        api,
        fresh,
        keys: keys.to_vec(),
        namespace: blocks.info().name.clone(),
    };
    let mut readers = Vec::new();
    for fresh in [true, false] {
        readers.extend(spec("single", fresh, &all[..1]).stopped(&cluster).await);
        readers.extend(spec("batch", fresh, &all[..VALUES]).stopped(&cluster).await);
        readers.extend(spec("into", fresh, &all[1..3]).stopped(&cluster).await);
    }
    for api in ["single", "into"] {
        readers.push(spec(api, false, &all[VALUES..]).stopped_half_way(&mut cluster).await);
    }

    let client = cluster.client().await;
    let theirs = client.namespace(&blocks.info().name).await.unwrap().cached();
    for result in theirs.put_many(items(PutMode::Replace, true)).await {
        result.unwrap();
    }
    client.close().await.unwrap();
    reuse_memory(&raw, &theirs, &places).await;

    for reader in &readers {
        reader.victim.signal(Signal::CONT);
    }
    for Stopped { mut victim, spec, at } in readers {
        let got = victim.wait_for("got").await;
        assert_eq!(got["damaged"], 0, "{spec:?} stopped at {at:?} checked reused memory: {got}");
        // The old value is overwritten, so a reader can return it only if it copied it before the stop.
        let stopped_before_read = at.is_some_and(|(at, _)| at == 1);
        for (key, value) in spec.keys.iter().zip(got["values"].as_array().unwrap()) {
            let (old, new) = (digest(&payload(key, false)), digest(&payload(key, true)));
            assert!(
                *value == new || (!stopped_before_read && *value == old),
                "{spec:?} stopped at {at:?}: {key} is {value}, not {new}"
            );
        }
        victim.kill().await;
    }
}

//! Forged and damaged runs in the reply to a lookup give a miss or a failed load, and delete nothing.

use crate::{
    mutants::mutants,
    replies::{relayed, watch_panics},
};
use bytes::Bytes;
use prost::Message as _;
use quarry_client::{
    Cluster,
    blocks::{BlockClient, BlockKey, BlockOptions},
};
use quarry_proto::v1;
use quarry_tests::{
    Seed, TestCluster,
    cluster::create_namespace,
    relay::{Delivery, Relays},
    rounds::rounds,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use quarry_wire::{
    manifest::MANIFEST_BYTES,
    runs::{Run, RunHolder, Runs},
};
use std::sync::Mutex;

/// The buffers of each block. The second has the length of a manifest, and is therefore stored in parts.
const LENGTHS: [&[usize]; 2] = [&[3_000], &[12, 11]];

/// An engine that has stored a block of one part and a block of two, in two copies.
struct Engine {
    blocks: BlockClient,
    keys: [BlockKey; 2],
    contents: [Vec<Bytes>; 2],
    relays: Relays,
    _cluster: TestCluster,
}

impl Engine {
    async fn start() -> Self {
        let (cluster, relays) = relayed().await;
        let mut options = BlockOptions::new(&create_namespace(&cluster.client().await, 2, None).await.info().name);
        (options.lease_hits, options.budget, options.client.timeout) = (true, TIMEOUT, TIMEOUT);
        let blocks = BlockClient::connect(Cluster::from_file(relays.cluster_file()).unwrap(), options).await.unwrap();
        let keys = ["whole", "parts"].map(BlockKey::new);
        let contents =
            LENGTHS.map(|it| Vec::from_iter((0..).zip(it).map(|(seed, it)| Bytes::from(pattern(seed, *it)))));
        assert_eq!(blocks.store(keys.iter().cloned().zip(contents.clone()).collect(), None).await.ok, [true; 2]);
        Self { blocks, keys, contents, relays, _cluster: cluster }
    }

    fn change_bytes(&self, change: impl Fn(&[u8]) -> Bytes + Send + Sync + 'static) {
        self.relays.set_filter(move |method, reply| match v1::LookupShardsReply::decode(reply.clone()) {
            Ok(mut reply) if method == "LookupShards" => {
                for item in reply.items.iter_mut().flat_map(|item| &mut item.reply).filter(|it| !it.runs.is_empty()) {
                    item.runs = change(&item.runs);
                }
                Delivery::Changed(reply.encode_to_vec().into())
            }
            _ => Delivery::Passed,
        });
    }

    fn change_runs(&self, change: impl Fn(&mut Run) + Send + Sync + 'static) {
        self.change_bytes(move |bytes| {
            let mut reply = Runs::decode(bytes).unwrap();
            reply.runs.iter_mut().for_each(&change);
            reply.encode().into()
        });
    }

    /// Returns the number of loaded blocks, whose bytes must be right.
    async fn load(&self) -> usize {
        let memory = self.blocks.client().unwrap().buffers(1 << 16).unwrap();
        let buffers =
            self.contents.iter().map(|parts| parts.iter().map(|it| memory.try_take(it.len()).unwrap()).collect());
        let (buffers, loaded) = self.blocks.load(&self.keys, None).read_into(buffers.collect()).await;
        for ((buffers, parts), is_loaded) in buffers.into_iter().zip(&self.contents).zip(&loaded.ok) {
            assert!(!is_loaded || buffers.into_iter().zip(parts).all(|(mut buffer, part)| *buffer.bytes() == part[..]));
        }
        loaded.ok.iter().filter(|is_loaded| **is_loaded).count()
    }

    /// A lookup that a stall has delayed pins its hits and gets true descriptors, so this may take another try.
    async fn assert_reads_nothing(&self, what: String) {
        let reads = || self.blocks.client().unwrap().stats().fabric_reads;
        soon(what, async || {
            let before = reads();
            (self.load().await == 0 && reads() == before).then_some(())
        })
        .await;
    }

    async fn assert_unharmed(&self) {
        self.relays.clear_filter();
        assert_eq!(self.load().await, 2);
        assert!(self.blocks.outage().is_none());
    }
}

/// Covers `CopyLocation::is_attested`. Several of these forgeries leave the location right, so that a read would succeed.
#[tokio::test]
async fn a_forged_copy_in_a_run_is_not_read_and_another_copy_is() {
    let engine = Engine::start().await;
    let forgeries: [fn(&mut RunHolder); 7] = [
        |holder| holder.batch.signature.0[0] ^= 1,
        |holder| holder.batch.serial.0 += 1_000,
        |holder| holder.lend.0.number += 1,
        |holder| holder.first_leaf += 1,
        |holder| holder.hashes.push([0; 32]),
        |holder| holder.base.0 += 64,
        |holder| holder.base.0 = u64::MAX,
    ];
    for (number, forge) in forgeries.into_iter().enumerate() {
        engine.change_runs(move |run| run.holders.iter_mut().for_each(forge));
        engine.assert_reads_nothing(format!("forgery {number} is refused")).await;
        for holder in 0..2 {
            engine.change_runs(move |run| forge(&mut run.holders[holder]));
            assert_eq!(engine.load().await, 2, "forgery {number} at holder {holder}");
        }
    }
    engine.change_runs(|run| {
        run.values.iter_mut().filter(|it| it.payload_bytes != MANIFEST_BYTES).for_each(|it| it.payload_crc ^= 1)
    });
    engine.assert_reads_nothing("a forged CRC is refused".to_owned()).await;
    engine.assert_unharmed().await;
}

#[tokio::test]
async fn mutated_runs_never_load_wrong_bytes() {
    let panics = watch_panics();
    let engine = Engine::start().await;
    let seed = Mutex::new(Seed::draw());
    engine.change_bytes(move |bytes| mutants(bytes, 1, &mut seed.lock().unwrap()).remove(0).bytes);
    let mut failures = 0;
    for _ in 0..rounds(150) {
        failures += usize::from(engine.load().await < 2);
    }
    assert!(failures > 0, "no mutant has reached the client");
    engine.assert_unharmed().await;
    assert!(panics.lock().unwrap().is_empty(), "{panics:?}");
}

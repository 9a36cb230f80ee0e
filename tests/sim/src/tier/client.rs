//! A client that writes real frames into the nodes' memory, and verifies every byte that it reads there.

use super::{
    Cluster,
    frames::{self, SLOT_SIZE},
    leader,
};
use crate::{
    client::{Client, NAMESPACE, attested, key},
    scenario::Mutant,
    world::SHARDS,
};
use quarry_meta_state::{
    Shard,
    shard::{CommitEntry, CommitRefusal, Publish},
};
use quarry_models::history::{Operation, Reply, Request};
use quarry_proto::confirmation::Confirmation;
use quarry_raft::sim;
use quarry_wire::{
    frame::FrameHeader,
    grant::Grant,
    ids::{ShardId, SlotIndex},
    units::SlotCount,
};
use std::{collections::BTreeSet, iter, rc::Rc, time::Duration};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

const KEYS: u64 = 40;
/// These keys get half of the operations, which then race with spills and loads. The others stay on disk for long.
const HOT_KEYS: u64 = 4;
const LEASE: Duration = Duration::from_secs(1);

fn draw_key() -> u64 {
    sim::roll(if sim::chance(500) { HOT_KEYS } else { KEYS })
}

fn shard_of(number: u64) -> ShardId {
    key(number).shard(NAMESPACE, SHARDS)
}

pub(super) struct TierClient {
    cluster: Rc<Cluster>,
    client: Client,
}

impl TierClient {
    pub(super) fn new(number: u8, cluster: &Rc<Cluster>) -> Self {
        Self { cluster: Rc::clone(cluster), client: Client::new(number, &cluster.world, &cluster.log) }
    }

    /// Issues operations until the stop flag is set.
    pub(super) async fn work(mut self) {
        while self.cluster.is_running() {
            sleep(sim::between(Duration::from_millis(5), Duration::from_millis(100))).await;
            let number = draw_key();
            match sim::roll(10) {
                0..=2 => _ = self.fill_slab(number).await,
                3 => self.delete(number).await,
                _ => _ = self.get(number).await,
            }
        }
    }

    /// Puts the key `first` and further keys of its shard under one grant.
    async fn fill_slab(&mut self, first: u64) -> Option<()> {
        let (shard, asked_at) = (shard_of(first), Instant::now());
        let slots = SlotCount(if sim::chance(500) { 1 } else { 3 });
        let (grant, ttl) = self.client.grant(shard, SLOT_SIZE, slots, None, &BTreeSet::new()).await?;
        let others = iter::repeat_with(draw_key).filter(|number| shard_of(*number) == shard);
        for (slot, number) in (0..grant.slots.0).zip(iter::once(first).chain(others)) {
            // The holders fence the writer when its grant ends.
            (asked_at.elapsed() < ttl).then_some(())?;
            self.put(&grant, SlotIndex(slot), number).await?;
        }
        Some(())
    }

    /// Returns `None` if the grant is of no more use.
    async fn put(&mut self, grant: &Grant, slot: SlotIndex, number: u64) -> Option<()> {
        let (version, mode, request) = self.client.draw_put(number);
        let header = frames::header(key(number), version);
        let frame = frames::frame(&header);
        let write = |memory: &mut [u8]| memory[..frame.len()].copy_from_slice(&frame);
        let attested = grant.holders.iter().filter_map(|holder| {
            let node = self.cluster.node(holder.region.node);
            node.memory(holder.incarnation, grant.offset(holder, slot)?, write)?;
            Some(attested(grant.id, node.id))
        });
        let FrameHeader { key, kind, payload_bytes, payload_crc, .. } = header;
        let entries = vec![CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, mode }];
        let publish = Publish { grant: grant.id, entries, attested: attested.collect() };
        let began = self.cluster.log.next();
        match self.client.publish(grant.id.shard, &publish).await {
            Some(Err(CommitRefusal::NotEnoughHolders { .. })) => None,
            answer => self.client.record_put(number, request, began, &publish, answer),
        }
    }

    async fn delete(&mut self, number: u64) {
        let Cluster { world, log, .. } = &*self.cluster;
        let is_absent = |state: &Shard| state.version(NAMESPACE, &key(number)).is_none();
        if world.mutant() == Some(Mutant::DeleteSkipsAbsentDisk)
            && world.read_leader(shard_of(number), is_absent) == Some(true)
        {
            let (request, reply) = (Request::Delete { expected: None }, Reply::NotFound);
            return log.record(number, Operation { request, reply, began: log.next(), ended: log.next() });
        }
        self.client.delete(number).await;
    }

    /// Reads a value from memory. If it is only on disk, starts its load for a later get.
    async fn get(&mut self, number: u64) -> Option<()> {
        let (shard, began, asked_at) = (shard_of(number), self.cluster.log.next(), Instant::now());
        let resolve = move |state: &Shard| state.resolve(NAMESPACE, &key(number));
        let call = self.client.call_with_retry(shard, |meta, deadline| async move {
            meta.resolve(shard, LEASE, Confirmation::Majority, deadline, resolve).await
        });
        let (found, lease) = call.await?.ok()?;
        self.client.record_get(number, began, found.as_ref().map(|value| value.version));
        let value = found?;
        if value.copies.is_empty() {
            let keys = BTreeSet::from([value.key.clone(), key(draw_key()), key(draw_key())]);
            spawn_local(leader::load(Rc::clone(&self.cluster), shard, keys.into_iter().collect()));
        }
        let header = frames::header(value.key, value.version);
        for copy in &value.copies {
            if asked_at.elapsed() >= lease {
                break;
            }
            if self.cluster.node(copy.region.node).verify(copy.incarnation, copy.offset, &header) {
                self.cluster.world.checks.count("verified read");
            }
        }
        Some(())
    }
}

//! A client of durable values. It also plays the holder that coordinates a commit, and the leader that starts a load.

use super::{
    cluster::Cluster,
    values::{self, SLOT_SIZE},
};
use crate::{
    client::{Client, ClientLog, NAMESPACE, attested, key},
    scenario::Mutant,
    world::SHARDS,
};
use quarry_meta_state::{
    Shard,
    shard::{
        CommitEntry, CommitRefusal, Mode, Publish, ShardCommand, ShardOutcome,
        durable::{Availability, LoadLimits, Located, Terms},
    },
};
use quarry_proto::confirmation::Confirmation;
use quarry_raft::sim;
use quarry_wire::{
    grant::Grant,
    ids::{NodeId, ShardId, SlotIndex},
    key::Key,
    page::{Content, Page, PageName},
    units::SlotCount,
    version::Version,
};
use std::{collections::BTreeSet, iter, rc::Rc, time::Duration};
use tokio::{
    sync::mpsc,
    task::spawn_local,
    time::{sleep, timeout},
};

/// How long a put waits for an attestation before it is abandoned.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) struct DurableClient {
    cluster: Rc<Cluster>,
    log: Rc<ClientLog>,
    client: Client,
}

impl DurableClient {
    pub(super) fn new(number: u8, cluster: &Rc<Cluster>, log: &Rc<ClientLog>) -> Self {
        Self { cluster: Rc::clone(cluster), log: Rc::clone(log), client: Client::new(number, &cluster.world, log) }
    }

    /// Issues operations until the stop flag is set.
    pub(super) async fn work(mut self) {
        while !self.log.stop.get() && !self.cluster.world.checks.has_violation() {
            sleep(sim::between(Duration::from_millis(5), Duration::from_millis(120))).await;
            let number = values::draw_key();
            match sim::roll(10) {
                0..=3 if values::is_writable(number) => _ = self.fill_slab(number).await,
                4 if values::is_writable(number) => self.client.delete(number).await,
                5 => self.client.get(number).await,
                6 => _ = self.load_or_evict(number).await,
                _ => _ = self.get(number).await,
            }
        }
    }

    /// Checks that a settled cluster returns the key's value, unless faults have destroyed all its pages.
    pub(super) async fn check_readable(&mut self, number: u64) {
        if self.cluster.world.checks.has_violation() {
            return;
        }
        let read = self.get(number).await;
        let checks = &self.cluster.world.checks;
        let is_destroyed = |value: &Located| checks.ledger().is_destroyed(value.version);
        match read {
            Ok(()) => {}
            Err(Some(value)) if value.availability != Availability::Waiting && is_destroyed(&value) => {
                checks.count("destroyed value")
            }
            Err(value) => checks.violation(format!("Durable means durable: key {number} is unreadable: {value:?}")),
        }
    }

    /// Writes an existing version again, as a put that no history records.
    pub(super) async fn rewrite(&mut self, key: Key, version: Version) -> Option<()> {
        let grant = self.grant(key.shard(NAMESPACE, SHARDS), SlotCount(1)).await?;
        self.write(&grant, SlotIndex(0), key, version).await
    }

    /// Like [`Self::rewrite`], under an existing grant.
    pub(super) async fn write(&mut self, grant: &Grant, slot: SlotIndex, key: Key, version: Version) -> Option<()> {
        let (publish, _) = self.journal(grant, slot, key, version, Mode::Replace).await?;
        self.client.publish(grant.id.shard, &publish).await.map(drop)
    }

    /// Puts the key `first` and further keys of its shard under one grant.
    async fn fill_slab(&mut self, first: u64) -> Option<()> {
        let shard = shard_of(first);
        let grant = self.grant(shard, SlotCount(if sim::chance(500) { 1 } else { 3 })).await?;
        let others = iter::repeat_with(values::draw_key)
            .filter(|number| shard_of(*number) == shard && values::is_writable(*number));
        for (slot, number) in (0..grant.slots.0).zip(iter::once(first).chain(others)) {
            if self.put(&grant, SlotIndex(slot), number).await.is_none() {
                self.cluster.world.checks.count("abandoned put");
                if sim::chance(500) {
                    self.client.propose(shard, ShardCommand::Seal { grant: grant.id, fill: SlotCount(slot + 1) }).await;
                }
                return None;
            }
        }
        Some(())
    }

    pub(super) async fn grant(&mut self, shard: ShardId, slots: SlotCount) -> Option<Grant> {
        let copies = *values::pick(&[None, None, Some(1), Some(3)])?;
        let terms = Terms { copies, hold: None, bulk: sim::chance(400) };
        // The leader's view of the journals is sometimes out of date.
        let avoid = if sim::chance(200) { BTreeSet::new() } else { self.cluster.unusable(2_000) };
        self.client.grant(shard, SLOT_SIZE, slots, Some(terms), &avoid).await.map(|(grant, _)| grant)
    }

    /// Returns `None` if the put was abandoned or lacked holders.
    async fn put(&mut self, grant: &Grant, slot: SlotIndex, number: u64) -> Option<()> {
        let (version, mode, request) = self.client.draw_put(number);
        let (publish, late) = self.journal(grant, slot, key(number), version, mode).await?;
        if sim::chance(70) {
            return None;
        }
        if sim::chance(20) {
            // The commit races the holders' offers, their restarts and the grant's expiry.
            sleep(sim::between(Duration::from_secs(1), Duration::from_secs(3))).await;
        }
        let began = self.log.next();
        let answer = self.client.publish(grant.id.shard, &publish).await;
        spawn_local(publish_late(Client::internal(&self.cluster.world), publish.clone(), late));
        match answer {
            Some(Err(CommitRefusal::NotEnoughHolders { .. })) => return None,
            Some(Ok(_)) => self.cluster.world.checks.count("acknowledged put"),
            _ => {}
        }
        self.client.record_put(number, request, began, &publish, answer)
    }

    /// Sends a page to all holders. Returns its commit once enough have attested it, and the holders that attest later.
    async fn journal(
        &self,
        grant: &Grant,
        slot: SlotIndex,
        key: Key,
        version: Version,
        mode: Mode,
    ) -> Option<(Publish, mpsc::UnboundedReceiver<NodeId>)> {
        let payload = values::payload(version);
        let name = PageName { namespace: NAMESPACE, key: key.clone(), version, number: 0, grant: grant.id, slot };
        let page = Page { name, content: values::content(&payload) };
        let (sender, mut attesting) = mpsc::unbounded_channel();
        for (rank, holder) in grant.holders.iter().enumerate() {
            let node = Rc::clone(self.cluster.node(holder.region.node));
            let incarnation = holder.incarnation;
            let page = page.clone();
            let payload = payload.clone();
            let sender = sender.clone();
            let attests_early = rank == 1 && self.cluster.world.mutant() == Some(Mutant::OneFsync);
            spawn_local(async move {
                node.transmit().await?;
                if attests_early {
                    sender.send(node.id).ok()?;
                    return node.confirm(incarnation, &page, &payload);
                }
                node.confirm(incarnation, &page, &payload)?;
                node.transmit().await?;
                sender.send(node.id).ok()
            });
        }
        drop(sender);
        let Content { kind, payload_bytes, payload_crc } = page.content;
        let entry = CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, mode };
        let mut publish = Publish { grant: grant.id, entries: vec![entry], attested: Vec::new() };
        // A commit is occasionally sent too early, and the shard must refuse it.
        for _ in 0..if sim::chance(20) { 1 } else { grant.least } {
            publish.attested.push(attested(grant.id, timeout(CONFIRM_TIMEOUT, attesting.recv()).await.ok()??));
        }
        Some((publish, attesting))
    }

    /// Reads a value from a journal and verifies it. The error has the value if the shard replied but no holder did.
    async fn get(&mut self, number: u64) -> Result<(), Option<Located>> {
        let shard = shard_of(number);
        let began = self.log.next();
        let locate = move |state: &Shard| state.locate(NAMESPACE, &key(number), &BTreeSet::new());
        let call = self.client.call_with_retry(shard, |meta, deadline| async move {
            meta.resolve(shard, Duration::ZERO, Confirmation::Majority, deadline, locate).await
        });
        let Some(Ok((found, _))) = call.await else { return Err(None) };
        self.client.record_get(number, began, found.as_ref().map(|value| value.version));
        let Some(value) = found else { return Ok(()) };
        let mut available = value.journaled.iter().filter(|copy| copy.available);
        let Some(payload) = available.find_map(|copy| self.cluster.node(copy.node).read(&copy.name)) else {
            return Err(Some(value));
        };
        let checks = &self.cluster.world.checks;
        checks.count("verified read");
        if payload != values::payload(value.version) {
            checks.violation(format!("Durable means durable: key {number} has other bytes than {}", value.version));
        }
        Ok(())
    }

    /// Evicts the key's slab if the value is in memory, and starts a load otherwise.
    async fn load_or_evict(&mut self, number: u64) -> Option<()> {
        let shard = shard_of(number);
        let resolved = self.cluster.world.read_leader(shard, |state| state.resolve(NAMESPACE, &key(number)))??;
        match resolved.copies.first() {
            Some(copy) => self.client.evict(shard, vec![copy.grant]).await,
            None => _ = spawn_local(load(Rc::clone(&self.cluster), number)),
        }
        Some(())
    }
}

fn shard_of(number: u64) -> ShardId {
    key(number).shard(NAMESPACE, SHARDS)
}

/// Publishes the attestations that missed the commit, and sometimes repeats all of them later.
async fn publish_late(mut client: Client, mut publish: Publish, mut attesting: mpsc::UnboundedReceiver<NodeId>) {
    while let Some(node) = attesting.recv().await {
        publish.attested.push(attested(publish.grant, node));
        client.publish(publish.grant.shard, &publish).await;
    }
    if sim::chance(100) {
        sleep(sim::between(Duration::ZERO, Duration::from_secs(4))).await;
        client.publish(publish.grant.shard, &publish).await;
    }
}

async fn load(cluster: Rc<Cluster>, number: u64) -> Option<()> {
    let shard = shard_of(number);
    let mut client = Client::internal(&cluster.world);
    let limits = LoadLimits { avoid: cluster.unusable(0), ..LoadLimits::default() };
    let plan = cluster.world.read_leader(shard, |state| {
        state.plan_load(NodeId(1), state.log_time(), NAMESPACE, &[key(number)], &limits)
    })??;
    let ShardOutcome::Grant(Ok(grant)) = client.propose(shard, plan.command).await? else { return None };
    let holder = cluster.node(grant.holders[0].region.node);
    let payload = holder.fetch(&plan.pages[0].name);
    let reply = holder.transmit().await.and(payload).map(|_| attested(grant.id, holder.id));
    let publish = Publish { grant: grant.id, entries: plan.entries, attested: reply.into_iter().collect() };
    client.publish(shard, &publish).await?.ok()?;
    cluster.world.checks.count("load");
    Some(())
}

//! A client of objects. It also plays the holders that attest a page, and the data node that reads through.
//!
//! An open asks the origin only about an uploaded object. Other puts go on unchecked, as in an outage.

use super::{
    KEYS, OBJECTS, key,
    link::Link,
    origin::{Blob, LENGTH},
    pause, propose, shard_of,
};
use crate::{
    client::{Client, ClientLog, attested},
    scenario::Mutant,
    world::World,
};
use quarry_meta_state::{
    Shard,
    shard::{
        CommitEntry, Mode, Publish,
        durable::Terms,
        objects::{Condition, ExtraTerms, ObjectCommand, ObjectId, ObjectRecord, ObjectTerms, Overwrite},
    },
};
use quarry_proto::confirmation::Confirmation;
use quarry_raft::sim;
use quarry_wire::{
    frame::FrameKind,
    ids::{Ordinal, SlotIndex},
    object::{ObjectKey, UploadMode, UploadState},
    units::{SlotCount, SlotSize},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::task::spawn_local;

const SLOT_SIZE: SlotSize = SlotSize(2_048);
const REVALIDATE_AFTER: Duration = Duration::from_secs(5);

/// A reply of the origin that a data node has cached.
pub(super) struct Fill {
    blob: Blob,
    removals: Ordinal,
    expires_at: Duration,
}

/// The read-through cache of the data node that all clients choose.
pub(super) type Cache = Rc<RefCell<BTreeMap<ObjectKey, Fill>>>;

/// The result of a HEAD for an uploaded object.
#[derive(PartialEq, Eq)]
pub(super) enum Recheck {
    /// The key has no uploaded object, or its name is taken in the origin.
    Nothing,
    Vanished,
}

pub(super) struct ObjectClient {
    world: Rc<World>,
    log: Rc<ClientLog>,
    link: Link,
    cache: Cache,
    client: Client,
    overwrites: bool,
}

impl ObjectClient {
    pub(super) fn new(
        number: u8,
        world: &Rc<World>,
        log: &Rc<ClientLog>,
        link: &Link,
        cache: &Cache,
        overwrites: bool,
    ) -> Self {
        let client = Client::new(number, world, log).in_namespace(OBJECTS);
        Self {
            world: Rc::clone(world),
            log: Rc::clone(log),
            link: link.clone(),
            cache: Rc::clone(cache),
            client,
            overwrites,
        }
    }

    /// Issues operations until the stop flag is set.
    pub(super) async fn work(mut self) {
        while !self.log.stop.get() && !self.world.checks.has_violation() {
            pause(20, 300).await;
            let key = key(sim::roll(KEYS));
            match sim::roll(12) {
                0..=3 => self.put(key).await,
                4 | 5 => self.delete(&key).await,
                6 => self.persist(&key).await,
                _ => self.get(key).await,
            };
        }
    }

    async fn put(&mut self, key: ObjectKey) -> Option<()> {
        self.recheck(&key).await;
        let shard = shard_of(&key);
        let object = ObjectId { namespace: OBJECTS, key, version: self.client.version() };
        let upload = match sim::roll(10) {
            0 => UploadMode::Never,
            1 => UploadMode::Manual,
            _ => UploadMode::Auto,
        };
        let hold = if sim::chance(300) { Some(Duration::from_millis(50 + sim::roll(1_500))) } else { None };
        let terms = ObjectTerms { upload, hold, copies: None, content_type: String::new() };
        let open = if self.overwrites {
            let extra = ExtraTerms { overwrite: Some(self.draw_overwrite(&object).await?), ..ExtraTerms::default() };
            ObjectCommand::OpenWith { request: self.client.request(shard), object: object.clone(), terms, extra }
        } else {
            ObjectCommand::Open { request: self.client.request(shard), object: object.clone(), terms }
        };
        propose(&mut self.client, shard, open).await?.ok()?;
        if self.write_and_publish(&object).await.is_some() {
            self.world.checks.count("acknowledged put");
        } else {
            // This also follows a publish whose reply was lost.
            propose(&mut self.client, shard, ObjectCommand::Abort(object)).await;
        }
        Some(())
    }

    async fn draw_overwrite(&mut self, object: &ObjectId) -> Option<Overwrite> {
        let condition = match sim::roll(5) {
            0 => self.stat(&object.key).await?.0.map_or(Condition::Absent, |it| Condition::Version(it.id.version)),
            1 => Condition::Absent,
            _ => Condition::Any,
        };
        let is_unchecked = condition == Condition::Any && sim::chance(200);
        Some(Overwrite { condition, in_origin: is_unchecked.then_some(object.version.clock) })
    }

    async fn write_and_publish(&mut self, object: &ObjectId) -> Option<()> {
        let shard = shard_of(&object.key);
        let terms = Terms { bulk: true, ..Terms::default() };
        let (grant, _) = self.client.grant(shard, SLOT_SIZE, SlotCount(1), Some(terms), &BTreeSet::new()).await?;
        // Lives often have equal bytes, which S3 gives the same ETag.
        let checksum = if sim::chance(500) { 1 } else { 2 };
        let entry = CommitEntry {
            slot: SlotIndex(0),
            key: object.key.page(object.version, 0).to_key(),
            version: object.version,
            kind: FrameKind::Value,
            payload_bytes: LENGTH,
            payload_crc: checksum,
            mode: Mode::Create,
        };
        let attested = grant.holders.iter().map(|holder| attested(grant.id, holder.region.node)).collect();
        self.client.publish(shard, &Publish { grant: grant.id, entries: vec![entry], attested }).await?.ok()?;
        if self.link.injects("paused writer", 100) {
            pause(100, 1_000).await;
        }
        let publish = ObjectCommand::Publish { object: object.clone(), length: LENGTH, checksum };
        propose(&mut self.client, shard, publish).await?.ok().map(drop)
    }

    pub(super) async fn delete(&mut self, key: &ObjectKey) -> Option<()> {
        let shard = shard_of(key);
        let request = self.client.request(shard);
        let keys = vec![key.clone()];
        propose(&mut self.client, shard, ObjectCommand::Delete { request, namespace: OBJECTS, keys })
            .await?
            .ok()
            .map(drop)
    }

    async fn persist(&mut self, key: &ObjectKey) -> Option<()> {
        self.recheck(key).await;
        let record = self.stat(key).await?.0?;
        propose(&mut self.client, shard_of(key), ObjectCommand::Persist(vec![record.id.clone()])).await.map(drop)
    }

    /// Plays the leader, which checks for a put or a persist that the origin still has an uploaded object.
    pub(super) async fn recheck(&mut self, key: &ObjectKey) -> Option<Recheck> {
        let shard = shard_of(key);
        let read = |state: &Shard| (state.object(OBJECTS, key).cloned(), state.log_time());
        let (record, sent_at) = self.world.leading(shard)?.read_shard(shard, read);
        let Some(record) = record.filter(|it| it.state() == Some(UploadState::Uploaded)) else {
            return Some(Recheck::Nothing);
        };
        let (origin_ms, None) = self.link.read(|origin| origin.head(key)).await.ok()? else {
            return Some(Recheck::Nothing);
        };
        let rules = self.link.origin().rules;
        // Log time stands still in an idle shard, but only a restore leaves leases that depend on it.
        if let Some(command) = record.judge_absent(sent_at, origin_ms, &rules) {
            if self.link.injects("paused recheck", 100) {
                pause(200, 3_500).await;
            }
            propose(&mut self.client, shard, command).await;
        }
        Some(Recheck::Vanished)
    }

    async fn stat(&mut self, key: &ObjectKey) -> Option<(Option<Arc<ObjectRecord>>, Ordinal)> {
        let shard = shard_of(key);
        let read = |state: &Shard| (state.object(OBJECTS, key).cloned(), state.removals());
        let stat = self.client.call_with_retry(shard, |meta, deadline| async move {
            meta.resolve(shard, Duration::from_millis(100), Confirmation::Majority, deadline, read).await
        });
        stat.await?.ok().map(|(found, _)| found)
    }

    async fn get(&mut self, key: ObjectKey) -> Option<()> {
        let began = sim::now();
        match self.stat(&key).await? {
            (Some(record), _) if record.manifest.is_none() => {}
            (Some(record), _) if record.has_pages() => {
                let verdict = self.world.checks.objects().read(record.id.version, began);
                self.world.checks.expect(verdict);
                self.world.checks.count("read of pages");
            }
            (record, removals) => {
                // The client takes no other version from the origin than that of the manifest.
                let expected = if self.overwrites { record.map(|record| record.id.version) } else { None };
                let world = Rc::clone(&self.world);
                let link = self.link.clone();
                let cache = Rc::clone(&self.cache);
                spawn_local(async move {
                    let blob = read_through(&world, &link, &cache, key, removals).await?;
                    let (version, _) = blob.uploaded_as.filter(|found| expected.is_none_or(|it| it == found.0))?;
                    let verdict = world.checks.objects().read(version, began);
                    world.checks.expect(verdict);
                    world.checks.count("read of the origin");
                    Some(())
                });
            }
        }
        Some(())
    }
}

/// The origin's object, for a reader whose miss reported `removals`.
async fn read_through(world: &World, link: &Link, cache: &Cache, key: ObjectKey, removals: Ordinal) -> Option<Blob> {
    let ignores_removals = world.mutant() == Some(Mutant::StaleFill);
    let is_valid = |fill: &&Fill| sim::now() < fill.expires_at && (fill.removals >= removals || ignores_removals);
    if let Some(fill) = cache.borrow().get(&key).filter(is_valid) {
        world.checks.count("cache hit");
        return Some(fill.blob.clone());
    }
    let blob = link.read(|origin| origin.head(&key)).await.ok()?.1?;
    cache.borrow_mut().insert(key, Fill { blob: blob.clone(), removals, expires_at: sim::now() + REVALIDATE_AFTER });
    Some(blob)
}

//! The scenarios with objects: the production state machine and attempts against a faulty origin and a stranger.
//!
//! Every object has one page and so one part, which is the worst case: one late part is enough for a late commit. The
//! durable scenario covers the journals, so the data nodes here never fail.
//!
//! | module | contents |
//! | --- | --- |
//! | `origin` | the object store |
//! | `link` | the unreliable way to it |
//! | `uploader` | starts the production attempts of uploads and deletes |
//! | `attempt_io` | connects an attempt to the shard and the origin |
//! | `client` | puts, persists, deletes and reads |
//! | `oracle` | the true history of every object, and checks against it |

mod attempt_io;
mod client;
mod link;
pub(crate) mod oracle;
mod origin;
mod uploader;

use crate::{
    chaos::{FaultProfile, inject_faults},
    client::{Client, ClientLog},
    run::{self, FAULT_DURATION},
    scenario::Mutant,
    world::{SHARDS, World},
};
use client::{ObjectClient, Recheck};
use link::Link;
use origin::Origin;
use quarry_meta_state::{
    RequestId, Shard,
    directory::{DirectoryCommand, DirectoryOutcome, Policy},
    shard::{
        ShardOutcome,
        objects::{ObjectCommand, ObjectResult},
    },
};
use quarry_raft::sim;
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, ShardId},
    object::{ObjectKey, ObjectPolicy, UploadState},
    units::LogTime,
};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

/// The namespace of objects. It follows the cache namespace of the bootstrap.
const OBJECTS: NamespaceId = NamespaceId(2);
const KEYS: u64 = 4;
const CLIENTS: u8 = 4;
/// How long the work that is left may take after the faults end. It exceeds the life of a session.
const SETTLE: Duration = Duration::from_secs(120);

fn key(number: u64) -> ObjectKey {
    ObjectKey::new(format!("object-{number}")).expect("a plain key")
}

fn shard_of(key: &ObjectKey) -> ShardId {
    key.shard(OBJECTS, SHARDS)
}

async fn pause(least_ms: u64, most_ms: u64) {
    sleep(sim::between(Duration::from_millis(least_ms), Duration::from_millis(most_ms))).await;
}

/// Proposes a command until its outcome is known; `None` on timeout.
async fn propose(client: &mut Client, shard: ShardId, command: ObjectCommand) -> Option<ObjectResult> {
    client.propose(shard, command.into()).await.and_then(ShardOutcome::into_object)
}

/// Runs the scenario. Requires a `LocalSet`.
pub(crate) async fn scenario(world: &Rc<World>, profile: FaultProfile, log: &Rc<ClientLog>, overwrites: bool) {
    if let Err(why) = bootstrap(world).await {
        return world.checks.violation(format!("bootstrap failed: {why}"));
    }
    let origin = Origin::draw(Arc::clone(&world.checks), world.mutant() == Some(Mutant::UnversionedBlocks));
    let link = Link::new(origin, Arc::clone(&world.checks));
    for shard in World::shards() {
        spawn_local(uploader::lead(Rc::clone(world), link.clone(), shard));
    }
    let cache = Rc::default();
    let client = |number| ObjectClient::new(number, world, log, &link, &cache, overwrites);
    let mut workers: Vec<_> = (1..=CLIENTS).map(|number| spawn_local(client(number).work())).collect();
    workers.push(spawn_local(stranger(link.clone(), Rc::clone(log))));
    workers.push(spawn_local(lifecycle_rule(link.clone(), Rc::clone(log))));
    if world.has_raft() {
        inject_faults(world, profile, Instant::now() + FAULT_DURATION).await;
    } else {
        world.lost_per_mille.replace(20);
        sleep(FAULT_DURATION * 2).await;
        world.lost_per_mille.replace(0);
    }
    link.heal();
    log.stop.set(true);
    for worker in workers {
        if let Err(error) = worker.await {
            world.checks.violation(format!("a client ended: {error}"));
        }
    }
    settle(world, "uploads and deletes", |shard| is_idle(shard, &link)).await;
    let mut cleaner = client(CLIENTS + 1);
    let until = Instant::now() + SETTLE;
    for number in 0..KEYS {
        while !world.checks.has_violation() && cleaner.recheck(&key(number)).await != Some(Recheck::Nothing) {
            if Instant::now() >= until {
                world.checks.violation(format!("Everything ends: {} has vanished, but stays uploaded", key(number)));
            }
            pause(250, 250).await;
        }
    }
    for number in 0..KEYS {
        while !world.checks.has_violation() && cleaner.delete(&key(number)).await.is_none() {}
    }
    let is_empty =
        |shard: &Shard| shard.list_objects(OBJECTS, b"", None).next().is_none() && shard.census().values == 0;
    settle(world, "the last deletes", is_empty).await;
    link.wait_for_late_requests().await;
}

async fn bootstrap(world: &Rc<World>) -> Result<(), String> {
    run::bootstrap(world).await?;
    let create = DirectoryCommand::CreateObjectNamespace {
        request: RequestId { at: LogTime(0), random: 2 },
        name: "saved".to_owned(),
        policy: Policy::new(Class::Durable, 2),
        objects: ObjectPolicy::new("folder://saved".parse().ok()),
    };
    match run::propose_to_directory(world, create).await? {
        DirectoryOutcome::Namespace(Ok(OBJECTS)) => {}
        other => return Err(format!("the namespace of objects: {other:?}")),
    }
    let mut client = Client::internal(world);
    let until = Instant::now() + SETTLE;
    for shard in World::shards() {
        // The shard refuses until the feed has brought the namespace.
        while !matches!(propose(&mut client, shard, ObjectCommand::Enable { namespace: OBJECTS }).await, Some(Ok(_))) {
            if Instant::now() >= until {
                return Err(format!("{shard} does not enable objects"));
            }
            pause(50, 50).await;
        }
    }
    Ok(())
}

/// Creates objects of its own under the same names, and removes them again. It rarely removes one of Quarry's.
async fn stranger(link: Link, log: Rc<ClientLog>) {
    while !log.stop.get() {
        pause(100, 1_200).await;
        let key = key(sim::roll(KEYS));
        link.origin().create_foreign(&key);
        pause(50, 600).await;
        link.origin().remove_as_stranger(&key, sim::chance(100));
    }
}

/// Removes objects regardless of their writer, so that uploaded ones vanish.
async fn lifecycle_rule(link: Link, log: Rc<ClientLog>) {
    while !log.stop.get() {
        pause(300, 1_500).await;
        link.origin().remove_as_stranger(&key(sim::roll(KEYS)), true);
    }
}

/// Whether the leader has nothing left to do, and every object that the origin holds is known to be uploaded.
fn is_idle(shard: &Shard, link: &Link) -> bool {
    let mut others = shard.list_objects(OBJECTS, b"", None).filter(|it| it.state() != Some(UploadState::Uploaded));
    shard.due_uploads(OBJECTS).chain(shard.due_checks(OBJECTS)).next().is_none()
        && others.all(|record| !link.origin().holds(&record.id))
}

/// Checks *Everything ends*: every shard becomes `done` in time.
async fn settle(world: &World, work: &str, done: impl Fn(&Shard) -> bool) {
    let until = Instant::now() + SETTLE;
    let is_done = |shard| world.leading(shard).is_some_and(|meta| meta.read_shard(shard, &done));
    while !world.checks.has_violation() && !World::shards().all(is_done) {
        if Instant::now() >= until {
            let records = |state: &Shard| format!("{:?}", Vec::from_iter(state.list_objects(OBJECTS, b"", None)));
            let left: Vec<_> =
                World::shards().filter_map(|it| Some(world.leading(it)?.read_shard(it, records))).collect();
            return world
                .checks
                .violation(format!("Everything ends: {work} are unfinished after {SETTLE:?}: {left:?}"));
        }
        pause(250, 250).await;
    }
}

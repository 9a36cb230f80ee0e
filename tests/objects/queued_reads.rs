//! Reads that queue for longer than their timeout. strace delays each read of the data node's disk and folder origin.

use crate::{
    rig::{FIRST, Rig, Setup},
    site::{SMALL, Site, content},
    store::Backend,
};
use futures::future::join_all;
use quarry_client::{Client, GetError, Object, ObjectError, ObjectOptions};
use quarry_tests::{LocalSpec, Signal, soon, strace::Strace};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(4);
/// How many delays the last read waits for.
const ROUNDS: usize = 7;
const DELAY: &str = "800ms";

/// One data node, which reads 32 small pages from its journal at once, and four from the origin.
async fn start() -> (Rig, Site) {
    let config = &[("origin.reads", "1")];
    // Without eviction, a put leaves no page in memory.
    let change = |spec: &mut LocalSpec| (spec.node_silence_ms, spec.eviction.low_water_permille) = (120_000, 0);
    let rig = Setup { data_nodes: 1, config, change, ..Setup::default() }.start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.copies(1)).await;
    (rig, site)
}

async fn open(client: &Client, site: &Site, key: &str) -> Object {
    let objects = client.objects(&site.objects.info().name).await.unwrap();
    let objects = objects.with_options(ObjectOptions::new().read_once(true).timeout(TIMEOUT));
    soon("the object opens", async || objects.open(key).await.ok()?).await
}

async fn delay_reads(rig: &Rig, delay: &str) -> Strace {
    let arguments = ["-e", "trace=pread64", "-e", &format!("inject=pread64:delay_enter={delay}")];
    Strace::attach(rig.cluster.pid(FIRST).unwrap(), &rig.cluster.dir().join("trace"), &arguments).await
}

/// Reads all `objects` at once from a slow disk.
async fn read_slowly(rig: &Rig, objects: &[Object]) {
    let strace = delay_reads(rig, DELAY).await;
    let began = Instant::now();
    for found in join_all(objects.iter().map(|object| object.read(0..u64::MAX))).await {
        assert!(found.unwrap() == content("any", SMALL));
    }
    assert!(began.elapsed() > TIMEOUT, "the reads did not queue");
    strace.detach().await;
}

/// Silences the node for over a timeout, as a full link can. Only the client whose reads have `queued` waits for it.
async fn read_through_a_stall(rig: &mut Rig, queued: &Object, idle: &Object) {
    rig.cluster.pause(FIRST).await.unwrap();
    let stall = async {
        idle.read(0..u64::MAX).await.map(drop).unwrap_err();
        sleep(TIMEOUT / 8).await;
        rig.cluster.kill(FIRST, Signal::CONT).await.unwrap();
    };
    let (found, ()) = tokio::join!(queued.read(0..u64::MAX), stall);
    assert!(found.unwrap() == content("any", SMALL));
}

async fn read_from_a_hung_disk(rig: &Rig, object: &Object) -> ObjectError {
    let strace = delay_reads(rig, "60s").await;
    let error = object.read(0..u64::MAX).await.map(drop).unwrap_err();
    strace.detach().await;
    error
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_wait_for_a_slow_disk_and_fail_on_a_hung_one() {
    let (mut rig, site) = start().await;
    site.put_manual("any", SMALL).await;
    let clients = join_all((1..ROUNDS).map(|_| rig.client())).await;
    let opened = join_all(clients.iter().map(|client| open(client, &site, "any"))).await;
    let idle_client = rig.client().await;
    let idle = open(&idle_client, &site, "any").await;
    // A read that has failed on the journals has its page loaded into memory, where a hung disk would not matter.
    site.put_manual("unread", SMALL).await;
    let unread = open(&clients[0], &site, "unread").await;

    // Each client starts 32 reads, and its others wait for these.
    let objects: Vec<_> = opened.iter().cycle().take(32 * ROUNDS).cloned().collect();
    read_slowly(&rig, &objects).await;
    read_through_a_stall(&mut rig, &opened[0], &idle).await;
    let error = read_from_a_hung_disk(&rig, &unread).await;
    assert!(matches!(error, ObjectError::Get(GetError::Unreachable { .. })), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_wait_for_a_slow_origin_and_fail_on_a_hung_one() {
    let (mut rig, site) = start().await;
    let client = rig.client().await;
    let mut objects = Vec::new();
    for key in (0..=4 * ROUNDS).map(|number| number.to_string()) {
        site.store.put(&key, content("any", SMALL)).await;
        objects.push(open(&client, &site, &key).await);
    }
    let idle_client = rig.client().await;
    let idle = open(&idle_client, &site, "1").await;

    read_slowly(&rig, &objects[1..]).await;
    read_through_a_stall(&mut rig, &objects[1], &idle).await;
    let error = read_from_a_hung_disk(&rig, &objects[0]).await;
    assert!(error.to_string().contains("the origin"), "{error}");
}

//! SIGKILL of the whole cluster at random moments, and of a holder at each system call of a put.

use crate::support::{
    FIRST, SECOND, Setup, assert_values, crash, delete_all, durable, key, kill_all, lose_disk, put_all, wait_for_pages,
    wait_until_replicated,
};
use quarry_client::{Namespace, NamespaceSpec, PutError, PutMode};
use quarry_tests::{
    Member, Seed, Signal, TestCluster,
    cluster::{SHARD, fresh_name},
    limited,
    rounds::rounds,
    seed::pattern,
    soon,
    strace::Strace,
    wait::TIMEOUT,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

const MIB: usize = 1 << 20;
const WRITERS: u64 = 4;

/// The patterns that each key may hold: the last acknowledged one, and those of later, unanswered puts.
type Allowed = Arc<Mutex<BTreeMap<u64, Vec<u64>>>>;

/// Replaces random keys of one writer's share until the task is aborted.
async fn replace_forever(values: Namespace, writer: u64, allowed: Allowed, mut seed: u64) {
    let share = allowed.lock().unwrap().len() as u64 / WRITERS;
    loop {
        seed = seed.wrapping_add(1);
        let number = seed % share * WRITERS + writer;
        allowed.lock().unwrap().entry(number).or_default().push(seed);
        if values.put_with(key(number), pattern(seed, MIB), PutMode::Replace).await.is_ok() {
            allowed.lock().unwrap().insert(number, vec![seed]);
        }
    }
}

async fn assert_allowed(values: &Namespace, allowed: &Allowed) {
    let allowed: Vec<(u64, Vec<u64>)> = allowed.lock().unwrap().clone().into_iter().collect();
    for part in allowed.chunks(32) {
        let keys: Vec<_> = part.iter().map(|(number, _)| key(*number)).collect();
        for ((number, seeds), found) in part.iter().zip(values.fresh().get_many(&keys).await) {
            let value = found.unwrap().unwrap_or_else(|| panic!("key-{number} is not found"));
            assert!(seeds.iter().any(|seed| value.bytes == pattern(*seed, MIB)), "key-{number} has other bytes");
        }
    }
}

/// With `QUARRY_ABUSE_TIMES=25` this is a hundred crashes of a cluster that holds 2 GiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_values_survive_killing_every_process_at_once() {
    let mut cluster = TestCluster::start_with(|spec| spec.region_bytes = vec![256 << 20]).await;
    let (_client, values) = durable(&cluster, 2).await;
    let count = rounds(82) as u64;
    for first in (0..count).step_by(16) {
        put_all(&values, first..count.min(first + 16), MIB).await;
    }
    let allowed: Allowed = Arc::new(Mutex::new((0..count).map(|number| (number, vec![number])).collect()));
    let mut seed = Seed::draw();
    for round in 1..=rounds(4) {
        let (before, mut writers) = (allowed.lock().unwrap().clone(), JoinSet::new());
        for writer in 0..WRITERS {
            writers.spawn(replace_forever(values.clone(), writer, Arc::clone(&allowed), seed.bits()));
        }
        let is_replaced = |(number, seeds): (&u64, &Vec<u64>)| seeds[0] != before[number][0];
        soon("a put is acknowledged", async || allowed.lock().unwrap().iter().any(is_replaced).then_some(())).await;
        sleep(Duration::from_millis(seed.below(500) as u64)).await;
        kill_all(&mut cluster).await;
        writers.shutdown().await;

        let restarted = Instant::now();
        cluster.start(TIMEOUT).await.unwrap();
        wait_until_replicated(&cluster).await;
        let back = restarted.elapsed();
        assert_allowed(&values, &allowed).await;
        eprintln!("crash {round}: {count} values back after {back:.2?}, compared after {:.2?}", restarted.elapsed());
    }
    wait_for_pages(&cluster, 2 * count).await;
    cluster.assert_converged().await;
}

/// The short form covers the calls that write to a file or socket, and the long form all calls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_is_whole_or_absent_when_a_holder_is_killed_at_any_system_call() {
    const BYTES: usize = 50_000;
    let mut cluster = Setup::default().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    let file = cluster.dir().join("trace");
    // A new client has no open slab, so every put also arms a grant.
    let start_put = |client: quarry_client::Client, number: u64| {
        let name = values.info().name.clone();
        tokio::spawn(
            async move { client.namespace(&name).await.unwrap().put(key(number), pattern(number, BYTES)).await },
        )
    };
    let traced = if rounds(1) > 1 { "trace=all" } else { "trace=/^pwrite,writev,fdatasync,fsync" };
    let strace = Strace::attach(cluster.pid(FIRST).unwrap(), &file, &["-e", traced]).await;
    start_put(cluster.client().await, 0).await.unwrap().unwrap();
    strace.detach().await;

    let (mut stored, mut kills) = (vec![0], BTreeSet::new());
    for (number, (call, nth)) in (1..).zip(calls_in(&std::fs::read_to_string(&file).unwrap())) {
        let (trace, inject) = (format!("trace={call}"), format!("inject={call}:signal=KILL:when={nth}"));
        let strace = Strace::attach(cluster.pid(FIRST).unwrap(), &file, &["-e", &trace, "-e", &inject]).await;
        let put = start_put(cluster.client().await, number);
        soon("the put ends or the holder dies", async || {
            let has_died = !cluster.ended().unwrap().is_empty();
            if has_died {
                kills.insert((call.clone(), nth));
            }
            (has_died || put.is_finished()).then_some(())
        })
        .await;
        // strace can hang if it detaches while the holder dies. This trace is not needed, so strace is killed.
        drop(strace);
        cluster.restart(FIRST).unwrap();
        match put.await.unwrap() {
            Ok(_) => stored.push(number),
            Err(PutError::Indeterminate { .. }) if values.exists(key(number)).await.unwrap() => stored.push(number),
            Err(error) => assert!(!values.exists(key(number)).await.unwrap(), "{call} {nth}: stored despite {error}"),
        }
    }
    eprintln!("{} puts stored; killed at {} calls: {kills:?}", stored.len(), kills.len());
    assert!(kills.iter().any(|(call, _)| call == "fdatasync"));

    crash(&mut cluster).await;
    wait_for_pages(&cluster, 2 * stored.len() as u64).await;
    lose_disk(&mut cluster, SECOND).await;
    assert_values(&values, stored, BYTES).await;
}

/// The system calls of a trace, each with its ordinal. Like strace's injection, it counts per thread and name.
fn calls_in(trace: &str) -> BTreeSet<(String, u32)> {
    let mut counts: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    let started = trace.lines().filter_map(|line| line.split_once('(')?.0.split_once(' '));
    let named = started.map(|(thread, name)| (thread, name.trim())).filter(|(_, name)| !name.contains(' '));
    named.map(|call| (call.1.to_owned(), *counts.entry(call).and_modify(|count| *count += 1).or_insert(1))).collect()
}

#[tokio::test]
async fn values_that_compaction_moved_survive_a_crash() {
    const BYTES: usize = 30_000;
    const VALUES: u64 = 128;
    let change = |spec: &mut quarry_tests::LocalSpec| {
        spec.region_bytes = vec![4 << 20];
        spec.eviction.low_water_permille = 0;
    };
    let mut cluster = Setup { data_nodes: 1, change, ..Setup::without_deaths() }.start().await;
    let (_client, values) = durable(&cluster, 1).await;
    put_all(&values.with_put_options(quarry_client::PutOptions::default().bulk(true)), 0..VALUES, BYTES).await;
    crash(&mut cluster).await;
    wait_until_replicated(&cluster).await;

    // Pins load values up to the last extent. One value per extent stays.
    let offset = async |number| values.stat(key(number)).await.unwrap().unwrap().copies[0].offset;
    let mut kept: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for number in 0..VALUES {
        values.pin(&[key(number)], Duration::from_secs(30)).await.unwrap().release().await.unwrap();
        let offset = offset(number).await;
        kept.insert(offset / (256 << 10), (number, offset));
    }
    assert_eq!(kept.len(), 16);
    let kept: BTreeMap<u64, u64> = kept.into_values().collect();
    delete_all(&values, (0..VALUES).filter(|number| !kept.contains_key(number))).await;
    soon("a value has moved", async || {
        for (number, before) in &kept {
            if offset(*number).await != *before {
                return Some(());
            }
        }
        None
    })
    .await;

    crash(&mut cluster).await;
    assert_values(&values, kept.into_keys(), BYTES).await;
    wait_for_pages(&cluster, 16).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_durable_namespace_survives_the_loss_of_the_leader() {
    let mut cluster = Setup { change: |spec| spec.metas = 3, ..Setup::default() }.start().await;
    assert_eq!(cluster.status(Member::Meta(1)).await.unwrap().durable, [], "the shard has no catalog");
    let client = cluster.patient_client().await;
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let spec = NamespaceSpec::durable(fresh_name("first"));
    let values = limited::create_namespace(&client, spec).await.unwrap();
    cluster.kill(leader, Signal::KILL).await.unwrap();
    put_all(&values, 0..4, 3_000).await;
    durable(&cluster, 2).await;
}

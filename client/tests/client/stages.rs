//! Measures what one core of a client moves if the card does the copying. The fake provider's thread stands for the card:
//!
//! `QUARRY_TEST_PROVIDER=fake cargo test --release -p quarry-client --test client -- --ignored --nocapture stages::`

use crate::{fake_cluster::FakeCluster, unhedged};
use bytes::Bytes;
use quarry_client::{Key, Options, PutItem};
use quarry_fabric::{FakeNetwork, Faults};
use std::{fs, hint::black_box, time::Duration};
use tokio::runtime::{Builder, Runtime};

const VALUE_BYTES: usize = 2 << 20;
const VALUES: usize = 32;
/// The fake cluster never reuses memory.
const ROUNDS: u32 = 5;

/// The processor time of the threads whose names begin with `name`.
fn busy(name: &str) -> Duration {
    let time = |task: fs::DirEntry| {
        let read = |file| fs::read_to_string(task.path().join(file)).ok();
        read("comm").filter(|it| it.starts_with(name))?;
        Some(Duration::from_nanos(read("schedstat")?.split(' ').next()?.parse().ok()?))
    };
    fs::read_dir("/proc/self/task").unwrap().flatten().filter_map(time).sum()
}

#[expect(clippy::print_stdout, clippy::cast_precision_loss, reason = "prints measurements")]
fn report(runtime: &Runtime, what: &str, mut call: impl AsyncFnMut()) {
    let threads = ["stages::", "fabric-poller"];
    runtime.block_on(call());
    let before = threads.map(busy);
    (0..ROUNDS).for_each(|_| runtime.block_on(call()));
    let [calling, polling] = [0, 1].map(|it| {
        (VALUES * VALUE_BYTES) as f64 / (busy(threads[it]).saturating_sub(before[it]) / ROUNDS).as_nanos() as f64
    });
    println!("{what}: the calling thread {calling:.1} GB/s per core, the pollers {polling:.0}");
}

#[test]
#[ignore = "a measurement"]
fn measure_each_stage() {
    FakeNetwork::of_process().unwrap().set(Faults { step_bytes: VALUE_BYTES, ..Faults::default() });
    let servers = Builder::new_multi_thread().thread_name("servers").enable_all().build().unwrap();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let keys = Vec::from_iter((0..VALUES).map(|number| Key::new(format!("{{tag}}{number}")).unwrap()));
    for is_registered in [true, false] {
        let fake = servers.block_on(FakeCluster::start(1));
        let client = runtime.block_on(fake.connect(Options::default()));
        let values = runtime.block_on(client.create_namespace(unhedged())).unwrap().cached();
        let pool = client.buffers(2 * VALUES * VALUE_BYTES).unwrap();
        let filled = |_| {
            let mut buffer = pool.try_take(VALUE_BYTES).unwrap();
            buffer.bytes().fill(7);
            if is_registered { buffer.into_bytes() } else { Bytes::copy_from_slice(buffer.bytes()) }
        };
        let (sources, memory) =
            (Vec::from_iter(keys.iter().map(filled)), if is_registered { "registered" } else { "other" });
        report(&runtime, "the checksum alone", async || {
            sources.iter().for_each(|it| _ = black_box(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, it)));
            // The kernel updates a thread's time when it leaves its processor.
            tokio::time::sleep(Duration::from_millis(1)).await;
        });
        report(&runtime, &format!("put from {memory} memory"), async || {
            let items = keys.iter().zip(&sources).map(|(key, bytes)| PutItem::replace(key.clone(), bytes.clone()));
            assert!(values.put_many(items.collect()).await.iter().all(Result::is_ok));
        });
        report(&runtime, &format!("get into {memory} memory"), async || {
            if is_registered {
                let items = keys.iter().map(|key| (key.clone(), pool.try_take(VALUE_BYTES).unwrap()));
                assert!(values.get_into_many(items.collect()).await.iter().all(|it| matches!(it.1, Ok(Some(_)))));
            } else {
                assert!(values.get_many(&keys).await.iter().all(|it| matches!(it, Ok(Some(_)))));
            }
        });
    }
}

//! A reader process for the `abuse` suite that stops itself (SIGSTOP) during a get. It reads one JSON command per line
//! and reports its progress as JSON events.
//!
//! A get reads the clock before every step that depends on its lease. The injected clock counts these reads, stops the
//! process after the chosen one, and then returns the time from before the stop.

use quarry_client::{Buffers, Client, Clock, Cluster, Key, Namespace, Options, SystemClock};
use serde_json::{Value, json};
use std::{
    io::{BufRead as _, Write as _},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// Long enough that a stopped get hits its lease expiry and not its timeout.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);
/// Size of the registered memory for `get_into_many`.
const BUFFERS_BYTES: usize = 16 << 20;
/// SIGSTOP takes effect well before this delay, and SIGCONT arrives well after it.
const STOPPED_WITHIN: Duration = Duration::from_millis(500);

/// A clock that stops the process at a chosen read.
#[derive(Debug, Default)]
struct StoppingClock {
    clock_reads: AtomicU64,
    /// The read to stop at, counted from 1. Zero disables the stop.
    stop_at: AtomicU64,
}

impl Clock for StoppingClock {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms()
    }
    fn boot(&self) -> Duration {
        let now = SystemClock.boot();
        if self.clock_reads.fetch_add(1, Ordering::SeqCst) + 1 == self.stop_at.load(Ordering::SeqCst) {
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP)
                .expect("a process may stop itself");
            // Another thread may receive the signal first, so spin until the stop reaches this one.
            while SystemClock.boot() < now + STOPPED_WITHIN {
                std::hint::spin_loop();
            }
        }
        now
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // A stopped process would otherwise outlive the test.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .expect("the parent death signal can be set");
    let mut arguments = std::env::args().skip(1);
    let file = arguments.next().expect("the cluster file is the first argument");
    let clock = Arc::new(StoppingClock::default());
    let injected: Arc<dyn Clock> = Arc::clone(&clock) as Arc<dyn Clock>;
    let options =
        Options { timeout: LONG_TIMEOUT, attempt_timeout: LONG_TIMEOUT, clock: injected, ..Options::default() };
    let cluster = Cluster::from_file(Path::new(&file)).expect("the cluster file is valid");
    let client = Client::connect(cluster, options).await.expect("the cluster is reachable");
    let buffers = client.buffers(BUFFERS_BYTES).expect("memory can be registered");
    emit(&json!({"event": "ready"}));
    for line in std::io::stdin().lock().lines() {
        let line = line.expect("stdin is readable");
        let command: Value = serde_json::from_str(&line).expect("commands are JSON");
        let name = command["namespace"].as_str().expect("the command names a namespace");
        let blocks = client.namespace(name).await.expect("the namespace exists").cached();
        let blocks = if command["fresh"] == true { blocks.fresh() } else { blocks };
        let keys = command["keys"].as_array().expect("the command names keys");
        let keys: Vec<Key> =
            keys.iter().map(|key| Key::new(key.as_str().expect("keys are text")).expect("a key")).collect();
        emit(&json!({"event": "reading"}));
        clock.clock_reads.store(0, Ordering::SeqCst);
        clock.stop_at.store(command["stop_at"].as_u64().expect("the command has stop_at"), Ordering::SeqCst);
        let values = get(&blocks, &buffers, command["api"].as_str().expect("the command has api"), &keys).await;
        clock.stop_at.store(0, Ordering::SeqCst);
        let clock_reads = clock.clock_reads.load(Ordering::SeqCst);
        emit(
            &json!({"event": "got", "clock_reads": clock_reads, "values": values, "damaged": client.stats().damaged_copies}),
        );
    }
}

/// Gets all keys and returns the length and CRC of each value.
async fn get(blocks: &Namespace, buffers: &Buffers, api: &str, keys: &[Key]) -> Vec<Value> {
    let digest = |bytes: &[u8]| json!({"bytes": bytes.len(), "crc": crc32c::crc32c(bytes)});
    if api == "into" {
        let mut items = Vec::new();
        for key in keys {
            let buffer = buffers.take(BUFFERS_BYTES / keys.len()).await.expect("there is room for all keys");
            items.push((key.clone(), buffer));
        }
        let results = blocks.get_into_many(items).await.into_iter().map(|(mut buffer, result)| match result {
            Ok(Some(got)) => digest(&buffer.bytes()[..got.len]),
            Ok(None) => Value::Null,
            Err(error) => json!({"error": error.to_string()}),
        });
        return results.collect();
    }
    let results = match api {
        "single" => {
            let mut results = Vec::new();
            for key in keys {
                results.push(blocks.get(key).await);
            }
            results
        }
        "batch" => blocks.get_many(keys).await,
        other => panic!("unknown read API {other:?}"),
    };
    let results = results.into_iter().map(|result| match result {
        Ok(Some(value)) => digest(&value.bytes),
        Ok(None) => Value::Null,
        Err(error) => json!({"error": error.to_string()}),
    });
    results.collect()
}

fn emit(event: &Value) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{event}").and_then(|()| out.flush()).expect("stdout is open");
}

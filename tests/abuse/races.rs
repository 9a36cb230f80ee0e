//! Two writers and a reader on one key (*Linearizable*, *No partial copies*).

use quarry_client::{Namespace, PutError, PutMode, Value};
use quarry_tests::{Seed, TestCluster, rounds::slow_rounds, seed::pattern};
use quarry_wire::version::Version;
use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

const KEY: &str = "contested";
const ROUNDS: usize = 1_000;
const QUICK_ROUNDS: usize = 300;
/// Interval of the rounds in which both writers also replace the value.
const REPLACED_EVERY: usize = 5;

/// The state of the key as the writers know it.
#[derive(Clone, Copy, PartialEq, Debug)]
enum KeyState {
    /// A write or delete is in flight.
    Changing,
    Absent,
    Present(Version),
}

/// The writers' progress. If `step` does not change during a read, the read must match `now`.
#[derive(Clone, Copy, Debug)]
struct Progress {
    round: usize,
    step: usize,
    now: KeyState,
}

#[derive(Clone, Debug)]
struct Shared(Arc<Mutex<Progress>>);

impl Shared {
    fn get(&self) -> Progress {
        *self.0.lock().unwrap()
    }
    fn advance(&self, round: usize, now: KeyState) {
        let mut progress = self.0.lock().unwrap();
        *progress = Progress { round, step: progress.step + 1, now };
    }
}

/// Builds a payload that encodes its round and writer, so that a reader can detect a torn value.
fn payload(round: usize, writer: u8, part: u8) -> Vec<u8> {
    let round = u64::try_from(round).unwrap();
    let length = 64 + usize::try_from(round.wrapping_mul(7_919) % 9_000).unwrap();
    let mut bytes = round.to_le_bytes().to_vec();
    bytes.extend([writer, part]);
    bytes.extend(pattern(round << 8 | u64::from(writer) << 4 | u64::from(part), length));
    bytes
}

/// Verifies a value and returns the round in which it was written.
fn round_of(value: &Value) -> usize {
    let head: [u8; 8] = value.bytes[..8].try_into().unwrap();
    let round = usize::try_from(u64::from_le_bytes(head)).unwrap();
    assert!(value.bytes == payload(round, value.bytes[8], value.bytes[9]), "round {round}: the value is not whole");
    round
}

/// Reads until `stop` is set and returns the versions seen.
async fn poll(blocks: Namespace, progress: Shared, stop: Arc<AtomicBool>) -> BTreeSet<Version> {
    let blocks = blocks.fresh();
    let mut seen = BTreeSet::new();
    let mut last: Option<Version> = None;
    while !stop.load(Ordering::Relaxed) {
        let before = progress.get();
        // Every committed value must be readable, so an error fails the test.
        let found = blocks.get(KEY).await.unwrap_or_else(|error| panic!("round {}: {error}", before.round));
        let after = progress.get();
        if before.step == after.step {
            match (before.now, &found) {
                (KeyState::Absent, None) | (KeyState::Changing, _) => {}
                (KeyState::Present(version), Some(value)) if value.version == version => {}
                (now, found) => panic!("round {}: {now:?}, and a fresh get found {found:?}", before.round),
            }
        }
        let Some(value) = found else { continue };
        let round = round_of(&value);
        assert!((before.round..=after.round).contains(&round), "a value of round {round} in {before:?} to {after:?}");
        assert!(last.is_none_or(|last| last <= value.version), "{last:?}, then {}: versions went back", value.version);
        last = Some(value.version);
        seen.insert(value.version);
    }
    seen
}

/// Runs both puts concurrently, spawned in random order.
async fn race(
    seed: &mut Seed,
    writers: &[Namespace; 2],
    round: usize,
    part: u8,
    mode: PutMode,
) -> [Result<Version, PutError>; 2] {
    let put = |writer: u8| {
        let blocks = writers[usize::from(writer)].clone();
        tokio::spawn(async move { blocks.put_with(KEY, payload(round, writer, part), mode).await })
    };
    if seed.below(2) == 0 {
        let (one, other) = (put(0), put(1));
        [one.await.unwrap(), other.await.unwrap()]
    } else {
        let (other, one) = (put(1), put(0));
        [one.await.unwrap(), other.await.unwrap()]
    }
}

/// The shard applies a create only if the key is absent (`meta/state/src/shard/writes/commits.rs`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn racing_creates_have_one_winner_and_reads_are_monotonic() {
    let cluster = TestCluster::start_small(2, 256 << 20).await;
    let (_one, blocks) = cluster.namespace().await;
    let other = cluster.client().await;
    let theirs = other.namespace(&blocks.info().name).await.unwrap().cached();
    let watcher = cluster.client().await;
    let seen_by = watcher.namespace(&blocks.info().name).await.unwrap().cached();
    let writers = [blocks, theirs];
    let progress = Shared(Arc::new(Mutex::new(Progress { round: 0, step: 0, now: KeyState::Absent })));
    let stop = Arc::new(AtomicBool::new(false));
    let reader = tokio::spawn(poll(seen_by.clone(), progress.clone(), Arc::clone(&stop)));
    let mut seed = Seed::draw();
    let mut acknowledged = BTreeSet::new();
    let mut wins = [0, 0];
    let mut left = None;
    let count = slow_rounds(QUICK_ROUNDS, ROUNDS);
    for round in 1..=count {
        progress.advance(round, KeyState::Changing);
        let created = race(&mut seed, &writers, round, 0, PutMode::Create).await;
        let (winner, mut version) = match &created {
            [Ok(version), Err(PutError::Exists { current })] if current == version => (0, *version),
            [Err(PutError::Exists { current }), Ok(version)] if current == version => (1, *version),
            other => panic!("round {round}: {other:?}"),
        };
        wins[winner] += 1;
        acknowledged.insert(version);
        progress.advance(round, KeyState::Present(version));
        if round % REPLACED_EVERY == 0 {
            progress.advance(round, KeyState::Changing);
            let replaced = race(&mut seed, &writers, round, 1, PutMode::Replace).await;
            let both = replaced.map(|result| result.unwrap_or_else(|error| panic!("round {round}: {error}")));
            assert!(both.iter().all(|it| *it > version) && both[0] != both[1], "round {round}: {both:?}");
            version = both[0].max(both[1]);
            acknowledged.extend(both);
            progress.advance(round, KeyState::Present(version));
        }
        // Keep the last value for the final check.
        if round == count {
            left = Some(version);
            break;
        }
        let deleter = &writers[seed.below(2)];
        progress.advance(round, KeyState::Changing);
        assert_eq!(deleter.delete(KEY).await.unwrap(), Some(version), "round {round}");
        progress.advance(round, KeyState::Absent);
        assert!(!reader.is_finished(), "the reader panicked");
    }
    stop.store(true, Ordering::Relaxed);
    let seen = reader.await.unwrap();
    let never = seen.difference(&acknowledged).collect::<Vec<_>>();
    assert!(never.is_empty(), "seen, and never acknowledged: {never:?}");
    assert!(!seen.is_empty() && wins.iter().all(|wins| *wins > 0), "no race: {wins:?}, {} seen", seen.len());
    let value = seen_by.fresh().get(KEY).await.unwrap().unwrap();
    assert_eq!((round_of(&value), Some(value.version)), (count, left));
}

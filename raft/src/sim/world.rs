//! The simulated world of one thread: its random numbers, virtual time and trace of events.
//!
//! A test enters a world with [`run`]. The simulated disks and network then draw all their randomness from it, so that
//! one seed always gives the same history.

use std::cell::RefCell;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

struct World {
    rng: u64,
    began: Option<Instant>,
    trace: Sha256,
    events: u64,
    verbose: bool,
    has_loud_leaders: bool,
}

/// Injects a deliberate bug into the groups that start from now on, to test that the simulator detects it.
///
/// A leader without a majority normally falls silent for a while. A *loud* one keeps sending, so the followers that
/// still hear it refuse their votes to a connected majority (*A majority serves*).
pub fn inject_loud_leaders() {
    WORLD.with_borrow_mut(|world| world.iter_mut().for_each(|world| world.has_loud_leaders = true));
}

/// Turns off the silence of a leader without a majority, if `inject_loud_leaders` was called in this world.
pub(crate) fn with_injected_bug(mut settings: openraft::Config) -> openraft::Config {
    if WORLD.with_borrow(|world| world.as_ref().is_some_and(|world| world.has_loud_leaders)) {
        settings.quorum_loss_probe_interval = None;
    }
    settings
}

/// The result of a simulation.
#[derive(Debug)]
pub struct Run<T> {
    /// The output of the simulated future.
    pub result: T,
    /// SHA-256 over all events.
    pub trace: [u8; 32],
    /// The number of events.
    pub events: u64,
    /// The elapsed virtual time.
    pub lasted: Duration,
}

/// Clears the thread's world, even after a panic.
struct WorldGuard;

impl Drop for WorldGuard {
    fn drop(&mut self) {
        WORLD.with_borrow_mut(Option::take);
    }
}

/// Runs `work` in a new simulated world on this thread. `verbose` prints every event to standard error.
///
/// # Panics
/// If this thread is in a world already, or `work` panics.
pub fn run<T>(seed: u64, verbose: bool, work: impl Future<Output = T>) -> Run<T> {
    let world =
        World { rng: mix(seed), began: None, trace: Sha256::new(), events: 0, verbose, has_loud_leaders: false };
    let outer = WORLD.with_borrow_mut(|place| place.replace(world));
    assert!(outer.is_none(), "one world at a time on a thread");
    let _guard = WorldGuard;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .expect("a runtime without I/O needs nothing of the system");
    let (result, lasted) = runtime.block_on(async {
        with(|world| world.began = Some(Instant::now()));
        (work.await, now())
    });
    drop(runtime);
    let world = WORLD.with_borrow_mut(Option::take).expect("the world was put there above");
    Run { result, trace: world.trace.finalize().into(), events: world.events, lasted }
}

fn with<R>(work: impl FnOnce(&mut World) -> R) -> R {
    WORLD.with_borrow_mut(|world| work(world.as_mut().expect("called inside a simulated world")))
}

/// Whether this thread is in a simulated world.
#[must_use]
pub fn is_active() -> bool {
    WORLD.with_borrow(Option::is_some)
}

/// Time since the world began.
///
/// # Panics
/// Outside a simulation, as do all functions below.
pub fn now() -> Duration {
    let began = with(|world| world.began);
    began.map_or(Duration::ZERO, |began| Instant::now() - began)
}

/// Adds an event to the trace.
pub fn note(what: std::fmt::Arguments<'_>) {
    let line = format!("{:?} {what}\n", now());
    with(|world| {
        world.events += 1;
        world.trace.update(line.as_bytes());
        if world.verbose {
            eprint!("{line}");
        }
    });
}

fn mix(state: u64) -> u64 {
    // SplitMix64.
    let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// 64 random bits.
#[must_use]
pub fn draw() -> u64 {
    with(|world| {
        world.rng = world.rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(world.rng)
    })
}

/// A random number in `0..sides`, or 0 if `sides` is 0.
#[must_use]
pub fn roll(sides: u64) -> u64 {
    draw() % sides.max(1)
}

/// Returns true with a probability of `per_mille` / 1000.
#[must_use]
pub fn chance(per_mille: u64) -> bool {
    roll(1_000) < per_mille
}

/// A random duration in the inclusive range.
#[must_use]
pub fn between(least: Duration, most: Duration) -> Duration {
    let span = u64::try_from(most.saturating_sub(least).as_micros()).unwrap_or(u64::MAX);
    least + Duration::from_micros(roll(span.saturating_add(1)))
}

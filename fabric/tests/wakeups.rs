//! A completion must be handled by either the spinning task or the poller, without waiting for a sweep.
//!
//! These tests run serially in their own process, because all endpoints of a process share one poller.

use parking_lot::Mutex;
use quarry_fabric::{
    Access, Endpoint, EndpointConfig, FabricAddress, LocalSpan, Memory, Peer, Provider, Registration, RemoteSpan, Wait,
    without_our_descriptors,
};
use std::{
    future::poll_fn,
    io::{BufRead, BufReader},
    net::{IpAddr, Ipv4Addr},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
    time::Duration,
};
use tokio::time::Instant;

static SERIAL: Mutex<()> = Mutex::new(());
const ROUNDS: u64 = 2000;
const MIB: usize = 1 << 20;

/// A peer process, its memory, and a local endpoint connected to it.
struct Fixture {
    peer: Child,
    remote: RemoteSpan,
    client: Endpoint,
    target: Peer,
    local: Arc<Registration>,
}

impl Fixture {
    /// Allocates `bytes` bytes on each side.
    fn new(bytes: usize, spin: Duration) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fabric-peer"));
        command.arg(bytes.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut peer = without_our_descriptors(&mut command).spawn().expect("a peer");
        let mut ready = String::new();
        BufReader::new(peer.stdout.take().expect("set-up")).read_line(&mut ready).expect("set-up");
        let words: Vec<&str> = ready.split_whitespace().collect();
        let ["ready", address, base, read_key, _] = words.as_slice() else { panic!("{ready}") };
        let remote = RemoteSpan {
            address: base.parse().expect("set-up"),
            key: read_key.parse().expect("set-up"),
            len: bytes as u64,
        };
        let provider = Provider::detect().expect("set-up");
        let bind = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let client = Endpoint::open(EndpointConfig { provider, bind, port: None, spin }).expect("set-up");
        let target = client
            .connect(&FabricAddress::from_bytes(&hex::decode(address).expect("set-up")).expect("set-up"))
            .expect("set-up");
        let memory = Memory::allocate(bytes).expect("set-up");
        let local = Arc::new(client.register(&memory, 0..bytes, Access::Local, None).expect("set-up"));
        Self { peer, remote, client, target, local }
    }

    fn end(mut self) {
        drop(self.peer.stdin.take());
        self.peer.wait().expect("set-up");
    }
}

#[test]
fn the_poller_stays_idle_while_a_task_spins() {
    let _guard = SERIAL.lock();
    // Longer than any read takes, also on a busy machine.
    let fixture = Fixture::new(4096, Duration::from_secs(30));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let polls = |spins| {
        runtime.block_on(async {
            let deadline = Instant::now() + Duration::from_secs(60);
            let wait = if spins { Wait::spinning_until(deadline) } else { Wait::until(deadline) };
            let span = LocalSpan::new(&fixture.local, 0..4096).unwrap();
            fixture.client.read(&fixture.target, span.clone(), fixture.remote, wait).await.unwrap();
            let before = fixture.client.times_polled();
            for _ in 0..ROUNDS {
                fixture.client.read(&fixture.target, span.clone(), fixture.remote, wait).await.unwrap();
            }
            fixture.client.times_polled() - before
        })
    };
    // The poller sweeps all endpoints ten times per second regardless.
    let spinning = polls(true);
    assert!(spinning < ROUNDS / 4, "{spinning} polls for {ROUNDS} spinning operations");
    // The lower bound is weak because on a busy machine most reads complete before the task sleeps.
    let sleeping = polls(false);
    assert!(sleeping < ROUNDS * 8, "{sleeping} polls for {ROUNDS} operations: the poller does not sleep");
    assert!(fixture.client.times_polled() > 0, "polls are not counted");
    fixture.end();
}

/// libfabric 1.17 leaves an endpoint's descriptor readable after its first operation.
#[test]
fn the_poller_sleeps_after_an_operation_of_an_endpoint_that_never_spins() {
    let _guard = SERIAL.lock();
    let fixture = Fixture::new(4096, Duration::ZERO);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let span = LocalSpan::new(&fixture.local, 0..4096).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        fixture.client.read(&fixture.target, span, fixture.remote, deadline).await.unwrap();
        let (before, began) = (fixture.client.times_polled(), Instant::now());
        tokio::time::sleep(Duration::from_millis(300)).await;
        let polls = fixture.client.times_polled() - before;
        // Ten sweeps a second remain.
        assert!(u128::from(polls) < 10 + began.elapsed().as_millis() / 50, "{polls} polls of an idle endpoint");
    });
    fixture.end();
}

/// Stalls the waking thread once, so that the sender gets far ahead.
struct StallingWaker {
    waker: Waker,
    held: AtomicBool,
}

impl Wake for StallingWaker {
    fn wake(self: Arc<Self>) {
        if !self.held.swap(true, Ordering::Relaxed) {
            std::thread::park_timeout(Duration::from_millis(200));
        }
        self.waker.wake_by_ref();
    }
}

/// With a full socket buffer, no new data triggers a wake-up, although much is left to read.
#[test]
fn large_reads_of_a_slow_reader_do_not_wait_for_a_sweep() {
    const TOGETHER: usize = 32;
    const TIMES: u64 = 4;
    let _guard = SERIAL.lock();
    let fixture = Fixture::new(TOGETHER * MIB, EndpointConfig::SPIN);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let deadline = Instant::now() + Duration::from_secs(60);
        for _ in 0..TIMES {
            let reads = (0..TOGETHER).map(|at| {
                let span = LocalSpan::new(&fixture.local, at * MIB..(at + 1) * MIB).expect("within");
                let remote = RemoteSpan {
                    address: fixture.remote.address + (at * MIB) as u64,
                    len: MIB as u64,
                    ..fixture.remote
                };
                fixture.client.read(&fixture.target, span, remote, Wait::until(deadline))
            });
            let mut all = std::pin::pin!(futures::future::join_all(reads));
            let mut stalling = None;
            let outcomes = poll_fn(|context| {
                let stalling = stalling.get_or_insert_with(|| {
                    Waker::from(Arc::new(StallingWaker {
                        waker: context.waker().clone(),
                        held: AtomicBool::new(false),
                    }))
                });
                all.as_mut().poll(&mut Context::from_waker(stalling))
            });
            for outcome in outcomes.await {
                outcome.expect("read");
            }
        }
    });
    let (late, all) = (fixture.client.found_by_sweep(), TIMES * TOGETHER as u64);
    assert!(late < all / 4, "{late} of {all} operations were found only by a sweep");
    fixture.end();
}

//! Test helpers: endpoints with memory, and peer processes.

use quarry_fabric::{
    Access, Endpoint, EndpointConfig, FabricAddress, FakeNetwork, LocalSpan, Memory, Provider, Registration,
    RemoteSpan, without_our_descriptors,
};
use std::{
    cell::RefCell,
    io::{BufRead, BufReader, Write},
    net::{IpAddr, Ipv4Addr},
    ops::Range,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::Duration,
};
use tokio::time::Instant;

pub(crate) const KIB: usize = 1 << 10;
pub(crate) const MIB: usize = 1 << 20;
/// Generous enough for any step on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn test_deadline() -> Instant {
    Instant::now() + TIMEOUT
}

thread_local! {
    /// Set while a test runs on the fake network.
    static NETWORK: RefCell<Option<FakeNetwork>> = const { RefCell::new(None) };
}

/// The fake provider inside [`with_fake_network`], otherwise the real one.
fn provider() -> Provider {
    NETWORK.with_borrow(|network| network.as_ref().map(Provider::fake)).unwrap_or_else(|| Provider::detect().unwrap())
}

/// Runs `test` with a fake network for all endpoints opened on this thread.
pub(crate) fn with_fake_network<R>(test: impl FnOnce(&FakeNetwork) -> R) -> R {
    struct RestoreNetwork(Option<FakeNetwork>);
    impl Drop for RestoreNetwork {
        fn drop(&mut self) {
            NETWORK.set(self.0.take());
        }
    }
    let network = FakeNetwork::new(1).unwrap();
    let _restore = RestoreNetwork(NETWORK.replace(Some(network.clone())));
    test(&network)
}

pub(crate) fn config() -> EndpointConfig {
    let bind = IpAddr::V4(Ipv4Addr::LOCALHOST);
    EndpointConfig { provider: provider(), bind, port: None, spin: Duration::ZERO }
}

pub(crate) fn open() -> Endpoint {
    Endpoint::open(config()).unwrap()
}

/// An endpoint that exposes memory with a read key and a write key.
pub(crate) struct Target {
    pub(crate) endpoint: Endpoint,
    pub(crate) memory: Arc<Memory>,
    pub(crate) readable: Registration,
    pub(crate) writable: Registration,
}

impl Target {
    pub(crate) fn new(bytes: usize) -> Self {
        let endpoint = open();
        let memory = Memory::allocate(bytes).unwrap();
        let readable = endpoint.register(&memory, 0..bytes, Access::RemoteRead, Some(fresh_key())).unwrap();
        let writable = endpoint.register(&memory, 0..bytes, Access::RemoteWrite, Some(fresh_key())).unwrap();
        Self { endpoint, memory, readable, writable }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        self.memory.copy_to_vec(0, self.memory.len()).unwrap()
    }
}

/// Local memory of an endpoint.
pub(crate) struct Buffer {
    pub(crate) memory: Arc<Memory>,
    pub(crate) registration: Arc<Registration>,
}

impl Buffer {
    pub(crate) fn new(endpoint: &Endpoint, bytes: usize) -> Self {
        let memory = Memory::allocate(bytes).unwrap();
        let registration = Arc::new(endpoint.register(&memory, 0..bytes, Access::Local, None).unwrap());
        Self { memory, registration }
    }

    pub(crate) fn filled(endpoint: &Endpoint, bytes: usize, byte: u8) -> Self {
        let buffer = Self::new(endpoint, bytes);
        buffer.memory.copy_in(0, &vec![byte; bytes]).unwrap();
        buffer
    }

    pub(crate) fn span(&self, range: Range<usize>) -> LocalSpan {
        LocalSpan::new(&self.registration, range).unwrap()
    }

    pub(crate) fn whole(&self) -> LocalSpan {
        self.span(0..self.memory.len())
    }
}

/// Returns a pseudo-random key that is unique in this process.
pub(crate) fn fresh_key() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let mut mixed = NEXT.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed ^ (mixed >> 31)
}

/// Pseudo-random bytes that depend on the offset and `seed`.
pub(crate) fn pattern(seed: usize, length: usize) -> Vec<u8> {
    (0..length).map(|i| ((i + seed).wrapping_mul(0x9e37_79b9) >> 13).to_le_bytes()[0]).collect()
}

/// Polls until `condition` returns a value.
pub(crate) fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = test_deadline();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::yield_now();
    }
}

/// Polls until `condition` holds, without blocking the runtime.
pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = test_deadline();
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// A `fabric-peer` process; killed when dropped.
pub(crate) struct PeerProcess {
    child: Child,
    input: ChildStdin,
    lines: mpsc::Receiver<String>,
    pub(crate) address: FabricAddress,
    base: u64,
    read_key: u64,
    write_key: u64,
}

impl PeerProcess {
    pub(crate) fn start(bytes: usize, port: Option<u16>) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fabric-peer"));
        command.arg(bytes.to_string()).args(port.map(|port| port.to_string()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = without_our_descriptors(&mut command).spawn().unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let ready = lines.recv_timeout(TIMEOUT).expect("the peer says that it is ready");
        let words: Vec<&str> = ready.split(' ').collect();
        let ["ready", address, base, read_key, write_key] = words.as_slice() else { panic!("{ready}") };
        let number = |word: &str| word.parse::<u64>().unwrap();
        Self {
            child,
            input,
            lines,
            address: FabricAddress::from_bytes(&hex::decode(address).unwrap()).unwrap(),
            base: number(base),
            read_key: number(read_key),
            write_key: number(write_key),
        }
    }

    pub(crate) fn readable(&self, range: Range<usize>) -> RemoteSpan {
        RemoteSpan { address: self.base + range.start as u64, key: self.read_key, len: range.len() as u64 }
    }

    pub(crate) fn writable(&self, range: Range<usize>) -> RemoteSpan {
        RemoteSpan { key: self.write_key, ..self.readable(range) }
    }

    pub(crate) fn write_line(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
    }

    pub(crate) fn read_line(&mut self) -> String {
        self.lines.recv_timeout(TIMEOUT).expect("the peer answers")
    }

    pub(crate) fn request(&mut self, line: &str) -> String {
        self.write_line(line);
        self.read_line()
    }

    /// Starts filling `remote` at `target` with `byte`. The next `read_line` returns the result.
    pub(crate) fn begin_write(&mut self, target: &FabricAddress, remote: RemoteSpan, byte: u8) {
        let RemoteSpan { address, key, len } = remote;
        let target = hex::encode(target.as_bytes());
        let answer = self.request(&format!("write {target} {address} {key} {len} {byte} {}", TIMEOUT.as_secs()));
        assert_eq!(answer, "begun");
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub(crate) fn stop(&self) {
        self.signal(rustix::process::Signal::STOP);
        let stat = format!("/proc/{}/stat", self.child.id());
        wait_for("the peer stops", || {
            let stat = std::fs::read_to_string(&stat).unwrap();
            let state = stat.rsplit(')').next().unwrap().trim_start().chars().next();
            (state == Some('T')).then_some(())
        });
    }

    pub(crate) fn resume(&self) {
        self.signal(rustix::process::Signal::CONT);
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    fn signal(&self, signal: rustix::process::Signal) {
        let id = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(id, signal).unwrap();
    }
}

impl Drop for PeerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

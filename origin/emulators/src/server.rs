//! The process and the port of a server.

use crate::{AWS_KEY_ID, AWS_SECRET};
use std::{
    env,
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
    process::{self, Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tools/dev/emulators");
/// What Azurite, moto, MinIO and SeaweedFS log when they listen.
const READY: [&str; 4] = ["successfully listens on", "Running on", "API: http", "Start Seaweed S3 API Server"];
const POLL: Duration = Duration::from_millis(25);
/// Ten minutes, because the first start may install the server.
const POLLS_MAX: u32 = 24_000;

/// A running server, killed when dropped.
#[derive(Debug)]
pub(crate) struct Server {
    stop: mpsc::Sender<()>,
    keeper: Option<JoinHandle<()>>,
}

impl Server {
    pub(crate) fn start(arguments: Vec<String>, address: SocketAddr, log: &Path) -> Self {
        let output = File::create(log).expect("the server's log");
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", SCRIPT]).args(arguments).stdin(Stdio::null());
        command.env("STORE_KEY_ID", AWS_KEY_ID).env("STORE_SECRET", AWS_SECRET);
        command.stderr(output.try_clone().expect("a file descriptor")).stdout(output);
        let (stop, stopped) = mpsc::channel();
        let (alive, ended) = mpsc::channel::<()>();
        // The kernel kills the server when the thread that started it ends, so that thread must not be the caller's.
        let keeper = thread::spawn(move || {
            let _alive = alive;
            let mut child = command.spawn().expect("setpriv, from util-linux, starts");
            while stopped.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) && matches!(child.try_wait(), Ok(None)) {
            }
            child.kill().and_then(|()| child.wait()).expect("the server ends");
        });
        let server = Self { stop, keeper: Some(keeper) };
        for _ in 0..POLLS_MAX {
            // A connection proves nothing: another thread's new child may still hold the probe of `Port::reserve`.
            let text = fs::read_to_string(log).unwrap_or_default();
            if READY.iter().any(|line| text.contains(line)) {
                return server;
            }
            if ended.recv_timeout(POLL) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        panic!("the server did not listen at {address}:\n{}", fs::read_to_string(log).unwrap_or_default());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.keeper.take().map(JoinHandle::join);
    }
}

/// A port below the ephemeral range. Its lock file is the one that local clusters use, so it stays free for a restart.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    _lock: File,
}

impl Port {
    pub(crate) fn reserve() -> Self {
        let locks = env::temp_dir().join(format!("quarry-ports-{}", rustix::process::getuid().as_raw()));
        fs::create_dir_all(&locks).expect("the folder of port locks");
        let take = |number: u16| {
            let lock = File::create(locks.join(number.to_string())).ok()?;
            lock.try_lock().ok()?;
            let address = TcpListener::bind((Ipv4Addr::LOCALHOST, number)).ok()?.local_addr().ok()?;
            Some(Self { address, _lock: lock })
        };
        (15_000..20_000).skip(process::id() as usize % 4_000).find_map(take).expect("a free port")
    }
}

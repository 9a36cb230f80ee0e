//! A local Redis server for comparison, if installed: one loopback connection per caller, one write per call.
//!
//! The client implements only MSET and MGET, and checks every reply against the expected bytes.

use crate::bench::{
    baselines::child::{ServerProcess, free_ports},
    error::BenchError,
    measure::{Round, Workload, in_threads},
    values::ValueSource,
};
use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};
use tokio::time::Instant;

/// Timeout for startup and for each call.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The `maxmemory` setting.
const MEMORY: &str = "1gb";
/// The reference of a row that lacks its comparison.
pub(crate) const NOT_INSTALLED: &str = "redis-server is not installed";

/// What the server writes to disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Persistence {
    Off,
    /// An append-only file that is synced before each reply. Rewrites are off, which favours Redis.
    SyncAlways,
}

impl Persistence {
    const fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Off => &["--appendonly", "no"],
            Self::SyncAlways => {
                &["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]
            }
        }
    }
}

/// A running redis-server, killed on drop.
#[derive(Debug)]
pub(crate) struct Redis {
    server: ServerProcess,
    address: SocketAddr,
    version: String,
}

impl Redis {
    /// Starts the server. Returns `None` if it is not installed.
    pub(crate) async fn start(dir: &Path, persistence: Persistence) -> Result<Option<Self>, BenchError> {
        let version = match Command::new("redis-server").arg("--version").output() {
            Ok(output) => version(&String::from_utf8_lossy(&output.stdout)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(BenchError::io("redis-server")(error)),
        };
        let ports = free_ports(1).map_err(BenchError::io("a port for redis-server"))?;
        let address = ports[0];
        let port = ports[0].port().to_string();
        let dir = dir.to_string_lossy();
        let arguments = ["--bind", "127.0.0.1", "--port", &*port, "--save", "", "--maxmemory", MEMORY, "--dir", &*dir];
        let arguments = arguments.iter().chain(persistence.arguments()).copied();
        let server = ServerProcess::start("redis-server", arguments, Stdio::null());
        let server = server.map_err(BenchError::io("setpriv redis-server"))?;
        let mut redis = Self { server, address, version };
        let until = Instant::now() + TIMEOUT;
        while redis.connect().is_err() {
            let exit_status = redis.server.exit_status().map_err(BenchError::io("redis-server"))?;
            if exit_status.is_some() || Instant::now() >= until {
                let found =
                    exit_status.map_or_else(|| "no answer".to_owned(), |status| format!("an exited server ({status})"));
                return Err(BenchError::Redis { expected: "an answer to PING".to_owned(), found });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Some(redis))
    }

    pub(crate) fn version(&self) -> &str {
        &self.version
    }

    fn connect(&self) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all(b"*1\r\n$4\r\nPING\r\n")?;
        let mut pong = [0; 7];
        stream.read_exact(&mut pong)?;
        if &pong == b"+PONG\r\n" { Ok(stream) } else { Err(io::Error::other("unexpected reply to PING")) }
    }

    /// A workload of MSETs of `batch` keys that cycles through `batches` sets of keys. A pipeline of SETs is slower.
    pub(crate) fn set(&self, source: &ValueSource, batch: usize, batches: usize) -> Result<Calls, BenchError> {
        let requests = (0..batches).map(|number| {
            let pairs: Vec<_> = (number * batch..(number + 1) * batch).map(|at| (key(at), source.value(at))).collect();
            let mut words: Vec<&[u8]> = vec![b"MSET"];
            words.extend(pairs.iter().flat_map(|(key, value)| [key.as_bytes(), &value[..]]));
            let mut request = Vec::new();
            command(&mut request, &words);
            (request, b"+OK\r\n".to_vec())
        });
        self.calls("MSET", requests.collect(), batch)
    }

    /// A workload of `writers` connections that set one key per call, at most about `values_max` per round.
    pub(crate) fn concurrent_sets(
        &self,
        source: &ValueSource,
        writers: usize,
        values_max: usize,
    ) -> Result<ConcurrentSets, BenchError> {
        let connections = (0..writers).map(|_| self.set(source, 1, 1)).collect::<Result<_, _>>()?;
        Ok(ConcurrentSets { connections, value_bytes: source.size(), calls_max: values_max.div_ceil(writers) })
    }

    /// A workload of MGETs of `batch` keys written by [`set`](Self::set).
    pub(crate) fn get(&self, source: &ValueSource, batch: usize, batches: usize) -> Result<Calls, BenchError> {
        let requests = (0..batches).map(|number| {
            let keys: Vec<String> = (number * batch..(number + 1) * batch).map(key).collect();
            let mut words: Vec<&[u8]> = vec![b"MGET"];
            words.extend(keys.iter().map(String::as_bytes));
            let mut request = Vec::new();
            command(&mut request, &words);
            let mut reply = format!("*{batch}\r\n").into_bytes();
            for at in number * batch..(number + 1) * batch {
                bulk(&mut reply, &source.value(at));
            }
            (request, reply)
        });
        self.calls("MGET", requests.collect(), batch)
    }

    fn calls(&self, name: &'static str, requests: Vec<(Vec<u8>, Vec<u8>)>, batch: usize) -> Result<Calls, BenchError> {
        let stream = self.connect().map_err(BenchError::io("connecting to redis-server"))?;
        Ok(Calls { name, stream, reply: Vec::new(), requests, next: 0, batch })
    }
}

/// Pre-encoded requests and their expected replies, with a dedicated connection.
#[derive(Debug)]
pub(crate) struct Calls {
    name: &'static str,
    stream: TcpStream,
    reply: Vec<u8>,
    requests: Vec<(Vec<u8>, Vec<u8>)>,
    next: usize,
    batch: usize,
}

impl Calls {
    /// Sends every request once, to populate the server.
    pub(crate) fn once_each(mut self) -> Result<(), BenchError> {
        for _ in 0..self.requests.len() {
            self.call()?;
        }
        Ok(())
    }

    /// Makes calls until `time` has passed or `calls_max` are done.
    fn repeat(&mut self, time: Duration, calls_max: usize) -> Result<Round, BenchError> {
        let mut round = Round::default();
        let until = Instant::now() + time;
        loop {
            let took = self.call()?;
            round.add(self.batch as f64, took);
            if Instant::now() >= until || round.latencies.len() >= calls_max {
                return Ok(round);
            }
        }
    }

    fn call(&mut self) -> Result<Duration, BenchError> {
        let (request, expected) = &self.requests[self.next];
        self.next = (self.next + 1) % self.requests.len();
        self.reply.resize(expected.len(), 0);
        let started = Instant::now();
        let result = self.stream.write_all(request).and_then(|()| self.stream.read_exact(&mut self.reply));
        let took = started.elapsed();
        result.map_err(BenchError::io("redis-server"))?;
        if self.reply == *expected {
            return Ok(took);
        }
        let start = self.reply.get(..64).unwrap_or(&self.reply);
        let found = String::from_utf8_lossy(start).into_owned();
        Err(BenchError::Redis { expected: format!("the correct reply to {}", self.name), found })
    }
}

impl Workload for Calls {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        tokio::task::block_in_place(|| self.repeat(time, usize::MAX))
    }
}

/// Concurrent SETs, measured in bytes.
#[derive(Debug)]
pub(crate) struct ConcurrentSets {
    connections: Vec<Calls>,
    value_bytes: usize,
    /// Maximum calls per connection and round.
    calls_max: usize,
}

impl Workload for ConcurrentSets {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let round = in_threads(&mut self.connections, |calls| calls.repeat(time, self.calls_max))?;
        Ok(Round { amount: round.amount * self.value_bytes as f64, ..round })
    }
}

fn key(at: usize) -> String {
    format!("bench/{at:07}")
}

/// Adds a command to a request.
fn command(request: &mut Vec<u8>, words: &[&[u8]]) {
    request.extend(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        bulk(request, word);
    }
}

/// Adds a string with its length, which Redis's protocol calls a bulk string.
fn bulk(into: &mut Vec<u8>, bytes: &[u8]) {
    into.extend(format!("${}\r\n", bytes.len()).as_bytes());
    into.extend(bytes);
    into.extend(b"\r\n");
}

/// The number in `Redis server v=7.0.15 sha=..`.
fn version(output: &str) -> String {
    let word = output.split_whitespace().find_map(|word| word.strip_prefix("v="));
    word.unwrap_or("of unknown version").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_arrays_of_counted_strings() {
        let mut request = Vec::new();
        command(&mut request, &[b"SET", b"k", b"\r\n\0"]);
        assert_eq!(request, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$3\r\n\r\n\0\r\n");
    }

    #[test]
    fn the_version_is_parsed_from_the_banner() {
        assert_eq!(version("Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.2.1 bits=64"), "7.0.15");
        assert_eq!(version("something else"), "of unknown version");
    }
}

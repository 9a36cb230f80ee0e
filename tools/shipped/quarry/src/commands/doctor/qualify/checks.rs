//! The checks of `quarry qualify`, which test the fabric against scratch memory on another host, the *target*.
//!
//! Quarry relies on four guarantees: a completed write is visible, a read key cannot write, a released key no longer
//! works, and no write lands after its endpoint was closed. Each check also makes a transfer that must succeed, so that
//! a dead connection cannot pass. A *block* here is 1 MiB of that memory.

use super::{
    QualifyArgs,
    link::{Host, Keys, Link, MEMORY_BYTES, Request, printable},
};
use crate::commands::doctor::finding::Finding;
use futures::future::{join_all, try_join_all};
use quarry_fabric::{
    ClientEndpoint, EndpointConfig, FabricAddress, FabricError, LocalBuffer, Memory, Provider, RemoteSpan,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const BLOCK_BYTES: usize = 1 << 20;
/// The operations in flight, each on a block of its own.
const BLOCKS: usize = MEMORY_BYTES / BLOCK_BYTES;
const FENCES: u32 = 3;
/// How long a check waits before it concludes that a forbidden write has not landed.
const SETTLE: Duration = Duration::from_millis(300);
const UNSAFE: &str = "do not run Quarry on this fabric, and send this report to Quarry's maintainers";

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Write,
    Read,
}

/// A connection to the target's current endpoint.
struct Session {
    endpoint: ClientEndpoint,
    address: FabricAddress,
    keys: Keys,
    memory: Arc<Memory>,
    limit: Duration,
}

struct Checks<'a> {
    link: Link,
    config: EndpointConfig,
    args: &'a QualifyArgs,
    /// The source of all writes. All blocks differ.
    pattern: Vec<u8>,
}

/// Adds a finding per check. The error says why the remaining ones could not run.
pub(super) async fn run(
    link: Link,
    config: EndpointConfig,
    args: &QualifyArgs,
    findings: &mut Vec<Finding>,
) -> Result<(), String> {
    let period: Vec<u8> = (1..=251).collect();
    let pattern = period.repeat(MEMORY_BYTES.div_ceil(period.len()))[..MEMORY_BYTES].to_vec();
    let mut checks = Checks { link, config, args, pattern };
    let Host { provider, findings: theirs } = checks.link.call(Request::Describe).await?;
    findings.extend(theirs.into_iter().map(|(state, found, remedy)| Finding {
        check: "other host",
        state,
        found: printable(&found),
        remedy: remedy.as_deref().map(printable),
    }));
    if Provider::is_card_name(&provider) != checks.config.provider.is_card() {
        return Err(format!("the other host uses {}: give both the same --provider", printable(&provider)));
    }
    checks.transfers(findings).await?;
    findings.push(checks.read_key().await?);
    findings.push(checks.old_key().await?);
    findings.push(checks.fence().await?);
    checks.link.call(Request::End).await
}

fn verdict(check: &'static str, holds: bool, passed: &str, failed: &str) -> Finding {
    if holds { Finding::ok(check, passed) } else { Finding::fail(check, failed, UNSAFE) }
}

impl Checks<'_> {
    async fn open(&mut self) -> Result<Session, String> {
        let keys: Keys = self.link.call(Request::Open).await?;
        let session = (|| {
            let memory = Memory::allocate(MEMORY_BYTES)?;
            let endpoint = ClientEndpoint::new(self.config.clone());
            memory.copy_in(0, &self.pattern)?;
            endpoint.keep_registered(&memory);
            Ok(Session {
                endpoint,
                address: FabricAddress::from_bytes(&keys.address)?,
                keys,
                memory,
                limit: self.args.timeout,
            })
        })();
        session.map_err(|error: FabricError| error.to_string())
    }

    async fn target_has(&mut self, bytes: &[u8]) -> Result<bool, String> {
        Ok(self.link.call::<u32>(Request::Sum).await? == crc32c::crc32c(bytes))
    }

    async fn is_target_clear(&mut self) -> Result<bool, String> {
        sleep(SETTLE).await;
        self.target_has(&vec![0; MEMORY_BYTES]).await
    }

    async fn transfers(&mut self, findings: &mut Vec<Finding>) -> Result<(), String> {
        let session = self.open().await?;
        session.repeat(Direction::Write, Duration::ZERO).await?;
        let is_visible = self.target_has(&self.pattern.clone()).await?;
        findings.push(verdict(
            "visibility",
            is_visible,
            "completed writes are in the other host's memory",
            "completed writes are missing from the other host's memory",
        ));
        let write = session.repeat(Direction::Write, self.args.duration).await?;
        session.memory.copy_in(0, &vec![0; MEMORY_BYTES]).map_err(|error| error.to_string())?;
        let read = session.repeat(Direction::Read, self.args.duration).await?;
        let is_same = session.memory.copy_to_vec(0, MEMORY_BYTES).is_ok_and(|read| read == self.pattern);
        let rates = format!(
            "write {write:.2} GB/s, read {read:.2} GB/s, on one connection with {BLOCKS} operations of 1 MiB in flight"
        );
        findings.push(verdict("rates", is_same, &rates, "the bytes that were read are not those that were written"));
        Ok(())
    }

    async fn read_key(&mut self) -> Result<Finding, String> {
        let session = self.open().await?;
        session.transfer(Direction::Read, session.keys.read, 0).await?;
        let is_refused = session.transfer(Direction::Write, session.keys.read, 1).await.is_err();
        Ok(verdict(
            "read key",
            is_refused && self.is_target_clear().await?,
            "it reads, and cannot write",
            "it can write",
        ))
    }

    async fn old_key(&mut self) -> Result<Finding, String> {
        let mut holds = true;
        // A refusal ends the connection, so each key gets one of its own.
        for direction in [Direction::Read, Direction::Write] {
            let session = self.open().await?;
            let new: Keys = self.link.call(Request::Rotate).await?;
            session.transfer(Direction::Read, new.read, 0).await?;
            let is_refused = session.transfer(direction, session.key(direction), 1).await.is_err();
            holds &= is_refused && self.is_target_clear().await?;
        }
        Ok(verdict("old key", holds, "a released key neither reads nor writes", "a released key still works"))
    }

    async fn fence(&mut self) -> Result<Finding, String> {
        let mut holds = true;
        for _ in 0..FENCES {
            let session = self.open().await?;
            session.repeat(Direction::Write, Duration::ZERO).await?;
            let writes = join_all((0..BLOCKS).map(async |block| {
                while session.transfer(Direction::Write, session.keys.write, block).await.is_ok() {}
            }));
            let watch = async {
                sleep(SETTLE / 3).await;
                self.link.call::<()>(Request::Fence).await?;
                self.is_target_clear().await
            };
            let keep_writing = async {
                writes.await;
                std::future::pending().await
            };
            holds &= tokio::select! { is_clear = watch => is_clear?, never = keep_writing => never };
            session.endpoint.close();
        }
        let passed = format!("no byte landed after an endpoint was closed under writes, {FENCES} times");
        Ok(verdict("fence", holds, &passed, "a write landed after its endpoint was closed"))
    }
}

impl Session {
    fn key(&self, direction: Direction) -> u64 {
        if direction == Direction::Write { self.keys.write } else { self.keys.read }
    }

    async fn transfer(&self, direction: Direction, key: u64, block: usize) -> Result<(), String> {
        let start = block * BLOCK_BYTES;
        let local = LocalBuffer::new(&self.memory, start..start + BLOCK_BYTES);
        let remote = RemoteSpan { address: self.keys.base.wrapping_add(start as u64), key, len: BLOCK_BYTES as u64 };
        let deadline = Instant::now() + self.limit;
        let outcome = match direction {
            Direction::Write => self.endpoint.write(&self.address, local, remote, deadline).await,
            Direction::Read => self.endpoint.read(&self.address, local, remote, deadline).await,
        };
        outcome.map_err(|error| format!("a transfer with {} failed: {error}", self.address))
    }

    /// Moves every block at least once, and for `duration`. Returns the rate in GB/s.
    async fn repeat(&self, direction: Direction, duration: Duration) -> Result<f64, String> {
        let began = Instant::now();
        let repeat = async |block| {
            let mut count = 0_u32;
            while count == 0 || began.elapsed() < duration {
                self.transfer(direction, self.key(direction), block).await?;
                count += 1;
            }
            Ok::<_, String>(f64::from(count))
        };
        let blocks: f64 = try_join_all((0..BLOCKS).map(repeat)).await?.into_iter().sum();
        Ok(blocks * BLOCK_BYTES as f64 / began.elapsed().as_secs_f64() / 1e9)
    }
}

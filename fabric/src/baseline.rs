//! A minimal libfabric client: the baseline for benchmarks.
//!
//! One thread keeps up to `depth` operations in flight and spins on the completion queue. It uses only the raw handles,
//! without a runtime or [`Endpoint`](crate::Endpoint). Writes use `FI_DELIVERY_COMPLETE`, as Quarry's do, because
//! Quarry could not rely on weaker completions.
//!
//! Do not use it in production: it has no per-operation deadlines and occupies a whole core.

use crate::{
    Access, FabricAddress, FabricError, Memory, OperationError, Provider, RemoteSpan,
    backend::raw::{self, BindAddress, Completion, Direction, Domain, Piece, PostRequest, RawEndpoint, WaitObject},
};
use libfabric_sys::fi_context2;
use std::{cell::UnsafeCell, net::IpAddr, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The direction of a transfer, from the client's side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferDirection {
    /// `fi_writemsg` with `FI_DELIVERY_COMPLETE`.
    Write,
    /// `fi_readmsg`.
    Read,
}

/// The workload of one run.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Whether to read or write.
    pub direction: TransferDirection,
    /// Bytes of one operation.
    pub bytes: usize,
    /// Operations in flight.
    pub depth: usize,
    /// How long to keep posting operations.
    pub time: Duration,
}

/// The measurements of one run.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    /// Each operation's time from post to completion, sorted.
    pub latencies: Vec<Duration>,
    /// From the first post to the last completion; connecting is not counted.
    pub elapsed: Duration,
    /// Total bytes transferred.
    pub bytes: u64,
}

impl Run {
    /// GiB per second.
    #[must_use]
    pub fn gib_per_second(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "the rate is only displayed")]
        let bytes = self.bytes as f64;
        bytes / self.elapsed.as_secs_f64() / f64::from(1u32 << 30)
    }

    /// The latency at quantile `share`, such as 0.5 for the median. Zero if there were no operations.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Duration {
        #[expect(
            clippy::cast_precision_loss,
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an index into a list that fits into memory"
        )]
        let at = (self.latencies.len() as f64 * share.clamp(0.0, 1.0)) as usize;
        self.latencies.get(at.min(self.latencies.len().saturating_sub(1))).copied().unwrap_or_default()
    }
}

/// Maximum operations in flight. Smaller than the transmit queue of every known provider.
const DEPTH_MAX: usize = 64;
/// A run fails after this long without a completion.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A single-threaded client of one target.
pub struct RawClient {
    // Must close before the resources that its operations use.
    raw_endpoint: Option<RawEndpoint>,
    region: Option<raw::Region>,
    memory: Arc<Memory>,
    domain: Arc<Domain>,
    peer: u64,
    /// One per operation in flight. Leaked if the endpoint cannot be closed.
    contexts: Vec<Context>,
}

/// An operation's context, owned by libfabric while the operation is in flight.
#[derive(Default)]
struct Context(UnsafeCell<fi_context2>);

/// One operation in flight.
struct Flight {
    posted: Instant,
}

impl RawClient {
    /// Opens an endpoint at `bind`, registers `bytes` bytes of local memory, and adds `target` as its peer.
    ///
    /// # Errors
    /// As [`Endpoint::open`](crate::Endpoint::open) and [`Endpoint::connect`](crate::Endpoint::connect).
    pub fn open(provider: &Provider, bind: IpAddr, target: &FabricAddress, bytes: usize) -> Result<Self, FabricError> {
        let source = BindAddress { ip: bind, port: None };
        let domain = Arc::new(Domain::open(raw::discover(provider.name(), Some(&source))?)?);
        let memory = Memory::allocate_populated(bytes)?;
        let region = domain.register(memory.start(), bytes, Access::Local.flags(), 1)?;
        let raw_endpoint = RawEndpoint::open(Arc::clone(&domain), &source, WaitObject::None)?;
        raw_endpoint.address()?.check_kind_of(target)?;
        let peer = raw_endpoint.insert(target)?;
        let contexts = std::iter::repeat_with(Context::default).take(DEPTH_MAX).collect();
        Ok(Self { raw_endpoint: Some(raw_endpoint), region: Some(region), memory, domain, peer, contexts })
    }

    /// The local memory. Operation `i` uses offset `i * load.bytes`, wrapping when this memory or the remote span ends.
    #[must_use]
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Runs `load`, cycling through the local memory and `remote`.
    ///
    /// # Errors
    /// [`OperationError::Invalid`] if the operations do not fit the memory or `remote`, [`OperationError::NotStarted`]
    /// if the target accepts no connection for ten seconds, [`OperationError::Failed`] or [`OperationError::Deadline`].
    /// Every error except `Invalid` closes the client.
    pub fn run(&mut self, remote: RemoteSpan, load: Load) -> Result<Run, OperationError> {
        let outcome = self.drive(remote, load);
        if matches!(&outcome, Err(error) if !matches!(error, OperationError::Invalid(_))) {
            self.close();
        }
        outcome
    }

    fn drive(&self, remote: RemoteSpan, load: Load) -> Result<Run, OperationError> {
        let Load { direction, bytes, depth, time } = load;
        let Some(raw_endpoint) = &self.raw_endpoint else { return Err(OperationError::Closed) };
        let Some(region) = &self.region else { return Err(OperationError::Closed) };
        let remote_bytes = usize::try_from(remote.len).unwrap_or(usize::MAX);
        let slots = (self.memory.len() / bytes.max(1)).min(remote_bytes / bytes.max(1));
        let depth = depth.clamp(1, DEPTH_MAX.min(self.domain.info.transmit_depth() / 2));
        if bytes == 0 || slots < depth {
            let length = self.memory.len().min(remote_bytes);
            return Err(FabricError::OutOfRange { start: 0, end: bytes.saturating_mul(depth), length }.into());
        }
        let direction = match direction {
            TransferDirection::Write => Direction::Write,
            TransferDirection::Read => Direction::Read,
        };
        let mut flights: Vec<Option<Flight>> = (0..depth).map(|_| None).collect();
        let mut idle: Vec<usize> = (0..depth).collect();
        let mut latencies = Vec::with_capacity(1 << 20);
        // Timing starts at the first accepted post, which excludes connection setup.
        let called = Instant::now();
        let mut first_post = None;
        let mut last_completion = called;
        let mut slot = 0;
        loop {
            let now = Instant::now();
            let posting = first_post.is_none_or(|first_post| now < first_post + time);
            while let Some(flight) = idle.pop_if(|_| posting) {
                let offset = slot * bytes;
                let request = PostRequest {
                    direction,
                    peer: self.peer,
                    remote_address: remote.address + offset as u64,
                    remote_key: remote.key,
                    context: self.contexts[flight].0.get().cast(),
                };
                let start = self.memory.start().wrapping_add(offset);
                let piece = Piece { start, length: bytes, descriptor: region.descriptor() };
                let posted = Instant::now();
                let rc = raw_endpoint.post(&request, std::iter::once(piece));
                match rc {
                    0 => {
                        first_post.get_or_insert(posted);
                        flights[flight] = Some(Flight { posted });
                    }
                    _ if rc == -libc::EAGAIN => {
                        idle.push(flight);
                        break;
                    }
                    _ => {
                        return Err(OperationError::Failed { errno: -rc, provider_errno: 0, text: raw::strerror(-rc) });
                    }
                }
                slot = (slot + 1) % slots;
            }
            let mut completions = raw_endpoint.progress().peekable();
            if completions.peek().is_none() {
                if idle.len() == depth && !posting {
                    break;
                }
                if now >= last_completion + STALL_TIMEOUT {
                    let never = first_post.is_none();
                    return Err(if never { OperationError::NotStarted } else { OperationError::Deadline });
                }
                continue;
            }
            last_completion = Instant::now();
            for Completion { context, outcome } in completions {
                let ended = self.contexts[..depth].iter().position(|own| own.0.get().addr() == context);
                let Some((flight, Flight { posted })) = ended.and_then(|at| Some((at, flights[at].take()?))) else {
                    continue;
                };
                outcome.map_err(raw::CompletionError::into_error)?;
                latencies.push(last_completion - posted);
                idle.push(flight);
            }
        }
        let bytes = bytes as u64 * latencies.len() as u64;
        latencies.sort_unstable();
        Ok(Run { latencies, elapsed: last_completion - first_post.unwrap_or(called), bytes })
    }

    /// Closes the endpoint, after which libfabric no longer accesses the memory or the contexts.
    fn close(&mut self) {
        let Some(raw_endpoint) = self.raw_endpoint.take() else { return };
        if let Err(error) = raw_endpoint.close() {
            tracing::error!(%error, "a raw endpoint cannot be closed, its memory is never freed");
            std::mem::forget((self.region.take(), Arc::clone(&self.memory), std::mem::take(&mut self.contexts)));
        }
    }
}

impl Drop for RawClient {
    fn drop(&mut self) {
        self.close();
    }
}

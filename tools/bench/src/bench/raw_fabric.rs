//! The raw fabric baseline: single-threaded libfabric operations against a process that serves memory like a data node.

use crate::bench::{
    error::BenchError,
    measure::{Round, Workload},
    target::Target,
};
use quarry_fabric::{
    OperationError, Provider, RemoteSpan,
    baseline::{Load, RawClient, Run, TransferDirection},
    library_version,
};
use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

/// The queue depths to try.
const DEPTHS: [usize; 6] = [1, 2, 4, 8, 16, 32];
/// The duration of one trial of a depth.
const TRIAL_TIME: Duration = Duration::from_millis(60);

/// A raw client and its target process.
pub(crate) struct Raw {
    client: RawClient,
    target: Target,
    provider: Provider,
}

impl Raw {
    /// Starts a client and a target with buffers of `bytes` each. Operations cycle through the buffers.
    pub(crate) fn start(bytes: usize) -> Result<Self, BenchError> {
        let target = Target::start(bytes)?;
        let provider = Provider::detect().map_err(BenchError::Fabric)?;
        let bind = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let client = RawClient::open(&provider, bind, &target.address, bytes).map_err(BenchError::Fabric)?;
        Ok(Self { client, target, provider })
    }

    /// A workload with a fixed operation size and queue depth.
    pub(crate) fn workload(&mut self, direction: TransferDirection, bytes: usize, depth: usize) -> RawWorkload<'_> {
        let remote = match direction {
            TransferDirection::Read => self.target.readable,
            TransferDirection::Write => self.target.writable,
        };
        RawWorkload { client: &mut self.client, remote, load: Load { direction, bytes, depth, time: TRIAL_TIME } }
    }

    /// Finds the queue depth with the highest throughput, using two trials each.
    pub(crate) fn best_depth(&mut self, direction: TransferDirection, bytes: usize) -> Result<usize, BenchError> {
        let mut best_rate = 0.0;
        let mut best_depth = 1;
        for _ in 0..2 {
            for depth in DEPTHS {
                let run = tokio::task::block_in_place(|| self.workload(direction, bytes, depth).run(TRIAL_TIME))?;
                let rate = run.gib_per_second();
                if rate > best_rate {
                    best_rate = rate;
                    best_depth = depth;
                }
            }
        }
        Ok(best_depth)
    }

    /// The baseline's label in the report.
    pub(crate) fn name(&self, direction: TransferDirection, depth: usize) -> String {
        let call = match direction {
            TransferDirection::Read => "fi_read",
            TransferDirection::Write => "fi_write",
        };
        let (major, minor) = library_version();
        format!("{call} depth {depth}, {} {major}.{minor}", self.provider.name())
    }
}

/// One kind of raw operation.
pub(crate) struct RawWorkload<'a> {
    client: &'a mut RawClient,
    remote: RemoteSpan,
    load: Load,
}

impl RawWorkload<'_> {
    fn run(&mut self, time: Duration) -> Result<Run, BenchError> {
        self.client
            .run(self.remote, Load { time, ..self.load })
            .map_err(|source: OperationError| BenchError::Raw { source })
    }
}

impl Workload for RawWorkload<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let run = tokio::task::block_in_place(|| self.run(time))?;
        Ok(Round { amount: run.bytes as f64, elapsed: run.elapsed, latencies: run.latencies })
    }
}

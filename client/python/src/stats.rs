//! The fields of the classes in `quarry_store._core.stats`, as dictionaries.

use pyo3::prelude::*;
use quarry_client::{
    Client,
    blocks::{BlockClient, JobStats},
};
use std::collections::BTreeMap;

#[derive(IntoPyObject)]
pub(crate) struct Connection {
    calls: BTreeMap<&'static str, u64>,
    retries: u64,
    written_bytes: u64,
    read_bytes: u64,
    fabric_failures: u64,
    hedged_reads: u64,
    damaged_copies: u64,
    local_bytes: u64,
}

impl Connection {
    pub(crate) fn of(client: &Client) -> Self {
        let stats = client.stats();
        Self {
            calls: stats.control_calls,
            retries: stats.retries,
            written_bytes: stats.fabric_written_bytes,
            read_bytes: stats.fabric_read_bytes,
            fabric_failures: stats.fabric_failures,
            hedged_reads: client.hedge_stats().reads,
            damaged_copies: stats.damaged_copies,
            local_bytes: client.local_bytes(),
        }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct Blocks {
    lookups: Jobs,
    loads: Jobs,
    stores: Jobs,
    limited: u64,
    lapsed: u64,
    connection: Option<Connection>,
}

impl Blocks {
    pub(crate) fn of(client: &BlockClient) -> Self {
        let stats = client.stats();
        Self {
            lookups: stats.lookups.into(),
            loads: stats.loads.into(),
            stores: stats.stores.into(),
            limited: stats.limited,
            lapsed: stats.lapsed,
            connection: client.client().ok().as_ref().map(Connection::of),
        }
    }
}

#[derive(IntoPyObject)]
struct Jobs {
    jobs: u64,
    errors: u64,
    blocks: u64,
    succeeded: u64,
    bytes: u64,
    seconds: f64,
}

impl From<JobStats> for Jobs {
    fn from(stats: JobStats) -> Self {
        let JobStats { jobs, errors, blocks, succeeded, bytes, time, .. } = stats;
        Self { jobs, errors, blocks, succeeded, bytes, seconds: time.as_secs_f64() }
    }
}

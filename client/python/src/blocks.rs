//! The block client behind all engine adapters: lends Python's memory to the jobs of [`BlockClient`].
//!
//! A *job* is one lookup, load or store. Its method returns a `Call`, which Python waits for. The `Registry` has the
//! engine's pool of memory, and to *pin* that is to lock it for an RDMA card. `Loans` tracks the buffers of one job, so
//! that a cancellation can wait for them.

use crate::{
    arguments::{Settings, seconds},
    block_keys::{self, BlockKey, GroupName, JobKeys},
    call::Call,
    failure::Exception,
    loans::{Loans, Registry, check_disjoint},
    memory::Exported,
    process::ProcessLocal,
    stats,
};
use pyo3::prelude::*;
use quarry_client::{
    Buffer,
    blocks::{self, BlockClient, PART_BYTES, check_block},
};
use std::sync::Arc;

#[pyfunction]
pub(crate) fn open_blocks(
    settings: Settings,
    namespace: String,
    budget: f64,
    lock_ttl: f64,
    lease_hits: bool,
) -> PyResult<Call> {
    let (cluster, mut options) = settings.load()?.for_blocks(namespace);
    options.budget = seconds("budget", budget)?;
    options.lock_ttl = seconds("lock_ttl", lock_ttl)?;
    options.lease_hits = lease_hits;
    Call::new(None, async move {
        let client = BlockClient::connect(cluster, options).await?;
        Ok(Blocks(ProcessLocal::new(Shared { client, registry: Arc::default() })))
    })
}

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Blocks(ProcessLocal<Shared>);

#[derive(Clone)]
struct Shared {
    client: BlockClient,
    registry: Arc<Registry>,
}

impl Shared {
    /// Pins the engine's pool once the client is connected, outside any budget. A failure logs a warning.
    async fn pin(&self) {
        if let Ok(connection) = self.client.client() {
            self.registry.try_pin_once(&connection).await;
        }
    }

    fn lend(&self, loans: &Loans, blocks: &[Vec<Exported>]) -> Result<Vec<Vec<Buffer>>, Exception> {
        let client = self.client.client()?;
        // A card then registers memory outside the engine's pool one part at a time, as it reads.
        let lend = |buffers: &Vec<Exported>| {
            let parts = buffers.iter().flat_map(|buffer| buffer.chunks(PART_BYTES));
            parts.map(|part| loans.target(&client, &self.registry, part)).collect()
        };
        blocks.iter().map(lend).collect()
    }
}

/// The fields of `quarry_store.blocks.Outcome`, as a dictionary.
#[derive(IntoPyObject)]
struct Outcome {
    ok: Vec<bool>,
    error: Option<Exception>,
}

impl From<blocks::Outcome> for Outcome {
    fn from(outcome: blocks::Outcome) -> Self {
        Self { ok: outcome.ok, error: outcome.error.map(Into::into) }
    }
}

#[pymethods]
impl Blocks {
    fn register(&self, buffer: &Bound<'_, PyAny>) -> PyResult<Call> {
        let shared = self.0.get()?.clone();
        shared.registry.add(buffer.py(), Exported::writable(buffer)?);
        Call::new(None, async move {
            shared.pin().await;
            Ok(())
        })
    }

    fn keys(
        &self,
        prefix: &Bound<'_, PyAny>,
        names: Vec<Bound<'_, PyAny>>,
        group: Option<GroupName>,
    ) -> PyResult<Vec<BlockKey>> {
        self.0.get()?;
        block_keys::hash(prefix, &names, group)
    }

    fn lookup(&self, keys: Vec<Bound<'_, PyAny>>, group: Option<GroupName>) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        let JobKeys { keys, group } = block_keys::of_job(&keys, group)?;
        Call::new(None, async move { Ok(Outcome::from(client.lookup(&keys, group).await)) })
    }

    fn unlock(&self, keys: Vec<Bound<'_, PyAny>>) -> PyResult<()> {
        self.0.get()?.client.unlock(&block_keys::of_any_group(&keys)?);
        Ok(())
    }

    fn touch(&self, keys: Vec<Bound<'_, PyAny>>) -> PyResult<()> {
        self.0.get()?.client.touch(&block_keys::of_any_group(&keys)?);
        Ok(())
    }

    fn load(
        &self,
        keys: Vec<Bound<'_, PyAny>>,
        buffers: Vec<Vec<Bound<'_, PyAny>>>,
        group: Option<GroupName>,
    ) -> PyResult<Call> {
        let shared = self.0.get()?.clone();
        let JobKeys { keys, group } = block_keys::of_job(&keys, group)?;
        let blocks = blocks(keys.len(), &buffers, Exported::writable)?;
        check_disjoint(blocks.iter().flatten())?;
        let load = shared.client.load(&keys, group);
        let loans = Loans::default();
        Call::lending(loans.clone(), None, async move {
            shared.pin().await;
            let (buffers, refusal) = shared.lend(&loans, &blocks).map_or_else(|it| (vec![], Some(it)), |it| (it, None));
            // Without buffers the load misses at once, and still counts as a job.
            let (_, outcome) = load.read_into(buffers).await;
            let Outcome { ok, error } = outcome.into();
            Ok(Outcome { ok, error: refusal.or(error) })
        })
    }

    fn store(
        &self,
        keys: Vec<Bound<'_, PyAny>>,
        buffers: Vec<Vec<Bound<'_, PyAny>>>,
        group: Option<GroupName>,
    ) -> PyResult<Call> {
        let shared = self.0.get()?.clone();
        let JobKeys { keys, group } = block_keys::of_job(&keys, group)?;
        let blocks = blocks(keys.len(), &buffers, Exported::readable)?;
        let loans = Loans::default();
        Call::lending(loans.clone(), None, async move {
            shared.pin().await;
            let lend = |block: Vec<Exported>| block.into_iter().map(|buffer| loans.source(buffer)).collect();
            let blocks = keys.into_iter().zip(blocks.into_iter().map(lend)).collect();
            Ok(Outcome::from(shared.client.store(blocks, group).await))
        })
    }

    fn clear(&self, group: GroupName) -> PyResult<Call> {
        let client = self.0.get()?.client.clone();
        Call::new(None, async move { Ok(client.clear(group.0).await?) })
    }

    #[getter]
    fn locked(&self) -> PyResult<usize> {
        Ok(self.0.get()?.client.locked())
    }

    #[getter]
    fn outage(&self) -> PyResult<Option<Exception>> {
        Ok(self.0.get()?.client.outage().map(Into::into))
    }

    fn stats(&self) -> PyResult<stats::Blocks> {
        Ok(stats::Blocks::of(&self.0.get()?.client))
    }

    /// Waits for running jobs, so that none accesses the engine's memory afterwards. Does nothing in a forked child.
    fn close(&self) -> PyResult<Call> {
        let shared = self.0.get().ok().cloned();
        Call::new(None, async move {
            if let Some(Shared { client, registry }) = shared {
                client.close().await;
                registry.clear();
            }
            Ok(())
        })
    }
}

/// Checks the arguments of a load or store, so that a caller's mistake raises an error instead of missing.
fn blocks(
    key_count: usize,
    buffers: &[Vec<Bound<'_, PyAny>>],
    export: fn(&Bound<'_, PyAny>) -> PyResult<Exported>,
) -> PyResult<Vec<Vec<Exported>>> {
    if key_count != buffers.len() {
        return Err(Exception::invalid(format!("{key_count} keys, but {} blocks", buffers.len())).into());
    }
    let block = |buffers: &Vec<Bound<'_, PyAny>>| {
        let exported = buffers.iter().map(export).collect::<PyResult<Vec<_>>>()?;
        check_block(exported.iter().map(Exported::len)).map_err(Exception::from)?;
        Ok(exported)
    };
    buffers.iter().map(block).collect()
}

//! The batch client behind all engine adapters. Its jobs never fail: an error counts as a miss.
//!
//! `layout` maps blocks to values; `lookup`, `load` and `store` run the jobs; `guard` limits their time; `clear`
//! deletes groups of blocks.

mod breaker;
mod clear;
mod guard;
mod layout;
mod link;
mod load;
mod locks;
mod lookup;
mod outcome;
mod store;

use crate::{
    arguments::{Settings, seconds, with_key_bytes},
    call::Call,
    failure::{Exception, Kind},
    loans::{Loans, Registry, check_disjoint},
    memory::Exported,
    process::ProcessLocal,
};
use guard::Route;
use layout::{Block, Group, head_key};
use link::{Config, Connected, Link};
use outcome::Outcome;
use pyo3::prelude::*;
use quarry_client::Key;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

/// Unfinished jobs of each kind. Further ones fail at once.
const JOBS_MAX: usize = 1024;

#[pyfunction]
pub(crate) fn open_blocks(settings: Settings, namespace: String, budget: f64, lock_ttl: f64) -> PyResult<Call> {
    let connector = settings.load()?;
    let budget = seconds("budget", budget)?;
    let lock_ttl = seconds("lock_ttl", lock_ttl)?;
    Call::new(None, async move {
        let link = Link::open(Config { connector, namespace, budget, lock_ttl }).await?;
        let room = std::array::from_fn(|_| Semaphore::new(JOBS_MAX));
        Ok(Blocks(ProcessLocal::new(Arc::new(Shared {
            link,
            registry: Arc::default(),
            room,
            jobs: TaskTracker::new(),
        }))))
    })
}

#[pyclass(frozen, module = "quarry_store._native")]
pub(crate) struct Blocks(ProcessLocal<Arc<Shared>>);

struct Shared {
    link: Link,
    registry: Arc<Registry>,
    /// Indexed by [`Route`].
    room: [Semaphore; 3],
    jobs: TaskTracker,
}

impl Blocks {
    /// A call that runs `work` if the client is connected and has room, and otherwise misses all `blocks`.
    fn job<F>(
        &self,
        route: Route,
        blocks: usize,
        work: impl FnOnce(Arc<Connected>, Loans) -> F + Send + 'static,
    ) -> PyResult<Call>
    where
        F: Future<Output = Outcome> + Send,
    {
        let shared = Arc::clone(self.0.get()?);
        let loans = Loans::default();
        Call::lending(loans.clone(), None, async move {
            let _running = shared.jobs.token();
            let room = shared.room[route as usize].try_acquire();
            let room = room.map_err(|_| Exception::transient(Kind::NoSpace, format!("{JOBS_MAX} jobs are unfinished")));
            Ok(match (room, shared.link.get()) {
                (Ok(_room), Ok(connected)) => work(connected, loans).await,
                (Err(failure), _) | (_, Err(failure)) => Outcome { error: Some(failure), ..Outcome::misses(blocks) },
            })
        })
    }
}

#[pymethods]
impl Blocks {
    fn register(&self, buffer: &Bound<'_, PyAny>) -> PyResult<()> {
        self.0.get()?.registry.add(Exported::writable(buffer)?);
        Ok(())
    }

    fn lookup(&self, keys: Vec<Bound<'_, PyAny>>, group: Option<Group>) -> PyResult<Call> {
        let heads = heads(&keys)?;
        self.job(Route::Lookup, heads.len(), move |it, _| async move { it.finder.lookup(heads, group).await })
    }

    fn unlock(&self, keys: Vec<Bound<'_, PyAny>>) -> PyResult<()> {
        let heads = heads(&keys)?;
        if let Ok(connected) = self.0.get()?.link.get() {
            let mut locks = connected.finder.locks.lock();
            heads.iter().for_each(|head| locks.unlock(head));
        }
        Ok(())
    }

    /// The job takes its own reference to the pins of locked blocks, so they may be unlocked as soon as it exists.
    fn load(
        &self,
        keys: Vec<Bound<'_, PyAny>>,
        buffers: Vec<Vec<Bound<'_, PyAny>>>,
        group: Option<Group>,
    ) -> PyResult<Call> {
        let shared = self.0.get()?;
        let blocks = blocks(&keys, &buffers, Exported::writable)?;
        check_disjoint(blocks.iter().flat_map(|block| &block.parts))?;
        let connected = shared.link.get().ok();
        let registry = Arc::clone(&shared.registry);
        let locked = blocks.iter().map(|block| connected.as_ref()?.finder.locks.lock().get(&block.head)).collect();
        self.job(Route::Load, blocks.len(), move |it, loans| async move {
            let lend = |memory| loans.target(&it.client, &registry, memory);
            load::load(&it.guard, &it.finder, &lend, blocks, locked, group).await
        })
    }

    fn store(
        &self,
        keys: Vec<Bound<'_, PyAny>>,
        buffers: Vec<Vec<Bound<'_, PyAny>>>,
        group: Option<Group>,
    ) -> PyResult<Call> {
        let blocks = blocks(&keys, &buffers, Exported::readable)?;
        let registry = Arc::clone(&self.0.get()?.registry);
        self.job(Route::Store, blocks.len(), move |it, loans| async move {
            registry.register(&it.client);
            store::store(&it.guard, &it.namespace, &loans, blocks, group).await
        })
    }

    /// Unlike a job, this call raises its errors.
    fn clear(&self, group: Group) -> PyResult<Call> {
        let shared = Arc::clone(self.0.get()?);
        Call::new(None, async move { Box::pin(clear::clear(&shared.link.get()?.namespace, group)).await })
    }

    /// The number of locked blocks.
    #[getter]
    fn locked(&self) -> PyResult<usize> {
        Ok(self.0.get()?.link.get().map_or(0, |it| it.finder.locks.lock().len()))
    }

    /// Why some jobs currently fail at once.
    #[getter]
    fn outage(&self) -> PyResult<Option<Exception>> {
        Ok(self.0.get()?.link.get().and_then(|it| it.guard.check(Route::Store)).err())
    }

    /// Waits for running jobs, so that none accesses the engine's memory afterwards. Does nothing in a forked child.
    fn close(&self) -> PyResult<Call> {
        let shared = self.0.get().ok().cloned();
        Call::new(None, async move {
            if let Some(shared) = shared {
                shared.jobs.close();
                shared.link.close(shared.jobs.wait()).await;
                shared.registry.clear();
            }
            Ok(())
        })
    }
}

impl FromPyObject<'_, '_> for Group {
    type Error = PyErr;

    fn extract(name: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        with_key_bytes(&name, Self::new)
    }
}

fn heads(keys: &[Bound<'_, PyAny>]) -> PyResult<Vec<Key>> {
    keys.iter().map(|key| with_key_bytes(key, head_key)).collect()
}

fn blocks(
    keys: &[Bound<'_, PyAny>],
    buffers: &[Vec<Bound<'_, PyAny>>],
    export: fn(&Bound<'_, PyAny>) -> PyResult<Exported>,
) -> PyResult<Vec<Block>> {
    if keys.len() != buffers.len() {
        return Err(Exception::invalid(format!("{} keys, but {} blocks", keys.len(), buffers.len())).into());
    }
    let pairs = heads(keys)?.into_iter().zip(buffers);
    pairs.map(|(head, it)| Ok(Block::new(head, &it.iter().map(export).collect::<PyResult<Vec<_>>>()?)?)).collect()
}

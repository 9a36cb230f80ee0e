//! The registered memory through which packs cross the fabric, and the *batches* in which they do.
//!
//! Each batch is one call, in a task that owns only memory of the window. All transfers of a client share that memory. A
//! transfer waits for it only while it has none, so they cannot block each other.

use super::{error::WeightsError, packs::Pack};
use crate::{
    endpoints::buffers::{Buffer, Buffers},
    error::CallError,
    shared::{Shared, WindowMemory},
};
use quarry_fabric::{FabricError, Pool};
use std::{collections::VecDeque, iter::from_fn, sync::Arc};
use tokio::task::{JoinError, JoinSet};

/// A batch ends once it has this many bytes, or this many packs.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_PACKS: usize = 1024;
/// The batches that a transfer has in flight: two for each thread, within these bounds.
const BATCHES_MIN: usize = 4;
const BATCHES_MAX: usize = 16;
/// Only the pages that batches use take memory.
const WINDOW_BYTES_MAX: usize = 256 << 20;

/// The batches of one transfer that have not begun, and the memory for them.
pub(super) struct Window {
    memory: Arc<Buffers>,
    waiting: VecDeque<Vec<Pack>>,
    batches_max: usize,
}

/// The packs of a batch, each with a buffer of its size.
pub(super) type Batch = Vec<(Pack, Buffer)>;

impl WindowMemory {
    /// A window for `packs`, which are at least one.
    pub(super) fn open(&self, shared: &Shared, packs: Vec<Pack>) -> Result<Window, FabricError> {
        let batches_max = (2 * shared.endpoints.copiers.threads()).clamp(BATCHES_MIN, BATCHES_MAX);
        let in_flight = batches_max * (BATCH_BYTES + packs.iter().map(Pack::bytes).max().unwrap_or(0));
        let needed = in_flight.min(WINDOW_BYTES_MAX).min(bytes(&packs).next_power_of_two());
        let memory = self.at_least(shared, needed)?;
        let mut packs = packs.into_iter();
        let waiting = from_fn(|| next_batch(&mut packs, BATCH_BYTES)).collect();
        Ok(Window { memory, waiting, batches_max })
    }

    /// Grows the memory to `bytes`, or to the maximum for transfers that overlap. Earlier ones end in the old memory.
    fn at_least(&self, shared: &Shared, bytes: usize) -> Result<Arc<Buffers>, FabricError> {
        let mut memory = self.0.lock();
        let is_in_use = memory.as_ref().is_some_and(|it| Arc::strong_count(it) > 1);
        let bytes = if is_in_use { WINDOW_BYTES_MAX } else { bytes };
        if let Some(memory) = memory.as_ref().filter(|it| it.capacity() >= bytes) {
            return Ok(Arc::clone(memory));
        }
        Ok(Arc::clone(memory.insert(Arc::new(Buffers::new(&shared.endpoints, allocate(shared, bytes)?)))))
    }
}

impl Window {
    /// The batches that one round of copies takes at most. The others keep the fabric busy meanwhile.
    pub(super) const fn round_batches(&self) -> usize {
        self.batches_max / 2
    }

    /// The next batch, unless there is none or one of the `begun` batches must end first.
    pub(super) async fn next(&mut self, begun: usize) -> Result<Option<Batch>, FabricError> {
        if begun >= self.batches_max {
            return Ok(None);
        }
        let Some(packs) = self.waiting.front() else { return Ok(None) };
        let bytes = bytes(packs);
        // Other transfers may have the memory, or an operation of an ended batch.
        let mut rest = if begun == 0 { Some(self.memory.take(bytes).await?) } else { self.memory.try_take(bytes) };
        let Some(whole) = &rest else { return Ok(None) };
        whole.span().prepare();
        let with_buffer = |pack: Pack| {
            let (own, others) = rest.take().expect("the buffer has room for all packs").split(pack.bytes());
            rest = others;
            (pack, own)
        };
        Ok(self.waiting.pop_front().map(|packs| packs.into_iter().map(with_buffer).collect()))
    }
}

/// A data node on this host reads a put from a shared pool in place, which saves a copy.
fn allocate(shared: &Shared, bytes: usize) -> Result<Arc<Pool>, FabricError> {
    let pool = if shared.endpoints.has_local_node(bytes) { Pool::shared(bytes).ok() } else { None };
    pool.map_or_else(|| Pool::new(bytes), Ok)
}

pub(super) fn bytes(packs: &[Pack]) -> usize {
    packs.iter().map(Pack::bytes).sum()
}

/// Takes packs until they have `bytes_min`. `None` if there are none.
pub(super) fn next_batch(packs: &mut impl Iterator<Item = Pack>, bytes_min: usize) -> Option<Vec<Pack>> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while bytes < bytes_min
        && batch.len() < BATCH_PACKS
        && let Some(pack) = packs.next()
    {
        bytes += pack.bytes();
        batch.push(pack);
    }
    if batch.is_empty() { None } else { Some(batch) }
}

/// The tasks of one transfer. Dropping them aborts them.
pub(super) struct Tasks<T>(JoinSet<Result<T, WeightsError>>);

impl<T: Send + 'static> Tasks<T> {
    pub(super) fn new() -> Self {
        Self(JoinSet::new())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn spawn(&mut self, task: impl Future<Output = Result<T, WeightsError>> + Send + 'static) {
        self.0.spawn(Box::pin(task));
    }

    /// The result of the next task that ends, if any runs.
    pub(super) async fn next(&mut self) -> Result<Option<T>, WeightsError> {
        self.0.join_next().await.map(outcome).transpose()
    }

    /// The result of a task that has ended, if any has.
    pub(super) fn try_next(&mut self) -> Result<Option<T>, WeightsError> {
        self.0.try_join_next().map(outcome).transpose()
    }
}

fn outcome<T>(joined: Result<Result<T, WeightsError>, JoinError>) -> Result<T, WeightsError> {
    match joined {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(CallError::Closed.into()),
    }
}

//! Zero-copy puts: the caller fills frames in registered memory.
//!
//! Frames of one slab pool are adjacent, so that one operation can write them. A call allocates all its memory at once,
//! so two calls cannot deadlock on partial allocations. Slots are assigned only by the put, so filling has no time
//! limit.

use crate::{
    error::PutError,
    session::calls,
    shared::Shared,
    types::PutMode,
    write::{pool_key::SlabPoolKey, put_options::Terms},
};
use quarry_fabric::SoleSpan;
use quarry_wire::{frame::header_bytes, ids::NamespaceId, key::Key, version::Version};
use std::{
    collections::BTreeMap,
    fmt,
    ops::{Deref, DerefMut, Range},
    sync::Arc,
};
use tokio::time::{Instant, timeout_at};

/// A frame to fill in place and then [put](Self::put). It dereferences to the payload, which is not zeroed. Dropping
/// the frame frees its space in the window.
///
/// ```no_run
/// # async fn example(blocks: quarry_client::Namespace) -> Result<(), quarry_client::PutError> {
/// use quarry_client::PutMode;
///
/// let mut block = blocks.reserve("layer-7/block-42", 65_536).await?;
/// block.fill(7);
/// let version = block.put(PutMode::Create).await?;
/// # drop(version);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Reserved(ReservedMany);

impl Reserved {
    /// Writes the frame, like [`Namespace::put_with`](crate::Namespace::put_with).
    ///
    /// # Errors
    /// See [`PutError`].
    pub async fn put(self, mode: PutMode) -> Result<Version, PutError> {
        let mut results = self.0.put(mode).await;
        results.pop().expect("one frame, one result")
    }
}

impl Deref for Reserved {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.0.payload(0)
    }
}

impl DerefMut for Reserved {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.0.payload_mut(0)
    }
}

impl TryFrom<ReservedMany> for Reserved {
    type Error = ReservedMany;
    /// Succeeds if the reservation has exactly one frame.
    fn try_from(many: ReservedMany) -> Result<Self, ReservedMany> {
        if many.len() == 1 { Ok(Self(many)) } else { Err(many) }
    }
}

/// Frames to fill in place and then [put](Self::put) together. Dropping them frees their space in the window.
///
/// ```no_run
/// # async fn example(blocks: quarry_client::Namespace) -> Result<(), Box<dyn std::error::Error>> {
/// use quarry_client::{Key, PutMode};
///
/// let mut wanted = Vec::new();
/// for index in 0..100 {
///     wanted.push((Key::new(format!("block-{index}"))?, 4096));
/// }
/// let mut frames = blocks.reserve_many(&wanted).await?;
/// for index in 0..frames.len() {
///     frames.payload_mut(index).fill(7);
/// }
/// for version in frames.put(PutMode::Create).await {
///     version?;
/// }
/// # Ok(())
/// # }
/// ```
pub struct ReservedMany {
    shared: Arc<Shared>,
    namespace: NamespaceId,
    /// The memory of all frames, grouped by slab pool. `None` if there are no frames.
    memory: Option<SoleSpan>,
    groups: Vec<(SlabPoolKey, Vec<usize>)>,
    /// Each frame's key and payload range in `memory`, in request order.
    frames: Vec<(Key, Range<usize>)>,
}

/// Allocates one frame for each key and payload length in `wanted`.
pub(crate) async fn reserve_many(
    shared: &Arc<Shared>,
    namespace: NamespaceId,
    terms: Terms,
    wanted: &[(Key, usize)],
) -> Result<ReservedMany, PutError> {
    let session = &shared.session;
    let window = shared.writer.window();
    let deadline = session.deadline().map_err(PutError::from)?;
    let shards = session.control.shards();
    let mut by_pool: BTreeMap<SlabPoolKey, Vec<usize>> = BTreeMap::new();
    for (index, (key, length)) in wanted.iter().enumerate() {
        let pool_key = SlabPoolKey::of(namespace, terms, key, *length as u64, shards)?;
        by_pool.entry(pool_key).or_insert_with(|| Vec::with_capacity(wanted.len() - index)).push(index);
    }
    let mut frames: Vec<(Key, Range<usize>)> = wanted.iter().map(|(key, _)| (key.clone(), 0..0)).collect();
    let mut end = 0;
    for (pool_key, indices) in &by_pool {
        for index in indices {
            let (key, range) = &mut frames[*index];
            let start = end + header_bytes(key.as_bytes().len());
            *range = start..start + wanted[*index].1;
            end += pool_key.slot_size as usize;
        }
    }
    let limit = window.capacity();
    if end > limit {
        return Err(PutError::WindowExceeded { limit, found: end });
    }
    let memory = if end == 0 {
        None
    } else {
        let timed_out = |_| PutError::Deadline { last: "waiting for space in the window".to_owned() };
        let span = timeout_at(deadline, window.take(end)).await.map_err(timed_out)??;
        Some(SoleSpan::from(span))
    };
    let groups = by_pool.into_iter().collect();
    Ok(ReservedMany { shared: Arc::clone(shared), namespace, memory, groups, frames })
}

impl ReservedMany {
    /// The number of frames.
    #[must_use]
    pub fn len(&self) -> usize {
        self.frames.len()
    }

    /// Whether the reservation has no frames.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// The key of frame `index`, in request order.
    ///
    /// # Panics
    /// If there is no such frame.
    #[must_use]
    pub fn key(&self, index: usize) -> &Key {
        &self.frames[index].0
    }

    /// The payload of frame `index`, in request order.
    ///
    /// # Panics
    /// If there is no such frame.
    #[must_use]
    pub fn payload(&self, index: usize) -> &[u8] {
        let range = self.frames[index].1.clone();
        &self.memory.as_ref().expect("a non-empty reservation has memory")[range]
    }

    /// The mutable payload of frame `index`, in request order.
    ///
    /// # Panics
    /// If there is no such frame.
    pub fn payload_mut(&mut self, index: usize) -> &mut [u8] {
        let range = self.frames[index].1.clone();
        &mut self.memory.as_mut().expect("a non-empty reservation has memory")[range]
    }

    /// Writes all frames. Returns one result per frame, in request order.
    pub async fn put(self, mode: PutMode) -> Vec<Result<Version, PutError>> {
        let Self { shared, namespace, memory, groups, frames } = self;
        let began = Instant::now();
        let lengths: Vec<usize> = frames.iter().map(|(_, range)| range.len()).collect();
        calls::call(&shared.session, "put", async {
            let results = Box::pin(shared.writer.put_placed(namespace, memory, groups, frames, mode)).await;
            shared.session.counters.meters.record_put(began.elapsed(), &lengths, &results);
            results
        })
        .await
    }
}

impl fmt::Debug for ReservedMany {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReservedMany").field("frames", &self.frames).finish_non_exhaustive()
    }
}

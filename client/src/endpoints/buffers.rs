//! Caller-owned registered memory for zero-copy reads.

use crate::endpoints::Endpoints;
use bytes::Bytes;
use quarry_fabric::{FabricError, Pinned, Pool, Span};
use std::{
    fmt,
    sync::{Arc, Weak},
};
use tokio::sync::OnceCell;

const EXCLUSIVE: &str = "an operation releases its span before it reports completion";

/// A pool of registered memory for [`Namespace::get_into`](crate::Namespace::get_into). Clones share the pool.
///
/// The memory stays registered until the last clone and the last [`Buffer`] are dropped.
#[derive(Clone)]
pub struct Buffers {
    registered: Arc<RegisteredPool>,
}

/// An allocation from [`Buffers`], freed on drop. No fabric operation accesses it while the caller holds it.
pub struct Buffer {
    span: Arc<Span>,
    _registered: Option<Arc<RegisteredPool>>,
}

/// Keeps the memory registered.
struct RegisteredPool {
    pool: Arc<Pool>,
    endpoints: Weak<Endpoints>,
    pinned: OnceCell<Vec<Pinned>>,
}

impl Drop for RegisteredPool {
    fn drop(&mut self) {
        if let Some(endpoints) = self.endpoints.upgrade() {
            endpoints.forget_pool(&self.pool);
        }
    }
}

impl Buffers {
    pub(crate) fn new(endpoints: &Arc<Endpoints>, pool: Arc<Pool>) -> Self {
        endpoints.keep_pool(&pool);
        Self {
            registered: Arc::new(RegisteredPool {
                pool,
                endpoints: Arc::downgrade(endpoints),
                pinned: OnceCell::new(),
            }),
        }
    }

    /// Pins the pool on the RDMA cards that this client uses. Does nothing over TCP, or the second time.
    ///
    /// Otherwise the first transfer on each card pins it within its own deadline, which takes about 80 ms per GB. This
    /// call waits for at most 10 s, and another second per GB.
    ///
    /// # Errors
    /// [`FabricError`], for example at the limit of locked memory or at the end of that time.
    pub async fn pin(&self) -> Result<(), FabricError> {
        let RegisteredPool { pool, endpoints, pinned } = &*self.registered;
        let endpoints = endpoints.upgrade().ok_or(FabricError::Closed { what: "client" })?;
        pinned.get_or_try_init(|| Box::pin(endpoints.pin(pool))).await.map(drop)
    }

    /// Waits for `bytes` contiguous bytes, in FIFO order and without a timeout. The buffer is not zeroed.
    ///
    /// # Errors
    /// [`FabricError::Empty`] if `bytes` is zero, [`FabricError::ExceedsPool`] if it exceeds the capacity.
    pub async fn take(&self, bytes: usize) -> Result<Buffer, FabricError> {
        Ok(self.buffer(self.registered.pool.take(bytes).await?))
    }

    /// Like [`take`](Self::take), but returns `None` instead of waiting.
    #[must_use]
    pub fn try_take(&self, bytes: usize) -> Option<Buffer> {
        Some(self.buffer(self.registered.pool.try_take(bytes)?))
    }

    /// The size of the pool in bytes.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.registered.pool.capacity()
    }

    /// Unallocated bytes, not necessarily contiguous. A cancelled read keeps its buffer until its operation completes.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        self.registered.pool.free_bytes()
    }

    fn buffer(&self, span: Span) -> Buffer {
        Buffer { span: Arc::new(span), _registered: Some(Arc::clone(&self.registered)) }
    }
}

impl Buffer {
    /// The contents of the buffer.
    pub fn bytes(&mut self) -> &mut [u8] {
        Arc::get_mut(&mut self.span).expect(EXCLUSIVE).bytes()
    }

    /// The length in bytes, at least one.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.span.len()
    }

    /// Converts the buffer to a payload, which a put sends without a copy even through an RDMA card. The memory returns
    /// to its pool with the last clone or slice.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        Arc::into_inner(self.span).expect(EXCLUSIVE).into_bytes()
    }

    /// Cuts the buffer after `at` bytes, which are at least one. There is no second part if that is all of it.
    pub(crate) fn split(self, at: usize) -> (Self, Option<Self>) {
        let part = |span| Self { span: Arc::new(span), _registered: self._registered.clone() };
        match Arc::into_inner(self.span).expect(EXCLUSIVE).split_unaligned(at) {
            Ok((first, second)) => (part(first), Some(part(second))),
            Err(whole) => (part(whole), None),
        }
    }

    /// Undoes [`Self::split`].
    pub(crate) fn join(self, next: Self) -> Self {
        let [first, second] = [self.span, next.span].map(|span| Arc::into_inner(span).expect(EXCLUSIVE));
        let span = first.join(second).expect("the parts of a split are adjacent");
        Self { span: Arc::new(span), _registered: self._registered }
    }

    /// Whether an operation still holds the memory.
    pub(crate) fn is_in_use(&mut self) -> bool {
        Arc::get_mut(&mut self.span).is_none()
    }

    /// The span for fabric operations. Access is exclusive again once they complete.
    pub(crate) fn span(&self) -> &Arc<Span> {
        &self.span
    }
}

/// Each read registers the span's pool, unless [`Client::register`](crate::Client::register) has done so.
impl From<Span> for Buffer {
    fn from(span: Span) -> Self {
        Self { span: Arc::new(span), _registered: None }
    }
}

impl fmt::Debug for Buffers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Buffers").field(&self.registered.pool).finish()
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Buffer").field(&self.span).finish()
    }
}

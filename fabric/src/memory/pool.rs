//! A buffer pool for operations. A [`Pool`] bounds the bytes in flight, and a [`Span`] uniquely owns a part of it.
//!
//! Waiters are served in FIFO order, so small requests cannot starve a large one. Each endpoint that uses a pool
//! registers it separately.
//!
//! Unlike [`Memory`], a span lets its owner borrow the bytes. This is sound because access is exclusive:
//!
//! - A pool's memory is registered only with [`Access::Local`](crate::Access::Local) and is never exposed, so neither
//!   peers nor unrelated operations can reach it. Bytes validated in place therefore do not change.
//! - An operation holds an `Arc` of the span, even if its future is dropped, and releases it just before it reports its
//!   result. Access needs `&mut Span` or ownership, and `Arc::get_mut` and `Arc::try_unwrap` succeed only after all
//!   operations have ended.

use crate::{FabricError, Memory};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fmt,
    ops::{Deref, DerefMut, Range},
    ptr::NonNull,
    sync::Arc,
};
use tokio::sync::Notify;

/// Alignment of spans, so that adjacent spans never share a cache line.
pub const SPAN_ALIGN: usize = 64;

/// Lengths of the free ranges, by start. Adjacent ranges are always merged.
#[derive(Debug)]
struct FreeRanges(BTreeMap<usize, usize>);

impl FreeRanges {
    fn new(length: usize) -> Self {
        Self(BTreeMap::from([(0, length)]))
    }

    /// Allocates `length` bytes, first fit.
    fn take(&mut self, length: usize) -> Option<Range<usize>> {
        let (start, free) = self.0.iter().find(|(_, free)| **free >= length).map(|(start, free)| (*start, *free))?;
        self.0.remove(&start);
        if free > length {
            self.0.insert(start + length, free - length);
        }
        Some(start..start + length)
    }

    /// Allocates exactly `range`, if all of it is free.
    fn take_range(&mut self, range: Range<usize>) -> Option<Range<usize>> {
        let (start, end) = self.0.range(..=range.start).next_back().map(|(start, length)| (*start, start + length))?;
        if range.is_empty() || range.end > end {
            return None;
        }
        self.0.remove(&start);
        let rest = [start..range.start, range.end..end];
        self.0.extend(rest.into_iter().filter(|rest| !rest.is_empty()).map(|rest| (rest.start, rest.len())));
        Some(range)
    }

    /// # Panics
    /// If part of `range` is already free.
    fn release(&mut self, range: Range<usize>) {
        let mut start = range.start;
        let mut end = range.end;
        if let Some((before, length)) = self.0.range(..start).next_back().map(|(start, length)| (*start, *length)) {
            assert!(before + length <= start, "double free of a span");
            if before + length == start {
                self.0.remove(&before);
                start = before;
            }
        }
        if let Some((after, length)) = self.0.range(range.start..).next().map(|(start, length)| (*start, *length)) {
            assert!(after >= end, "double free of a span");
            if after == end {
                self.0.remove(&after);
                end = after + length;
            }
        }
        self.0.insert(start, end - start);
    }

    fn total(&self) -> usize {
        self.0.values().sum()
    }
}

/// Memory for local use by operations, handed out in spans.
pub struct Pool {
    memory: Arc<Memory>,
    free: Mutex<FreeRanges>,
    freed: Notify,
    /// Held by the waiter at the head of the queue.
    queue_head: tokio::sync::Mutex<()>,
}

/// Exclusively owned bytes of a pool, freed on drop. The module documentation explains why borrowing them is sound.
pub struct Span {
    pool: Arc<Pool>,
    /// Begins and ends at multiples of [`SPAN_ALIGN`], unless the pool is used with [`Pool::take_range`] or
    /// [`Span::split_unaligned`].
    range: Range<usize>,
    /// At most as long as `range`.
    length: usize,
}

impl Pool {
    /// Creates a pool of `bytes` bytes, rounded up to [`SPAN_ALIGN`]. Pages are allocated on first access.
    ///
    /// # Errors
    /// As [`Memory::allocate`].
    pub fn new(bytes: usize) -> Result<Arc<Self>, FabricError> {
        let Some(bytes) = bytes.checked_next_multiple_of(SPAN_ALIGN) else {
            return Err(FabricError::OutOfRange { start: 0, end: bytes, length: usize::MAX / SPAN_ALIGN * SPAN_ALIGN });
        };
        Ok(Self::over(Memory::allocate(bytes)?))
    }

    /// Creates a pool that forked children inherit, as they do the heap. Do not use it for operations on an RDMA card.
    ///
    /// # Errors
    /// As [`Memory::allocate`].
    pub fn inherited(bytes: usize) -> Result<Arc<Self>, FabricError> {
        Memory::allocate_inherited(bytes).map(Self::over)
    }

    /// Creates a pool from which a server of the local path reads [writes](crate::SharedBytes) by itself. Each server
    /// that gets one can read the whole pool, and none can change it.
    ///
    /// # Errors
    /// As [`Memory::allocate_shared`].
    pub fn shared(bytes: usize) -> Result<Arc<Self>, FabricError> {
        Memory::allocate_shared(bytes.checked_next_multiple_of(SPAN_ALIGN).unwrap_or(bytes)).map(Self::over)
    }

    /// Creates a pool over existing memory, such as the buffer of another language. The last user drops `owner`, on
    /// any thread.
    ///
    /// # Safety
    /// `bytes` is non-empty, and stays mapped and writable until `owner` is dropped. While a span exists, its bytes are
    /// accessed only through it.
    pub unsafe fn borrow(bytes: NonNull<[u8]>, owner: impl Send + Sync + 'static) -> Arc<Self> {
        // SAFETY: the caller guarantees the mapping.
        Self::over(unsafe { Memory::borrow(bytes, owner) })
    }

    fn over(memory: Arc<Memory>) -> Arc<Self> {
        let free = Mutex::new(FreeRanges::new(memory.len()));
        Arc::new(Self { memory, free, freed: Notify::new(), queue_head: tokio::sync::Mutex::new(()) })
    }

    /// The pool's size in bytes.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.memory.len()
    }

    /// Whether the pool is [shared](Self::shared).
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.memory.shared.is_some()
    }

    /// All of the pool's memory, for another language. While a span exists, its bytes must be accessed only through it.
    #[must_use]
    pub fn as_ptr(&self) -> *mut [u8] {
        std::ptr::slice_from_raw_parts_mut(self.memory.start(), self.memory.len())
    }

    /// Whether `bytes` lie in the pool's memory.
    #[must_use]
    pub fn contains(&self, bytes: &[u8]) -> bool {
        self.memory.range_of(bytes).is_some()
    }

    /// The number of free bytes, which may not be contiguous.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        self.free.lock().total()
    }

    /// Waits in FIFO order for `length` contiguous bytes, which are not zeroed. There is no timeout; dropping the
    /// future leaves the queue.
    ///
    /// # Errors
    /// [`FabricError::Empty`], and [`FabricError::ExceedsPool`] for more than the whole pool.
    pub async fn take(self: &Arc<Self>, length: usize) -> Result<Span, FabricError> {
        if length == 0 {
            return Err(FabricError::Empty { what: "a span" });
        }
        if length > self.capacity() {
            return Err(FabricError::ExceedsPool { asked: length, capacity: self.capacity() });
        }
        let _head = self.queue_head.lock().await;
        if let Some(span) = self.find(length) {
            return Ok(span);
        }
        loop {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            // Subscribe before checking, so that a concurrent free is not missed.
            freed.as_mut().enable();
            if let Some(span) = self.find(length) {
                return Ok(span);
            }
            freed.await;
        }
    }

    /// Returns a span of `length` bytes if one is free and no other task is waiting.
    #[must_use]
    pub fn try_take(self: &Arc<Self>, length: usize) -> Option<Span> {
        let _head = self.queue_head.try_lock().ok()?;
        if length == 0 || length > self.capacity() { None } else { self.find(length) }
    }

    /// Returns exactly the bytes `range`, unless it is empty, exceeds the pool or overlaps another span.
    #[must_use]
    pub fn take_range(self: &Arc<Self>, range: Range<usize>) -> Option<Span> {
        let range = self.free.lock().take_range(range)?;
        Some(Span { pool: Arc::clone(self), length: range.len(), range })
    }

    fn find(self: &Arc<Self>, length: usize) -> Option<Span> {
        let range = self.free.lock().take(length.next_multiple_of(SPAN_ALIGN))?;
        Some(Span { pool: Arc::clone(self), range, length })
    }

    /// Only for registration with local access, and as the source of a write.
    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }
}

impl Span {
    /// Borrows the bytes. This is impossible during an operation, which holds an `Arc` of the span.
    pub fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the range is inside the mapping, which the pool keeps alive. `&mut self` proves exclusive access (see
        // the module documentation).
        unsafe { std::slice::from_raw_parts_mut(self.start(), self.length) }
    }

    /// The requested length in bytes.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.length
    }

    /// In a [shared pool](Pool::shared), allocates huge pages for these bytes, unless it has tried before. Blocks.
    pub fn prepare(&self) {
        self.pool.memory.prepare(self.range.clone());
    }

    /// The pool that the span belongs to.
    #[must_use]
    pub fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// Splits the span in two at byte `at`.
    ///
    /// # Errors
    /// Returns the span unchanged unless `at` is a multiple of [`SPAN_ALIGN`] and both parts are non-empty.
    pub fn split(self, at: usize) -> Result<(Self, Self), Self> {
        if at.is_multiple_of(SPAN_ALIGN) { self.split_unaligned(at) } else { Err(self) }
    }

    /// Like [`split`](Self::split) at any byte, for parts that will be joined again.
    ///
    /// # Errors
    /// Returns the span unchanged unless both parts are non-empty.
    pub fn split_unaligned(mut self, at: usize) -> Result<(Self, Self), Self> {
        if at == 0 || at >= self.length {
            return Err(self);
        }
        let middle = self.range.start + at;
        let second = Self { pool: Arc::clone(&self.pool), range: middle..self.range.end, length: self.length - at };
        self.range.end = middle;
        self.length = at;
        Ok((self, second))
    }

    /// Joins two adjacent spans, such as the halves of a split.
    ///
    /// # Errors
    /// Returns both spans unless `next` directly follows `self`.
    pub fn join(mut self, mut next: Self) -> Result<Self, (Self, Self)> {
        let adjacent = Arc::ptr_eq(&self.pool, &next.pool)
            && self.range.end == next.range.start
            && self.length == self.range.len();
        if !adjacent {
            return Err((self, next));
        }
        self.length += next.length;
        self.range.end = next.range.end;
        // Empty `next`, so that its destructor frees nothing.
        next.range.start = next.range.end;
        Ok(self)
    }

    /// Converts the span to [`Bytes`] without copying. It returns to the pool when the last clone or slice is dropped.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        Bytes::from_owner(Frozen(self))
    }

    /// Converts a range within this span to a range within the pool's memory.
    pub(crate) fn place(&self, range: &Range<usize>) -> Result<Range<usize>, FabricError> {
        if range.start > range.end || range.end > self.length {
            return Err(FabricError::OutOfRange { start: range.start, end: range.end, length: self.length });
        }
        Ok(self.range.start + range.start..self.range.start + range.end)
    }

    fn start(&self) -> *mut u8 {
        self.pool.memory.start().wrapping_add(self.range.start)
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if !self.range.is_empty() {
            self.pool.free.lock().release(self.range.clone());
            self.pool.freed.notify_waiters();
        }
    }
}

/// A span that dereferences to its bytes. It must be converted back to a [`Span`] before an operation can use it.
#[derive(Debug)]
pub struct SoleSpan(Span);

impl From<Span> for SoleSpan {
    fn from(span: Span) -> Self {
        Self(span)
    }
}

impl From<SoleSpan> for Span {
    fn from(sole: SoleSpan) -> Self {
        sole.0
    }
}

impl Deref for SoleSpan {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: the range is inside the mapping, which the pool keeps alive. `self` owns the span, so no operation
        // holds an `Arc` of it and only `&mut self` can change the bytes.
        unsafe { std::slice::from_raw_parts(self.0.start(), self.0.length) }
    }
}

impl DerefMut for SoleSpan {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.0.bytes()
    }
}

/// An immutable span.
struct Frozen(Span);

impl AsRef<[u8]> for Frozen {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the range is inside the mapping, which the pool keeps alive. `self` owns the span, so no operation
        // uses it, and it is never borrowed mutably again.
        unsafe { std::slice::from_raw_parts(self.0.start(), self.0.length) }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("capacity", &self.capacity()).field("free", &self.free_bytes()).finish()
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Span").field("range", &self.range).field("length", &self.length).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use proptest::prelude::*;

    #[test]
    fn a_borrowed_pool_lends_exact_ranges_once_and_keeps_its_owner() {
        let memory = Memory::allocate(100).unwrap();
        let bytes = NonNull::slice_from_raw_parts(NonNull::new(memory.start()).unwrap(), memory.len());
        // SAFETY: the pool owns a reference to `memory`, which the test reads only after the spans are dropped.
        let pool = unsafe { Pool::borrow(bytes, Arc::clone(&memory)) };
        let mut span = pool.take_range(3..10).unwrap();
        span.bytes().fill(7);
        for refused in [0..4, 5..6, 9..11, 0..100, 50..50, 50..101] {
            assert!(pool.take_range(refused.clone()).is_none(), "{refused:?}");
        }
        assert!(pool.take_range(0..3).is_some() && pool.take_range(10..100).is_some());
        drop(pool);
        assert_eq!(Arc::strong_count(&memory), 2);
        drop(span);
        assert_eq!(Arc::strong_count(&memory), 1);
        assert_eq!(memory.copy_to_vec(2, 9).unwrap(), [0, 7, 7, 7, 7, 7, 7, 7, 0]);
    }

    proptest! {
        #[test]
        fn allocated_ranges_never_overlap_and_merge_when_freed(sizes in prop::collection::vec((1usize..40, any::<bool>()), 1..200)) {
            let mut free = FreeRanges::new(256);
            let mut taken: Vec<Range<usize>> = Vec::new();
            for (size, release) in sizes {
                if release && !taken.is_empty() {
                    free.release(taken.swap_remove(size % taken.len()));
                } else if let Some(range) = free.take(size) {
                    prop_assert!(range.end <= 256 && taken.iter().all(|held| held.end <= range.start || range.end <= held.start));
                    taken.push(range);
                }
            }
            for range in taken {
                free.release(range);
            }
            prop_assert_eq!(free.0, BTreeMap::from([(0, 256)]));
        }
    }

    #[tokio::test]
    async fn waiters_are_served_in_fifo_order() {
        let pool = Pool::new(1024).unwrap();
        let (one, two) = (pool.take(512).await.unwrap(), pool.take(448).await.unwrap());
        let mut large = Box::pin(pool.take(1024));
        assert!((&mut large).now_or_never().is_none());
        let mut small = Box::pin(pool.take(64));
        assert!((&mut small).now_or_never().is_none(), "64 bytes are free, but another one waits");
        assert!(pool.try_take(64).is_none(), "try_take must not skip the queue");
        drop(one);
        assert!((&mut large).now_or_never().is_none());
        drop(two);
        let whole = (&mut large).now_or_never().expect("all is free").unwrap();
        assert!((&mut small).now_or_never().is_none());
        drop((whole, large));
        assert_eq!((&mut small).now_or_never().expect("all is free").unwrap().len(), 64);
    }

    #[tokio::test]
    async fn a_dropped_wait_leaves_the_queue() {
        let pool = Pool::new(128).unwrap();
        let held = pool.take(128).await.unwrap();
        let mut waits = Box::pin(pool.take(128));
        assert!((&mut waits).now_or_never().is_none());
        drop(waits);
        drop(held);
        assert!(pool.take(128).now_or_never().is_some());
    }

    #[tokio::test]
    async fn empty_and_oversized_requests_fail_immediately() {
        let pool = Pool::new(100).unwrap();
        assert_eq!(pool.capacity(), 128);
        assert_eq!(pool.take(129).await.unwrap_err(), FabricError::ExceedsPool { asked: 129, capacity: 128 });
        assert_eq!(
            pool.take(usize::MAX).await.unwrap_err(),
            FabricError::ExceedsPool { asked: usize::MAX, capacity: 128 }
        );
        assert_eq!(pool.take(0).await.unwrap_err(), FabricError::Empty { what: "a span" });
        assert!(pool.try_take(129).is_none() && pool.try_take(0).is_none());
        assert!(Pool::new(usize::MAX).is_err());
    }

    #[test]
    fn each_byte_belongs_to_one_span() {
        let pool = Pool::new(4096).unwrap();
        let mut spans: Vec<Span> = std::iter::from_fn(|| pool.try_take(100)).collect();
        assert_eq!(spans.len(), 32);
        for (mark, span) in (1u8..).zip(&mut spans) {
            span.bytes().fill(mark);
        }
        for (mark, span) in (1u8..).zip(&mut spans) {
            assert_eq!(span.bytes(), [mark; 100]);
        }
        drop(spans);
        assert_eq!(pool.free_bytes(), 4096);
    }

    #[test]
    fn split_and_join_preserve_contents_and_leak_nothing() {
        let pool = Pool::new(512).unwrap();
        let mut span = pool.try_take(300).unwrap();
        let marks: Vec<u8> = (0..300u32).map(|i| i.to_le_bytes()[0]).collect();
        span.bytes().copy_from_slice(&marks);
        for bad in [0, 65, 300, 320] {
            span = span.split(bad).unwrap_err();
        }
        let (mut first, mut second) = span.split(128).unwrap();
        assert_eq!((first.bytes().len(), second.bytes().len()), (128, 172));
        assert_eq!((first.bytes(), second.bytes()), (&mut marks[..128].to_vec()[..], &mut marks[128..].to_vec()[..]));
        let (second, first) = second.join(first).unwrap_err();
        let mut whole = first.join(second).unwrap();
        assert_eq!(whole.bytes(), marks);
        let other = pool.try_take(64).unwrap();
        let (whole, other) = whole.join(other).expect_err("300 bytes leave a gap before the next span");
        drop((whole, other));
        assert_eq!(pool.free_bytes(), 512);
        assert_eq!(pool.try_take(512).unwrap().len(), 512);
    }

    #[test]
    fn a_span_stays_allocated_until_its_last_slice_is_dropped() {
        let pool = Pool::new(256).unwrap();
        let mut span = pool.try_take(200).unwrap();
        span.bytes().copy_from_slice(&[7; 200]);
        let bytes = span.into_bytes();
        let part = bytes.slice(10..20);
        drop(bytes);
        assert_eq!((part.as_ref(), pool.free_bytes()), ([7; 10].as_slice(), 0));
        drop(part);
        assert_eq!(pool.free_bytes(), 256);
    }

    #[test]
    fn only_an_inherited_pool_is_mapped_in_forked_children() {
        let is_inherited = |pool: Arc<Pool>| {
            let (start, maps) = (pool.memory.start().addr(), std::fs::read_to_string("/proc/self/smaps").unwrap());
            let holds_pool = |line: &str| {
                let mut bounds = line.split(['-', ' ']).map(|bound| usize::from_str_radix(bound, 16));
                matches!((bounds.next(), bounds.next()), (Some(Ok(from)), Some(Ok(to))) if (from..to).contains(&start))
            };
            let mut lines = maps.lines().skip_while(|line| !holds_pool(line));
            !lines.find(|line| line.starts_with("VmFlags:")).unwrap().contains(" dc")
        };
        assert!(is_inherited(Pool::inherited(4096).unwrap()) && !is_inherited(Pool::new(4096).unwrap()));
    }
}

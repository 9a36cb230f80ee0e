//! Keeps the disk's queue short, and divides the disk among the namespaces that read large pages.
//!
//! A slow disk serves its reads in order, so a namespace that fills its queue delays all others by that much. Each
//! namespace may therefore have reads in flight that take [`QUEUE_MS`] together, and always two. The rest wait here.
//!
//! This is no `FairQueue`, which divides a link by hosts and connections. A disk has neither, and its time can be
//! measured, so equal budgets of time are fair.

use parking_lot::Mutex;
use quarry_wire::ids::NamespaceId;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

const QUEUE_MS: u32 = 250;
/// Smaller reads do not wait.
const QUEUED_BYTES_MIN: u64 = 1 << 20;
const MIB: f64 = (1 << 20) as f64;

#[derive(Debug, Default)]
pub(super) struct ReadQueue(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// One permit for each millisecond.
    namespaces: BTreeMap<NamespaceId, Weak<Semaphore>>,
    in_flight_bytes: u64,
    /// The time that the disk took for each MiB during the last read. Zero before the first.
    per_mib: Duration,
}

/// A read in the disk's queue, until it is dropped.
pub(super) struct Admitted {
    queue: Arc<ReadQueue>,
    bytes: u64,
    /// The bytes in flight at its start, including its own.
    queued_bytes: u64,
    /// `None` if it says nothing about the disk.
    began: Option<Instant>,
    _permit: OwnedSemaphorePermit,
}

impl ReadQueue {
    /// Waits until `namespace` may read `bytes`. Returns `None` at once for a small read.
    pub(super) async fn admit(self: &Arc<Self>, namespace: NamespaceId, bytes: u64) -> Option<Admitted> {
        if bytes < QUEUED_BYTES_MIN {
            return None;
        }
        let (time, cost_ms) = {
            let mut state = self.0.lock();
            (state.time_of(namespace), state.cost_ms(bytes))
        };
        let permit = time.acquire_many_owned(cost_ms).await.ok()?;
        let mut state = self.0.lock();
        state.in_flight_bytes += bytes;
        let queued_bytes = state.in_flight_bytes;
        Some(Admitted { queue: Arc::clone(self), bytes, queued_bytes, began: Some(Instant::now()), _permit: permit })
    }
}

impl State {
    fn time_of(&mut self, namespace: NamespaceId) -> Arc<Semaphore> {
        self.namespaces.get(&namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            let time = Arc::new(Semaphore::new(QUEUE_MS as usize));
            self.namespaces.retain(|_, time| time.strong_count() > 0);
            self.namespaces.insert(namespace, Arc::downgrade(&time));
            time
        })
    }

    /// An unknown disk counts as slow.
    fn cost_ms(&self, bytes: u64) -> u32 {
        let cost = self.per_mib.mul_f64(bytes as f64 / MIB).as_millis();
        let cost_max = QUEUE_MS / 2;
        if self.per_mib.is_zero() { cost_max } else { u32::try_from(cost).unwrap_or(cost_max).clamp(1, cost_max) }
    }
}

impl Admitted {
    /// Ends a read that may not have reached the disk.
    pub(super) fn cancel(mut self) {
        self.began = None;
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut state = self.queue.0.lock();
        state.in_flight_bytes -= self.bytes;
        if let Some(began) = self.began {
            state.per_mib = began.elapsed().mul_f64(MIB / self.queued_bytes as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use tokio::time::{sleep, sleep_until};

    const PAGE: u64 = 4 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_namespace_gets_half_of_a_slow_disk_whatever_another_has_queued() {
        let (queue, began) = (Arc::<ReadQueue>::default(), Instant::now());
        let idle_at = Mutex::new(began);
        let read = async |namespace| {
            let _admitted = queue.admit(NamespaceId(namespace), PAGE).await;
            let done = Instant::now().max(*idle_at.lock()) + SECOND;
            *idle_at.lock() = done;
            sleep_until(done).await;
            began.elapsed().as_secs()
        };
        let ends = join_all([1; 20].into_iter().chain([2; 4]).map(read)).await;
        assert_eq!(ends[20..], [3, 4, 7, 8]);
        assert_eq!(ends[19], 24, "the disk is never idle");
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_disk_gets_many_reads_at_once() {
        let queue = Arc::<ReadQueue>::default();
        let read = async |_| {
            let _admitted = queue.admit(NamespaceId(1), PAGE).await;
            sleep(SECOND / 200).await;
        };
        read(0).await;
        let began = Instant::now();
        join_all((0..32).map(read)).await;
        assert_eq!(began.elapsed(), SECOND / 200);
    }
}

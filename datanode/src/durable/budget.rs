//! Bounds the memory of pages in transit.

use crate::calls::refusals;
use quarry_proto::refusal::Refusal;
use std::sync::Arc;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

/// The minimum charge of a page. It also bounds the number of threads that wait for the disk.
const CHARGE_BYTES_MIN: u32 = 1 << 20;

/// A budget of bytes, granted in order of arrival.
pub(crate) struct ByteBudget {
    bytes: u32,
    free: Arc<Semaphore>,
}

impl ByteBudget {
    pub(crate) fn new(bytes: u32) -> Self {
        Self { bytes, free: Arc::new(Semaphore::new(bytes as usize)) }
    }

    /// Waits for the room for one page. A page that exceeds the budget takes all of it.
    pub(crate) async fn take(&self, bytes: u64, deadline: Instant) -> Result<OwnedSemaphorePermit, Refusal> {
        let charge = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(CHARGE_BYTES_MIN, self.bytes);
        match timeout_at(deadline, Arc::clone(&self.free).acquire_many_owned(charge)).await {
            Ok(permit) => Ok(permit.expect("the semaphore is never closed")),
            Err(_) => Err(refusals::not_ready("too many pages are in transit", 100)),
        }
    }
}

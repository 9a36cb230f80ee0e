//! Bounds the memory of pages in transit.

use crate::calls::refusals;
use quarry_fabric::{Activity, Wait};
use quarry_proto::refusal::Refusal;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The minimum charge of a page. It also bounds the number of threads that wait for the disk.
const CHARGE_BYTES_MIN: u32 = 1 << 20;

/// A budget of bytes, granted in order of arrival.
pub(crate) struct ByteBudget {
    bytes: u32,
    free: Arc<Semaphore>,
    /// The holders of the budget record their progress here, for those that wait.
    pub(crate) activity: Arc<Activity>,
}

impl ByteBudget {
    pub(crate) fn new(bytes: u32) -> Self {
        Self { bytes, free: Arc::new(Semaphore::new(bytes as usize)), activity: Arc::default() }
    }

    /// Waits for the room for one page. A page that exceeds the budget takes all of it.
    pub(crate) async fn take(&self, bytes: u64, wait: impl Into<Wait>) -> Result<OwnedSemaphorePermit, Refusal> {
        let charge = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(CHARGE_BYTES_MIN, self.bytes);
        match wait.into().run(&self.activity, Arc::clone(&self.free).acquire_many_owned(charge)).await {
            Some(permit) => Ok(permit.expect("the semaphore is never closed")),
            None => Err(refusals::not_ready("too many pages are in transit", 100)),
        }
    }
}

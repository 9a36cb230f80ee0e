//! Bounds the memory that requests buffer together.

use crate::rules::errors::refuse;
use s3s::S3Result;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// The most that one request buffers: some pages, or a page and a signed chunk.
const REQUEST_BYTES_MAX: u64 = 16 << 20;
const UNIT_BYTES: u64 = 64 << 10;
/// Shorter than the read timeouts of common clients, so that they see the refusal.
const WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct Budget {
    buffers: Arc<Semaphore>,
}

impl Budget {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { buffers: Arc::new(Semaphore::new(units(bytes.max(REQUEST_BYTES_MAX)) as usize)) }
    }

    /// Reserves the buffers of a request that moves `bytes`. A request reserves only once, so none waits in a cycle.
    pub(crate) async fn reserve(&self, bytes: u64) -> S3Result<OwnedSemaphorePermit> {
        let wanted = Arc::clone(&self.buffers).acquire_many_owned(units(bytes.min(REQUEST_BYTES_MAX)));
        let permit = timeout(WAIT_MAX, wanted).await.ok().and_then(Result::ok);
        permit.ok_or_else(|| refuse(503, "SlowDown", "the gateway's buffers are in use: try again"))
    }
}

fn units(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}

//! The calls on many objects. Each runs the single call for all items, enough of them at once to fill batches.

use crate::{
    objects::{
        Objects,
        error::ObjectError,
        requests::shards::Query,
        types::{Deletion, ObjectStat},
    },
    read::Access,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use quarry_wire::object::OBJECTS_PER_CALL_MAX;
use std::time::Duration;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

/// A put opens, writes and publishes. Each of these steps should have one full batch in flight, and one that fills.
const TRANSFERS_AT_ONCE: usize = 6 * OBJECTS_PER_CALL_MAX;
/// A delete waits for the origin within its timeout, so it must not queue behind too many others.
const DELETES_AT_ONCE: usize = 2 * OBJECTS_PER_CALL_MAX;
/// A call that ends within this time shows that there is room for more.
const QUICK: Duration = Duration::from_millis(500);
/// The bytes of the transfers of one call. A large object counts as an eighth of them.
const TRANSFER_BYTES: u32 = 64 << 20;

impl Objects {
    /// Runs [`put`](Self::put) for each key and its bytes, in batches. Returns one result per item, in order.
    pub async fn put_many<K: AsRef<[u8]>, B: Into<Bytes>>(
        &self,
        items: impl IntoIterator<Item = (K, B)>,
    ) -> Vec<Result<ObjectStat, ObjectError>> {
        let budget = &Semaphore::new(TRANSFER_BYTES as usize);
        let put = |(key, bytes): (Vec<u8>, Bytes)| async move {
            let _permit = admit(budget, bytes.len() as u64).await;
            self.put(key, bytes).await
        };
        let items = items.into_iter().map(|(key, bytes)| (key.as_ref().to_vec(), bytes.into())).collect();
        each(items, TRANSFERS_AT_ONCE, put).await
    }

    /// Runs [`get`](Self::get) for each key, in batches. Returns one result per key, in order.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Vec<Result<Option<Bytes>, ObjectError>> {
        let budget = &Semaphore::new(TRANSFER_BYTES as usize);
        let get = |key: Vec<u8>| {
            self.call("get_object", async move {
                let key = self.key(key)?;
                let Some(object) = self.open_key(&key, Query::Read).await? else { return Ok(None) };
                let _permit = admit(budget, object.stat().length).await;
                match object.collect(0..u64::MAX, Access::Leased).await {
                    Err(ObjectError::Changed { .. } | ObjectError::Deleted { .. }) => self.get_latest(&key).await,
                    result => result.map(Some),
                }
            })
        };
        each(owned(keys), TRANSFERS_AT_ONCE, get).await
    }

    /// Runs [`stat`](Self::stat) for each key, in batches. Returns one result per key, in order.
    pub async fn stat_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Vec<Result<Option<ObjectStat>, ObjectError>> {
        each(owned(keys), TRANSFERS_AT_ONCE, |key| self.stat(key)).await
    }

    /// Runs [`delete`](Self::delete) for each key, in batches. Returns one result per key, in order.
    pub async fn delete_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Vec<Result<Deletion, ObjectError>> {
        each(owned(keys), DELETES_AT_ONCE, |key| self.delete(key)).await
    }
}

fn owned(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<Vec<u8>> {
    keys.into_iter().map(|key| key.as_ref().to_vec()).collect()
}

async fn admit(budget: &Semaphore, length: u64) -> SemaphorePermit<'_> {
    let permits = u32::try_from(length).unwrap_or(u32::MAX).min(TRANSFER_BYTES / 8);
    budget.acquire_many(permits).await.expect("the semaphore is never closed")
}

/// Runs `call` for up to `width` items at a time. It begins with one batch, and each quick call admits one more, so
/// that a slow cluster or origin gets no queue that outlasts the timeout.
async fn each<T, F: Future>(items: Vec<T>, width: usize, call: impl Fn(T) -> F) -> Vec<F::Output> {
    let start = |(index, item): (usize, T)| {
        let call = Box::pin(call(item));
        let began = Instant::now();
        async move { (index, call.await, began) }
    };
    let mut waiting = items.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut results = Vec::new();
    let mut window = OBJECTS_PER_CALL_MAX;
    loop {
        running.extend(waiting.by_ref().take(window - running.len()).map(&start));
        let Some((index, result, began)) = running.next().await else { break };
        results.push((index, result));
        window = width.min(window + usize::from(began.elapsed() < QUICK));
    }
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

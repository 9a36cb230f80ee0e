//! Computes the page checksums of an object that has none, in the background and one page at a time.
//!
//! Each namespace has a queue of its own, so one team's large object does not delay the verification of another's.

use super::REQUEST_TIMEOUT;
use crate::origins::{
    failure::{OriginCallError, send},
    metrics::{self, Operation},
    namespaces::{Namespace, Scope},
    requests::check_writable,
};
use futures::FutureExt as _;
use parking_lot::Mutex;
use quarry_origin::{FailureKind, OriginError, PageChecksums, Stored};
use quarry_wire::{backoff::Backoff, object::ObjectKey};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

/// One server error must not end a scan of thousands of pages.
const SCAN_RETRIES: u32 = 5;
const SCAN_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// The most scans of one namespace that wait. Further objects are scanned after a later read.
const SCANS_MAX: usize = 4096;

/// The queues of the namespaces that have scans.
#[derive(Default)]
pub(super) struct Queues(Mutex<BTreeMap<Scope, Weak<Semaphore>>>);

impl Queues {
    /// A place in the namespace's queue, whose one permit lets a scan run. `None` if the queue is full.
    pub(super) fn join(&self, scope: Scope) -> Option<Arc<Semaphore>> {
        let mut queues = self.0.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = queues.get(&scope).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        queues.insert(scope, Arc::downgrade(&queue));
        Some(queue).filter(|queue| Arc::strong_count(queue) <= SCANS_MAX)
    }
}

/// Computes and stores the checksums of `object`. `None` if it is damaged. Ends early if its namespace does.
pub(super) async fn scan(
    namespace: &Weak<Namespace>,
    key: &ObjectKey,
    object: &Stored,
) -> Result<Option<PageChecksums>, OriginCallError> {
    let deadline = || Instant::now() + REQUEST_TIMEOUT;
    let ended = || OriginError { kind: FailureKind::Changed, why: "the namespace has changed".to_owned() };
    let origin = {
        let namespace = namespace.upgrade().ok_or_else(ended)?;
        let origin = Arc::clone(namespace.client.get(deadline()).await?);
        // Without that right, every node would scan again after each restart.
        check_writable(&namespace, &origin, deadline()).await?;
        origin
    };
    let read = |page: Range<u64>| {
        let origin = &origin;
        async move {
            let mut failures = 0;
            loop {
                namespace.upgrade().ok_or_else(ended)?;
                match send(Operation::Read, deadline(), origin.read(key, &object.etag, page.clone())).await {
                    Err(error) if error.kind == FailureKind::Unavailable && failures < SCAN_RETRIES => {}
                    result => return result.inspect(|bytes| metrics::read(bytes.len() as u64)),
                }
                sleep(SCAN_RETRY.delay(failures)).await;
                failures += 1;
            }
        }
    };
    let checksums = PageChecksums::scan(object, None, read).await?;
    let stored = match checksums.as_ref().zip(object.uploaded_as) {
        Some((checksums, (version, _))) => checksums.store(&*origin, key, version).boxed(),
        None => PageChecksums::report_damage(&*origin, key, object).boxed(),
    };
    // This node knows the result either way.
    let _ = send(Operation::Checksums, deadline(), stored).await;
    Ok(checksums)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::ids::{Generation, NamespaceId};

    #[test]
    fn a_full_queue_does_not_hold_up_another_namespace() {
        let (queues, [busy, other]) = (Queues::default(), [1, 2].map(|id| (Generation(1), NamespaceId(id))));
        let places = Vec::from_iter((0..SCANS_MAX).map(|_| queues.join(busy).unwrap()));
        let _running = places[0].try_acquire().unwrap();
        assert!(places[1].try_acquire().is_err() && queues.join(busy).is_none());
        assert!(queues.join(other).unwrap().try_acquire().is_ok());
    }
}

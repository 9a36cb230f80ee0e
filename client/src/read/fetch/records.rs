//! Looks for a newer region record after a failed read.
//!
//! A read fails if the region's read key was rotated (*Epochs are monotonic*), but the fabric does not distinguish this
//! from other failures. The region's data node can: it returns its newest record once the directory has it, and reports
//! a rotation in progress until then. A get therefore waits for a rotation until its deadline, but does not wait for a
//! dead node. Concurrent gets share one lookup per region.

use crate::{
    endpoints::Endpoints,
    session::{control::Control, retry},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_proto::{rpc, v1};
use quarry_wire::ids::{Incarnation, RegionEpoch, RegionId};
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// Timeout of a lookup. A healthy node replies immediately.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(750);
/// Maximum polling interval during a rotation, which takes milliseconds while the directory has a leader.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Failed reads are retried for this long after a rotation: in-flight reads with the old key tear down the connection
/// that reads with the new key share.
const ROTATION_GRACE: Duration = Duration::from_secs(1);
/// Pause before such a read is tried again.
const ROTATION_GRACE_PAUSE: Duration = Duration::from_millis(5);

/// Looks up newer region records, with at most one lookup in flight per region.
#[derive(Debug)]
pub(crate) struct RecordLookups {
    endpoints: Arc<Endpoints>,
    regions: Mutex<HashMap<RegionId, Arc<tokio::sync::Mutex<LastRotation>>>>,
}

/// The latest rotation observed for a region, and when. The first epoch of an incarnation is not a rotation.
#[derive(Debug, Default)]
struct LastRotation(Option<(Incarnation, RegionEpoch, Instant)>);

impl LastRotation {
    fn observe(&mut self, incarnation: Incarnation, epoch: RegionEpoch) {
        let before = self.0.filter(|(seen, ..)| *seen == incarnation).map_or(RegionEpoch(1), |(_, epoch, _)| epoch);
        if epoch > before {
            self.0 = Some((incarnation, epoch, Instant::now()));
        }
    }
    fn is_recent(&self) -> bool {
        self.0.is_some_and(|(_, _, at)| at.elapsed() < ROTATION_GRACE)
    }
}

/// Regions that refused a read, and the epoch of the record that was used.
pub(crate) type FailedRegions = BTreeMap<(RegionId, Incarnation), RegionEpoch>;

impl RecordLookups {
    pub(crate) fn new(endpoints: Arc<Endpoints>) -> Self {
        Self { endpoints, regions: Mutex::default() }
    }

    /// Looks up all regions concurrently. Returns true as soon as [`Self::allows_retry`] does for one.
    pub(crate) async fn any_allows_retry(&self, control: &Control, refused: &FailedRegions, deadline: Instant) -> bool {
        let lookups = refused
            .iter()
            .map(|((region, incarnation), epoch)| self.allows_retry(control, *region, *incarnation, *epoch, deadline));
        let mut lookups: FuturesUnordered<_> = lookups.collect();
        while let Some(newer) = lookups.next().await {
            if newer {
                return true;
            }
        }
        false
    }

    /// Whether to retry the read: this incarnation has a record newer than `epoch`, gets one by the deadline, or was
    /// rotated very recently.
    async fn allows_retry(
        &self,
        control: &Control,
        region: RegionId,
        incarnation: Incarnation,
        epoch: RegionEpoch,
        deadline: Instant,
    ) -> bool {
        let region_lock = Arc::clone(self.regions.lock().entry(region).or_default());
        let Ok(mut last) = timeout_at(deadline, region_lock.lock()).await else { return false };
        let newest = || control.view().read().record(region, incarnation).map(|record| record.epoch);
        let mut attempt = 0;
        let mut status = None;
        loop {
            let Some(newest_epoch) = newest() else { return false };
            last.observe(incarnation, newest_epoch);
            if newest_epoch > epoch {
                self.endpoints.clear_failures(region.node);
                return true;
            }
            match status {
                Some(RecordStatus::Record) if last.is_recent() => break,
                Some(RecordStatus::Record | RecordStatus::Gone | RecordStatus::NoReply) => return false,
                Some(RecordStatus::Rotating) => {
                    let pause = retry::pause(attempt).min(PAUSE_MAX);
                    if Instant::now() + pause >= deadline {
                        return false;
                    }
                    control.pause(pause).await;
                    attempt += 1;
                }
                None => {}
            }
            status = Some(fetch_record(control, region, incarnation, deadline).await);
        }
        drop(last);
        sleep(ROTATION_GRACE_PAUSE).await;
        self.endpoints.clear_failures(region.node);
        true
    }
}

/// The result of a record lookup.
#[derive(Clone, Copy)]
enum RecordStatus {
    /// The view now has the newest record.
    Record,
    /// The read key is being rotated.
    Rotating,
    /// The incarnation has ended.
    Gone,
    /// The data node sent no usable reply.
    NoReply,
}

/// Fetches the record from the region's data node, falling back to a meta node.
async fn fetch_record(
    control: &Control,
    region: RegionId,
    incarnation: Incarnation,
    deadline: Instant,
) -> RecordStatus {
    let request = v1::RegionRecordRequest { region: region.index.0 };
    let until = deadline.min(Instant::now() + LOOKUP_TIMEOUT);
    let Ok(reply) = control.try_node(region.node, rpc::region_record(&request), until).await else {
        if let Err(error) = control.describe(until).await {
            tracing::debug!(%region, %error, "region record not available");
        }
        return RecordStatus::NoReply;
    };
    if reply.incarnation.map(Incarnation::from) != Some(incarnation) {
        return RecordStatus::Gone;
    }
    match control.with_refreshed_view(deadline, |view| view.add_record(&reply)).await {
        Ok(true) => RecordStatus::Record,
        Ok(false) => RecordStatus::Rotating,
        Err(error) => {
            tracing::warn!(%region, %error, "region record from data node failed verification");
            RecordStatus::NoReply
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rotation_starts_a_grace_period() {
        let incarnation = |number| Incarnation::new(quarry_wire::ids::Generation(1), number);
        let mut last = LastRotation::default();
        last.observe(incarnation(1), RegionEpoch(1));
        assert!(!last.is_recent(), "no rotation yet");
        last.observe(incarnation(1), RegionEpoch(5));
        assert!(last.is_recent());
        tokio::time::advance(ROTATION_GRACE).await;
        last.observe(incarnation(1), RegionEpoch(5));
        assert!(!last.is_recent(), "the grace period has ended");
        last.observe(incarnation(2), RegionEpoch(1));
        assert!(!last.is_recent(), "the first epoch of an incarnation is not a rotation");
        last.observe(incarnation(2), RegionEpoch(2));
        assert!(last.is_recent());
    }
}

//! The life of a region, over and over: registered with the directory, opened, recorded, until the directory says that it is over; and the
//! epochs within it, each with a read key of its own.
//!
//! Order matters. A region that ends has its lanes and its reader closed before the next life is asked for, so that no key of the old one can
//! reach memory that the directory lends anew. An epoch has its reader closed before the record of the next one is signed, so once that is
//! acknowledged the old key is dead. The record is sent when the reader is open, so that a record that can be found can also be read through
//! (*Epochs only grow*). Between two epochs nobody can read the region: that lasts until the directory has the record, however long it is
//! away, and writes go on meanwhile. A crash in between is a restart, so a new life.

use crate::{
    cluster_sync::ClusterSync,
    entropy,
    identity::Identity,
    metas::{LeaderCallError, with_timeout},
    metrics::Meters,
    rotations::{self, Cause, Rotated},
    store::{RegionHandle, Store},
};
use bytes::Bytes;
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    ids::{FeedNumber, Generation, Incarnation},
    region::RegionRecord,
    signed::Signed,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// The directory's Raft group.
const DIRECTORY: u32 = 0;
/// One round of asking for its leader.
const ROUND: Duration = Duration::from_secs(10);
/// Pause between rounds that failed.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_LONGEST: Duration = Duration::from_secs(2);

/// Registers regions with the directory and rotates their read keys. Runs as one task per region.
pub(crate) struct Registrar {
    identity: Identity,
    /// Lifetime of a read key. With `None`, keys rotate only on request.
    rotate_every: Option<Duration>,
    store: Arc<Store>,
    cluster: Arc<ClusterSync>,
    meters: Arc<Meters>,
}

impl Registrar {
    pub(crate) fn new(
        identity: Identity,
        rotate_every: Option<Duration>,
        store: Arc<Store>,
        cluster: Arc<ClusterSync>,
        meters: Arc<Meters>,
    ) -> Self {
        Self { identity, rotate_every, store, cluster, meters }
    }

    /// Keeps the region at `index` registered, until cancelled.
    pub(crate) async fn run(self: Arc<Self>, index: usize) {
        let region = &self.store.regions()[index];
        let mut backoff = RetryBackoff::new();
        // Those who want a key that is newer than their question. A new life has one, too.
        let mut waiting = Vec::new();
        loop {
            waiting.append(&mut region.rotations.take());
            // The directory stores the boot id, so every leader can tell from it which process holds the region.
            let mut boot = entropy::bytes::<16>();
            boot[..8].copy_from_slice(&self.identity.instance.to_le_bytes());
            let mut record = loop {
                match self.open(region, boot).await {
                    Ok(record) => break record,
                    Err(error) => backoff.pause(&self.store, region, error).await,
                }
            };
            let incarnation = record.statement.incarnation;
            loop {
                let announced = loop {
                    match self.announce(region, &record).await {
                        Ok(announced) => break announced,
                        Err(error) => backoff.pause(&self.store, region, error).await,
                    }
                };
                if let RecordResult::Over = announced {
                    break;
                }
                backoff = RetryBackoff::new();
                let epoch = record.statement.epoch;
                tracing::info!(region = %region.id, %incarnation, %epoch, "region registered");
                self.store.registration().send_modify(|registration| {
                    registration.recorded.insert(region.id.index);
                    registration.last = "registered".to_owned();
                });
                for asker in waiting.drain(..) {
                    // Whoever gave up does not want to know.
                    let _ = asker.send(Rotated { incarnation, epoch });
                }
                let Some(cause) = self.epoch_ends(region, incarnation).await else { break };
                waiting.append(&mut region.rotations.take());
                let Some(next) = self.rotate(region, incarnation, &mut backoff).await else { break };
                self.meters.rotated(cause);
                record = next;
            }
            self.store.registration().send_modify(|registration| {
                registration.recorded.remove(&region.id.index);
            });
        }
    }

    /// Waits until the region needs a new key, none if its life is over.
    async fn epoch_ends(&self, region: &RegionHandle, incarnation: Incarnation) -> Option<Cause> {
        let lifetime = self.rotate_every.map(|every| rotations::lifetime(every, entropy::key()));
        let due = lifetime.map(|lifetime| Instant::now() + lifetime);
        loop {
            if !self.store.lock().incarnations().contains(&(region.id, incarnation)) {
                return None;
            }
            if region.rotations.is_asked() {
                return Some(Cause::Command);
            }
            tokio::select! {
                () = region.wake.notified() => {}
                () = async { sleep_until(due.expect("only with a schedule")).await }, if due.is_some() => {
                    return Some(Cause::Schedule);
                }
            }
        }
    }

    /// Ends the epoch and begins the next one, none if the life is over.
    async fn rotate(
        &self,
        region: &RegionHandle,
        incarnation: Incarnation,
        backoff: &mut RetryBackoff,
    ) -> Option<Signed<RegionRecord>> {
        loop {
            let rotated = self.store.lock().rotate(region.id.index, incarnation);
            match rotated {
                Ok(record) => return record.map(|record| self.cluster.view().sign(record)),
                // The old key is dead all the same.
                Err(error) => backoff.pause(&self.store, region, error.to_string()).await,
            }
        }
    }

    /// Asks the directory for a life, and opens the region for it.
    async fn open(&self, region: &RegionHandle, boot: [u8; 16]) -> Result<Signed<RegionRecord>, String> {
        let request = v1::RegisterRegionRequest {
            certificate: self.cluster.view().certificate().encode().into(),
            region: Some(region.id.into()),
            length: region.length,
            boot: Bytes::copy_from_slice(&boot),
            address: self.identity.address.clone(),
            host: self.identity.labels.host.clone(),
            zone: self.identity.labels.zone.clone(),
            instance: self.identity.instance,
        };
        let metas = self.cluster.metas();
        let call = metas.at_leader(DIRECTORY, Instant::now() + ROUND, move |address, deadline| {
            let (metas, request) = (Arc::clone(metas), with_timeout(request.clone(), deadline));
            Box::pin(async move { Ok(metas.registry(&address)?.register_region(request).await?.into_inner()) })
        });
        let reply = call.await.map_err(|error| error.to_string())?;
        let cluster = self.cluster.view().cluster();
        if reply.cluster != cluster.0.as_slice() {
            return Err(format!(
                "the directory is of another cluster than {cluster}: check the addresses of the meta nodes"
            ));
        }
        if !self.cluster.see_generation(Generation(reply.generation)) {
            return Err("a meta node answered for a generation that is over".to_owned());
        }
        let incarnation = convert::required("incarnation", reply.incarnation).map_err(|error| error.to_string())?;
        let begun = self.store.lock().begin(region.id.index, Incarnation::from(incarnation));
        begun.map(|record| self.cluster.view().sign(record)).map_err(|error| error.to_string())
    }

    /// Tells the directory how the region can be read.
    async fn announce(&self, region: &RegionHandle, record: &Signed<RegionRecord>) -> Result<RecordResult, String> {
        let request = v1::RecordRegionRequest { record: record.encode().into() };
        let metas = self.cluster.metas();
        let call = metas.at_leader(DIRECTORY, Instant::now() + ROUND, move |address, deadline| {
            let (metas, request) = (Arc::clone(metas), with_timeout(request.clone(), deadline));
            Box::pin(async move { Ok(metas.registry(&address)?.record_region(request).await?.into_inner()) })
        });
        let incarnation = record.statement.incarnation;
        match call.await {
            Ok(reply) => {
                let feed = reply.feed.map(FeedNumber::from).unwrap_or_default();
                let still = self.store.lock().recorded(region.id.index, record.clone(), feed);
                Ok(if still { RecordResult::Recorded } else { RecordResult::Over })
            }
            Err(LeaderCallError::Refused {
                refusal: Refusal::StaleIncarnation(_) | Refusal::StaleGeneration(_),
                ..
            }) => {
                self.store.void(&[(region.id, incarnation)], None);
                Ok(RecordResult::Over)
            }
            Err(error) => {
                let over = !self.store.lock().incarnations().contains(&(region.id, incarnation));
                if over { Ok(RecordResult::Over) } else { Err(error.to_string()) }
            }
        }
    }
}

enum RecordResult {
    Recorded,
    /// That life ended before it could be recorded.
    Over,
}

/// Waits longer after each failure, and logs one only when it changed.
struct RetryBackoff {
    last: String,
    pause: Duration,
}

impl RetryBackoff {
    fn new() -> Self {
        Self { last: String::new(), pause: PAUSE_FIRST }
    }

    async fn pause(&mut self, store: &Store, region: &RegionHandle, error: String) {
        if self.last != error {
            tracing::warn!(region = %region.id, error, "the region cannot be registered yet, trying on");
            store.registration().send_modify(|registration| registration.last.clone_from(&error));
            self.last = error;
        }
        sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_LONGEST);
    }
}

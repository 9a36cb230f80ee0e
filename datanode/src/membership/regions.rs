//! The lifecycle of a region. A task obtains an incarnation from the directory, opens the region and publishes its
//! record, and starts again when the incarnation ends. Each epoch within an incarnation has its own read key.
//!
//! The order of the steps matters (*Epochs are monotonic*):
//!
//! - An incarnation's endpoints close before the next is requested, so no old key reaches memory that is lent again.
//! - An epoch's read endpoint closes before the next record is signed, so the old key is invalid by the time the
//!   directory acknowledges that record.
//! - A record is sent after its read endpoint opens, so a published record is usable until that closes.
//!
//! The regions share their read endpoints. When one closes them, the others start their next epochs too.
//!
//! Between two epochs the region is unreadable until the directory stores the record, however long that takes. Writes
//! continue meanwhile. After a crash the region gets a new incarnation.

use crate::{
    cluster::{identity::Identity, meta_client::LeaderCallError},
    entropy,
    journal::Journal,
    membership::sync::ClusterSync,
    memory::{
        rotations,
        rotations::{Cause, Rotated},
        store::{RegionHandle, Store},
    },
    metrics::Meters,
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_cluster::DIRECTORY;
use quarry_proto::{convert, refusal::Refusal, rpc, v1};
use quarry_wire::{
    backoff::Backoff,
    ids::{FeedNumber, Generation, Incarnation},
    region::RegionRecord,
    signed::Signed,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// Timeout of one call to the directory, including the leader search.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses between failed calls.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Registers regions with the directory and rotates their read keys. Runs as one task per region.
pub(crate) struct Registrar {
    identity: Identity,
    /// Lifetime of a read key.
    key_lifetime: Duration,
    /// Why the read endpoints were last rotated.
    last_cause: Mutex<Cause>,
    store: Arc<Store>,
    journal: Journal,
    cluster: Arc<ClusterSync>,
    meters: Arc<Meters>,
}

impl Registrar {
    pub(crate) fn new(
        identity: Identity,
        rotate_every: Duration,
        store: Arc<Store>,
        journal: Journal,
        cluster: Arc<ClusterSync>,
        meters: Arc<Meters>,
    ) -> Self {
        let key_lifetime = rotations::lifetime(rotate_every, entropy::key());
        Self { identity, key_lifetime, last_cause: Mutex::new(Cause::Command), store, journal, cluster, meters }
    }

    /// Keeps the region at `index` registered, until cancelled.
    pub(crate) async fn run(self: Arc<Self>, index: usize) {
        let region = &self.store.regions()[index];
        let mut retries = Retries::new();
        // Pending rotation requests. A new incarnation has a new key, so it satisfies them too.
        let mut waiting = Vec::new();
        loop {
            waiting.append(&mut region.rotations.take());
            // The directory stores the boot id, so every leader can tell from it which process holds the region.
            let mut boot = entropy::bytes::<16>();
            boot[..8].copy_from_slice(&self.identity.instance.to_le_bytes());
            let mut record = loop {
                match self.open(region, boot).await {
                    Ok(record) => break record,
                    Err(error) => retries.pause(&self.store, region, error).await,
                }
            };
            let incarnation = record.statement.incarnation;
            loop {
                let announced = loop {
                    match self.announce(region, &record).await {
                        Ok(announced) => break announced,
                        Err(error) => retries.pause(&self.store, region, error).await,
                    }
                };
                if let RecordResult::IncarnationEnded = announced {
                    break;
                }
                retries = Retries::new();
                let epoch = record.statement.epoch;
                tracing::info!(region = %region.id, %incarnation, %epoch, "region registered");
                self.store.registration().send_modify(|registration| {
                    registration.recorded.insert(region.id.index);
                    registration.has_registered = true;
                    registration.last = "registered".to_owned();
                });
                for waiter in waiting.drain(..) {
                    // The caller may have stopped waiting.
                    let _ = waiter.send(Rotated { incarnation, epoch });
                }
                let Some(cause) = self.wait_for_rotation(region, incarnation).await else { break };
                *self.last_cause.lock() = cause;
                waiting.append(&mut region.rotations.take());
                let Some(next) = self.rotate(region, incarnation, &mut retries).await else { break };
                self.meters.rotated(matches!(cause, Cause::Schedule));
                record = next;
            }
            self.store.registration().send_modify(|registration| {
                registration.recorded.remove(&region.id.index);
            });
        }
    }

    /// Waits until the region needs a new key. Returns `None` if the incarnation ends first.
    async fn wait_for_rotation(&self, region: &RegionHandle, incarnation: Incarnation) -> Option<Cause> {
        let due = Instant::now() + self.key_lifetime;
        loop {
            if !self.store.lock().incarnations().contains(&(region.id, incarnation)) {
                return None;
            }
            if region.rotations.is_requested() {
                return Some(Cause::Command);
            }
            // The shared endpoints were closed, usually by another region's rotation, whose cause this one takes over.
            if self.store.lock().record_rail(region.id.index).is_none() {
                return Some(*self.last_cause.lock());
            }
            tokio::select! {
                () = region.wake.notified() => {}
                () = sleep_until(due) => return Some(Cause::Schedule),
            }
        }
    }

    /// Starts the next epoch. Returns `None` if the incarnation has ended.
    async fn rotate(
        &self,
        region: &RegionHandle,
        incarnation: Incarnation,
        retries: &mut Retries,
    ) -> Option<Signed<RegionRecord>> {
        loop {
            let rotated = self.store.rotate(region, incarnation).await;
            match rotated {
                Ok(record) => return record.map(|record| self.cluster.view().sign(record)),
                // The old key is already invalid, so the rotation cannot be abandoned.
                Err(error) => retries.pause(&self.store, region, error.to_string()).await,
            }
        }
    }

    /// Obtains an incarnation from the directory and opens the region.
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
            blank_journal: self.journal.status().is_blank,
            starting: !self.store.registration().borrow().has_registered,
            revocations: self.cluster.view().revocations().map(|list| list.encode().into()).unwrap_or_default(),
            joined_generation: self.identity.joined.last().map(|generation| generation.0),
            is_plain: !self.journal.is_encrypted(),
        };
        let metas = self.cluster.metas();
        let call = metas.call_leader(DIRECTORY, rpc::register_region(&request), Instant::now() + CALL_TIMEOUT);
        let reply = call.await.map_err(|error| explain(&error))?;
        let cluster = self.cluster.view().cluster();
        if reply.cluster != cluster.0.as_slice() {
            return Err(format!(
                "the directory does not belong to cluster {cluster}: check the addresses of the meta nodes"
            ));
        }
        if !self.cluster.see_generation(Generation(reply.generation)) {
            return Err("a meta node replied with a stale generation".to_owned());
        }
        self.identity.joined.record(Generation(reply.generation));
        let incarnation = convert::required("incarnation", reply.incarnation).map_err(|error| error.to_string())?;
        let begun = self.store.begin(region, Incarnation::from(incarnation)).await;
        begun.map(|record| self.cluster.view().sign(record)).map_err(|error| error.to_string())
    }

    /// Sends the region record to the directory.
    async fn announce(&self, region: &RegionHandle, record: &Signed<RegionRecord>) -> Result<RecordResult, String> {
        let request = v1::RecordRegionRequest { record: record.encode().into() };
        let metas = self.cluster.metas();
        let call = metas.call_leader(DIRECTORY, rpc::record_region(&request), Instant::now() + CALL_TIMEOUT);
        let incarnation = record.statement.incarnation;
        match call.await {
            Ok(reply) => {
                let feed = reply.feed.map(FeedNumber::from).unwrap_or_default();
                let is_current = self.store.lock().recorded(region.id.index, record.clone(), feed);
                Ok(if is_current { RecordResult::Recorded } else { RecordResult::IncarnationEnded })
            }
            Err(LeaderCallError::Refused {
                refusal: Refusal::StaleIncarnation(_) | Refusal::StaleGeneration(_),
                ..
            }) => {
                self.store.void(&[(region.id, incarnation)], None);
                Ok(RecordResult::IncarnationEnded)
            }
            Err(error) => {
                let ended = !self.store.lock().incarnations().contains(&(region.id, incarnation));
                if ended { Ok(RecordResult::IncarnationEnded) } else { Err(error.to_string()) }
            }
        }
    }
}

/// Describes a failed registration. The configuration admits only valid lengths, so a refused one has changed.
fn explain(error: &LeaderCallError) -> String {
    if let LeaderCallError::Refused { refusal: refusal @ Refusal::Malformed(malformed), .. } = error
        && malformed.field == "length"
    {
        return format!(
            "memory.region_bytes has changed since this node joined the cluster: {refusal}. Restore the earlier sizes, \
             and list a further one to add memory; to resize it, replace the node"
        );
    }
    error.to_string()
}

enum RecordResult {
    Recorded,
    IncarnationEnded,
}

/// Pauses between a region's failed calls, and logs an error only if it differs from the previous one.
struct Retries {
    last: String,
    pause: Duration,
}

impl Retries {
    fn new() -> Self {
        Self { last: String::new(), pause: BACKOFF.first }
    }

    async fn pause(&mut self, store: &Store, region: &RegionHandle, error: String) {
        if self.last != error {
            tracing::warn!(region = %region.id, error, "region registration failed, retrying");
            store.registration().send_modify(|registration| registration.last.clone_from(&error));
            self.last = error;
        }
        sleep(self.pause).await;
        self.pause = BACKOFF.after(self.pause);
    }
}

//! Readiness and status queries for the process that runs a data node. *Probe* is meant as in a health check here, and
//! has nothing to do with the probes of paths.

use crate::{
    cluster::{identity::Identity, view::NodeView},
    durable::upkeep,
    journal::Journal,
    memory::store::Store,
    metrics,
    service::encryption::FolderEncryption,
};
use quarry_proto::{counters::Counters, v1};
use quarry_trust::Trust;
use std::sync::Arc;

/// A handle for querying a running [`DataNode`](crate::DataNode). Cloning is cheap.
#[derive(Clone)]
pub struct DataProbe(Arc<Sources>);

/// The state that a probe reads.
struct Sources {
    identity: Identity,
    store: Arc<Store>,
    journal: Journal,
    view: Arc<NodeView>,
    trust: Trust,
    counters: Counters,
    encryption: Arc<FolderEncryption>,
}

impl std::fmt::Debug for DataProbe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("DataProbe").field(&self.0.identity.id).finish()
    }
}

impl DataProbe {
    pub(crate) fn new(
        identity: Identity,
        store: Arc<Store>,
        journal: Journal,
        view: Arc<NodeView>,
        trust: Trust,
        counters: Counters,
        encryption: Arc<FolderEncryption>,
    ) -> Self {
        Self(Arc::new(Sources { identity, store, journal, view, trust, counters, encryption }))
    }

    /// Checks that the TLS and signing certificates are valid, every region is registered, a rail has a link, and the
    /// node is neither removed from the cluster (*forgotten*) nor shutting down.
    ///
    /// # Errors
    /// A message that explains why the node is not ready.
    pub fn ready(&self) -> Result<(), String> {
        self.0.trust.check_validity()?;
        let registration = self.0.store.registration().borrow();
        if let Some(forgotten) = registration.forgotten() {
            return Err(forgotten.to_owned());
        }
        if self.0.store.is_stopping() {
            return Err("the node is shutting down".to_owned());
        }
        if let Some(serial) = self.0.view.revoked() {
            return Err(format!("certificate {serial}, which the node signs under, is revoked"));
        }
        if self.0.store.rails().iter().all(|(_, rail)| rail.is_down()) {
            return Err("no interface of the fabric has a link".to_owned());
        }
        let recorded = registration.recorded.len();
        let regions = self.0.store.regions().len();
        if registration.serves(regions) {
            return Ok(());
        }
        let progress = format!("{recorded} of {regions} regions are registered");
        if registration.last.is_empty() {
            return Err(format!(
                "{progress}; no leader has answered yet, and a new cluster needs raft-admin bootstrap"
            ));
        }
        Err(format!("{progress}; last status: {:?}", registration.last))
    }

    /// Builds the reply to `NodeStatus`.
    #[must_use]
    pub fn status(&self) -> v1::NodeStatusReply {
        let Sources { identity, store, journal, trust, counters, .. } = &*self.0;
        // This may read a file, so it precedes the lock.
        let credentials = trust.status();
        let holdings = store.lock();
        let regions = holdings.incarnations().into_iter();
        v1::NodeStatusReply {
            node: identity.id.0,
            instance: identity.instance,
            build: env!("CARGO_PKG_VERSION").to_owned(),
            regions: regions
                .map(|(region, incarnation)| v1::RegionLife {
                    region: Some(region.into()),
                    incarnation: Some(incarnation.into()),
                })
                .collect(),
            lanes: holdings.open_lanes() as u64,
            claims_open: holdings.open_claims() as u64,
            counters: counters.read(),
            journal: Some(upkeep::status(journal)),
            credentials,
            records: holdings.records().into_iter().map(Into::into).collect(),
            keyless_records: Vec::new(),
            admin_address: identity.admin_address.clone().unwrap_or_default(),
            disk: self.disk(),
            rails: store.rails().iter().map(|(_, rail)| rail.status()).collect(),
            missing_rails: store.rails().missing(),
            rail_warning: store.rails().route_warning().unwrap_or_default(),
        }
    }

    /// Updates the node's gauges. Call this before exporting metrics.
    pub fn record_metrics(&self) {
        self.0.trust.record_metrics();
        let memory = self.0.store.lock();
        metrics::record_memory(
            memory.open_lanes(),
            memory.open_claims(),
            memory.incarnations().len(),
            memory.registered_bytes(),
        );
        drop(memory);
        self.0.store.rails().iter().for_each(|(_, rail)| metrics::record_rail(rail.status()));
        metrics::record_missing_rails(self.0.store.rails().missing().len());
        metrics::record_journal(&self.0.journal.status());
        if let Some(disk) = self.disk() {
            crate::tier::metrics::record(&disk);
        }
        self.0.encryption.record_metrics();
    }

    fn disk(&self) -> Option<v1::DiskStatus> {
        self.0.encryption.tier.as_ref().map(|tier| tier.status())
    }

    pub(crate) fn encryption(&self) -> Arc<FolderEncryption> {
        Arc::clone(&self.0.encryption)
    }
}

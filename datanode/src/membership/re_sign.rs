//! Rotates the node's signing key while all values signed with the old key stay readable.
//!
//! A *batch* is a set of attestations under one signature of this node. The shards store the batches, and hand them to
//! readers.
//!
//! The order of the steps matters:
//!
//! 1. The directory admits the new certificate before anything is signed under it. Both keys are now trusted.
//! 2. The node switches to the new key and publishes new region records.
//! 3. The node re-signs its batches on every shard. Grants from before the switch may still publish batches signed with
//!    the old key, so the node polls each shard until no such grant remains.
//!
//! The old key can then be revoked. The node re-signs only batches that carry a valid signature of its own (*Nothing
//! unsigned*). That check cannot detect forgeries made with a leaked key, so a leaked key must be revoked immediately,
//! which invalidates everything it signed.
//!
//! An interrupted rotation can be requested again. It keeps completed work and resumes the wait for grants. The
//! reply tells such a request from one without a new key. The node never returns to an earlier key, which may have
//! leaked.

use crate::{
    calls::refusals,
    cluster::{
        meta_client::{LeaderCallError, MetaClient},
        view::NodeView,
    },
    config,
    config::KeySource,
    memory::store::Store,
};
use futures::future::try_join_all;
use quarry_cluster::DIRECTORY;
use quarry_proto::{
    convert,
    refusal::Refusal,
    rpc::{self, Reply, Rpc},
    v1,
};
use quarry_wire::{
    attestation::AttestationBatch,
    ids::{CertificateSerial, NodeId},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout_at},
};

/// How often a shard is polled while it still expects batches signed with the old key.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Progress of a key rotation, kept across retries.
#[derive(Debug, Default)]
struct KeyChange {
    /// The new key's certificate.
    serial: Option<CertificateSerial>,
    /// Per shard, the newest grant just after the switch. The old key signed nothing for later grants. Retries keep
    /// this bound; otherwise a shard that always has open grants would never finish.
    last: Vec<Option<v1::Ordinal>>,
    /// The certificates that were new when a rotation read them, since the last rotation that finished.
    unfinished: BTreeSet<CertificateSerial>,
}

/// Replaces the node's signing key with the one from its key source.
pub(crate) struct KeyRotator {
    node: NodeId,
    key_source: Option<Arc<dyn KeySource>>,
    view: Arc<NodeView>,
    metas: Arc<MetaClient>,
    store: Arc<Store>,
    /// Serialises rotations: a concurrent one would replace the key that this one reports.
    key_change: Mutex<KeyChange>,
}

impl KeyRotator {
    pub(crate) fn new(
        node: NodeId,
        key_source: Option<Arc<dyn KeySource>>,
        view: Arc<NodeView>,
        metas: Arc<MetaClient>,
        store: Arc<Store>,
    ) -> Self {
        Self { node, key_source, view, metas, store, key_change: Mutex::default() }
    }

    /// Switches to the key now in the key source. On success, no readable value depends on an older key.
    pub(crate) async fn rotate_key(&self, why: String, deadline: Instant) -> Result<v1::RotateKeyReply, Refusal> {
        refusals::check_reason(&why)?;
        let change = timeout_at(deadline, self.key_change.lock()).await;
        let mut change = change.map_err(|_| unfinished("another key rotation is in progress"))?;
        let untrusted = |why: String| Refusal::Untrusted(v1::Untrusted { why });
        let source = self.key_source.clone();
        let source = source
            .ok_or_else(|| untrusted("this node has no key file: it keeps the key that it started with".to_owned()))?;
        let read = tokio::task::spawn_blocking(move || source.read()).await.expect("reading a key does not panic");
        let (key, certificate) = read.map_err(untrusted)?;
        config::check_certificate(self.node, &key, &certificate.statement)
            .map_err(|(expected, found)| untrusted(format!("the certificate must be {expected}, found {found}")))?;
        let serial = certificate.statement.serial;
        // An unknown certificate is new, and stays so for the retries of this rotation, although the node knows it by
        // then.
        if !self.view.knows(serial) {
            change.unfinished.insert(serial);
        }
        let is_new = change.unfinished.contains(&serial);
        if !is_new && serial != self.view.certificate().statement.serial {
            return Err(untrusted(format!(
                "the key file holds the earlier certificate {serial}: make a new key with quarry keys node --new-key"
            )));
        }
        let request = v1::AdmitCertificateRequest { certificate: certificate.encode().into() };
        let call = self.call_leader(DIRECTORY, rpc::admit_certificate(&request), deadline);
        call.await?;
        self.view.sign_with(key, certificate).map_err(|error| untrusted(error.to_string()))?;
        if change.serial != Some(serial) {
            change.serial = Some(serial);
            change.last.clear();
        }
        tracing::info!(%serial, why, "switched to the new signing key");
        let shards = self.learn_revocations(deadline).await?;
        let rotated = self.store.rotate_read_keys(v1::RotateRegionRequest { region: None, why }, deadline).await?;
        change.last.resize(shards as usize, None);
        let each = (1..).zip(&mut change.last).map(|(shard, last)| self.re_sign(shard, serial, last, deadline));
        let resigned = try_join_all(each).await?;
        let resigned = resigned.iter().sum();
        change.unfinished.clear();
        tracing::info!(%serial, resigned, "key rotation finished, older keys can be revoked");
        Ok(v1::RotateKeyReply { serial: serial.0, resigned, regions: rotated.regions, is_new: Some(is_new) })
    }

    /// Fetches the directory's revocations, so that batches of a revoked key are not re-signed. Returns the shard
    /// count.
    async fn learn_revocations(&self, deadline: Instant) -> Result<u32, Refusal> {
        let call = self.call_leader(DIRECTORY, rpc::describe(&v1::DescribeRequest { seen: None }), deadline);
        let reply = call.await?;
        if let Some(changes) = reply.changes {
            self.view.apply(changes);
        }
        Ok(reply.shards)
    }

    /// Re-signs a shard's batches until no old signature can arrive. Returns the number of re-signed batches.
    async fn re_sign(
        &self,
        shard: u32,
        serial: CertificateSerial,
        last: &mut Option<v1::Ordinal>,
        deadline: Instant,
    ) -> Result<u64, Refusal> {
        let mut resigned = 0;
        loop {
            // `awaiting` counts the grants that may still publish an old signature. Only the first reply's count is
            // used: a grant that ends during the scan may have published a batch that the scan missed.
            let mut after = 0;
            let mut awaiting = None;
            let mut skipped = 0;
            loop {
                let request = v1::BatchesRequest { shard, node: self.node.0, serial: serial.0, after, last: *last };
                let reply = self.call_leader(shard, rpc::batches(&request), deadline);
                let reply = reply.await?;
                *last = last.or(reply.last);
                awaiting.get_or_insert(reply.awaiting);
                let Some(newest) = reply.batches.last() else { break };
                after = newest.batch;
                let batches: Vec<_> = reply.batches.iter().filter_map(|named| self.re_sign_batch(named)).collect();
                skipped += reply.batches.len() - batches.len();
                if batches.is_empty() {
                    continue;
                }
                let request = v1::ResignRequest { shard, node: self.node.0, batches };
                let reply = self.call_leader(shard, rpc::resign(&request), deadline);
                resigned += u64::from(reply.await?.taken);
            }
            if awaiting == Some(0) {
                if skipped > 0 {
                    tracing::warn!(shard, skipped, "skipped batches with a foreign or revoked signature");
                }
                return Ok(resigned);
            }
            if Instant::now() + POLL_INTERVAL >= deadline {
                return Err(unfinished(&format!(
                    "grants of shard {shard} may still publish batches signed with the old key"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Signs a batch with the current key, if it has a valid signature of this node.
    fn re_sign_batch(&self, named: &v1::NamedBatch) -> Option<v1::NamedBatch> {
        let signed = convert::signed::<AttestationBatch>(&named.signed).ok()?;
        let batch = self.view.verify(signed).ok()?.into_inner();
        if batch.node != self.node {
            return None;
        }
        Some(v1::NamedBatch { batch: named.batch, signed: self.view.sign(batch).encode().into() })
    }

    async fn call_leader<R: Reply>(&self, group: u32, call: Rpc<R>, deadline: Instant) -> Result<R, Refusal> {
        let result = self.metas.call_leader(group, call, deadline).await;
        result.map_err(|error| match error {
            LeaderCallError::Refused { refusal, .. } => refusal,
            LeaderCallError::Deadline { last } => unfinished(&last),
        })
    }
}

fn unfinished(why: &str) -> Refusal {
    let why = format!("the key rotation is incomplete: repeat the request to resume it; last status: {why}");
    Refusal::Indeterminate(v1::Indeterminate { why })
}

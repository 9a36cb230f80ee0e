//! The client's view of the cluster: the keyring, region records, node addresses and namespaces.
//!
//! The view does no I/O; `control.rs` feeds it. It verifies every statement that a read or write relies on (*Nothing
//! unsigned*). A new generation drops all cached records and batches (*Epochs are monotonic*).
//!
//! A *batch* is a set of attestations under one signature.

use crate::{
    config::locality::{Distance, Locality},
    error::CallError,
};
use parking_lot::Mutex;
use quarry_cluster::{ClusterView, MetaMembers};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_trust::Trust;
use quarry_wire::{
    attestation::AttestationBatch,
    grant::Class,
    ids::{FeedNumber, Generation, Incarnation, NamespaceId, NodeId, RegionId},
    keyring::{Keyring, TrustError, Verified},
    region::RegionRecord,
    signed::{Signed, Statement},
};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Capacity of the cache of verified batches. The cache is cleared when it is full.
const BATCHES_MAX: usize = 16 << 10;

/// The settings of a namespace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamespaceInfo {
    /// The ID, which is never reused.
    pub id: NamespaceId,
    /// The name.
    pub name: String,
    /// Whether its values are journaled. The class `memory` counts as a cache here; see
    /// [`Namespace::is_memory`](crate::Namespace::is_memory).
    pub class: Class,
    /// Copies of each value.
    pub copies: u8,
    /// Minimum number of copies for a put to succeed.
    pub least: u8,
    /// Memory quota in bytes, counting all copies.
    pub quota_bytes: Option<u64>,
}

impl TryFrom<v1::Namespace> for NamespaceInfo {
    type Error = Refusal;
    fn try_from(it: v1::Namespace) -> Result<Self, Refusal> {
        let small = |field: &str, value: u32| {
            u8::try_from(value).map_err(|_| Refusal::malformed(field, "a small number", value))
        };
        Ok(Self {
            id: NamespaceId(it.id),
            name: it.name,
            class: convert::class(it.class)?,
            copies: small("copies", it.copies)?,
            least: small("least", it.least)?,
            quota_bytes: if it.quota_bytes > 0 { Some(it.quota_bytes) } else { None },
        })
    }
}

#[derive(Debug)]
pub(crate) struct View {
    cluster: ClusterView,
    shards: u32,
    /// The generation for which `shards` was reported. A restore may change the count.
    shards_generation: Option<Generation>,
    namespaces: BTreeMap<String, NamespaceInfo>,
    classes: BTreeMap<NamespaceId, Class>,
    /// The namespaces of the class `memory`.
    of_memory: HashSet<NamespaceId>,
    /// How often each namespace was reported. A change of its settings reports it again.
    revisions: BTreeMap<NamespaceId, u64>,
    /// The deleted namespaces of this generation, which a lagging meta node may still report.
    deleted: HashSet<NamespaceId>,
    metas: MetaMembers,
    /// Whether each data node was alive and trusted when the directory last reported it.
    liveness: BTreeMap<NodeId, bool>,
    /// The labels of each data node. They only order the copies of a value, so they need no signature.
    localities: BTreeMap<NodeId, Locality>,
    /// The newest record of each region, by incarnation and then epoch.
    records: HashMap<RegionId, Record>,
    /// Whether a node has withheld a read key. All data nodes can then serve reads, and this client uses no key again.
    is_served: bool,
    /// Encoded batches that the current keyring has verified. With a lock of their own, threads verify side by side.
    batches: Mutex<HashSet<Vec<u8>>>,
}

/// What the client knows of a region.
#[derive(Debug)]
enum Record {
    Signed(Verified<RegionRecord>),
    /// It needs no signature. A served read goes to an authenticated node, so a false record can only make it fail.
    Keyless(RegionRecord),
}

impl Record {
    fn get(&self) -> &RegionRecord {
        match self {
            Self::Signed(record) => record.get(),
            Self::Keyless(record) => record,
        }
    }
}

impl View {
    pub(crate) fn new(keyring: Keyring, trust: Trust) -> Self {
        Self {
            cluster: ClusterView::new(keyring, trust),
            shards: 0,
            shards_generation: None,
            namespaces: BTreeMap::new(),
            classes: BTreeMap::new(),
            of_memory: HashSet::new(),
            revisions: BTreeMap::new(),
            deleted: HashSet::new(),
            metas: MetaMembers::default(),
            liveness: BTreeMap::new(),
            localities: BTreeMap::new(),
            records: HashMap::new(),
            is_served: false,
            batches: Mutex::default(),
        }
    }

    /// The feed position to send with requests.
    pub(crate) fn seen(&self) -> Option<v1::Ordinal> {
        self.cluster.seen().map(Into::into)
    }

    /// The number of shards; at least one after the first `Describe`.
    pub(crate) fn shards(&self) -> u32 {
        self.shards
    }

    /// Whether the view has entered a generation whose shard count it does not know.
    pub(crate) fn is_shard_count_stale(&self) -> bool {
        self.shards_generation != Some(self.cluster.keyring().generation())
    }

    pub(crate) fn is_durable(&self, namespace: NamespaceId) -> bool {
        self.classes.get(&namespace) == Some(&Class::Durable)
    }

    pub(crate) fn is_memory(&self, namespace: NamespaceId) -> bool {
        self.of_memory.contains(&namespace)
    }
    pub(crate) fn record_class(&mut self, namespace: &v1::Namespace) {
        if namespace.is_memory {
            self.of_memory.insert(NamespaceId(namespace.id));
        }
    }

    pub(crate) fn namespace(&self, name: &str) -> Option<&NamespaceInfo> {
        self.namespaces.get(name)
    }
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &NamespaceInfo> {
        self.namespaces.values()
    }
    pub(crate) fn insert_namespace(&mut self, namespace: NamespaceInfo) {
        self.classes.insert(namespace.id, namespace.class);
        *self.revisions.entry(namespace.id).or_default() += 1;
        if !self.deleted.contains(&namespace.id) {
            self.namespaces.insert(namespace.name.clone(), namespace);
        }
    }
    pub(crate) fn remove_namespace(&mut self, id: NamespaceId) {
        if self.deleted.insert(id) && self.classes.contains_key(&id) {
            self.namespaces.retain(|_, namespace| namespace.id != id);
        }
    }
    pub(crate) fn is_deleted(&self, id: NamespaceId) -> bool {
        self.deleted.contains(&id)
    }
    /// Rises whenever the settings of the namespace may have changed.
    pub(crate) fn revision(&self, id: NamespaceId) -> u64 {
        self.revisions.get(&id).copied().unwrap_or(0)
    }

    /// The gRPC address of a data node.
    pub(crate) fn node(&self, node: NodeId) -> Option<&str> {
        self.cluster.data_node(node)
    }

    /// How far a data node is from a client at `from`.
    pub(crate) fn distance(&self, node: NodeId, from: &Locality) -> Distance {
        self.localities.get(&node).map_or(Distance::Far, |node| from.distance(node))
    }

    /// The zone of a data node, or an empty string.
    pub(crate) fn zone(&self, node: NodeId) -> &str {
        self.localities.get(&node).map_or("", Locality::zone)
    }

    /// The data nodes that are alive and trusted, in ascending order.
    pub(crate) fn live_nodes(&self) -> Vec<NodeId> {
        let live = self.liveness.iter().filter(|(node, is_live)| **is_live && self.node(**node).is_some());
        live.map(|(node, _)| *node).collect()
    }

    /// The gRPC addresses of the known meta nodes.
    pub(crate) fn metas(&self) -> impl ExactSizeIterator<Item = &str> {
        self.metas.addresses()
    }

    /// The number of the meta node that has this address.
    pub(crate) fn meta_at(&self, address: &str) -> Option<NodeId> {
        self.metas.node_at(address)
    }

    /// The known meta nodes, then the other `configured` addresses.
    pub(crate) fn candidates(&self, configured: &[String]) -> Vec<String> {
        self.metas.candidates(configured)
    }

    /// Whether the data nodes serve this client's reads, because it gets no read keys.
    pub(crate) fn is_served(&self) -> bool {
        self.is_served
    }

    /// The record of `region`, if it belongs to `incarnation`.
    pub(crate) fn record(&self, region: RegionId, incarnation: Incarnation) -> Option<&RegionRecord> {
        self.records.get(&region).map(Record::get).filter(|record| record.incarnation == incarnation)
    }

    /// The newest record of the first region of `node`.
    pub(crate) fn first_record(&self, node: NodeId) -> Option<&RegionRecord> {
        self.newest_record(RegionId { node, index: quarry_wire::ids::RegionIndex(0) })
    }

    pub(crate) fn any_record(&self) -> Option<&RegionRecord> {
        self.records.values().next().map(Record::get)
    }

    /// The length of the smallest region of a live node.
    pub(crate) fn region_bytes_min(&self) -> Option<u64> {
        self.records.values().map(|record| record.get().length).min()
    }

    pub(crate) fn newest_record(&self, region: RegionId) -> Option<&RegionRecord> {
        self.records.get(&region).map(Record::get)
    }

    /// Grows whenever a revocation invalidates earlier verifications.
    pub(crate) fn revocation_epoch(&self) -> u64 {
        self.cluster.keyring().revocation_epoch()
    }

    /// Number of the newest revocation list.
    pub(crate) fn revocations(&self) -> u64 {
        self.cluster.keyring().revocation_number()
    }

    /// Verifies and stores the region record in a data node's reply. Returns false if the reply has none.
    pub(crate) fn add_record(&mut self, reply: &v1::RegionRecordReply) -> Result<bool, VerifyError> {
        match &reply.keyless_record {
            Some(record) => self.add_keyless_record(record)?,
            None if reply.record.is_empty() => return Ok(false),
            None => self.add_signed_record(&reply.record)?,
        }
        Ok(true)
    }

    fn add_signed_record(&mut self, bytes: &[u8]) -> Result<(), VerifyError> {
        let signed = decode::<RegionRecord>(bytes).map_err(VerifyError::Invalid)?;
        let record = self.cluster.keyring().verify(signed)?;
        self.insert_record(Record::Signed(record));
        Ok(())
    }

    fn add_keyless_record(&mut self, record: &v1::KeylessRecord) -> Result<(), VerifyError> {
        let record = RegionRecord::try_from(record).map_err(|why| VerifyError::Invalid(why.to_string()))?;
        self.is_served = true;
        self.insert_record(Record::Keyless(record));
        Ok(())
    }

    /// Resets the feed position, so that the next `Describe` returns the full state.
    pub(crate) fn forget_seen(&mut self) {
        self.cluster.forget_seen();
    }

    /// Applies a `Describe` reply.
    pub(crate) fn apply_describe(&mut self, reply: v1::DescribeReply) -> Result<(), CallError> {
        let expected = self.cluster.keyring().cluster();
        if reply.cluster[..] != expected.0 {
            let found = hex::encode(&reply.cluster);
            let why = if found.is_empty() {
                "the node belongs to no cluster yet: see raft-admin health".to_owned()
            } else {
                format!("expected cluster {expected}, found {found}")
            };
            return Err(CallError::Untrusted { why });
        }
        if reply.shards == 0 {
            return Err(CallError::Untrusted { why: "expected at least one shard, found none".to_owned() });
        }
        let generation = Generation(reply.generation);
        if !self.enter(generation) {
            let why = format!("expected {} or later, found {generation}", self.cluster.keyring().generation());
            return Err(CallError::Untrusted { why });
        }
        if !self.is_shard_count_stale() && self.shards != reply.shards {
            let why = format!("expected {} shards, found {}: only a restore changes them", self.shards, reply.shards);
            return Err(CallError::Untrusted { why });
        }
        self.shards = reply.shards;
        self.shards_generation = Some(generation);
        if let Some(changes) = reply.changes {
            self.apply_changes(changes);
        }
        self.metas.learn(generation, &reply.metas, &[]);
        Ok(())
    }

    /// Applies directory changes. Statements that fail verification are skipped, so operations that need them fail.
    pub(crate) fn apply_changes(&mut self, changes: v1::Changes) {
        if changes.at.map(FeedNumber::from).is_some_and(|at| !self.enter(at.0.generation)) {
            return;
        }
        let revocation_epoch = self.revocation_epoch();
        // Replies can arrive out of order. Older changes must not overwrite what the view knows of nodes and
        // namespaces.
        let is_newest = self.cluster.apply(&changes);
        if is_newest {
            self.liveness.extend(changes.data_nodes.iter().map(|it| (NodeId(it.node), it.alive && !it.revoked)));
            for dead in changes.data_nodes.iter().filter(|it| !it.alive && !it.revoked) {
                // Otherwise each cached descriptor of the node would cost a read's timeout.
                self.records.retain(|region, _| region.node.0 != dead.node);
            }
            let locality = |it: &v1::DataNodeInfo| (NodeId(it.node), Locality::of_node(&it.host, &it.zone));
            self.localities.extend(changes.data_nodes.iter().map(locality));
        }
        let metas = if is_newest { &changes.metas[..] } else { &[] };
        self.metas.learn(self.cluster.keyring().generation(), metas, &changes.retired);
        if self.revocation_epoch() != revocation_epoch {
            self.drop_revoked();
        }
        for bytes in &changes.records {
            if let Err(why) = self.add_signed_record(bytes) {
                tracing::warn!(%why, "region record failed verification");
            }
        }
        for record in &changes.keyless_records {
            if let Err(why) = self.add_keyless_record(record) {
                tracing::warn!(%why, "malformed region record from the directory");
            }
        }
        for id in changes.deleted_namespaces {
            self.remove_namespace(NamespaceId(id));
        }
        for namespace in changes.namespaces {
            self.record_class(&namespace);
            match NamespaceInfo::try_from(namespace) {
                Ok(namespace) if !is_newest && self.namespaces.contains_key(&namespace.name) => {}
                Ok(namespace) => self.insert_namespace(namespace),
                Err(why) => tracing::warn!(%why, "malformed namespace from the directory"),
            }
        }
    }

    /// Enters `generation` if it is newer, which invalidates all regions. Returns false if it is outdated.
    fn enter(&mut self, generation: Generation) -> bool {
        let order = self.cluster.see_generation(generation);
        if order.is_gt() {
            self.records.clear();
            self.batches.get_mut().clear();
            // The backup may be older than a create or a delete. The new feed repeats all its namespaces.
            self.namespaces.clear();
            self.deleted.clear();
        }
        order.is_ge()
    }

    /// Drops every cached statement that a revoked key may have signed.
    fn drop_revoked(&mut self) {
        self.batches.get_mut().clear();
        self.records.retain(|_, record| match record {
            Record::Signed(record) => self.cluster.keyring().verify(record.signed().clone()).is_ok(),
            Record::Keyless(_) => true,
        });
    }

    fn insert_record(&mut self, record: Record) {
        let newness = |record: &RegionRecord| (record.incarnation, record.epoch);
        match self.records.get(&record.get().region) {
            Some(held) if newness(held.get()) >= newness(record.get()) => {}
            _ => {
                self.records.insert(record.get().region, record);
            }
        }
    }

    /// Decodes and verifies a statement that is used only once.
    pub(crate) fn statement<S: Statement>(&self, bytes: &[u8]) -> Result<S, VerifyError> {
        let signed = decode::<S>(bytes).map_err(VerifyError::Invalid)?;
        Ok(self.cluster.keyring().verify(signed)?.into_inner())
    }

    /// Decodes an attestation batch, and checks everything but its signature.
    pub(crate) fn unverified_batch(&self, bytes: &[u8]) -> Result<Signed<AttestationBatch>, VerifyError> {
        let signed = decode::<AttestationBatch>(bytes).map_err(VerifyError::Invalid)?;
        self.check_signer(&signed)?;
        Ok(signed)
    }

    /// Checks all that makes a batch trusted, except for its signature.
    pub(crate) fn check_signer(&self, batch: &Signed<AttestationBatch>) -> Result<(), VerifyError> {
        self.cluster.keyring().check_signer(batch)?;
        Ok(())
    }

    /// Whether this encoded batch has passed [`Self::verify_batches`] lately.
    pub(crate) fn has_verified(&self, batch: &[u8]) -> bool {
        self.batches.lock().contains(batch)
    }

    pub(crate) fn verify_batches(&self, batches: &[&Signed<AttestationBatch>]) -> Vec<Result<(), TrustError>> {
        let verdicts = self.cluster.keyring().verify_all(batches);
        let mut verified = self.batches.lock();
        if verified.len() + batches.len() > BATCHES_MAX {
            verified.clear();
        }
        for (batch, verdict) in batches.iter().zip(&verdicts) {
            if verdict.is_ok() {
                verified.insert(batch.encode());
            }
        }
        verdicts
    }
}

/// Why a statement failed verification.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    /// The statement is malformed or does not match the request.
    #[error("{0}")]
    Invalid(String),
    /// The keyring rejected the statement.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

impl VerifyError {
    /// Whether a stale view could be the cause: it may be missing a certificate or a generation.
    pub(crate) fn may_need_refresh(&self) -> bool {
        matches!(self, Self::Trust(TrustError::Generation { .. } | TrustError::UnknownCertificate { .. }))
    }
}

fn decode<S: Statement>(bytes: &[u8]) -> Result<Signed<S>, String> {
    Signed::decode(bytes).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quarry_wire::{
        certificate::{Certificate, Revocations, Role},
        ids::{CertificateSerial, ClusterUuid, RegionEpoch, RegionIndex},
        region::FabricName,
        signed::SecretKey,
    };

    const CLUSTER: ClusterUuid = ClusterUuid([7; 16]);
    const GENERATION: Generation = Generation(1);
    const NODE: NodeId = NodeId(11);

    fn root() -> SecretKey {
        SecretKey::from_seed(&[1; 32])
    }
    fn node_key() -> SecretKey {
        SecretKey::from_seed(&[2; 32])
    }
    fn certificate() -> Bytes {
        let statement =
            Certificate { serial: CertificateSerial(5), node: NODE, role: Role::DataNode, key: node_key().public() };
        root().sign_as_root(CLUSTER, statement).encode().into()
    }
    fn region() -> RegionId {
        RegionId { node: NODE, index: RegionIndex(0) }
    }
    fn record(generation: Generation, incarnation: u64, epoch: u64) -> Bytes {
        let statement = RegionRecord {
            region: region(),
            incarnation: Incarnation::new(generation, incarnation),
            epoch: RegionEpoch(epoch),
            length: 1 << 20,
            base: 0,
            read_key: 9,
            provider: "net".to_owned(),
            address: FabricName::new(&[1; 16]).unwrap(),
        };
        node_key().sign(CLUSTER, generation, CertificateSerial(5), statement).encode().into()
    }
    fn changes(number: u64, records: Vec<Bytes>) -> v1::Changes {
        v1::Changes {
            at: Some(FeedNumber::new(GENERATION, number).into()),
            certificates: vec![certificate()],
            records,
            ..Default::default()
        }
    }
    fn view() -> View {
        let mut view = View::new(Keyring::new(CLUSTER, root().public()).unwrap(), Trust::off());
        let reply =
            v1::DescribeReply { cluster: CLUSTER.0.to_vec().into(), generation: 1, shards: 1, ..Default::default() };
        view.apply_describe(reply).unwrap();
        view
    }

    #[test]
    fn a_dead_node_has_no_record_until_it_returns() {
        let mut view = view();
        let data_nodes = vec![v1::DataNodeInfo { node: NODE.0, alive: false, ..Default::default() }];
        let death = v1::Changes { data_nodes, ..changes(2, Vec::new()) };
        view.apply_changes(changes(1, vec![record(GENERATION, 1, 1)]));
        assert!(view.records.contains_key(&region()));
        view.apply_changes(death.clone());
        assert!(view.records.is_empty());
        view.apply_changes(changes(3, vec![record(GENERATION, 3, 1)]));
        view.apply_changes(death);
        assert!(view.records.contains_key(&region()), "a lagging reply drops nothing");
    }

    #[test]
    fn lagging_replies_neither_remove_nor_restore_a_meta_node() {
        let mut view = view();
        let meta = |node: u64| v1::MetaInfo { node, address: format!("h:{node}") };
        let described = |metas: &[u64], retired: &[u64]| v1::DescribeReply {
            cluster: CLUSTER.0.to_vec().into(),
            generation: 1,
            shards: 1,
            metas: metas.iter().copied().map(meta).collect(),
            changes: Some(v1::Changes { retired: retired.to_vec(), ..Default::default() }),
            ..Default::default()
        };
        view.apply_describe(described(&[1, 2, 3], &[])).unwrap();
        view.apply_describe(described(&[1, 2, 3, 4], &[])).unwrap();
        view.apply_describe(described(&[1, 2, 3], &[])).unwrap();
        assert_eq!(view.metas().collect::<Vec<_>>(), ["h:1", "h:2", "h:3", "h:4"]);
        view.apply_describe(described(&[1, 3, 4], &[2])).unwrap();
        view.apply_describe(described(&[1, 2, 3], &[])).unwrap();
        assert_eq!(view.metas().collect::<Vec<_>>(), ["h:1", "h:3", "h:4"]);
        // Changes carried by other replies count too.
        let at = Some(FeedNumber::new(Generation(1), 9).into());
        view.apply_changes(v1::Changes { at, metas: vec![meta(5)], retired: vec![1], ..Default::default() });
        assert_eq!(view.metas().collect::<Vec<_>>(), ["h:3", "h:4", "h:5"]);
    }

    #[test]
    fn lagging_replies_restore_neither_a_deleted_namespace_nor_its_old_settings() {
        let mut view = view();
        let kv = |id, quota_bytes| v1::Namespace { id, name: "kv".into(), class: 1, quota_bytes, ..Default::default() };
        let with = |number, namespace| v1::Changes { namespaces: vec![namespace], ..changes(number, Vec::new()) };
        view.apply_changes(with(2, kv(1, 9)));
        view.apply_changes(with(1, kv(1, 5)));
        assert_eq!(view.namespace("kv").unwrap().quota_bytes, Some(9));
        view.apply_changes(v1::Changes { deleted_namespaces: vec![1], ..changes(3, Vec::new()) });
        view.apply_changes(with(2, kv(1, 9)));
        assert_eq!(view.namespace("kv"), None);
        view.apply_changes(v1::Changes { deleted_namespaces: vec![1], ..with(4, kv(2, 0)) });
        assert_eq!(view.namespace("kv").unwrap().id, NamespaceId(2));
    }

    #[test]
    fn after_a_restore_the_view_has_exactly_the_namespaces_of_the_backup() {
        let mut view = view();
        let named = |id, name: &str| v1::Namespace { id, name: name.into(), class: 1, ..Default::default() };
        let namespaces = vec![named(2, "kv"), named(3, "later")];
        view.apply_changes(v1::Changes { namespaces, deleted_namespaces: vec![1], ..changes(3, Vec::new()) });
        let restored = Some(FeedNumber::new(Generation(2), 1).into());
        view.apply_changes(v1::Changes { at: restored, namespaces: vec![named(1, "kv")], ..Default::default() });
        assert_eq!(Vec::from_iter(view.namespaces().map(|it| it.id)), [NamespaceId(1)]);
    }

    #[test]
    fn retirements_apply_only_within_their_generation() {
        let mut view = view();
        let meta = |node: u64| v1::MetaInfo { node, address: format!("h:{node}") };
        let described = |generation: u32, metas: &[u64]| v1::DescribeReply {
            cluster: CLUSTER.0.to_vec().into(),
            generation,
            shards: 1,
            metas: metas.iter().copied().map(meta).collect(),
            ..Default::default()
        };
        let gone = |generation: u32, node: u64| v1::Changes {
            at: Some(FeedNumber::new(Generation(generation), 5).into()),
            retired: vec![node],
            ..Default::default()
        };
        view.apply_describe(described(1, &[1, 2, 3])).unwrap();
        view.apply_changes(gone(1, 3));
        view.apply_describe(described(2, &[3, 4])).unwrap();
        assert_eq!(view.metas().collect::<Vec<_>>(), ["h:3", "h:4"], "the backup predates the removal");
        view.apply_changes(gone(1, 4));
        assert_eq!(view.metas().len(), 2, "retirements of an older generation are ignored");
        view.apply_changes(gone(2, 4));
        assert_eq!(view.metas().collect::<Vec<_>>(), ["h:3"]);
    }

    #[test]
    fn the_record_with_the_newer_incarnation_and_epoch_wins() {
        let mut view = view();
        view.apply_changes(changes(1, vec![record(GENERATION, 1, 2)]));
        view.apply_changes(changes(2, vec![record(GENERATION, 1, 1)]));
        let first = Incarnation::new(GENERATION, 1);
        assert_eq!(view.record(region(), first).unwrap().epoch, RegionEpoch(2));
        view.apply_changes(changes(3, vec![record(GENERATION, 2, 1)]));
        assert!(view.record(region(), first).is_none(), "the old incarnation is gone");
        assert!(view.record(region(), Incarnation::new(GENERATION, 2)).is_some());
    }

    #[test]
    fn a_record_with_a_flipped_bit_is_rejected() {
        let good = record(GENERATION, 1, 1);
        for bit in 0..good.len() * 8 {
            let mut bad = good.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            let mut view = view();
            view.apply_changes(changes(1, vec![bad.into()]));
            assert!(view.records.is_empty(), "bit {bit} flipped and still accepted");
        }
    }

    #[test]
    fn a_new_generation_drops_records_and_resets_the_feed() {
        let mut view = view();
        view.apply_changes(changes(4, vec![record(GENERATION, 1, 1)]));
        assert!(view.seen().is_some());
        let reply =
            v1::DescribeReply { cluster: CLUSTER.0.to_vec().into(), generation: 2, shards: 1, ..Default::default() };
        view.apply_describe(reply.clone()).unwrap();
        assert!(view.records.is_empty() && view.seen().is_none());
        let back = v1::DescribeReply { generation: 1, ..reply };
        assert!(matches!(view.apply_describe(back), Err(CallError::Untrusted { .. })));
        view.apply_changes(changes(9, vec![record(GENERATION, 9, 1)]));
        assert!(view.records.is_empty(), "changes of an older generation are ignored");
    }

    #[test]
    fn records_signed_by_a_revoked_key_are_dropped() {
        let mut view = view();
        view.apply_changes(changes(1, vec![record(GENERATION, 1, 1)]));
        assert_eq!(view.records.len(), 1);
        let list = Revocations { number: 1, serials: [CertificateSerial(5)].into() };
        let list = root().sign_as_root(CLUSTER, list).encode();
        view.apply_changes(v1::Changes { revocations: list.into(), ..changes(2, Vec::new()) });
        assert!(view.records.is_empty());
    }

    #[test]
    fn another_cluster_or_another_number_of_shards_is_refused() {
        let mut view = view();
        let good =
            v1::DescribeReply { cluster: CLUSTER.0.to_vec().into(), generation: 1, shards: 1, ..Default::default() };
        for bad in [
            v1::DescribeReply { cluster: vec![8; 16].into(), ..good.clone() },
            v1::DescribeReply { cluster: Bytes::new(), ..good.clone() },
            v1::DescribeReply { shards: 2, ..good.clone() },
            v1::DescribeReply { shards: 0, ..good.clone() },
        ] {
            assert!(matches!(view.apply_describe(bad), Err(CallError::Untrusted { .. })));
        }
        assert!(view.apply_describe(good).is_ok());
    }
}

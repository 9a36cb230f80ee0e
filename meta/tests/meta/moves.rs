//! The leader's side of moves, against a fake holder that attests or refuses without copying.

use crate::{
    cluster::{Cluster, Node, UUID, identity, steady, until},
    fakes::{DataNode, Writer, attestation, entry, proven_copies, serve},
};
use parking_lot::Mutex;
use quarry_meta::Watermarks;
use quarry_proto::{
    convert,
    fakes::{DataNode as DataNodeService, Reply},
    v1::{self, commit_outcome::Code, data_node_server::DataNodeServer},
};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    certificate::Role,
    grant::{Grant, Purpose},
    ids::{CertificateSerial, Generation, NodeId, WriterId},
    merkle::Hash,
};
use std::{sync::Arc, time::Duration};
use tokio::task::JoinSet;
use tonic::{Request, Response, service::Routes};

const SLOT: u32 = 512 << 10;

/// How the holder replies to `MoveCopies`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Behaviour {
    Honest,
    /// Attests different frames than requested.
    Lies,
    /// Refuses every entry.
    Refuses,
}

/// A data node server that implements only `MoveCopies` and the journal of `NodeStatus`.
#[derive(Clone)]
pub(crate) struct Holder {
    id: NodeId,
    behaviour: Arc<Mutex<Behaviour>>,
    /// The keys of each call received.
    calls: Arc<Mutex<Vec<Vec<String>>>>,
    pub(crate) journal: Arc<Mutex<Option<v1::JournalStatus>>>,
}

impl Holder {
    pub(crate) fn new(id: NodeId) -> Self {
        Self { id, behaviour: Arc::new(Mutex::new(Behaviour::Honest)), calls: Arc::default(), journal: Arc::default() }
    }

    /// Joins the cluster as data node `id`. Dropping `server` stops the gRPC server.
    async fn join(cluster: &Cluster, id: u64, server: &mut JoinSet<()>) -> (Self, DataNode) {
        let holder = Self::new(NodeId(id));
        let address = serve(Routes::new(DataNodeServer::new(holder.clone())), server).await;
        let node = DataNode::join_at(cluster, id, address).await;
        (holder, node)
    }
}

impl DataNodeService for Holder {
    async fn move_copies(&self, request: Request<v1::MoveCopiesRequest>) -> Reply<v1::MoveCopiesReply> {
        let request = request.into_inner();
        let grant: Grant = convert::signed::<Grant>(&request.grant)?.statement;
        assert_eq!((grant.purpose, grant.writer), (Purpose::Move, WriterId::HOLDERS));
        let keys = request.entries.iter().map(|entry| String::from_utf8(entry.key.to_vec()).unwrap());
        self.calls.lock().push(keys.collect());
        let behaviour = *self.behaviour.lock();
        if behaviour == Behaviour::Refuses {
            let refused = (0..u32::try_from(request.entries.len()).unwrap()).collect();
            return Ok(Response::new(v1::MoveCopiesReply { attested: bytes::Bytes::new(), refused }));
        }
        let leaf = |copy: &v1::MovedCopy| -> Hash {
            Attestation {
                key: convert::key(&copy.key).unwrap(),
                kind: convert::frame_kind(copy.kind).unwrap(),
                version: copy.version.clone().unwrap().try_into().unwrap(),
                payload_bytes: copy.payload_bytes,
                payload_crc: copy.payload_crc ^ u32::from(behaviour == Behaviour::Lies),
                ..attestation(&grant, self.id, &entry(copy.slot, "any"))
            }
            .leaf()
        };
        let leaves: Vec<Hash> = request.entries.iter().map(leaf).collect();
        let batch = AttestationBatch::of(self.id, &leaves);
        let (key, _) = identity(self.id, Role::DataNode);
        let signed = key.sign(UUID, Generation(1), CertificateSerial(self.id.0), batch);
        Ok(Response::new(v1::MoveCopiesReply { attested: signed.encode().into(), refused: Vec::new() }))
    }
    async fn node_status(&self, _: Request<v1::NodeStatusRequest>) -> Reply<v1::NodeStatusReply> {
        Ok(Response::new(v1::NodeStatusReply { journal: self.journal.lock().clone(), ..Default::default() }))
    }
}

/// Commits `keys` in a new slab of `(slot size, slot count)` and seals it, which frees the unused slots.
async fn put(cluster: &Cluster, writer: &Writer, node: &DataNode, slots: (u32, u32), keys: &[String]) {
    let (slot_size, slots) = slots;
    let request = v1::GrantRequest { slot_size, slots, ..writer.grant_request(cluster, 1).await };
    let grant = writer.granted(cluster, &request).await.unwrap();
    assert_eq!(grant.slots.0, slots);
    let entries: Vec<_> = (0..).zip(keys).map(|(slot, key)| entry(slot, key)).collect();
    let request = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
    let reply = cluster.call_leader(async |node: &Node| node.control().publish(request.clone()).await).await.unwrap();
    assert!(reply.outcomes.iter().all(|outcome| outcome.code() == Code::Committed), "{:?}", reply.outcomes);
    let fill = u32::try_from(keys.len()).unwrap();
    let seal = v1::SealRequest {
        grant: Some(grant.id.into()),
        fill,
        writer: writer.id.0.to_vec().into(),
        abandoned: Vec::new(),
    };
    cluster.call_leader(async |node: &Node| node.control().seal(seal.clone()).await).await.unwrap();
}

/// Resolves a key, verifies its proof, and returns its version and region offset.
async fn location(cluster: &Cluster, writer: &Writer, key: &str, lease_ms: u32) -> Option<(v1::Version, u64)> {
    let request = writer.resolve(&[key], lease_ms);
    let reply = cluster.call_leader(async |node: &Node| node.control().resolve(request.clone()).await).await.unwrap();
    let item = reply.items[0].clone();
    if !item.found {
        return None;
    }
    assert_eq!(proven_copies(&cluster.keyring().await, &reply, 0, key, writer.namespace).len(), 1);
    let (copy, shared) = (&item.copies[0], &reply.batches[0]);
    Some((item.version.unwrap(), shared.base + u64::from(copy.slot) * u64::from(shared.slot_size)))
}

async fn locations(cluster: &Cluster, writer: &Writer, keys: &[String]) -> Vec<Option<(v1::Version, u64)>> {
    let mut locations = Vec::new();
    for key in keys {
        locations.push(location(cluster, writer, key, 0).await);
    }
    locations
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_moves_only_correctly_attested_values() {
    let cluster = Cluster::with(1, |config| {
        steady(config);
        config.eviction.low = 0;
        config.compact_every = Duration::from_millis(50);
    })
    .await;
    let mut server = JoinSet::new();
    let (holder, node) = Holder::join(&cluster, 11, &mut server).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let keys: Vec<String> = (0..16).map(|extent| format!("key-{extent}")).collect();
    *holder.behaviour.lock() = Behaviour::Refuses;
    for key in &keys {
        // An extent has two slots, and sealing frees the second.
        put(&cluster, &writer, &node, (SLOT, 2), std::slice::from_ref(key)).await;
    }
    let before = locations(&cluster, &writer, &keys).await;
    until("a refused move", async || (!holder.calls.lock().is_empty()).then_some(())).await;
    *holder.behaviour.lock() = Behaviour::Lies;
    let calls = holder.calls.lock().len();
    until("a move with a false attestation", async || (holder.calls.lock().len() > calls).then_some(())).await;
    assert_eq!(locations(&cluster, &writer, &keys).await, before);
    *holder.behaviour.lock() = Behaviour::Honest;
    until("a value has moved", async || (locations(&cluster, &writer, &keys).await != before).then_some(())).await;
    let after = locations(&cluster, &writer, &keys).await;
    let moved: Vec<&String> = keys
        .iter()
        .zip(before.iter().zip(&after))
        .filter(|(_, (before, after))| before != after)
        .map(|(key, _)| key)
        .collect();
    assert_eq!(moved.len(), 1, "one extent that will be free is enough");
    assert_eq!(holder.calls.lock().last().unwrap(), &[moved[0].clone()]);
    for (before, after) in before.into_iter().zip(after) {
        assert_eq!(before.unwrap().0, after.unwrap().0, "versions stay");
    }
    drop(node);
}

#[tokio::test(flavor = "multi_thread")]
async fn recently_leased_values_are_moved_before_eviction() {
    let cluster = Cluster::with(1, |config| {
        config.eviction = Watermarks { low: 500, high: 520 };
        // Lease times are not replicated, so the leader must not change.
        config.balance_every = None;
        steady(config);
    })
    .await;
    let mut server = JoinSet::new();
    let (holder, node) = Holder::join(&cluster, 11, &mut server).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let keys: Vec<String> = (0..8).map(|slot| format!("key-{slot}")).collect();
    put(&cluster, &writer, &node, (SLOT / 8, 8), &keys).await;
    // A lease is recent for only 10 s, so nearly half of the memory is filled before it.
    let others: Vec<String> = (0..14).map(|slab| format!("other-{slab}")).collect();
    for key in others.chunks(1) {
        put(&cluster, &writer, &node, (SLOT, 1), key).await;
    }
    let before = location(&cluster, &writer, "key-3", 5_000).await.unwrap();
    // The other slabs are leased later, so none is cold. An open grant, which is no victim, starts the eviction.
    let request = writer.resolve(&Vec::from_iter(others.iter().map(String::as_str)), 5_000);
    cluster.call_leader(async |node: &Node| node.control().resolve(request.clone()).await).await.unwrap();
    let last = v1::GrantRequest { slot_size: 2 * SLOT, slots: 1, ..writer.grant_request(&cluster, 1).await };
    writer.granted(&cluster, &last).await.unwrap();
    until("the slab is gone", async || location(&cluster, &writer, "key-0", 0).await.is_none().then_some(())).await;
    let after = location(&cluster, &writer, "key-3", 0).await.expect("the recently leased value survives");
    assert_eq!(after.0, before.0);
    assert_ne!(after.1, before.1);
    assert_eq!(*holder.calls.lock(), [["key-3"]]);
    let found = locations(&cluster, &writer, &keys).await;
    assert_eq!(found.iter().flatten().count(), 1, "the other values were evicted");
    drop(node);
}

//! A malicious meta node: the client accepts only descriptors that a data node signed (*Nothing unsigned*).
//!
//! A proxy between the client and the real meta nodes forwards calls and modifies the replies of Resolve and Pin.

use quarry_client::{CallError, Client, Cluster, GetError, Options};
use quarry_proto::{
    fakes::{Control, Reply},
    v1::{self, control_server::ControlServer},
};
use quarry_tests::{
    Signal, TestCluster,
    calls::{self, CallFailure, CallResult, Connection, at_leader},
    seed::pattern,
    shared_without_tls,
    wait::patiently,
};
use std::{
    future::Future,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{net::TcpListener, task::JoinHandle};
use tonic::{
    Request, Response, Status,
    transport::{Server, server::TcpIncoming},
};

type Change = fn(&mut v1::ResolveReply);

#[derive(Clone)]
struct Forger {
    metas: Vec<String>,
    own: String,
    change: Arc<Mutex<Option<Change>>>,
}

/// Stops the forger's server when dropped.
struct Running(JoinHandle<()>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Forger {
    async fn start(metas: Vec<String>) -> (Self, Running) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = listener.local_addr().unwrap().to_string();
        let forger = Self { metas, own, change: Arc::default() };
        let service = ControlServer::new(forger.clone());
        let services =
            quarry_proto::multiplex::Services { control: Some(Arc::new(forger.clone())), ..Default::default() };
        let multiplexer = quarry_trust::Multiplexer::for_fake(Arc::new(services));
        let server = Server::builder()
            .add_service(service)
            .add_service(multiplexer)
            .serve_with_incoming(TcpIncoming::from(listener));
        let running = Running(tokio::spawn(async move { server.await.unwrap() }));
        (forger, running)
    }

    async fn forward<T, F: Future<Output = CallResult<T>>>(
        &self,
        call: impl FnMut(v1::control_client::ControlClient<Connection>) -> F,
    ) -> Result<T, Status> {
        at_leader(&self.metas, call).await.map_err(|failure| match failure {
            CallFailure::Refused(refusal) => refusal.into_status(),
            CallFailure::Fault(status) => status,
        })
    }
}

macro_rules! forwarded {
    ($($name:ident: $request:ty => $reply:ty;)*) => {
        impl Control for Forger {
            async fn describe(&self, request: Request<v1::DescribeRequest>) -> Reply<v1::DescribeReply> {
                let request = request.into_inner();
                let mut reply = self.forward(|mut control| async move { calls::reply(control.describe(request)).await }).await?;
                for group in &mut reply.groups {
                    group.address.clone_from(&self.own);
                }
                for meta in &mut reply.metas {
                    meta.address.clone_from(&self.own);
                }
                Ok(Response::new(reply))
            }

            async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Reply<v1::ResolveReply> {
                let request = request.into_inner();
                let mut reply = self
                    .forward(|mut control| {
                        let request = request.clone();
                        async move { calls::reply(control.resolve(request)).await }
                    })
                    .await?;
                let change = *self.change.lock().unwrap();
                if let Some(change) = change {
                    change(&mut reply);
                }
                Ok(Response::new(reply))
            }

            async fn pin(&self, request: Request<v1::PinRequest>) -> Reply<v1::PinReply> {
                let request = request.get_ref();
                let call = |mut control: v1::control_client::ControlClient<Connection>| async move {
                    calls::reply(control.pin(request.clone())).await
                };
                let mut reply = self.forward(call).await?;
                if let (Some(change), Some(values)) = (*self.change.lock().unwrap(), &mut reply.values) {
                    change(values);
                }
                Ok(Response::new(reply))
            }

            $(async fn $name(&self, request: Request<$request>) -> Reply<$reply> {
                let request = request.into_inner();
                let reply = self
                    .forward(|mut control| {
                        let request = request.clone();
                        async move { calls::reply(control.$name(request)).await }
                    })
                    .await?;
                Ok(Response::new(reply))
            })*
        }
    };
}

forwarded! {
    create_namespace: v1::CreateNamespaceRequest => v1::CreateNamespaceReply;
    publish: v1::PublishRequest => v1::PublishReply;
    seal: v1::SealRequest => v1::SealReply;
    delete: v1::DeleteRequest => v1::DeleteReply;
    exists: v1::ExistsRequest => v1::ExistsReply;
    list: v1::ListRequest => v1::ListReply;
}

fn flip(bytes: &bytes::Bytes, at: usize) -> bytes::Bytes {
    let mut changed = bytes.to_vec();
    changed[at] ^= 1;
    changed.into()
}

/// Forgeries of each field of the first key's descriptor. The second key provides a valid substitute.
const CHANGES: [(&str, Change); 14] = [
    ("the slot", |reply| reply.items[0].copies.iter_mut().for_each(|copy| copy.slot ^= 1)),
    ("the leaf", |reply| reply.items[0].copies.iter_mut().for_each(|copy| copy.leaf ^= 1)),
    ("the path", |reply| {
        reply.items[0].copies.iter_mut().for_each(|copy| {
            copy.path.pop();
        })
    }),
    ("the CRC", |reply| reply.items[0].payload_crc ^= 1),
    ("the length", |reply| reply.items[0].payload_bytes -= 1),
    ("the kind", |reply| reply.items[0].set_kind(v1::FrameKind::Page)),
    ("the version", |reply| reply.items[0].version.as_mut().unwrap().clock += 1),
    ("the item", |reply| reply.items[0] = reply.items[1].clone()),
    ("the base", |reply| reply.batches.iter_mut().for_each(|batch| batch.base += 4096)),
    ("the slot size", |reply| reply.batches.iter_mut().for_each(|batch| batch.slot_size += 64)),
    ("the incarnation", |reply| {
        reply.batches.iter_mut().for_each(|batch| batch.incarnation.as_mut().unwrap().number += 1)
    }),
    ("the node", |reply| reply.batches.iter_mut().for_each(|batch| batch.region.as_mut().unwrap().node ^= 3)),
    ("the signature", |reply| {
        reply.batches.iter_mut().for_each(|batch| batch.signed = flip(&batch.signed, batch.signed.len() - 1))
    }),
    ("the root", |reply| {
        reply.batches.iter_mut().for_each(|batch| batch.signed = flip(&batch.signed, batch.signed.len() - 70))
    }),
];

#[tokio::test]
async fn client_rejects_forged_descriptors() {
    let cluster = shared_without_tls().await;
    let (_client, blocks) = cluster.namespace().await;
    // Two values in one batch give each a Merkle path and a sibling.
    let items = ["one", "two"].map(|name| {
        let key = quarry_wire::key::Key::new(name).unwrap();
        quarry_client::PutItem::create(key, pattern(name.len() as u64 + u64::from(name == "two"), 2_000))
    });
    for result in blocks.put_many(items.to_vec()).await {
        result.unwrap();
    }
    let keys = ["one", "two"].map(|name| quarry_wire::key::Key::new(name).unwrap());
    let expected = blocks.get("one").await.unwrap().unwrap();

    let real = Cluster::from_file(cluster.cluster_file()).unwrap();
    let (forger, _running) = Forger::start(real.metas.clone()).await;
    let cluster_of_forger = Cluster::new(real.uuid, real.root, vec![forger.own.clone()]).unwrap().without_tls();
    let options = Options { timeout: Duration::from_secs(2), ..Options::default() };
    let client = patiently(Client::connect(cluster_of_forger, options)).await.unwrap();
    let theirs = patiently(client.namespace(&blocks.info().name)).await.unwrap().fresh();
    let honest = patiently(theirs.get_many(&keys)).await;
    assert_eq!(honest[0].as_ref().unwrap().as_ref().unwrap().version, expected.version);
    for (what, change) in CHANGES {
        *forger.change.lock().unwrap() = Some(change);
        let forged = theirs.get_many(&keys).await.swap_remove(0);
        match forged {
            Err(
                GetError::Call(CallError::Untrusted { .. } | CallError::Unreachable { .. })
                | GetError::Corrupt { .. }
                | GetError::Unreachable { .. }
                | GetError::Deadline { .. },
            ) => {}
            // The frame's offset is signed, the slot size is not. A change that keeps the offset is harmless.
            Ok(Some(value)) if what == "the slot size" => assert_eq!(value, expected),
            Ok(value) => panic!("{what} was forged and accepted: {:?}", value.map(|value| value.version)),
            Err(other) => panic!("{what} was changed: {other:?}"),
        }
    }
    *forger.change.lock().unwrap() = None;
    let honest = patiently(theirs.get_many(&keys)).await;
    assert_eq!(honest[0].as_ref().unwrap().as_ref().unwrap().bytes, expected.bytes);
}

#[tokio::test]
async fn a_second_copy_is_not_read_unless_its_signature_is_valid() {
    let mut cluster = TestCluster::start_small(2, 64 << 20).await;
    let (_client, values) = cluster.namespace().await;
    let keys = [quarry_client::Key::new("key").unwrap()];
    patiently(values.put(&keys[0], "value")).await.unwrap();
    let honest = cluster.data_nodes()[1];
    cluster.kill(honest, Signal::KILL).await.unwrap();

    let real = Cluster::from_file(cluster.cluster_file()).unwrap();
    let (forger, _running) = Forger::start(real.metas.clone()).await;
    let cluster_of_forger = Cluster::new(real.uuid, real.root, vec![forger.own.clone()]).unwrap().without_tls();
    let client = patiently(Client::connect(cluster_of_forger, Options::default())).await.unwrap();
    let theirs = patiently(client.namespace(&values.info().name)).await.unwrap().cached();
    let get = async || {
        let pin = patiently(theirs.pin(&keys, Duration::from_secs(60))).await.unwrap();
        patiently(pin.get(&keys[0])).await
    };
    *forger.change.lock().unwrap() = Some(|reply| {
        for batch in reply.batches.iter_mut().filter(|batch| batch.region.unwrap().node == 101) {
            batch.signed = flip(&batch.signed, batch.signed.len() - 10);
        }
    });
    // In the second round at the latest, the honest copy is known, so the pin itself checks no signature.
    for _ in 0..2 {
        let forged = get().await;
        assert!(matches!(forged, Err(GetError::Unreachable { .. })), "{forged:?}");
    }
    *forger.change.lock().unwrap() = None;
    assert_eq!(get().await.unwrap().unwrap().bytes, "value");
}

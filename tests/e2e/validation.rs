//! Request validation: servers return typed refusals for unsupported protocol versions and malformed requests, and keep
//! serving.

use bytes::Bytes;
use quarry_proto::{protocol::HEADER, refusal::Refusal, v1};
use quarry_tests::{
    Seed, TestCluster,
    calls::{self, CallFailure, at_leader, refusal},
    shared_without_tls, soon,
};
use quarry_wire::limits::{COMMIT_ENTRIES_MAX, KEYS_PER_CALL_MAX, MESSAGE_BYTES_MAX, PROTOCOL_MAX, PROTOCOL_MIN};
use tonic::{
    Code, Request, Status, client::Grpc, codegen::http::uri::PathAndQuery, metadata::MetadataValue, transport::Channel,
};
use tonic_prost::ProstCodec;

/// Addresses of a meta node and a data node.
fn server_addresses(cluster: &TestCluster) -> (String, String) {
    (cluster.address(cluster.metas()[0]), cluster.address(cluster.data_nodes()[0]))
}

#[tokio::test]
async fn unsupported_protocol_version_is_refused_with_the_supported_range() {
    let cluster = shared_without_tls().await;
    let (meta, data) = server_addresses(&cluster);
    fn with_version<T>(message: T, version: Option<u32>) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(version) = version {
            request.metadata_mut().insert(HEADER, MetadataValue::from(version));
        }
        request
    }
    let meta: Channel = calls::channel(&meta).await.unwrap();
    let data: Channel = calls::channel(&data).await.unwrap();
    for version in [None, Some(0), Some(PROTOCOL_MAX + 1), Some(u32::MAX)] {
        let mut control = v1::control_client::ControlClient::new(meta.clone());
        let mut registry = v1::registry_client::RegistryClient::new(meta.clone());
        let mut admin = v1::admin_client::AdminClient::new(meta.clone());
        let mut node = v1::data_node_client::DataNodeClient::new(data.clone());
        let refused = [
            control.describe(with_version(v1::DescribeRequest::default(), version)).await.unwrap_err(),
            registry.heartbeat(with_version(v1::HeartbeatRequest::default(), version)).await.unwrap_err(),
            admin.status(with_version(v1::StatusRequest {}, version)).await.unwrap_err(),
            node.node_status(with_version(v1::NodeStatusRequest {}, version)).await.unwrap_err(),
        ];
        for status in refused {
            match Refusal::from_status(&status) {
                Some(Refusal::UnsupportedProtocol(it)) => {
                    assert_eq!((it.found, it.min, it.max), (version.unwrap_or(0), PROTOCOL_MIN, PROTOCOL_MAX));
                }
                other => panic!("version {version:?}: {other:?} in {status:?}"),
            }
        }
        let mut node = v1::data_node_client::DataNodeClient::new(data.clone());
        assert!(node.node_status(with_version(v1::NodeStatusRequest {}, Some(PROTOCOL_MAX))).await.is_ok());
    }
}

#[tokio::test]
async fn data_node_refuses_malformed_requests() {
    let cluster = shared_without_tls().await;
    let (_, address) = server_addresses(&cluster);
    let mut node = calls::data_node(&address).await.unwrap();
    let pid = cluster.pid(cluster.data_nodes()[0]).unwrap();
    let writer = Bytes::from_static(&[1; 16]);
    let grant = Some(v1::GrantId { shard: 1, sequence: Some(v1::Ordinal { generation: 1, number: 1 << 40 }) });
    for garbage in [Vec::new(), vec![3], vec![0; 16], vec![0xff; 300], vec![3; 3 << 20]] {
        let request = v1::ArmRequest { grant: garbage.into(), writer: writer.clone(), rails: Vec::new() };
        let result = calls::reply(node.arm(request)).await;
        assert!(matches!(result, Err(CallFailure::Refused(Refusal::Malformed(_)))), "{result:?}");
    }
    for id in [Bytes::new(), Bytes::from_static(&[1; 15]), Bytes::from_static(&[1; 17])] {
        let request = v1::ConfirmRequest { grant, writer: id, entries: vec![v1::CommitEntry::default()] };
        let result = refusal(calls::reply(node.confirm(request)).await);
        assert!(matches!(&result, Refusal::Malformed(it) if it.field == "writer"), "{result:?}");
    }
    for id in [None, Some(v1::GrantId { shard: 1, sequence: None })] {
        let request = v1::CloseRequest { grant: id, writer: writer.clone(), drained: false };
        let result = refusal(calls::reply(node.close(request)).await);
        assert!(matches!(&result, Refusal::Malformed(it) if it.field.contains("grant")), "{result:?}");
    }
    let commit = |written: Vec<u64>, entries: usize| v1::CommitRequest {
        grant,
        writer: writer.clone(),
        written,
        entries: vec![v1::CommitEntry::default(); entries],
        patience_ms: 0,
    };
    for (request, what) in [
        (commit(vec![], 1), "no holder"),
        (commit(vec![1, 2, 3, 4], 1), "four holders"),
        (commit(vec![101], 0), "no entry"),
    ] {
        let result = refusal(calls::reply(node.commit(request)).await);
        assert!(matches!(result, Refusal::Malformed(_)), "{what}: {result:?}");
    }
    let result = refusal(calls::reply(node.commit(commit(vec![101], COMMIT_ENTRIES_MAX + 1))).await);
    assert!(matches!(&result, Refusal::TooLarge(it) if it.limit == COMMIT_ENTRIES_MAX as u64), "{result:?}");
    let result = refusal(
        calls::reply(node.confirm(v1::ConfirmRequest { grant, writer, entries: vec![v1::CommitEntry::default()] }))
            .await,
    );
    assert!(matches!(result, Refusal::UnknownGrant(_)), "{result:?}");
    assert_eq!(cluster.pid(cluster.data_nodes()[0]), Some(pid));
    assert!(calls::node_status(&address).await.is_ok());
}

#[tokio::test]
async fn meta_nodes_refuse_malformed_requests() {
    let cluster = shared_without_tls().await;
    let (_client, blocks) = cluster.namespace().await;
    // The put ensures that the shard knows the namespace.
    blocks.put("before", "all that").await.unwrap();
    let raw = cluster.raw().await;
    let metas = raw.metas().to_vec();
    let request = raw.request().await;
    let good = v1::GrantRequest {
        shard: 1,
        request: Some(request),
        writer: Bytes::from_static(&[1; 16]),
        namespace: blocks.info().id.0,
        slot_size: 4096,
        slots: 1,
        ttl_ms: 1_000,
        avoid: Vec::new(),
        seen: None,
        ..Default::default()
    };
    let bad = [
        v1::GrantRequest { request: None, ..good.clone() },
        v1::GrantRequest { writer: Bytes::from_static(&[1; 3]), ..good.clone() },
        v1::GrantRequest { slot_size: 0, ..good.clone() },
        v1::GrantRequest { slot_size: 100, ..good.clone() },
        v1::GrantRequest { slot_size: u32::MAX, ..good.clone() },
        v1::GrantRequest { slots: 0, ..good.clone() },
        v1::GrantRequest { slots: u32::MAX, ..good.clone() },
        v1::GrantRequest { ttl_ms: 30_001, ..good.clone() },
        v1::GrantRequest { ttl_ms: u32::MAX, ..good.clone() },
        v1::GrantRequest { shard: 0, ..good.clone() },
        v1::GrantRequest { shard: 2, ..good.clone() },
        v1::GrantRequest { request: Some(v1::RequestId { applied_ms: u64::MAX, ..request }), ..good.clone() },
    ];
    for request in bad {
        let refused = refusal(calls::grant_at_leader(&metas, &request).await);
        let typed = matches!(refused, Refusal::Malformed(_) | Refusal::TooLarge(_) | Refusal::WrongShard(_));
        assert!(typed, "{request:?}: {refused:?}");
    }
    let resolve =
        |keys: Vec<Bytes>| v1::ResolveRequest { shard: 1, namespace: blocks.info().id.0, keys, ..Default::default() };
    for (request, what) in [
        (resolve(vec![Bytes::new()]), "an empty key"),
        (resolve(vec![vec![1; 513].into()]), "a long key"),
        (resolve(vec![Bytes::from_static(b"k"); KEYS_PER_CALL_MAX + 1]), "many keys"),
    ] {
        let result = at_leader(&metas, |mut control| {
            let request = request.clone();
            async move { calls::reply(control.resolve(request)).await }
        })
        .await;
        let refused = refusal(result);
        assert!(matches!(refused, Refusal::Malformed(_) | Refusal::TooLarge(_)), "{what}: {refused:?}");
    }
    // An attestation without a valid signature is refused.
    let publish = v1::PublishRequest {
        grant: Some(v1::GrantId { shard: 1, sequence: Some(v1::Ordinal { generation: 1, number: 1 }) }),
        writer: Bytes::from_static(&[1; 16]),
        entries: vec![v1::CommitEntry { key: Bytes::from_static(b"k"), ..Default::default() }],
        attested: vec![Bytes::from_static(&[4; 200])],
        ..Default::default()
    };
    let result = at_leader(&metas, |mut control| {
        let publish = publish.clone();
        async move { calls::reply(control.publish(publish)).await }
    })
    .await;
    let refused = refusal(result);
    assert!(matches!(refused, Refusal::Malformed(_) | Refusal::Untrusted(_)), "{refused:?}");
    for meta in cluster.metas() {
        assert!(cluster.status(meta).await.is_ok(), "{meta} is still running");
    }
    blocks.put("after", "all that").await.unwrap();
}

#[tokio::test]
async fn oversized_messages_are_refused() {
    let cluster = shared_without_tls().await;
    let (meta, data) = server_addresses(&cluster);
    let huge = Bytes::from(vec![7; MESSAGE_BYTES_MAX + 1]);
    let mut node = calls::data_node(&data).await.unwrap();
    let too_large = |status: Status| match Refusal::from_status(&status) {
        Some(Refusal::TooLarge(it)) => {
            assert_eq!(it.limit, MESSAGE_BYTES_MAX as u64);
            assert!(it.found > it.limit, "{it:?}");
        }
        other => panic!("{other:?} in {status:?}"),
    };
    too_large(
        node.arm(v1::ArmRequest { rails: Vec::new(), grant: huge.clone(), writer: Bytes::new() }).await.unwrap_err(),
    );
    let mut control = calls::control(&meta).await.unwrap();
    let request = v1::CreateNamespaceRequest { name: String::from_utf8(huge.to_vec()).unwrap(), ..Default::default() };
    too_large(control.create_namespace(request).await.unwrap_err());
    assert!(calls::node_status(&data).await.is_ok() && calls::status(&meta).await.is_ok());
}

#[tokio::test]
async fn servers_survive_invalid_http2() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let cluster = shared_without_tls().await;
    let (meta, data) = server_addresses(&cluster);
    for address in [&meta, &data] {
        for noise in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            &[0; 4096],
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff\xff\xff\xff\xff\xff",
        ] {
            let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
            socket.write_all(noise).await.unwrap();
            let mut rest = Vec::new();
            // The server closes the connection, or resets it.
            let _ = tokio::time::timeout(calls::CALL_TIMEOUT, socket.read_to_end(&mut rest))
                .await
                .expect("the server hangs up");
        }
    }
    assert!(calls::node_status(&data).await.is_ok() && calls::status(&meta).await.is_ok());
}

/// Sends `message` to a method that expects another type.
async fn send_wrong_type(channel: Channel, method: &'static str, message: v1::ArmRequest) -> Result<(), Status> {
    let mut raw = Grpc::new(channel);
    raw.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut request = Request::new(message);
    request.metadata_mut().insert(HEADER, MetadataValue::from(PROTOCOL_MAX));
    let codec = ProstCodec::<v1::ArmRequest, v1::CloseReply>::default();
    raw.unary(request, PathAndQuery::from_static(method), codec).await.map(|_| ())
}

#[tokio::test]
async fn every_method_refuses_a_message_of_the_wrong_type() {
    let cluster = shared_without_tls().await;
    let (meta, data) = server_addresses(&cluster);
    let meta_methods = [
        "/quarry.v1.Control/CreateNamespace",
        "/quarry.v1.Durability/GrantWith",
        "/quarry.v1.Control/Publish",
        "/quarry.v1.Control/Seal",
        "/quarry.v1.Control/Delete",
        "/quarry.v1.Control/Resolve",
        "/quarry.v1.Control/Exists",
        "/quarry.v1.Control/List",
        "/quarry.v1.Registry/RegisterRegion",
        "/quarry.v1.Registry/RecordRegion",
        "/quarry.v1.Registry/Heartbeat",
        "/quarry.v1.Admin/Bootstrap",
        "/quarry.v1.Admin/TransferLeader",
    ];
    let data_methods = [
        "/quarry.v1.DataNode/Arm",
        "/quarry.v1.DataNode/Commit",
        "/quarry.v1.DataNode/Confirm",
        "/quarry.v1.DataNode/MoveCopies",
        "/quarry.v1.DataNode/Close",
    ];
    let mut seed = Seed::draw();
    for (address, methods) in [(&meta, &meta_methods[..]), (&data, &data_methods[..])] {
        let channel = calls::channel(address).await.unwrap();
        for method in methods {
            for length in [1, 7, 200, 5_000] {
                let message = v1::ArmRequest {
                    grant: seed.bytes(length).into(),
                    writer: seed.bytes(length).into(),
                    rails: Vec::new(),
                };
                let result = send_wrong_type(channel.clone(), method, message).await;
                let status = result.expect_err(method);
                let typed = Refusal::from_status(&status).is_some();
                // The transport rejects an undecodable body with `Internal` before the service sees it.
                assert!(typed || status.code() == Code::Internal, "{method}: {status:?}");
            }
        }
    }
    assert!(calls::node_status(&data).await.is_ok() && calls::status(&meta).await.is_ok());
}

#[tokio::test]
async fn a_follower_names_the_leader() {
    let cluster = shared_without_tls().await;
    let (_client, blocks) = cluster.namespace().await;
    let raw = cluster.raw().await;
    let leader = cluster.leader(1, calls::CALL_TIMEOUT).await.unwrap();
    let follower = cluster.metas().into_iter().find(|meta| *meta != leader).unwrap();
    let connection = calls::connect(&cluster.address(follower)).await.unwrap();
    let request = v1::GrantRequest {
        shard: 1,
        request: Some(raw.request().await),
        writer: Bytes::from_static(&[1; 16]),
        namespace: blocks.info().id.0,
        slot_size: 4096,
        slots: 1,
        ..Default::default()
    };
    // The follower may not have learned of the transfer that ends the bootstrap.
    let expected = (1, leader.node().0, cluster.address(leader));
    soon("the follower names the leader", async || {
        match refusal(calls::grant(connection.clone(), request.clone()).await) {
            Refusal::NotLeader(it) => ((it.group, it.leader, it.address) == expected).then_some(()),
            other => panic!("{other:?}"),
        }
    })
    .await;
}

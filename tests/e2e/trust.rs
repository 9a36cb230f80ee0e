//! Authentication, authorization, and credential rotation under load.

use quarry_client::{CallError, Client, Clock as _, Cluster, ConnectError, GetError, Options, PutError, SystemClock};
use quarry_keys::{
    credentials::{Validity, issue, write},
    identity::Root,
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_tests::{
    LocalSpec, Member, Signal, TestCluster, bare,
    calls::{self, CallResult, Connection, refusal},
    cluster::create_namespace,
    eventually,
    raw::{GrantParams, RawWriter},
    shared, soon, untrusted_client,
    wait::TIMEOUT,
};
use quarry_trust::{Identity, Trust};
use quarry_wire::{certificate::Role, ids::NodeId};
use std::{
    path::{Path, PathBuf},
    process::{Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tempfile::TempDir;
use tokio::process::Command;

pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A cluster's root key and a folder for the credentials that it issues.
pub(crate) struct Authority {
    root: Root,
    folder: TempDir,
}

impl Authority {
    pub(crate) fn of(cluster: &TestCluster) -> Self {
        let root = Root::read(&cluster.dir().join("root.key")).unwrap();
        Self { root, folder: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn client(&self, roles: &[Role], name: &str) -> Identity {
        Identity::client(self.root.cluster, roles, name).unwrap()
    }

    fn node(&self, role: Role, node: u64) -> Identity {
        Identity::node(self.root.cluster, role, NodeId(node)).unwrap()
    }

    /// Writes credentials that are valid for `span` and returns their path.
    pub(crate) fn file(&self, identity: &Identity, span: Duration) -> PathBuf {
        let path = self.folder.path().join(identity.to_string().replace([':', '/'], "-"));
        write(&path, &self.root, identity, &[], lasting(span)).unwrap();
        path
    }

    pub(crate) fn trust(&self, identity: &Identity) -> Trust {
        Trust::mutual(&self.file(identity, DAY), self.root.cluster, self.root.public()).unwrap()
    }
}

fn lasting(span: Duration) -> Validity {
    Validity::lasting(SystemClock.wall_ms(), span)
}

pub(crate) fn server_addresses(cluster: &TestCluster) -> [String; 2] {
    [cluster.address(cluster.metas()[0]), cluster.address(cluster.data_nodes()[0])]
}

#[tokio::test]
async fn servers_reject_missing_expired_and_foreign_certificates() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let writer = authority.client(&[Role::Writer], "stranger");
    let good = issue(&authority.root, &writer, &[], lasting(DAY)).unwrap();
    let over = Validity { from_ms: 1_000, to_ms: SystemClock.wall_ms() - 1_000 };
    let expired = issue(&authority.root, &writer, &[], over).unwrap();
    let later = Validity { from_ms: SystemClock.wall_ms() + 3_600_000, to_ms: SystemClock.wall_ms() + 7_200_000 };
    let early = issue(&authority.root, &writer, &[], later).unwrap();
    let other = Root::generate().unwrap();
    let name = Identity::client(other.cluster, &[Role::Writer], "stranger").unwrap();
    let foreign = issue(&other, &name, &[], lasting(DAY)).unwrap();
    // A foreign root key with this cluster's id, and this cluster's root key with a foreign id.
    let impostor = Root { cluster: authority.root.cluster, key: other.key.clone() };
    let forged = issue(&impostor, &writer, &[], lasting(DAY)).unwrap();
    let sister = Root { cluster: other.cluster, key: authority.root.key.clone() };
    let elsewhere = issue(&sister, &name, &[], lasting(DAY)).unwrap();
    for address in server_addresses(&cluster) {
        let attempt = untrusted_client::probe(&address, Some(&good)).await;
        assert!(attempt.result.is_ok(), "{address}: a valid certificate is accepted: {attempt:?}");
        for (pem, alert) in [
            (None, "CertificateRequired"),
            (Some(&expired), "CertificateExpired"),
            (Some(&early), "CertificateExpired"),
            (Some(&foreign), "UnknownCA"),
            (Some(&forged), "DecryptError"),
            (Some(&elsewhere), "UnknownCA"),
        ] {
            let attempt = untrusted_client::probe(&address, pem.map(String::as_str)).await;
            let why = attempt.result.expect_err(alert);
            assert!(why.contains(alert), "{address}: expected {alert}, found {why}");
        }
    }
}

async fn connect(cluster: Cluster) -> Result<Client, ConnectError> {
    Client::connect(cluster, Options { timeout: Duration::from_secs(20), ..Options::default() }).await
}

/// Asserts that connecting fails quickly with a trust error, and returns its message.
async fn connect_error(cluster: Cluster) -> String {
    let began = tokio::time::Instant::now();
    let why = match connect(cluster).await {
        Err(ConnectError::Call(CallError::Untrusted { why }) | ConnectError::Credentials { why }) => why,
        other => panic!("{other:?}"),
    };
    assert!(began.elapsed() < Duration::from_secs(15), "the client fails promptly: {why}");
    why
}

#[tokio::test]
async fn trust_failures_are_reported_promptly_with_a_reason() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let file = Cluster::from_file(cluster.cluster_file()).unwrap();
    let writer = authority.client(&[Role::Writer], "rejected");
    let with = |path: PathBuf| file.clone().with_credentials(path);

    // Servers reject credentials that expire after the client has loaded them.
    let (brief, trust) = soon("the credentials are loaded before they expire", async || {
        let brief = authority.file(&writer, Duration::from_secs(3));
        let trust = with(brief.clone()).trust().ok()?;
        Some((brief, trust))
    })
    .await;
    let [meta, data] = server_addresses(&cluster);
    for address in [meta, data] {
        let result =
            eventually(TIMEOUT, "the credentials expire", async || calls::connect_as(&trust, &address).await.err())
                .await;
        let Refusal::Untrusted(it) = refusal::<()>(Err(result)) else { panic!("expected Untrusted") };
        assert!(it.why.contains("expired") && it.why.contains("quarry keys"), "{}", it.why);
    }
    // A new client detects the expiry before it connects.
    let why = connect_error(with(brief)).await;
    assert!(why.contains("has expired"), "{why}");

    // With different roots both sides would reject the handshake, and the client verifies first.
    let other = Root::generate().unwrap();
    let stranger = Identity::client(other.cluster, &[Role::Writer], "rejected").unwrap();
    let path = authority.folder.path().join("other.pem");
    write(&path, &other, &stranger, &[], lasting(DAY)).unwrap();
    let of_other = Cluster::new(other.cluster, other.public(), file.metas.clone()).unwrap().with_credentials(&path);
    let why = connect_error(of_other).await;
    assert!(why.contains("issued for another root"), "{why}");
    let why = connect_error(with(path)).await;
    assert!(why.contains("another root or cluster"), "{why}");

    // No credentials, a missing credentials file, and no TLS.
    let why = connect_error(Cluster::new(file.uuid, file.root, file.metas.clone()).unwrap()).await;
    assert!(why.contains("quarry keys client"), "{why}");
    let why = connect_error(with(authority.folder.path().join("none.pem"))).await;
    assert!(why.contains("none.pem"), "{why}");
    let why = connect_error(file.clone().without_tls()).await;
    assert!(why.contains("speaks TLS"), "{why}");
}

pub(crate) fn forbidden<T: std::fmt::Debug>(result: CallResult<T>) -> v1::Forbidden {
    match refusal(result) {
        Refusal::Forbidden(it) => it,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn each_role_may_make_only_its_own_calls() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let [meta, data] = server_addresses(&cluster);
    let as_client = |role| authority.client(&[role], "roles");
    let calls_of = async |identity: &Identity, address: &str| {
        calls::connect_as(&authority.trust(identity), address).await.unwrap()
    };
    let status = async |calls: Connection| {
        calls::reply(v1::admin_client::AdminClient::new(calls).status(v1::StatusRequest {})).await
    };
    let grant = async |calls: Connection| calls::grant(calls, v1::GrantRequest::default()).await;
    let heartbeat = async |calls: Connection, node: u64| {
        let beat = v1::HeartbeatRequest { node, ..Default::default() };
        calls::reply(v1::registry_client::RegistryClient::new(calls).heartbeat(beat)).await
    };

    let (reader, writer, admin) = (as_client(Role::Reader), as_client(Role::Writer), as_client(Role::Admin));
    let (node, leader) = (authority.node(Role::DataNode, 101), authority.node(Role::Meta, 1));
    assert!(status(calls_of(&admin, &meta).await).await.is_ok());
    for identity in [&reader, &writer, &node] {
        let it = forbidden(status(calls_of(identity, &meta).await).await);
        assert_eq!((it.found, it.expected), (identity.to_string(), vec!["admin".to_owned(), "meta".to_owned()]));
    }
    for identity in [&reader, &admin, &node, &leader] {
        let it = forbidden(grant(calls_of(identity, &meta).await).await);
        assert_eq!((it.found, it.expected), (identity.to_string(), vec!["writer".to_owned()]));
    }
    assert!(heartbeat(calls_of(&node, &meta).await, 101).await.is_ok());
    for (identity, node) in [(&node, 102), (&writer, 101), (&leader, 1)] {
        let it = forbidden(heartbeat(calls_of(identity, &meta).await, node).await);
        assert_eq!(it.found, identity.to_string());
    }
    let confirm = v1::ConfirmRequest::default();
    let mut by_writer = v1::data_node_client::DataNodeClient::new(calls_of(&writer, &data).await);
    assert_eq!(forbidden(calls::reply(by_writer.confirm(confirm)).await).expected, ["datanode"]);
    // Only meta nodes may call the Raft peer service.
    for identity in [&admin, &node] {
        let channel = calls::channel_as(&authority.trust(identity), &meta).await.unwrap();
        let result = bare::call(channel, "/quarry.raft.v1.Peer/Link", bytes::Bytes::new()).await;
        let it = forbidden::<bytes::Bytes>(result.map_err(Into::into));
        assert_eq!(it.expected, ["meta"]);
    }

    // Through the client library: a reader only reads, a writer also writes, and an admin cannot read.
    let file = Cluster::from_file(cluster.cluster_file()).unwrap();
    let everything = cluster.client().await;
    let blocks = create_namespace(&everything, 2, None).await;
    blocks.put("greeting", "hello").await.unwrap();
    let client = async |identity: &Identity| {
        connect(file.clone().with_credentials(authority.file(identity, DAY))).await.unwrap()
    };
    let read = client(&reader).await.namespace(&blocks.info().name).await.unwrap();
    assert_eq!(&read.get("greeting").await.unwrap().unwrap().bytes[..], b"hello");
    match read.put("more", "words").await {
        Err(PutError::Call(CallError::Refused(refusal))) => {
            assert!(matches!(*refusal, Refusal::Forbidden(_)), "{refusal}")
        }
        other => panic!("{other:?}"),
    }
    let write = client(&writer).await.namespace(&blocks.info().name).await.unwrap();
    write.put("more", "words").await.unwrap();
    assert_eq!(&write.get("more").await.unwrap().unwrap().bytes[..], b"words");
    let administers = client(&admin).await.namespace(&blocks.info().name).await.unwrap();
    match administers.get("greeting").await {
        Err(GetError::Call(CallError::Refused(refusal))) => {
            assert!(matches!(*refusal, Refusal::Forbidden(_)), "{refusal}")
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn readers_only_read_objects_and_only_meta_nodes_change_an_origin() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let [meta, data] = server_addresses(&cluster);
    let [reader, writer, admin] =
        [Role::Reader, Role::Writer, Role::Admin].map(|it| authority.client(&[it], "objects"));
    let node = authority.node(Role::DataNode, 101);
    let refused = [
        (&meta, "/quarry.v1.Objects/CreateObjectNamespace", &writer, "admin"),
        (&meta, "/quarry.v1.Namespaces/SetNamespace", &writer, "admin"),
        (&meta, "/quarry.v1.Namespaces/ClearNamespace", &writer, "admin"),
        (&meta, "/quarry.v1.Namespaces/DeleteNamespace", &writer, "admin"),
        (&meta, "/quarry.v1.Objects/OpenObject", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/GrantPages", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/RenewObject", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/AbortObject", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/PublishObject", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/NameObjects", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/PersistNamed", &writer, "meta"),
        (&meta, "/quarry.v1.Objects/KeepNamed", &writer, "meta"),
        (&meta, "/quarry.v1.Objects/CheckKeeper", &writer, "meta"),
        (&meta, "/quarry.v1.Objects/PersistObjects", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/StoreMd5", &reader, "writer"),
        (&meta, "/quarry.v1.Objects/DeleteObjects", &admin, "writer"),
        (&meta, "/quarry.v1.Objects/StatObjects", &admin, "reader"),
        (&meta, "/quarry.v1.Objects/ListObjects", &node, "reader"),
        (&meta, "/quarry.v1.Objects/ObjectsStatus", &writer, "admin"),
        (&data, "/quarry.v1.Origins/StatOrigin", &admin, "reader"),
        (&data, "/quarry.v1.Origins/ReadOrigin", &admin, "reader"),
        (&data, "/quarry.v1.Origins/ListOrigin", &node, "reader"),
        (&data, "/quarry.v1.Origins/CheckOrigin", &writer, "admin"),
        (&data, "/quarry.v1.Origins/Look", &reader, "meta"),
        (&data, "/quarry.v1.Origins/BeginUpload", &writer, "meta"),
        (&data, "/quarry.v1.Origins/StagePart", &node, "meta"),
        (&data, "/quarry.v1.Origins/CommitUpload", &writer, "meta"),
        (&data, "/quarry.v1.Origins/AbortUpload", &writer, "meta"),
        (&data, "/quarry.v1.Origins/DeleteOrigin", &admin, "meta"),
        (&data, "/quarry.v1.Origins/InspectFolders", &admin, "meta"),
        (&data, "/quarry.v1.Origins/CheckCreateOnce", &writer, "meta"),
    ];
    for (address, method, identity, needed) in refused {
        let channel = calls::channel_as(&authority.trust(identity), address).await.unwrap();
        let it = forbidden(bare::call(channel, method, bytes::Bytes::new()).await.map_err(Into::into));
        assert!(it.expected.iter().any(|role| role == needed), "{method}: {it:?}");
    }

    // Each role suffices for its part: the admin creates, the writer puts, and the reader also reads through.
    let name = quarry_tests::cluster::fresh_name("objects");
    let folder = cluster.origin_folder().join(&name);
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("theirs"), "found").unwrap();
    let file = Cluster::from_file(cluster.cluster_file()).unwrap();
    let client = async |identity| connect(file.clone().with_credentials(authority.file(identity, DAY))).await.unwrap();
    let spec = quarry_client::ObjectsSpec::new(&name).origin(format!("folder://{name}").parse().unwrap());
    client(&admin).await.create_objects(spec).await.unwrap();
    let written = client(&writer).await.objects(&name).await.unwrap();
    written.put("ours", "stored").await.unwrap();
    let read = client(&reader).await.objects(&name).await.unwrap();
    assert_eq!(read.get("ours").await.unwrap().unwrap(), "stored");
    assert_eq!(read.get("theirs").await.unwrap().unwrap(), "found");
    assert!(!read.delete("ours").await.unwrap_err().is_retryable());
    let pruning = written.with_options(quarry_client::ObjectOptions::new().include_origin_only(true));
    let refused = pruning.delete("theirs").await.unwrap_err().to_string();
    assert!(refused.contains("admin") && folder.join("theirs").exists(), "{refused}");

    // A writer cannot touch the session of another.
    let open = written.create("open").await.unwrap();
    let (namespace, version) = (written.info().id.0, Some(open.version().into()));
    let session = v1::ObjectSession { shard: quarry_tests::cluster::SHARD, namespace, key: "open".into(), version };
    let leader = cluster.address(cluster.leader(session.shard, TIMEOUT).await.unwrap());
    let other =
        calls::connect_as(&authority.trust(&authority.client(&[Role::Writer], "other")), &leader).await.unwrap();
    forbidden(calls::reply(v1::objects_client::ObjectsClient::new(other).abort_object(session)).await);
    open.finish().await.unwrap();
}

/// Connects a [`RawWriter`] with new writer credentials for `name`.
async fn raw_writer(cluster: &TestCluster, authority: &Authority, name: &str) -> (RawWriter, Trust) {
    let identity = authority.client(&[Role::Writer], name);
    (raw_writer_as(cluster, authority, &identity).await, authority.trust(&identity))
}

pub(crate) async fn raw_writer_as(cluster: &TestCluster, authority: &Authority, identity: &Identity) -> RawWriter {
    let path = authority.file(identity, DAY);
    let file = Cluster::from_file(cluster.cluster_file()).unwrap().with_credentials(&path);
    let at = path.with_extension("toml");
    std::fs::write(&at, file.to_toml()).unwrap();
    RawWriter::connect(&at).await
}

#[tokio::test]
async fn writer_cannot_use_another_writers_grant() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let blocks = create_namespace(&cluster.client().await, 2, None).await;
    let (alice, _) = raw_writer(&cluster, &authority, "alice").await;
    let params = GrantParams {
        namespace: blocks.info().id,
        slot_size: 4096,
        slots: 8,
        ttl: Duration::from_secs(20),
        avoid: Vec::new(),
    };
    let granted = alice.grant(&params).await.unwrap();
    let node = granted.grant.holders[0].region.node;
    let (grant, writer) = (Some(granted.grant.id.into()), calls::id_bytes(alice.id.0));
    let mallory = authority.trust(&authority.client(&[Role::Writer], "mallory"));
    let mut theirs =
        v1::data_node_client::DataNodeClient::new(calls::connect_as(&mallory, alice.address(node)).await.unwrap());
    // The requests are valid for alice but arrive with mallory's certificate.
    let arm = v1::ArmRequest { grant: granted.bytes.clone(), writer: writer.clone(), rails: Vec::new() };
    let commit = v1::CommitRequest {
        grant,
        writer: writer.clone(),
        written: vec![node.0],
        entries: vec![v1::CommitEntry::default()],
        patience_ms: 0,
    };
    let close = v1::CloseRequest { grant, writer: writer.clone(), drained: false };
    let refusals = [
        forbidden(calls::reply(theirs.arm(arm)).await),
        forbidden(calls::reply(theirs.commit(commit)).await),
        forbidden(calls::reply(theirs.close(close)).await),
    ];
    for it in refusals {
        assert!(it.found.contains("mallory") && it.expected[0].contains(&alice.id.to_string()), "{it:?}");
    }
    let seal = v1::SealRequest { grant, fill: 0, writer, abandoned: Vec::new() };
    let mut control =
        v1::control_client::ControlClient::new(calls::connect_as(&mallory, &alice.metas()[0]).await.unwrap());
    forbidden(calls::reply(control.seal(seal)).await);
    // Alice can still use the grant.
    alice.arm_all(&granted).await;
}

fn one_of_each(spec: &mut LocalSpec) {
    (spec.metas, spec.data_nodes) = (1, 1);
}

/// The certificate that the server at `address` currently presents.
async fn server_certificate(address: &str) -> Vec<u8> {
    untrusted_client::probe(address, None).await.server_certificate.expect("the server sends its certificate first")
}

#[tokio::test]
async fn credentials_rotate_under_load_without_failed_calls() {
    let cluster = TestCluster::start_with(one_of_each).await;
    let authority = Authority::of(&cluster);
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    blocks.put("before", "them").await.unwrap();
    let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let load = {
        let (stop, written, file) = (Arc::clone(&stop), Arc::clone(&written), cluster.cluster_file());
        let name = blocks.info().name.clone();
        tokio::spawn(async move {
            while !stop.load(Ordering::SeqCst) {
                // A new client per round keeps handshakes running during the rotation.
                let client = connect(Cluster::from_file(&file).unwrap()).await.unwrap();
                let theirs = client.namespace(&name).await.unwrap();
                let key = format!("key-{}", written.load(Ordering::SeqCst));
                theirs.put(key.as_str(), "value").await.unwrap();
                assert!(theirs.get(key.as_str()).await.unwrap().is_some());
                client.close().await.unwrap();
                written.fetch_add(1, Ordering::SeqCst);
            }
        })
    };
    let pids: Vec<_> = cluster.members().into_iter().map(|member| cluster.pid(member)).collect();
    for (member, role) in [(Member::Meta(1), Role::Meta), (Member::Data(101), Role::DataNode)] {
        let (address, file) = (cluster.address(member), cluster.member_dir(member).join("tls.pem"));
        let first = server_certificate(&address).await;
        write(&file, &authority.root, &authority.node(role, member.node().0), &[], lasting(DAY)).unwrap();
        let second = soon("the new certificate is shown", async || {
            Some(server_certificate(&address).await).filter(|it| *it != first)
        })
        .await;
        // The server ignores an invalid credentials file.
        std::fs::write(&file, "no credentials").unwrap();
        let log = cluster.log_file(member);
        soon("the server logs the invalid file", async || {
            let now = server_certificate(&address).await;
            assert_eq!(now, second, "the old ones stay in use");
            std::fs::read_to_string(&log).unwrap().contains("the old ones stay in use").then_some(())
        })
        .await;
    }
    // Rotate the client's credentials too.
    let everything = [Role::Writer, Role::Reader, Role::Admin];
    write(&cluster.dir().join("client.pem"), &authority.root, &authority.client(&everything, "dev"), &[], lasting(DAY))
        .unwrap();
    let before = written.load(Ordering::SeqCst);
    soon("puts continue", async || (written.load(Ordering::SeqCst) > before + 2).then_some(())).await;
    stop.store(true, Ordering::SeqCst);
    load.await.unwrap();
    assert!(blocks.get("before").await.unwrap().is_some(), "open connections stay");
    assert_eq!(cluster.members().into_iter().map(|member| cluster.pid(member)).collect::<Vec<_>>(), pids);
}

async fn quarry(arguments: &[&str], environment: &[(&str, &Path)]) -> Output {
    let mut command = Command::new(quarry_local::built_binary().unwrap());
    command.args(arguments).envs(environment.iter().map(|(name, value)| (name, value)));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    tokio::time::timeout(TIMEOUT, command.output()).await.expect("the command exits in time").unwrap()
}

#[tokio::test]
async fn node_without_credentials_fails_to_start_with_a_hint() {
    let mut cluster = TestCluster::start_with(one_of_each).await;
    let blocks = create_namespace(&cluster.client().await, 1, None).await;
    let member = Member::Data(101);
    let (folder, root) = (cluster.member_dir(member), cluster.dir().join("root.key"));
    let (folder, root) = (folder.to_str().unwrap(), root.to_str().unwrap());
    let config = format!("{folder}/config.toml");
    cluster.kill(member, Signal::TERM).await.unwrap();
    let starts = async || quarry(&["datanode", "--config", &config, "--check-config"], &[]).await;
    assert!(starts().await.status.success());
    let credentials = format!("{folder}/tls.pem");
    std::fs::remove_file(&credentials).unwrap();
    let ended = starts().await;
    let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert!(!ended.status.success() && stderr.contains("quarry keys node") && stderr.contains("--id 101"), "{stderr}");
    // The node also refuses another node's credentials.
    std::fs::copy(cluster.member_dir(Member::Meta(1)).join("tls.pem"), &credentials).unwrap();
    let ended = quarry(&["datanode", "--config", &config], &[]).await;
    let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert!(!ended.status.success() && stderr.contains("/meta/1"), "{stderr}");
    let made =
        quarry(&["keys", "node", "--root", root, "--role", "datanode", "--id", "101", "--out", folder], &[]).await;
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    cluster.restart(member).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    blocks.put("again", "there").await.unwrap();

    // The same tool issues client credentials.
    let reader = format!("{folder}/reader.pem");
    let made =
        quarry(&["keys", "client", "--root", root, "--role", "reader", "--name", "bob", "--out", &reader], &[]).await;
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let (file, name) = (cluster.cluster_file(), blocks.info().name.clone());
    let environment = [("QUARRY_CLUSTER", file.as_path()), ("QUARRY_CREDENTIALS", Path::new(&reader))];
    let got = quarry(&["get", "-n", &name, "again"], &environment).await;
    assert_eq!(
        (got.status.code(), &got.stdout[..]),
        (Some(0), &b"there"[..]),
        "{}",
        String::from_utf8_lossy(&got.stderr)
    );
    let put = quarry(&["put", "-n", &name, "more", "/dev/null"], &environment).await;
    let stderr = String::from_utf8_lossy(&put.stderr).into_owned();
    assert!(
        !put.status.success() && stderr.contains("needs the role writer,") && stderr.contains("reader/bob"),
        "{stderr}"
    );
}

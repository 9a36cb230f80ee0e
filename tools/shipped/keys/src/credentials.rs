//! Issues TLS credentials: a certificate signed by the cluster's root key, in one PEM file with its private key.
//!
//! `quarry-trust` defines and verifies the contents of certificates.

use crate::identity::{IdentityError, Root, write_secret_over};
use quarry_trust::{Identity, identity::role, issuer};
use quarry_wire::certificate::Role;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ED25519, SanType,
};
use std::{
    net::IpAddr,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

/// The PKCS #8 prefix of an ed25519 seed.
const PKCS8_ED25519: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
/// Certificates are backdated by this much to tolerate clock skew.
pub const BACKDATE: Duration = Duration::from_secs(60 * 60);

/// A certificate's validity period, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    /// Start of the period.
    pub from_ms: u64,
    /// End of the period.
    pub to_ms: u64,
}

impl Validity {
    /// A period that starts shortly before `now_ms` and ends `span` after it.
    #[must_use]
    pub fn lasting(now_ms: u64, span: Duration) -> Self {
        let ms = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX / 4);
        Self { from_ms: now_ms.saturating_sub(ms(BACKDATE)), to_ms: now_ms.saturating_add(ms(span)) }
    }
}

/// Issues credentials for `identity` as PEM text. `hosts` become subject alternative names for third-party tools;
/// Quarry itself checks only the identity.
///
/// # Errors
/// [`IdentityError::Certificate`] if a host name is invalid or the system's random generator fails.
pub fn issue(root: &Root, identity: &Identity, hosts: &[String], validity: Validity) -> Result<String, IdentityError> {
    let error = |error: rcgen::Error| IdentityError::Certificate(error.to_string());
    let named = |name: String| {
        let mut names = DistinguishedName::new();
        names.push(DnType::CommonName, DnValue::Utf8String(name));
        names
    };
    let mut authority = CertificateParams::default();
    authority.distinguished_name = named(issuer(root.cluster));
    let seed = [&PKCS8_ED25519[..], &root.key.seed()].concat();
    let issuer = Issuer::new(authority, KeyPair::try_from(seed).map_err(error)?);

    let mut params = CertificateParams::default();
    params.distinguished_name = named(identity.to_string());
    let at = |ms: u64| (UNIX_EPOCH + Duration::from_millis(ms)).into();
    (params.not_before, params.not_after) = (at(validity.from_ms), at(validity.to_ms));
    params.subject_alt_names.push(SanType::URI(identity.to_string().try_into().map_err(error)?));
    for host in hosts {
        params.subject_alt_names.push(match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(host.clone().try_into().map_err(error)?),
        });
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if identity.is(Role::Meta) || identity.is(Role::DataNode) {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    let key = KeyPair::generate_for(&PKCS_ED25519).map_err(error)?;
    let certificate = params.signed_by(&key, &issuer).map_err(error)?;
    Ok(certificate.pem() + &key.serialize_pem())
}

/// Issues credentials and replaces the file at `path` atomically.
///
/// # Errors
/// [`IdentityError`].
pub fn write(
    path: &Path,
    root: &Root,
    identity: &Identity,
    hosts: &[String],
    validity: Validity,
) -> Result<(), IdentityError> {
    write_secret_over(path, &issue(root, identity, hosts, validity)?)
}

/// Parses a client role.
///
/// # Errors
/// A message that lists the valid roles.
pub fn client_role(name: &str) -> Result<Role, String> {
    let client = |role: &Role| matches!(role, Role::Writer | Role::Reader | Role::Admin);
    role(name).filter(client).ok_or_else(|| "a role is writer, reader or admin".to_owned())
}

/// Parses a node role.
///
/// # Errors
/// A message that lists the valid roles.
pub fn node_role(name: &str) -> Result<Role, String> {
    let node = |role: &Role| matches!(role, Role::Meta | Role::DataNode);
    role(name).filter(node).ok_or_else(|| "a role is meta or datanode".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_client::{Clock as _, SystemClock};
    use quarry_trust::{Expect, Limits, Trust};
    use quarry_wire::ids::NodeId;
    use std::path::PathBuf;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
        task::JoinHandle,
        time::Instant,
    };
    use tonic::{
        Status,
        transport::{Channel, Endpoint, server::TcpIncoming},
    };

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    const TIMEOUT: Duration = Duration::from_secs(20);

    struct Fixture {
        root: Root,
        folder: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            Self { root: Root::generate().unwrap(), folder: tempfile::tempdir().unwrap() }
        }
        fn path(&self, name: &str) -> PathBuf {
            self.folder.path().join(name)
        }
        fn node(&self, role: Role, node: u64) -> Identity {
            Identity::node(self.root.cluster, role, NodeId(node)).unwrap()
        }
        fn writer(&self) -> Identity {
            Identity::client(self.root.cluster, &[Role::Writer], "w").unwrap()
        }
        fn trust_for(&self, name: &str, identity: &Identity, span: Duration) -> Trust {
            let validity = Validity::lasting(SystemClock.wall_ms(), span);
            write(&self.path(name), &self.root, identity, &[], validity).unwrap();
            Trust::mutual(&self.path(name), self.root.cluster, self.root.public()).unwrap()
        }
        fn trust(&self, name: &str, identity: &Identity) -> Trust {
            self.trust_for(name, identity, DAY)
        }
    }

    /// A gRPC health server that stops when dropped.
    struct TestServer(String, JoinHandle<()>);

    impl Drop for TestServer {
        fn drop(&mut self) {
            self.1.abort();
        }
    }

    async fn serve(trust: &Trust) -> TestServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (_, health) = tonic_health::server::health_reporter();
        let policy = trust.listener_policy(Limits::default());
        let router = policy.server().layer(policy.guard()).layer(policy.admission()).add_service(health);
        let server = router.serve_with_incoming(policy.incoming(TcpIncoming::from(listener)));
        TestServer(address, tokio::spawn(async move { server.await.unwrap() }))
    }

    /// Connects, or returns the trust error. Retries, because a connection that closes early does not reveal the
    /// reason.
    async fn connect(client: &Trust, server: &TestServer, expect: Expect) -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(format!("http://{}", server.0)).unwrap();
        let channel = endpoint.connect_with_connector_lazy(client.connector(expect));
        until("a connection or a trust error", async || {
            let mut health = tonic_health::pb::health_client::HealthClient::new(channel.clone());
            match health.check(tonic_health::pb::HealthCheckRequest::default()).await {
                Ok(_) => Some(Ok(channel.clone())),
                Err(status) => client.trust_failure(&server.0, &status).map(Err),
            }
        })
        .await
    }

    async fn until<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
        let end = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            assert!(Instant::now() < end, "not in time: {what}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    #[tokio::test]
    async fn a_client_accepts_only_the_expected_server() {
        let fixture = Fixture::new();
        let client = fixture.trust("client", &fixture.writer());
        let data = serve(&fixture.trust("101", &fixture.node(Role::DataNode, 101))).await;
        for expect in [Expect::ANY, Expect::DATA_NODE, Expect::data_node(NodeId(101))] {
            assert!(connect(&client, &data, expect).await.is_ok(), "{expect}");
        }
        for expect in [Expect::META, Expect::meta(NodeId(101)), Expect::data_node(NodeId(102))] {
            let why = connect(&client, &data, expect).await.unwrap_err();
            assert!(why.contains(&expect.to_string()) && why.contains("datanode/101"), "{why}");
        }
        let impostor = serve(&fixture.trust("posing", &fixture.writer())).await;
        let why = connect(&client, &impostor, Expect::ANY).await.unwrap_err();
        assert!(why.contains("is a client's, not a node's"), "{why}");
        let (other, plain) = (Fixture::new(), serve(&Trust::off()).await);
        let foreign = serve(&other.trust("1", &other.node(Role::Meta, 1))).await;
        let why = connect(&client, &foreign, Expect::ANY).await.unwrap_err();
        assert!(why.contains("issued for another root"), "{why}");
        let why = connect(&client, &plain, Expect::ANY).await.unwrap_err();
        assert!(why.contains("does not speak TLS"), "{why}");
        let why = connect(&Trust::off(), &data, Expect::ANY).await.unwrap_err();
        assert!(why.contains("speaks TLS and this side does not"), "{why}");
    }

    #[tokio::test]
    async fn stalled_handshakes_do_not_block_other_clients() {
        let fixture = Fixture::new();
        let server = serve(&fixture.trust("1", &fixture.node(Role::Meta, 1))).await;
        let client = fixture.trust("client", &fixture.writer());
        // Exceed the handshake limit with connections that stall after the first byte of the TLS hello.
        let mut stalled = Vec::new();
        for _ in 0..1_200 {
            let mut silent = TcpStream::connect(&server.0).await.unwrap();
            // The server may already have closed this connection.
            drop(silent.write_all(&[0x16]).await);
            stalled.push(silent);
        }
        assert!(connect(&client, &server, Expect::META).await.is_ok());
        // Newer connections displaced the oldest.
        let first = until("the oldest connection closes", async || {
            let mut byte = [0];
            tokio::time::timeout(Duration::from_millis(1), stalled[0].read(&mut byte)).await.ok()
        });
        assert!(!matches!(first.await, Ok(1..)), "the server sends no data");
    }

    #[tokio::test]
    async fn a_client_is_accepted_until_its_certificate_expires() {
        let fixture = Fixture::new();
        let server = serve(&fixture.trust("1", &fixture.node(Role::Meta, 1))).await;
        // A slow disk can use up the whole validity.
        let (path, root) = (fixture.path("brief"), &fixture.root);
        let client = until("a certificate that is still valid", async || {
            let validity = Validity::lasting(SystemClock.wall_ms(), Duration::from_secs(2));
            write(&path, root, &fixture.writer(), &[], validity).unwrap();
            Trust::mutual(&path, root.cluster, root.public()).ok().filter(|it| it.ends_within(Duration::ZERO).is_none())
        })
        .await;
        assert!(client.ends_within(DAY).is_some_and(|why| why.contains("expired")));
        let why = until("the certificate expires", async || connect(&client, &server, Expect::META).await.err()).await;
        assert!(why.contains("they have expired") && why.contains("quarry keys"), "{why}");
        let again = Trust::mutual(&path, fixture.root.cluster, fixture.root.public()).unwrap_err();
        assert!(again.to_string().contains("has expired"), "{again}");
    }

    /// Returns a future that ends with an idle stream to `server`.
    async fn open_stream(client: &Trust, server: &TestServer) -> Option<impl Future<Output = ()> + use<>> {
        let mut health =
            tonic_health::pb::health_client::HealthClient::new(connect(client, server, Expect::ANY).await.ok()?);
        let mut stream = health.watch(tonic_health::pb::HealthCheckRequest::default()).await.ok()?.into_inner();
        stream.message().await.ok()?;
        Some(async move { assert!(tokio::time::timeout(TIMEOUT, stream.message()).await.unwrap().is_err()) })
    }

    #[tokio::test]
    async fn a_client_connection_ends_when_its_certificate_expires() {
        let fixture = Fixture::new();
        let server = serve(&fixture.trust("1", &fixture.node(Role::Meta, 1))).await;
        let (path, root) = (fixture.path("brief"), &fixture.root);
        let end_of_stream = until("a stream before the expiry", async || {
            let validity = Validity::lasting(SystemClock.wall_ms(), Duration::from_secs(2));
            write(&path, root, &fixture.writer(), &[], validity).unwrap();
            open_stream(&Trust::mutual(&path, root.cluster, root.public()).ok()?, &server).await
        });
        end_of_stream.await.await;
    }

    #[tokio::test]
    async fn a_client_leaves_and_avoids_a_revoked_server() {
        let fixture = Fixture::new();
        let node = fixture.node(Role::DataNode, 101);
        let server = serve(&fixture.trust("101", &node)).await;
        let client = fixture.trust("client", &fixture.writer());
        let end_of_stream = open_stream(&client, &server).await.unwrap();
        client.revoke([quarry_trust::revoked::serial_of_name(&node)]);
        end_of_stream.await;
        let why = connect(&client, &server, Expect::ANY).await.unwrap_err();
        assert_eq!(why, format!("the certificate of {} is revoked", server.0));
    }

    #[tokio::test]
    async fn credentials_reload_without_closing_connections() {
        let fixture = Fixture::new();
        let client = fixture.trust("client", &fixture.writer());
        let trust = fixture.trust("node", &fixture.node(Role::DataNode, 101));
        let server = serve(&trust).await;
        let open = connect(&client, &server, Expect::data_node(NodeId(101))).await.unwrap();
        // The new certificate is not yet valid when the first reload reads it.
        let now = SystemClock.wall_ms();
        let valid = Validity { from_ms: now + 3_000, ..Validity::lasting(now, 3 * DAY) };
        write(&fixture.path("node"), &fixture.root, &fixture.node(Role::DataNode, 101), &[], valid).unwrap();
        let renewed = |it: &quarry_proto::v1::CredentialsStatus| it.expires_at_ms / 1_000 == valid.to_ms / 1_000;
        assert_eq!(until("the credentials reload", async || trust.status().filter(renewed)).await.reload_error, "");
        assert!(connect(&client, &server, Expect::data_node(NodeId(101))).await.is_ok());
        let mut health = tonic_health::pb::health_client::HealthClient::new(open);
        let still: Result<_, Status> = health.check(tonic_health::pb::HealthCheckRequest::default()).await;
        assert!(still.is_ok(), "open connections survive: {still:?}");
    }

    #[tokio::test]
    async fn a_running_client_keeps_its_namespaces_and_its_roles_in_them() {
        let fixture = Fixture::new();
        let limited = |namespace| fixture.writer().limited_to(&[namespace]).unwrap();
        let trust = fixture.trust("client", &limited("a"));
        let validity = Validity::lasting(SystemClock.wall_ms(), DAY);
        write(&fixture.path("client"), &fixture.root, &limited("a:reader"), &[], validity).unwrap();
        let status = until("the reload fails", async || trust.status().filter(|it| !it.reload_error.is_empty())).await;
        assert!(status.reload_error.contains("restart the client"), "{status:?}");
        assert_eq!(*trust.identity().unwrap(), limited("a"));
    }

    /// Kubernetes mounts a Secret as symlinks through `..data`, which it swaps atomically. The files are owned by root
    /// and group-readable.
    #[tokio::test]
    async fn credentials_reload_from_a_kubernetes_secret() {
        use std::os::unix::fs::{PermissionsExt as _, symlink};
        let fixture = Fixture::new();
        // Only root can create root-owned files.
        let mode = if rustix::process::geteuid().is_root() { 0o440 } else { 0o400 };
        let put = |version: &str, span| {
            std::fs::create_dir(fixture.path(version)).unwrap();
            let (file, valid) = (fixture.path(version).join("tls.pem"), Validity::lasting(SystemClock.wall_ms(), span));
            write(&file, &fixture.root, &fixture.node(Role::DataNode, 101), &[], valid).unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            symlink(version, fixture.path("..next")).unwrap();
            std::fs::rename(fixture.path("..next"), fixture.path("..data")).unwrap();
        };
        put("..1", DAY);
        symlink("..data/tls.pem", fixture.path("tls.pem")).unwrap();
        let trust = Trust::mutual(&fixture.path("tls.pem"), fixture.root.cluster, fixture.root.public()).unwrap();
        let server = serve(&trust).await;
        let client = fixture.trust("client", &fixture.writer());
        assert!(connect(&client, &server, Expect::data_node(NodeId(101))).await.is_ok());
        put("..2", 3 * DAY);
        std::fs::remove_dir_all(fixture.path("..1")).unwrap();
        until("the credentials reload", async || trust.ends_within(2 * DAY).is_none().then_some(())).await;
    }

    #[test]
    fn exposed_foreign_or_invalid_credentials_are_rejected() {
        use std::os::unix::fs::PermissionsExt as _;
        let (fixture, other) = (Fixture::new(), Fixture::new());
        fixture.trust("w", &fixture.writer());
        let path = fixture.path("w");
        let read = |root: &Root| {
            Trust::mutual(&path, root.cluster, root.public()).map(|_| ()).map_err(|error| error.to_string())
        };
        assert!(read(&other.root).unwrap_err().contains("another root or cluster"));
        let sister = Root { cluster: other.root.cluster, key: fixture.root.key.clone() };
        assert!(read(&sister).unwrap_err().contains("another root or cluster"));
        let mut parts = std::fs::read_to_string(&path).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(&fixture.root).unwrap_err().contains("chmod 600"));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        read(&fixture.root).unwrap();
        // Certificates that are not yet valid, or have expired.
        let now = SystemClock.wall_ms();
        for (from, to, why) in [
            (now + 7_170_000, now + 9_000_000, "is at least 1h 59m"),
            (now - 9_000_000, now - 7_200_000, "has expired"),
        ] {
            let valid = Validity { from_ms: from, to_ms: to };
            write(&path, &fixture.root, &fixture.writer(), &[], valid).unwrap();
            let message = read(&fixture.root).unwrap_err();
            assert!(message.contains(why) && message.contains("the clock of this machine says"), "{message}");
            assert_eq!(message.contains("make new ones"), why == "has expired", "{message}");
        }
        // The key of another certificate.
        let unrelated =
            issue(&fixture.root, &fixture.writer(), &[], Validity::lasting(SystemClock.wall_ms(), DAY)).unwrap();
        let at = unrelated.find("-----BEGIN PRIVATE").unwrap();
        parts.truncate(parts.find("-----BEGIN PRIVATE").unwrap());
        for (text, why) in [
            (parts.clone() + &unrelated[at..], "private key of its certificate"),
            (parts, "private key in PEM"),
            (String::new(), "a certificate in PEM"),
        ] {
            std::fs::write(&path, text).unwrap();
            let message = read(&fixture.root).unwrap_err();
            assert!(message.contains(why), "{message}");
        }
    }
}

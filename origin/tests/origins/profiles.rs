//! The settings of an AWS profile: roles, endpoints and certificates.

use crate::{
    fixture::{head, key, open, variables},
    scripted::{Scripted, assumed, failure, reply},
};
use quarry_origin::{FailureKind, Origin, Settings};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivatePkcs8KeyDer};
use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpListener,
    sync::Arc,
};
use tempfile::TempDir;

pub(crate) const ROLE: &str = "role_arn = arn:aws:iam::123456789012:role/a";
pub(crate) const KEYS: &str = "aws_access_key_id = SOURCE\naws_secret_access_key = s";
const SOURCE: &str = r#"{"Version":1,"Code":"Success","AccessKeyId":"SOURCE","SecretAccessKey":"s","Token":"t",
    "Expiration":"2099-01-01T00:00:00Z"}"#;

/// A home folder, an empty store, and a server for all credential services. That server is also the proxy, so that not
/// even a wrong endpoint leaves this host.
pub(crate) struct Account {
    home: TempDir,
    pub(crate) store: Scripted,
    pub(crate) service: Scripted,
}

impl Account {
    pub(crate) async fn new() -> Self {
        let store = Scripted::start(&[failure(404, "NoSuchKey")]).await;
        let service = Scripted::start(&[reply(400, "", "")]).await;
        Self { home: TempDir::new().expect("a temporary folder"), store, service }
    }

    /// Writes a file and returns its path.
    pub(crate) fn file(&self, name: &str, text: &str) -> String {
        let path = self.home.path().join(name);
        fs::write(&path, text).expect("a file");
        path.display().to_string()
    }

    pub(crate) fn open(&self, profile: &str, more: &[(&str, &str)]) -> Arc<dyn Origin> {
        // Loading the system's roots would take most of a test's time.
        let root = rcgen::generate_simple_self_signed(["unused".to_owned()]).expect("a certificate");
        let common = variables(&[
            ("SSL_CERT_FILE", &self.file("root", &root.cert.pem())),
            ("AWS_CONFIG_FILE", &self.file("config", &format!("[default]\n{profile}\n"))),
            ("AWS_ENDPOINT_URL_S3", &self.store.url),
            ("AWS_ENDPOINT_URL_STS", &self.service.url),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &self.service.url),
            ("HTTPS_PROXY", &self.service.url),
            ("NO_PROXY", "127.0.0.1"),
        ]);
        open("s3://saved", [common, variables(more)].concat())
    }
}

#[tokio::test]
async fn a_profile_assumes_its_role_with_any_source() {
    let account = Account::new().await;
    let base = "source_profile = base\n[profile base]";
    let web = format!("web_identity_token_file = {}", account.file("token", "token"));
    let ok = |body| reply(200, "", body);
    for (source, mut replies) in [
        (format!("{base}\n{KEYS}"), vec![]),
        (format!("source_profile = default\n{KEYS}"), vec![]),
        (format!("{base}\ncredential_process = /bin/cat {}", account.file("out", SOURCE)), vec![]),
        (format!("{base}\n{ROLE}\n{web}"), vec![assumed("AssumeRoleWithWebIdentity", "SOURCE", 3600)]),
        (
            format!("{base}\n{ROLE}\nsource_profile = c\n[profile c]\n{KEYS}"),
            vec![assumed("AssumeRole", "SOURCE", 3600)],
        ),
        ("credential_source = EcsContainer".to_owned(), vec![ok(SOURCE)]),
        ("credential_source = Ec2InstanceMetadata".to_owned(), vec![ok("token"), ok("role"), ok(SOURCE)]),
    ] {
        replies.push(assumed("AssumeRole", "ROLE", 3600));
        account.service.set_replies(&replies);
        let container = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*account.service.url)];
        let origin = account.open(&format!("{ROLE}\nexternal_id = outer\n{source}"), &container);
        assert_eq!(head(&*origin, "key").await, None);

        let assume = account.service.requests().pop().unwrap();
        assert!(assume.contains("Credential=SOURCE") && assume.contains("ExternalId=outer"), "{source}: {assume}");
        assert!(account.store.requests().pop().unwrap().contains("Credential=ROLE"), "{source}");
    }
}

#[tokio::test]
async fn a_wrong_setting_of_a_profile_is_named_before_any_request() {
    let account = Account::new().await;
    for (profile, named) in [
        (ROLE.to_owned(), "needs one of source_profile"),
        (format!("{ROLE}\ncredential_source = Other"), "as its credential_source"),
        (format!("{ROLE}\nsource_profile = gone"), "the profile gone has no credentials"),
        (format!("{ROLE}\nsource_profile = b\n[profile b]\n{ROLE}\nsource_profile = default"), "check source_profile"),
        (format!("{KEYS}\nservices = gone"), "[services gone]"),
        (format!("{KEYS}\ns3 =\n  addressing_style = other"), "addressing_style"),
        (format!("{KEYS}\nca_bundle = /no/such/file"), "/no/such/file"),
    ] {
        let profile = format!("endpoint_url = {}\n{profile}", account.store.url);
        let error = account.open(&profile, &[("AWS_ENDPOINT_URL_S3", "")]).head(&key("key")).await.unwrap_err();
        assert!(error.kind != FailureKind::Unavailable && error.why.contains(named), "{profile}: {error:?}");
    }
    assert_eq!((account.store.requests().len(), account.service.requests().len()), (0, 0));
}

#[tokio::test]
async fn the_host_follows_the_endpoints_and_the_addressing_style() {
    let account = Account::new().await;
    let services = "services = own\n[services own]\ns3 =\n  endpoint_url = https://localhost:2\n\
                    sqs =\n  endpoint_url = https://localhost:4";
    for (profile, variable, host) in [
        ("", ("", ""), "localhost:1"),
        (services, ("", ""), "localhost:2"),
        (services, ("AWS_ENDPOINT_URL", "https://localhost:3"), "localhost:3"),
        ("s3 =\n  addressing_style = virtual", ("", ""), "saved.localhost:1"),
        ("", ("AWS_S3_ADDRESSING_STYLE", "virtual"), "saved.localhost:1"),
    ] {
        let profile = format!("{KEYS}\nendpoint_url = https://localhost:1\n{profile}");
        account.open(&profile, &[("AWS_ENDPOINT_URL_S3", ""), variable]).head(&key("key")).await.unwrap_err();
        // The proxy sees the host, and refuses the tunnel.
        let tunnel = account.service.requests().pop().unwrap();
        assert!(tunnel.starts_with(&format!("CONNECT {host} ")), "{profile}: {tunnel}");
    }
}

#[test]
fn a_directory_bucket_is_refused_with_the_reason() {
    let settings = Settings::with_environment(None, [("AWS_EC2_METADATA_DISABLED", "true")]);
    let error = quarry_origin::open(&"s3://saved--usw2-az1--x-s3".parse().unwrap(), &settings).unwrap_err();
    assert!(error.kind == FailureKind::Refused && error.why.contains("S3 Express"), "{error}");
}

/// Answers one request with a self-signed CA certificate for `name`. Returns the URL and the certificate.
fn serve_self_signed(name: &str, last_year: i32) -> Result<(String, String), Box<dyn std::error::Error>> {
    let mut terms = CertificateParams::new([name.to_owned()])?;
    terms.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    terms.not_after = date_time_ymd(last_year, 1, 1);
    let keys = KeyPair::generate()?;
    let certificate = terms.self_signed(&keys)?;

    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the only provider")]
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(keys.serialize_der()).into())?;
    let connection = ServerConnection::new(Arc::new(config))?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("https://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        let mut stream = StreamOwned::new(connection, listener.accept()?.0);
        stream.read_exact(&mut [0])?;
        stream.write_all(failure(404, "NoSuchKey").as_bytes())?;
        stream.read_to_end(&mut Vec::new())
    });
    Ok((url, certificate.pem()))
}

#[tokio::test]
async fn a_self_signed_server_must_be_in_the_bundle_and_have_the_right_name_and_dates() {
    let account = Account::new().await;
    for (name, last_year, is_in_bundle, expected) in [
        ("127.0.0.1", 2099, true, "Ok("),
        ("127.0.0.1", 2099, false, "invalid peer certificate"),
        ("127.0.0.1", 2001, true, "expired"),
        ("other", 2099, true, "not valid for name"),
    ] {
        let (url, certificate) = serve_self_signed(name, last_year).unwrap();
        let bundle = if is_in_bundle { account.file("bundle", &certificate) } else { String::new() };
        let origin = account.open(&format!("{KEYS}\nca_bundle = {bundle}"), &[("AWS_ENDPOINT_URL_S3", &url)]);
        let found = format!("{:?}", origin.head(&key("key")).await);
        assert!(found.contains(expected), "{found}");
    }
}

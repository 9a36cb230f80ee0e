//! Where credentials come from, and that they appear in no message.

use crate::{
    fixture::{CONTAINER, Object, head, key, now, open, passes_check, variables},
    scripted::{Scripted, assumed, failure, reply},
};
use parking_lot::Mutex;
use quarry_origin::{Change, FailureKind, OriginTime};
use quarry_origin_emulators::{AWS_SECRET, AZURE_ACCOUNT, AZURE_KEY, AZURE_SAS, Emulator, Kind};
use reqsign_core::hash::base64_encode;
use std::{fs, io, sync::Arc};
use tempfile::TempDir;
use tracing_subscriber::{filter::LevelFilter, util::SubscriberInitExt as _};

const AWS_OFFLINE: (&str, &str) = ("AWS_EC2_METADATA_DISABLED", "true");

#[tokio::test]
async fn aws_credentials_come_from_a_profile_a_process_a_web_identity_or_the_instance() {
    let home = TempDir::new().unwrap();
    let path = |name: &str| home.path().join(name).display().to_string();
    fs::create_dir(path(".aws")).unwrap();
    // boto3 reads settings that are indented, or have a colon.
    fs::write(path(".aws/credentials"), "[keys]\n  aws_access_key_id = PROFILE\n  aws_secret_access_key: s\n").unwrap();
    fs::write(path(".aws/config"), format!("[profile tool]\ncredential_process = /bin/cat {}\n", path("out"))).unwrap();
    fs::write(path("out"), r#"{"Version":1,"AccessKeyId":"PROCESS","SecretAccessKey":"s"}"#).unwrap();
    fs::write(path("token"), "token").unwrap();
    let sts = Scripted::start(&[assumed("AssumeRoleWithWebIdentity", "WEB", 3600)]).await;
    let role = r#"{"Code":"Success","AccessKeyId":"INSTANCE","SecretAccessKey":"s","Token":"t",
        "Expiration":"2099-01-01T00:00:00Z"}"#;
    let instance = Scripted::start(&["token", "role", role].map(|body| reply(200, "", body))).await;
    let token = path("token");
    let web = [("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/a"), ("AWS_WEB_IDENTITY_TOKEN_FILE", &*token)];
    let (keys, tool) = ([("AWS_PROFILE", "keys")], [("AWS_PROFILE", "tool")]);
    for (id, more) in [("PROFILE", &keys[..]), ("PROCESS", &tool), ("WEB", &web), ("INSTANCE", &[])] {
        let store = Scripted::start(&[failure(404, "NoSuchKey")]).await;
        let common = variables(&[
            ("HOME", &path("")),
            ("AWS_REGION", "eu-west-1"),
            ("AWS_ENDPOINT_URL", &sts.url),
            ("AWS_ENDPOINT_URL_STS", &sts.url),
            ("AWS_ENDPOINT_URL_S3", &store.url),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &instance.url),
            ("HTTPS_PROXY", &sts.url),
        ]);
        let origin = &*open("s3://saved", [common, variables(more)].concat());
        assert_eq!((head(origin, "key").await, head(origin, "key").await), (None, None));
        assert!(store.requests().iter().all(|request| request.contains(&format!("Credential={id}"))), "{id}");
    }
    assert_eq!((sts.requests().len(), instance.requests().len()), (1, 3));
}

#[tokio::test]
async fn refused_aws_keys_are_read_again_and_never_give_way_to_the_instance_role() {
    let (missing, refusal) = (failure(404, "NoSuchKey"), failure(403, "InvalidAccessKeyId"));
    let keys = |id| format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = s\n");
    let denied = Err(FailureKind::Denied);
    for (rewritten, results, used) in [
        (keys("NEW"), [Ok(()), Ok(())], &["OLD", "OLD", "NEW", "NEW"][..]),
        (keys("OLD"), [denied, Ok(())], &["OLD", "OLD", "OLD"]),
        (String::new(), [denied, denied], &["OLD", "OLD"]),
    ] {
        let store = Scripted::start(&[missing.clone(), refusal.clone(), missing.clone()]).await;
        let (instance, home) = (Scripted::start(&[reply(400, "", "")]).await, TempDir::new().unwrap());
        let file = home.path().join("credentials").display().to_string();
        let environment = variables(&[
            ("AWS_SHARED_CREDENTIALS_FILE", &file),
            ("AWS_ENDPOINT_URL", &store.url),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &instance.url),
        ]);
        fs::write(&file, keys("OLD")).unwrap();
        let origin = &*open("s3://saved", environment);
        assert_eq!(head(origin, "key").await, None);
        fs::write(&file, rewritten).unwrap();
        for result in results {
            assert_eq!(origin.head(&key("key")).await.map(drop).map_err(|error| error.kind), result);
        }
        let id = |request: &String| request.split_once("Credential=").unwrap().1[..3].to_owned();
        assert_eq!(store.requests().iter().map(id).collect::<Vec<_>>(), used);
        assert_eq!(instance.requests().len(), 0);
    }
}

#[tokio::test]
async fn only_an_aws_profile_that_exists_can_use_the_instance_role() {
    let (server, home) = (Scripted::start(&[reply(400, "", "")]).await, TempDir::new().unwrap());
    let file = home.path().join("config").display().to_string();
    fs::write(&file, "[profile prod]\nregion = eu-west-1\n# [profile prud]\n").unwrap();
    for (profile, cause, requests) in [("prud", "AWS_PROFILE is prud", 0), ("prod", "the instance's role", 1)] {
        let environment = variables(&[
            ("AWS_PROFILE", profile),
            ("AWS_CONFIG_FILE", &file),
            ("AWS_ENDPOINT_URL", &server.url),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &server.url),
        ]);
        let error = open("s3://saved", environment).head(&key("key")).await.unwrap_err();
        assert!(error.kind == FailureKind::Denied && error.why.contains(cause), "{error}");
        assert_eq!(server.requests().len(), requests);
    }
}

#[tokio::test]
async fn missing_or_failing_credentials_are_explained_before_any_request() {
    let (store, instance) = (Scripted::start(&[String::new()]).await, Scripted::start(&[reply(400, "", "")]).await);
    let (refusing, busy) = (Scripted::start(&[failure(401, "")]).await, Scripted::start(&[failure(503, "")]).await);
    let secret = |host| {
        let client = [("AZURE_TENANT_ID", "t"), ("AZURE_CLIENT_ID", "c"), ("AZURE_CLIENT_SECRET", "PRIVATE")];
        [&client[..], &[("AZURE_AUTHORITY_HOST", host)]].concat()
    };
    for (url, more, kind, cause) in [
        ("s3://saved", vec![], FailureKind::Denied, "set AWS_ACCESS_KEY_ID"),
        ("az://account/saved", vec![], FailureKind::Denied, "the managed identity: 127.0.0.1 answered 400"),
        ("az://account/saved", secret(&*refusing.url), FailureKind::Denied, "client secret: 127.0.0.1 answered 401"),
        ("az://account/saved", secret(&*busy.url), FailureKind::Unavailable, "answered 503"),
    ] {
        let common = variables(&[
            AWS_OFFLINE,
            ("AWS_ENDPOINT_URL", &store.url),
            ("AZURE_STORAGE_SERVICE_ENDPOINT", &store.url),
            ("AZURE_IMDS_ENDPOINT", &instance.url),
            ("AZURE_TOKEN_CREDENTIALS", "prod"),
        ]);
        let error = open(url, [common, variables(&more)].concat()).head(&key("key")).await.unwrap_err();
        assert!(error.kind == kind && error.why.contains(cause) && !error.why.contains("PRIVATE"), "{error:?}");
    }
    assert_eq!((store.requests().len(), instance.requests().len()), (0, 1));
}

#[tokio::test]
async fn https_goes_through_the_proxy_unless_the_host_is_exempt() {
    let proxy = Scripted::start(&[reply(407, "", "")]).await;
    // A socket that does not listen keeps its port and refuses connections.
    let store = tokio::net::TcpSocket::new_v4().unwrap();
    store.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (address, with_password) = (store.local_addr().unwrap(), proxy.url.replace("//", "//user:PRIVATE@"));
    for (exempt, cause) in [("", "proxy authorization required"), ("127.0.0.1", "Connection refused")] {
        let environment = variables(&[
            ("AZURE_STORAGE_CONNECTION_STRING", &format!("AccountKey={AZURE_KEY};BlobEndpoint=https://{address}")),
            ("HTTPS_PROXY", &with_password),
            ("NO_PROXY", exempt),
        ]);
        let error = open("az://account/saved", environment).head(&key("key")).await.unwrap_err();
        assert!(error.why.contains(cause) && !error.why.contains("PRIVATE"), "{error}");
    }
    assert!(matches!(&proxy.requests()[..], [only] if only.starts_with(&format!("CONNECT {address} "))));
}

/// Azurite accepts a token only over TLS. It checks the token's claims and the SAS's signature.
#[tokio::test]
async fn a_managed_identity_commits_with_a_user_delegation_key_over_tls() {
    let dir = TempDir::new().unwrap();
    let [certificate, private] = ["certificate.pem", "key.pem"].map(|name| dir.path().join(name).display().to_string());
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(&certificate, made.cert.pem()).unwrap();
    fs::write(&private, made.signing_key.serialize_pem()).unwrap();
    let azurite = Emulator::start_with(Kind::Azurite, &["--oauth", "basic", "--cert", &certificate, "--key", &private]);
    let endpoint = format!("https://{}/{AZURE_ACCOUNT}", azurite.address());
    let mut curl = std::process::Command::new("curl");
    curl.args(["--disable", "--silent", "--fail", "--noproxy", "*", "--max-time", "120", "--cacert", &certificate]);
    let create = format!("{endpoint}/{CONTAINER}?restype=container&{AZURE_SAS}");
    assert!(curl.args(["--request", "PUT", &create]).status().unwrap().success());

    let claims = r#"{"aud":"https://storage.azure.com","iss":"https://sts.windows.net/t/","iat":1,"nbf":1,
        "exp":4000000000,"oid":"o","tid":"t"}"#;
    let segment = |text: &str| base64_encode(text.as_bytes()).replace('=', "").replace('+', "-").replace('/', "_");
    let token = [r#"{"alg":"HS256","typ":"JWT"}"#, claims, "unchecked"].map(segment).join(".");
    let answer = format!(r#"{{"access_token":"{token}","expires_on":"4000000000"}}"#);
    let instance = Scripted::start(&[reply(200, "", &answer)]).await;
    let with = |endpoint: &str, roots: &str| {
        let environment = variables(&[
            ("AZURE_STORAGE_SERVICE_ENDPOINT", endpoint),
            ("AZURE_IMDS_ENDPOINT", &instance.url),
            ("AZURE_TOKEN_CREDENTIALS", "ManagedIdentityCredential"),
            ("SSL_CERT_FILE", roots),
        ]);
        open(&azurite.url(CONTAINER), environment)
    };
    let origin = &*with(&endpoint, &certificate);
    passes_check(origin).await;
    let mut object = Object::new("größe +%", "bytes");
    let receipts = object.stage(origin).await;
    let late = origin.commit(&object.upload, &receipts, OriginTime(now(origin).await.0 - 1)).await;
    assert!(matches!(&late, Change::Failed(error) if error.why.contains("deadline")), "{late:?}");
    assert_eq!(object.commit(origin, &receipts).await, Change::Done);
    assert_eq!(instance.requests().len(), 1);

    let untrusted = with(&endpoint, "").check_writable().await.unwrap_err();
    assert!(untrusted.why.contains("UnknownIssuer"), "{untrusted}");
    let plain = with(&endpoint.replace("https", "http"), "").check_writable().await.unwrap_err();
    assert!(plain.why.contains("only to an https"), "{plain}");

    let connection = format!("BlobEndpoint={endpoint};SharedAccessSignature=?{AZURE_SAS}");
    let environment = variables(&[("AZURE_STORAGE_CONNECTION_STRING", &connection), ("SSL_CERT_FILE", &certificate)]);
    let reader = &*open(&azurite.url(CONTAINER), environment);
    let stored = head(reader, "größe +%").await.unwrap();
    assert_eq!(reader.read(&object.upload.key, &stored.etag, 0..5).await, Ok(object.bytes));
    let refusal = reader.check_writable().await.unwrap_err();
    assert!(refusal.kind == FailureKind::Denied && refusal.why.contains("fixed SAS token"), "{refusal}");
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The log also receives the other tests of this process.
#[tokio::test]
async fn no_secret_appears_in_errors_or_trace_logs() {
    let log = Log::default();
    let writer = log.clone();
    tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_writer(move || writer.clone()).finish().init();
    let mut text = String::new();
    for answer in [String::new(), failure(403, "AccessDenied"), reply(200, "", "\"PRIVATE\"")] {
        let server = Scripted::start(&[answer]).await;
        let keys =
            [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", AWS_SECRET), ("AWS_SESSION_TOKEN", "PRIVATE")];
        let client = [("AZURE_TENANT_ID", "t"), ("AZURE_CLIENT_ID", "c"), ("AZURE_CLIENT_SECRET", "PRIVATE")];
        let container =
            [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*server.url), ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "PRIVATE")];
        for (url, more) in [
            ("s3://saved", &keys[..]),
            ("s3://saved", &container),
            ("az://account/saved", &[("AZURE_STORAGE_KEY", AZURE_KEY)]),
            ("az://account/saved", &[("AZURE_STORAGE_SAS_TOKEN", "sig=PRIVATE")]),
            ("az://account/saved", &client),
        ] {
            let common = variables(&[
                AWS_OFFLINE,
                ("AWS_ENDPOINT_URL", &server.url),
                ("AZURE_STORAGE_SERVICE_ENDPOINT", &server.url),
                ("AZURE_AUTHORITY_HOST", &server.url),
                ("AZURE_TOKEN_CREDENTIALS", "EnvironmentCredential"),
            ]);
            let (origin, object) = (open(url, [common, variables(more)].concat()), Object::new("key", "bytes"));
            let head = origin.head(&key("key")).await.unwrap_err();
            let stage = origin.stage(&object.upload, object.part(0)).await;
            let commit = origin.commit(&object.upload, &[String::new()], OriginTime(4_000_000_000_000)).await;
            text += &format!("{head:?} {stage:?} {commit:?} {origin:?}\n");
        }
    }
    text += &String::from_utf8_lossy(&log.0.lock());
    assert!(text.contains("string to sign") && text.contains("hyper_util"), "the libraries' logs are missing");
    for secret in ["PRIVATE", AWS_SECRET, &AZURE_KEY[..16], "sig=", "Signature=", "SharedKey account:"] {
        assert_eq!(text.lines().find(|line| line.contains(secret)), None);
    }
}

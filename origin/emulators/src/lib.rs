//! Runs Azurite, moto, MinIO and SeaweedFS on loopback for tests.
//!
//! `tools/dev/emulators` installs and starts the servers. Every function blocks, and panics if the server misbehaves.
#![warn(missing_docs)]

mod client;
mod passing;
mod server;

pub use passing::{REJECTIONS, SERVER_ERRORS};

use client::{Reply, encode};
use server::{Port, Server};
use std::{fs, net::SocketAddr, thread};
use tempfile::TempDir;

/// Azurite's storage account.
pub const AZURE_ACCOUNT: &str = "devstoreaccount1";
/// The published key of [`AZURE_ACCOUNT`].
pub const AZURE_KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// A SAS token with all rights in [`AZURE_ACCOUNT`].
pub const AZURE_SAS: &str = "sv=2020-12-06&ss=b&srt=sco&sp=rwdlac&se=2099-01-01T00%3A00%3A00Z\
    &sig=N5uz2Xeys0I28PmqjyjbsCHaHaD7oWInzBEyCFTa6O8%3D";
const AWS_KEY_ID: &str = "quarry-test";
/// The secret access key in the environment for S3.
pub const AWS_SECRET: &str = "quarry-test-secret-access-key";

/// Environment variables.
pub type Environment = Vec<(String, String)>;

/// Which server to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Azure Blob.
    Azurite,
    /// S3.
    Moto,
    /// An S3 store that verifies signatures.
    Minio,
    /// An S3 store that verifies signatures and lists `/` before other characters.
    SeaweedFs,
}

/// A server with its own port and folder. It ends when dropped, or with this process.
#[derive(Debug)]
pub struct Emulator {
    kind: Kind,
    server: Option<Server>,
    options: Vec<String>,
    containers: Vec<String>,
    port: Port,
    /// The ports of the further servers in the process of SeaweedFS.
    inner_ports: Vec<Port>,
    folder: TempDir,
}

impl Emulator {
    /// Starts a server and waits until it listens.
    #[must_use]
    pub fn start(kind: Kind) -> Self {
        Self::start_with(kind, &[])
    }

    /// Like [`Emulator::start`], with further command-line options for Azurite.
    #[must_use]
    pub fn start_with(kind: Kind, options: &[&str]) -> Self {
        let options = options.iter().map(|&option| option.to_owned()).collect();
        let folder = TempDir::with_prefix("quarry-emulator-").expect("a temporary folder");
        let port = Port::reserve();
        let inner_ports = (0..if kind == Kind::SeaweedFs { 7 } else { 0 }).map(|_| Port::reserve()).collect();
        let mut emulator = Self { kind, server: None, options, containers: Vec::new(), port, inner_ports, folder };
        emulator.restart();
        emulator
    }

    /// Which server this is.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// The address, which stays the same across restarts.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.port.address
    }

    /// Creates a container or bucket and returns its origin URL.
    pub fn create_container(&mut self, name: &str) -> String {
        self.containers.push(name.to_owned());
        self.ensure_container(name);
        self.url(name)
    }

    /// The origin URL of a container or bucket, which need not exist.
    #[must_use]
    pub fn url(&self, container: &str) -> String {
        match self.kind {
            Kind::Azurite => format!("az://{AZURE_ACCOUNT}/{container}"),
            Kind::Moto | Kind::Minio | Kind::SeaweedFs => format!("s3://{container}"),
        }
    }

    /// The environment of a data node: the endpoint, explicit credentials and no metadata provider.
    #[must_use]
    pub fn environment(&self) -> Environment {
        self.environment_via(self.address())
    }

    /// Like [`Emulator::environment`], for a proxy at `address`.
    #[must_use]
    pub fn environment_via(&self, address: SocketAddr) -> Environment {
        let pairs = match self.kind {
            Kind::Azurite => vec![
                ("AZURE_STORAGE_SERVICE_ENDPOINT", format!("http://{address}/{AZURE_ACCOUNT}")),
                ("AZURE_STORAGE_ACCOUNT", AZURE_ACCOUNT.into()),
                ("AZURE_STORAGE_KEY", AZURE_KEY.into()),
                ("AZURE_STORAGE_CONNECTION_STRING", String::new()),
                ("AZURE_TOKEN_CREDENTIALS", "EnvironmentCredential".into()),
            ],
            Kind::Moto | Kind::Minio | Kind::SeaweedFs => vec![
                ("AWS_ENDPOINT_URL_S3", format!("http://{address}")),
                ("AWS_REGION", "us-east-1".into()),
                ("AWS_ACCESS_KEY_ID", AWS_KEY_ID.into()),
                ("AWS_SECRET_ACCESS_KEY", AWS_SECRET.into()),
                ("AWS_SESSION_TOKEN", String::new()),
                ("AWS_PROFILE", String::new()),
                ("AWS_EC2_METADATA_DISABLED", "true".into()),
            ],
        };
        pairs.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// Returns an environment whose credentials the server refuses. moto then refuses all requests until it restarts.
    #[must_use]
    pub fn refuse_credentials(&self) -> Environment {
        if self.kind == Kind::Moto {
            let plain = "Content-Type: text/plain\r\n";
            client::send(self.address(), "POST", "/moto-api/reset-auth", plain, b"0").expect(&[200]);
        }
        let wrong = format!("{AWS_SECRET}-wrong");
        let spoil = |(name, value): (String, String)| (name, value.replace("Eby8", "AAAA").replace(AWS_SECRET, &wrong));
        self.environment().into_iter().map(spoil).collect()
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.server = None;
    }

    /// Kills the server if it runs, starts it on the same port and folder, and creates its containers again.
    /// moto loses all objects. Azurite loses the changes of about the last five seconds.
    pub fn restart(&mut self) {
        self.kill();
        let data = self.folder.path().join("data");
        fs::create_dir_all(&data).expect("the server's folder");
        let name = format!("{:?}", self.kind).to_lowercase();
        let mut arguments = vec![name, self.address().port().to_string(), data.display().to_string()];
        arguments.extend(self.inner_ports.iter().map(|port| port.address.port().to_string()));
        arguments.extend_from_slice(&self.options);
        self.server = Some(Server::start(arguments, self.address(), &self.folder.path().join("log")));
        for name in &self.containers {
            self.ensure_container(name);
        }
    }

    /// Creates or replaces an object as another client would.
    pub fn put(&self, container: &str, name: &str, bytes: &[u8]) {
        self.send("PUT", &path(container, name), "", bytes).expect(&[200, 201]);
    }

    /// The bytes of an object; `None` if it does not exist.
    #[must_use]
    pub fn get(&self, container: &str, name: &str) -> Option<Vec<u8>> {
        let reply = self.send("GET", &path(container, name), "", b"").expect(&[200, 404]);
        (reply.status == 200).then_some(reply.body)
    }

    /// Deletes an object if it exists.
    pub fn delete(&self, container: &str, name: &str) {
        self.send("DELETE", &path(container, name), "", b"").expect(&[202, 204, 404]);
    }

    /// Turns on versioning for a bucket.
    pub fn enable_versioning(&self, bucket: &str) {
        let body = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        self.send("PUT", bucket, "versioning", body).expect(&[200]);
    }

    /// The numbers of object versions and of delete markers in a bucket.
    #[must_use]
    pub fn versions(&self, bucket: &str) -> (usize, usize) {
        let reply = self.send("GET", bucket, "versions", b"").expect(&[200]);
        let count = |element| String::from_utf8_lossy(&reply.body).matches(element).count();
        (count("<Version>"), count("<DeleteMarker>"))
    }

    /// Uploads an object as a plain client would: stages `parts` on `at_once` connections, then commits them.
    pub fn put_parts(&self, container: &str, name: &str, parts: &[&[u8]], at_once: usize) {
        let path = path(container, name);
        let id = if self.kind == Kind::Azurite {
            None
        } else {
            Some(self.send("POST", &path, "uploads", b"").element("UploadId"))
        };
        let stage = |index: usize| {
            let Some(id) = &id else {
                // Eight digits are valid Base64.
                self.send("PUT", &path, &format!("comp=block&blockid={index:08}"), parts[index]).expect(&[201]);
                return format!("<Latest>{index:08}</Latest>");
            };
            let number = index + 1;
            let reply = self.send("PUT", &path, &format!("partNumber={number}&uploadId={id}"), parts[index]);
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", reply.header("etag"))
        };
        let indices: Vec<usize> = (0..parts.len()).collect();
        let list: String = thread::scope(|scope| {
            let runs = indices.chunks(parts.len().div_ceil(at_once).max(1));
            let runs: Vec<_> = runs.map(|run| scope.spawn(|| run.iter().map(|&it| stage(it)).collect())).collect();
            runs.into_iter().map(|run| -> String { run.join().expect("staging succeeds") }).collect()
        });
        let (method, query, root) = match &id {
            Some(id) => ("POST", format!("uploadId={id}"), "CompleteMultipartUpload"),
            None => ("PUT", "comp=blocklist".to_owned(), "BlockList"),
        };
        self.send(method, &path, &query, format!("<{root}>{list}</{root}>").as_bytes()).expect(&[200, 201]);
    }

    fn ensure_container(&self, name: &str) {
        let query = if self.kind == Kind::Azurite { "restype=container" } else { "" };
        self.send("PUT", name, query, b"").expect(&[200, 201, 409]);
    }

    fn send(&self, method: &str, path: &str, query: &str, body: &[u8]) -> Reply {
        let (target, headers) = match self.kind {
            Kind::Azurite => {
                let headers = if method == "PUT" && query.is_empty() { "x-ms-blob-type: BlockBlob\r\n" } else { "" };
                (format!("/{AZURE_ACCOUNT}/{path}?{AZURE_SAS}&{query}"), headers.to_owned())
            }
            Kind::Moto | Kind::Minio | Kind::SeaweedFs => {
                (format!("/{path}?{query}"), client::sign(self.address(), method, path, query))
            }
        };
        client::send(self.address(), method, target.trim_end_matches(['?', '&']), &headers, body)
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("the end of {:?}'s log:\n{}", self.kind, lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}

fn path(container: &str, name: &str) -> String {
    format!("{container}/{}", encode(name))
}

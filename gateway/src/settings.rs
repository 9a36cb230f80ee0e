//! What an operator chooses for one gateway.

use crate::keys::Rights;
use std::{net::SocketAddr, path::PathBuf, time::Duration};

/// The settings of a [`Gateway`](crate::Gateway).
#[derive(Clone, Debug)]
pub struct Settings {
    /// The address for signed requests.
    pub listen: SocketAddr,
    /// Serves HTTPS on that address.
    pub tls: Option<TlsSettings>,
    /// The file of [`AccessKeys`](crate::AccessKeys). Without one, every signed request is refused.
    pub keys: Option<PathBuf>,
    /// The Unix socket for local clients.
    pub socket: Option<SocketSettings>,
    /// A request to the host `BUCKET.DOMAIN` is for that bucket. All others have their bucket in the path.
    pub domains: Vec<String>,
    /// The origin of a new bucket is this text, followed by the bucket's name.
    pub bucket_origin: Option<String>,
    /// The copies of a new bucket.
    pub bucket_copies: u8,
    /// Most open connections of each listener.
    pub connections: usize,
    /// Most bytes that requests buffer together. Small requests have a further eighth to themselves.
    pub buffer_bytes: u64,
    /// The largest object that the gateway reads from the origin to give rclone its true MD5.
    pub rclone_md5_bytes: u64,
    /// How long a client may take for the headers or for 64 KiB of a body, and how long it may stay idle.
    pub client_timeout: Duration,
}

/// PEM files, which the gateway reloads when they change.
#[derive(Clone, Debug)]
pub struct TlsSettings {
    /// The certificate chain.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// A Unix socket. Every process that can write to it has `rights`, without a signature.
#[derive(Clone, Debug)]
pub struct SocketSettings {
    /// Where the socket is created.
    pub path: PathBuf,
    /// Its file mode.
    pub mode: u32,
    /// The rights of its clients.
    pub rights: Rights,
}

impl Settings {
    /// The default of [`connections`](Self::connections).
    pub const CONNECTIONS: usize = 1024;
    /// The default of [`buffer_bytes`](Self::buffer_bytes).
    pub const BUFFER_BYTES: u64 = 1 << 30;
    /// The default of [`client_timeout`](Self::client_timeout).
    pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

    /// Plain HTTP on `listen`, without keys or a socket.
    #[must_use]
    pub const fn new(listen: SocketAddr) -> Self {
        Self {
            listen,
            tls: None,
            keys: None,
            socket: None,
            domains: Vec::new(),
            bucket_origin: None,
            bucket_copies: 2,
            connections: Self::CONNECTIONS,
            buffer_bytes: Self::BUFFER_BYTES,
            rclone_md5_bytes: 0,
            client_timeout: Self::CLIENT_TIMEOUT,
        }
    }
}

//! The flags of `quarry gateway` and `quarry access-key`.

use super::Connect;
use clap::{Args, Subcommand};
use quarry_gateway::{Role, Settings};
use quarry_tools_common::size;
use std::{net::SocketAddr, path::PathBuf, time::Duration};

#[derive(Args, Debug)]
pub(crate) struct GatewayArgs {
    /// Address for S3 clients.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9000")]
    pub(crate) listen: SocketAddr,
    /// The file of access keys (quarry access-key). A change applies to the next request.
    #[arg(long, value_name = "FILE", required_unless_present = "socket")]
    pub(crate) keys: Option<PathBuf>,
    /// Serve HTTPS with this PEM certificate chain; reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_certificate: Option<PathBuf>,
    /// The certificate's private key.
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Also listen on this Unix socket, whose clients need no key.
    #[arg(long, value_name = "FILE")]
    pub(crate) socket: Option<PathBuf>,
    /// File mode of the socket.
    #[arg(long, value_name = "OCTAL", default_value = "600", value_parser = mode, requires = "socket")]
    pub(crate) socket_mode: u32,
    /// Role of the socket's clients: reader, writer or admin.
    #[arg(long, value_name = "ROLE", default_value = "writer", requires = "socket")]
    pub(crate) socket_role: Role,
    /// Limit the socket's clients to this namespace; may be repeated.
    #[arg(long = "socket-namespace", value_name = "NAME", requires = "socket")]
    pub(crate) socket_namespaces: Vec<String>,
    /// Also serve virtual-host addresses, BUCKET.NAME; may be repeated.
    #[arg(long = "domain", value_name = "NAME")]
    pub(crate) domains: Vec<String>,
    /// Give each new bucket the origin URL/BUCKET, which must be empty. Without this flag it has none.
    #[arg(long, value_name = "URL")]
    pub(crate) bucket_origin: Option<String>,
    /// Copies of a new bucket.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) bucket_copies: u8,
    /// Most open connections, for the address and the socket each.
    #[arg(long, value_name = "N", default_value_t = Settings::CONNECTIONS)]
    pub(crate) connections: usize,
    /// Memory for the bodies of all requests; at least 16MiB. Small requests have a further eighth to themselves.
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = size::parse)]
    pub(crate) buffers: u64,
    /// Read objects up to this size from the origin when rclone asks for an unknown MD5; its listings with times ask too.
    #[arg(long, value_name = "BYTES", default_value = "0", value_parser = size::parse)]
    pub(crate) rclone_md5_up_to: u64,
    /// How long a client may stay idle, or take for the headers or for 64 KiB of a body.
    #[arg(long, value_name = "SPAN", default_value = "60s", value_parser = quarry_tools_common::span::deadline)]
    pub(crate) client_timeout: Duration,
    /// How long running requests may take after SIGTERM.
    #[arg(long, value_name = "SPAN", default_value = "30s", value_parser = quarry_tools_common::span::deadline)]
    pub(crate) stop_timeout: Duration,
    /// HTTP address for /metrics, /livez and /readyz.
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) admin_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

#[derive(Subcommand, Debug)]
pub(crate) enum AccessKeyCommand {
    /// Add a key to the file, and print it with its secret.
    Create {
        /// The gateway's file of keys; created if missing.
        #[arg(long, value_name = "FILE")]
        keys: PathBuf,
        /// Who uses the key.
        #[arg(long)]
        name: String,
        /// reader, writer (reads too) or admin (also creates and deletes buckets).
        #[arg(long)]
        role: Role,
        /// Limit the key to this namespace; may be repeated.
        #[arg(long = "namespace", value_name = "NAME")]
        namespaces: Vec<String>,
    },
    /// List the keys, without their secrets.
    List {
        /// The gateway's file of keys.
        #[arg(long, value_name = "FILE")]
        keys: PathBuf,
    },
    /// Remove a key, which also ends its presigned URLs.
    Revoke {
        /// The gateway's file of keys.
        #[arg(long, value_name = "FILE")]
        keys: PathBuf,
        /// The access key.
        id: String,
    },
}

fn mode(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777).ok_or("expected an octal mode, such as 660")
}

//! `quarry qualify`: tests between two hosts that their fabric keeps the guarantees on which Quarry relies.
//!
//! The host that listens offers scratch memory to one peer, and obeys its requests over a TCP connection. The other host
//! runs the checks and prints the report. No cluster is involved.

mod checks;
mod link;
mod target;

use super::{cards, finding::Finding};
use clap::Args;
use link::Link;
use quarry_fabric::{EndpointConfig, Provider, bundled_library, library_version};
use quarry_tools_common::{
    exit::{Failure, Format},
    stderr,
};
use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// How long a listener waits for its peer.
const PEER_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args, Debug)]
pub(crate) struct QualifyArgs {
    /// The address at which `quarry qualify --listen` waits on the other host.
    #[arg(value_name = "HOST:PORT", required_unless_present = "listen", conflicts_with = "listen")]
    peer: Option<String>,
    /// Wait here for one peer, for up to 10 minutes. Use an address of the NIC under test.
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// The libfabric provider, the same on both hosts: `verbs` for an RDMA NIC; TCP by default.
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// The local address of the fabric; by default that of the connection to the other host.
    #[arg(long, value_name = "IP")]
    bind: Option<IpAddr>,
    /// How long each rate is measured.
    #[arg(long, value_name = "SPAN", default_value = "2s", value_parser = quarry_tools_common::span::deadline)]
    duration: Duration,
    /// Deadline of each step.
    #[arg(long, value_name = "SPAN", default_value = "10s", value_parser = quarry_tools_common::span::deadline)]
    timeout: Duration,
}

pub(crate) async fn run(args: &QualifyArgs, format: Format) -> Result<(), Failure> {
    let provider = args.provider.as_deref().map_or_else(Provider::detect, Provider::named);
    let provider = provider.map_err(|error| Failure::error(error).hint("quarry doctor checks this host"))?;
    let stream = match args.listen {
        Some(address) => accept(address).await?,
        None => connect(args.peer.as_deref().unwrap_or_default(), args.timeout).await?,
    };
    let bind = args.bind.unwrap_or(stream.local_addr().map_err(Failure::error)?.ip().to_canonical());
    let config = EndpointConfig { provider, bind, port: None, spin: Duration::ZERO };
    if args.listen.is_some() {
        target::serve(Link::new(stream, PEER_TIMEOUT), config).await.map_err(Failure::error)?;
        stderr::line(format_args!("the checks have ended; the other host prints the report"));
        return Ok(());
    }
    let mut findings = describe_host(&config);
    if let Err(why) = checks::run(Link::new(stream, args.timeout), config, args, &mut findings).await {
        let remedy = "run quarry doctor on both hosts, and check their providers, addresses and firewalls";
        findings.push(Finding::fail("stopped", why, remedy));
    }
    super::report(&findings, format)
}

async fn accept(address: SocketAddr) -> Result<TcpStream, Failure> {
    let failed = |error| Failure::error(format!("cannot listen on {address}: {error}"));
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    stderr::line(format_args!("waiting for: quarry qualify {}", listener.local_addr().map_err(failed)?));
    let accepted = timeout(PEER_TIMEOUT, listener.accept()).await;
    Ok(accepted.map_err(|_| Failure::error("no peer has connected within 10 minutes"))?.map_err(failed)?.0)
}

async fn connect(peer: &str, limit: Duration) -> Result<TcpStream, Failure> {
    let connected = timeout(limit, TcpStream::connect(peer)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let hint = "run quarry qualify --listen IP:PORT on the other host first, and name the same IP:PORT here";
    connected.map_err(|error| Failure::error(format!("cannot connect to {peer}: {error}")).hint(hint))
}

/// What a reader of the report needs to know of this host.
fn describe_host(config: &EndpointConfig) -> Vec<Finding> {
    let ((major, minor), source) = (library_version(), bundled_library().map_or("the host's", |_| "bundled"));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let version = env!("CARGO_PKG_VERSION");
    let provider = config.provider.name();
    let bind = config.bind;
    let host = format!(
        "quarry {version}, Linux {}, libfabric {major}.{minor} ({source}), {provider} on {bind}",
        kernel.trim()
    );
    [Finding::ok("host", host)].into_iter().chain(cards::check(Path::new("/sys"))).collect()
}

//! Reads from every data node as a client on this machine would, and names the likely cause of a failure.
//!
//! `quarry doctor` calls [`check`], which probes the path to each data node and then the nodes' rails.

use super::finding::Finding;
use futures::{TryFutureExt as _, future::join_all};
use quarry_admin::{regions, regions::Known};
use quarry_client::{Client, Cluster, ConnectError, LocalPathProbe, Options, PathError, PathProbe, RailProbe};
use quarry_fabric::FabricAddress;
use quarry_tools_common::output::plural;
use quarry_trust::{Names, Trust};
use std::{collections::BTreeMap, fmt::Display, io::ErrorKind, net::SocketAddr, time::Duration};
use tokio::net::TcpStream;

const CHECK: &str = "fabric read";
/// The name of the check with credentials that get no read keys. It then reads nothing of a region over the fabric.
const KEYLESS_CHECK: &str = "data path";
/// A probe gets at least this long, even in a large cluster. A healthy one takes milliseconds.
const PROBE_LIMIT_MIN: Duration = Duration::from_secs(1);

/// What is known about a node that answers calls but moves no data.
#[derive(Clone, Debug)]
enum Evidence {
    /// Its fabric has a loopback address. The text says what to set.
    Loopback(String),
    Card,
    /// The result of a TCP connection to its fabric port, which needs only small packets.
    Connection(Result<(), ErrorKind>),
}

pub(super) async fn check(cluster: &Cluster, trust: &Trust, timeout: Duration) -> Vec<Finding> {
    let (known, probes, rails, local) = match probe(cluster, trust, timeout).await {
        Ok(found) => found,
        Err(finding) => return vec![finding],
    };
    let failures = join_all(probes.iter().map(|probe| failure(&known, probe, timeout))).await;
    let times = probes.iter().filter_map(|probe| probe.outcome.as_ref().ok());
    let passed = times.clone().max().map(|slowest| {
        let nodes = plural(probes.len(), "live data node");
        let found = format!("16 KiB from {} of {nodes}, each within {} ms", times.count(), slowest.as_millis() + 1);
        if known.are_keys_withheld && trust.identity().is_some_and(|it| it.is_limited()) {
            return Finding::ok(
                name(&known),
                format!("{found}; with these credentials, they serve all reads over TLS"),
            );
        }
        Finding::ok(name(&known), found)
    });
    let mut records = probes.iter().filter_map(|probe| known.first_record(probe.node));
    let is_card = records.any(|record| !super::fabric::SOFTWARE.contains(&record.provider.as_str()));
    let limits = super::machine::check_client_limits(probes.len(), is_card);
    let paths = of_rails(&rails).into_iter().chain(of_local_paths(&local));
    passed.into_iter().chain(failures.into_iter().flatten()).chain(paths).chain([limits]).collect()
}

fn name(known: &Known) -> &'static str {
    if known.are_keys_withheld { KEYLESS_CHECK } else { CHECK }
}

/// A bad rail is a warning, because the node's other rails take over.
fn of_rails(probes: &[RailProbe]) -> Vec<Finding> {
    const CHECK: &str = "fabric rails";
    let remedy =
        "check the link, the address, the route, the speed and the MTU of that rail on both hosts and the switches";
    let mut findings = Vec::new();
    for RailProbe { node, rail, address, outcome, .. } in probes {
        if let Err(why) = outcome {
            findings.push(Finding::warn(
                CHECK,
                format!("rail {rail} of data node {} at {address}: {why}", node.0),
                remedy,
            ));
        }
    }
    if findings.is_empty() && !probes.is_empty() {
        findings.push(Finding::ok(CHECK, format!("moved data both ways through {}", plural(probes.len(), "rail"))));
    }
    findings
}

/// Says which path large transfers take to the data nodes on this host. Either is fine.
fn of_local_paths(probes: &[LocalPathProbe]) -> Vec<Finding> {
    const CHECK: &str = "local path";
    if probes.is_empty() {
        return vec![Finding::ok(
            CHECK,
            "not in use: no data node has an address of this host, or the label QUARRY_HOST",
        )];
    }
    let mut by_outcome: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for LocalPathProbe { node, outcome, .. } in probes {
        by_outcome.entry(outcome).or_default().push(node.0.to_string());
    }
    let describe = |(outcome, nodes): (&Result<(), String>, Vec<String>)| {
        let nodes = format!("data node{} {}", if nodes.len() == 1 { "" } else { "s" }, nodes.join(", "));
        match outcome {
            Ok(()) => Finding::ok(CHECK, format!("in use: large transfers with {nodes} go through shared memory")),
            Err(why) => {
                Finding::ok(CHECK, format!("not in use: transfers with {nodes} take the fabric, because {why}"))
            }
        }
    };
    by_outcome.into_iter().map(describe).collect()
}

async fn probe(
    cluster: &Cluster,
    trust: &Trust,
    timeout: Duration,
) -> Result<(Known, Vec<PathProbe>, Vec<RailProbe>, Vec<LocalPathProbe>), Finding> {
    // A client's timeout includes its DNS lookups, so it gets extra time. If the meta nodes do not answer, the request
    // for the regions still fails after `timeout`.
    let options = Options { timeout: timeout + Names::LOOKUP_MAX, ..Options::default() };
    let (known, client) = tokio::try_join!(
        regions::known(trust, &cluster.metas, timeout).map_err(skipped),
        Client::connect(cluster.clone(), options).map_err(|error| match error {
            ConnectError::Option { .. } => Finding::fail(CHECK, error, "correct it, or no client here can connect"),
            error => skipped(error),
        }),
    )?;
    let limit = probe_limit(known.nodes.iter().filter(|node| node.alive).count(), timeout);
    let paths = client.probe_paths(limit).await.map_err(skipped)?;
    let (rails, local) = tokio::try_join!(client.probe_rails(limit), client.probe_local_paths()).map_err(skipped)?;
    Ok((known, paths, rails, local))
}

fn skipped(why: impl Display) -> Finding {
    Finding::warn(CHECK, format!("skipped: {why}"), "fix that, and the other findings")
}

/// Divides `timeout` among the probes that run one after another, because all nodes may be unreachable.
fn probe_limit(nodes: usize, timeout: Duration) -> Duration {
    let rounds = u32::try_from(nodes.div_ceil(PathProbe::CONCURRENT_MAX)).unwrap_or(u32::MAX);
    (timeout / rounds.max(1)).max(PROBE_LIMIT_MIN.min(timeout))
}

/// Explains a failed probe. Returns `None` if it has passed.
async fn failure(known: &Known, probe: &PathProbe, timeout: Duration) -> Option<Finding> {
    let error = probe.outcome.as_ref().err()?;
    let found = format!("data node {} at {}: {error}", probe.node.0, probe.address);
    let check = name(known);
    Some(match error {
        PathError::NoData { .. } => Finding::fail(check, found, remedy(evidence(known, probe, timeout).await)),
        PathError::NoReply { .. } => {
            Finding::fail(check, found, "check that the node runs, and the route, firewall and MTU to that address")
        }
        _ => Finding::warn(check, found, "fix that, or check again if the node has just started"),
    })
}

/// Looks for the reason why a node moves no data. Returns `None` if its fabric address is unknown.
async fn evidence(known: &Known, probe: &PathProbe, timeout: Duration) -> Option<Evidence> {
    let record = known.first_record(probe.node)?;
    if let Some(warning) = regions::loopback_warning(&probe.address, record) {
        return Some(Evidence::Loopback(warning));
    }
    if !super::fabric::SOFTWARE.contains(&record.provider.as_str()) {
        return Some(Evidence::Card);
    }
    let address = FabricAddress::from_bytes(record.address.as_bytes()).ok()?;
    let connect = TcpStream::connect(SocketAddr::new(address.ip()?, address.port()?));
    let connected = tokio::time::timeout(timeout, connect).await.map_err(|_| ErrorKind::TimedOut);
    Some(Evidence::Connection(connected.and_then(|it| it.map(drop).map_err(|error| error.kind()))))
}

fn remedy(evidence: Option<Evidence>) -> String {
    const OPEN: &str =
        "open the range fabric.ports of the node for TCP from this host, after setting one if it has none";
    match evidence {
        Some(Evidence::Loopback(warning)) => warning,
        Some(Evidence::Card) => {
            "check that both NICs are up and can reach each other (rdma link, rping), that they have the \
             same MTU and FI_OFI_RXM_BUFFER_SIZE, and that UDP port 4791 is open for RoCE"
                .to_owned()
        }
        Some(Evidence::Connection(Ok(()))) => {
            "the port accepts connections, so large packets are probably lost: give both \
             hosts and all switches between them the same MTU, and test it with ping -M do -s SIZE"
                .to_owned()
        }
        Some(Evidence::Connection(Err(ErrorKind::TimedOut))) => {
            format!("the port does not answer, so a firewall probably drops its packets: {OPEN}")
        }
        Some(Evidence::Connection(Err(kind))) => format!(
            "connecting fails ({kind}), so a firewall rejects it, or this host has no route to the node's fabric.bind: \
             check that address, {OPEN}"
        ),
        None => "check the node's fabric.bind, the firewall for its fabric.ports, and the MTU".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probes_of_a_large_cluster_share_the_timeout() {
        let limits = [0, 16, 17, 128].map(|nodes| probe_limit(nodes, Duration::from_secs(5)).as_millis());
        assert_eq!(limits, [5_000, 5_000, 2_500, 1_000]);
        assert_eq!(probe_limit(128, Duration::from_millis(300)), Duration::from_millis(300));
    }
}

//! Describes the failed paths and rails that clients and data nodes have reported, for the health check of a cluster.

use quarry_proto::v1::{self, PathFault};
use quarry_tools_common::output::plural;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// Returns one sentence per data node and fault in a meta node's status. It skips dead and silent nodes, because the
/// health check reports those separately. It also skips the complaints that only clients on `slow_hosts` have.
pub(super) fn problems(directory: &v1::StatusReply, slow_hosts: &BTreeSet<&String>) -> Vec<String> {
    let late_after = super::late_after_ms(directory);
    let running = |id: u64| {
        let node = directory.data_nodes.iter().find(|it| it.node == id);
        node.filter(|it| it.alive && it.silent_ms <= late_after)
    };
    let mut problems = Vec::new();
    let isolated = isolated_hosts(directory.failed_paths.iter().filter(|path| running(path.node).is_some()));
    for (host, nodes) in isolated.iter().filter(|(host, _)| !slow_hosts.contains(*host)) {
        let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
        problems.push(format!(
            "only the clients at {host} have failed paths to data nodes {}: check that host's link, route and firewall, and run quarry doctor there",
            nodes.join(", ")
        ));
    }
    for path in &directory.failed_paths {
        let Some(node) = running(path.node) else { continue };
        let at = format!("data node {} at {}", node.node, node.address);
        let is_named = |host| slow_hosts.contains(host) || isolated.contains_key(host);
        let is_clients_own = !path.hosts.is_empty() && path.hosts.iter().all(is_named);
        if path.clients > 0 && !is_clients_own {
            problems.push(format!("{at} {}", seen_by_clients(path)));
        }
        // `peers` are the data nodes that have reported this path. Only the reports of running ones count.
        let peers: Vec<String> = path.peers.iter().filter(|it| running(**it).is_some()).map(u64::to_string).collect();
        if !peers.is_empty() {
            // The holders of a value must reach each other to commit it. Grants therefore avoid putting copies on both
            // nodes of such a pair, which the message calls sharing no new values.
            let nodes = if peers.len() == 1 { "node" } else { "nodes" };
            problems.push(format!(
                "{at} does not answer data {nodes} {}: they share no new values while other nodes can take the copies; check the route, firewall and MTU between them",
                peers.join(", ")
            ));
        }
    }
    problems
}

/// The hosts that are the only ones to report several data nodes, with those nodes. The fault is most likely theirs.
fn isolated_hosts<'a>(paths: impl Iterator<Item = &'a v1::FailedPathStatus>) -> BTreeMap<&'a String, BTreeSet<u64>> {
    let mut nodes_by_host: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for path in paths {
        // A client on a loopback address has no link of its own.
        if let [host] = &path.hosts[..]
            && host.parse().is_ok_and(|ip: IpAddr| !ip.is_loopback())
        {
            nodes_by_host.entry(host).or_default().insert(path.node);
        }
    }
    nodes_by_host.retain(|_, nodes| nodes.len() > 1);
    nodes_by_host
}

/// Returns one sentence per faulty rail of a data node. A *missing* rail is named in the setting `fabric.rails`, but
/// has had no address since the node started, and so has no number. The others are down, or reported by clients.
pub(super) fn failed_rails(node: &v1::NodeStatusReply) -> impl Iterator<Item = String> {
    let missing = node.missing_rails.iter().map(|name| {
        format!("the rail {name} of data node {} has no address: check its link, and fabric.rails", node.node)
    });
    let failed = node.rails.iter().enumerate().filter_map(|(number, rail)| {
        let fault = match (rail.is_down, rail.fails_clients) {
            (true, _) => "has no link or no address: check its cable and its switch port",
            // The node sees a link, but a client has reported the rail as failed or slow. The status does not name that
            // client, so the message points to the clients' logs.
            (false, true) => {
                "moves no data for some clients, or far less than the others: check its speed and MTU, the switches, and the NICs of the clients that log it"
            }
            (false, false) => return None,
        };
        let v1::Rail { interface, ip, provider, .. } = rail;
        Some(format!("rail {number} of data node {} ({interface}, {ip}, {provider}) {fault}", node.node))
    });
    missing.chain(failed)
}

pub(super) fn seen_by_clients(path: &v1::FailedPathStatus) -> String {
    let mut clients = plural(path.clients, "client");
    if !path.hosts.is_empty() {
        let mut hosts = path.hosts.clone();
        hosts.sort_unstable();
        let such_as = if hosts.len() < path.clients as usize { "such as " } else { "" };
        clients += &format!(" ({such_as}at {})", hosts.join(", "));
    }
    match path.fault() {
        PathFault::NoReply => {
            format!("does not answer the calls of {clients}: check the route, firewall and MTU between them")
        }
        PathFault::NoData => format!(
            "answers calls, but moves no data over the fabric for {clients}: check fabric.bind, the firewall for the fabric's ports, and the MTU"
        ),
        PathFault::NoWrites => {
            format!(
                "serves reads, but fails the writes of {clients}: check its log, its link, and the firewall for the fabric's ports"
            )
        }
        PathFault::Slow => {
            format!(
                "is far slower than the other nodes for {clients}: check its link's speed and packet loss, and its load"
            )
        }
        PathFault::Unspecified => format!("has a failed path to {clients}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_names_the_node_and_the_other_end_unless_the_node_is_down() {
        let node = |node| v1::DataNodeStatus { node, address: format!("h:{node}"), alive: true, ..Default::default() };
        let path = |node, fault: PathFault| v1::FailedPathStatus { node, fault: fault.into(), ..Default::default() };
        let mut directory = v1::StatusReply {
            data_nodes: vec![node(101), node(102)],
            failed_paths: vec![
                v1::FailedPathStatus { clients: 8, hosts: vec!["10.0.0.9".to_owned()], ..path(101, PathFault::NoData) },
                v1::FailedPathStatus { peers: vec![101], ..path(102, PathFault::NoReply) },
            ],
            ..Default::default()
        };
        assert_eq!(problems(&directory, &[&"10.0.0.9".to_owned()].into()).len(), 1, "that client is slow itself");
        let found = problems(&directory, &BTreeSet::new());
        assert_eq!(
            found.iter().map(|it| it.split(": ").next().unwrap()).collect::<Vec<_>>(),
            [
                "data node 101 at h:101 answers calls, but moves no data over the fabric for 8 clients (such as at 10.0.0.9)",
                "data node 102 at h:102 does not answer data node 101"
            ]
        );
        let mut both = directory.clone();
        both.failed_paths[1] = v1::FailedPathStatus { node: 102, ..both.failed_paths[0].clone() };
        let found = problems(&both, &BTreeSet::new());
        assert!(matches!(&found[..], [only] if only.starts_with("only the clients at 10.0.0.9 ")), "{found:?}");

        directory.data_nodes[0].silent_ms = 5_000;
        assert!(problems(&directory, &BTreeSet::new()).is_empty());
    }
}

//! Describes what clients have reported about meta nodes and about their own credentials, and which are slow.
//!
//! A client reports to every meta node that it reaches, so the findings come from all replies, and not from a leader's.

use super::paths::seen_by_clients;
use quarry_proto::v1;
use quarry_tools_common::output::plural;
use quarry_wire::{limits::EXPIRY_WARNING, units::millis};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

/// Returns one sentence per meta node that has replied to this check, but does not answer some clients.
pub(super) fn unreachable_metas(replies: &[&v1::StatusReply]) -> Vec<String> {
    let mut problems = Vec::new();
    for meta in replies {
        if meta.client_reports.as_ref().is_some_and(|it| it.has_just_started) {
            continue;
        }
        // The node itself gets such a report only late, for example after a pause.
        let others = replies.iter().filter(|it| it.node != meta.node).filter_map(|it| it.client_reports.as_ref());
        let paths = others.flat_map(|it| &it.unreachable_metas).filter(|path| path.node == meta.node);
        let Some(path) = paths.max_by_key(|path| path.clients) else { continue };
        let Some(v1::MetaInfo { node, address }) = meta.metas.iter().find(|it| it.node == meta.node) else { continue };

        let mut problem = format!("meta node {node} at {address} {}", seen_by_clients(path));
        if meta.groups.iter().any(|group| group.role == "leader") {
            problem += &format!("; calls to the groups that it leads fail, and raft-admin drain {node} moves those");
        }
        problems.push(problem);
    }
    problems
}

/// The addresses of the clients that some node has found far slower than others.
pub(super) fn slow_hosts<'a>(replies: impl Iterator<Item = &'a v1::StatusReply>) -> BTreeSet<&'a String> {
    replies.filter_map(|it| it.client_reports.as_ref()).flat_map(|it| &it.slow_hosts).collect()
}

pub(super) fn slow_host_warning(host: &String) -> String {
    format!(
        "the clients at {host} move pages far more slowly than others do with the same data nodes: check that host's link and load"
    )
}

/// Returns one sentence per name whose running clients have a certificate that expires soon.
pub(super) fn expiring<'a>(now_ms: u64, replies: impl Iterator<Item = &'a v1::StatusReply>) -> Vec<String> {
    let mut by_name = BTreeMap::new();
    for reported in replies.filter_map(|it| it.client_reports.as_ref()).flat_map(|it| &it.expiring) {
        let most_complete = by_name.entry(&reported.name).or_insert(reported);
        if reported.clients > most_complete.clients {
            *most_complete = reported;
        }
    }

    let describe = |v1::ExpiringClients { name, clients, expires_at_ms, host }: &v1::ExpiringClients| {
        let place = if host.is_empty() { String::new() } else { format!(", such as at {host}") };
        let owner = format!("{name} ({}{place})", plural(*clients, "running client"));
        expiry_warning(now_ms, &owner, *expires_at_ms)
    };
    by_name.into_values().filter_map(describe).collect()
}

/// The sentence for a certificate of a client or node, if it expires soon.
pub(super) fn expiry_warning(now_ms: u64, owner: &str, expires_at_ms: u64) -> Option<String> {
    if expires_at_ms.saturating_sub(now_ms) >= millis(EXPIRY_WARNING) {
        return None;
    }
    let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(expires_at_ms));
    Some(format!("the certificate of {owner} expires at {date}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(node: u64, reports: v1::ClientReports) -> v1::StatusReply {
        let metas = vec![v1::MetaInfo { node, address: format!("h:{node}") }];
        v1::StatusReply { node, metas, client_reports: Some(reports), ..Default::default() }
    }

    #[test]
    fn a_path_to_a_meta_node_is_not_blamed_while_the_node_is_down_or_just_back() {
        let path = v1::FailedPathStatus { node: 2, clients: 1, ..Default::default() };
        let witness = reply(1, v1::ClientReports { unreachable_metas: vec![path], ..Default::default() });
        let node = |has_just_started| reply(2, v1::ClientReports { has_just_started, ..Default::default() });
        assert!(unreachable_metas(&[&witness]).is_empty());
        assert!(unreachable_metas(&[&witness, &node(true)]).is_empty());
        assert_eq!(unreachable_metas(&[&witness, &node(false)]), ["meta node 2 at h:2 has a failed path to 1 client"]);
    }

    #[test]
    fn an_absurd_expiry_from_a_client_is_ignored() {
        let absurd = v1::ExpiringClients { expires_at_ms: u64::MAX, ..Default::default() };
        let replies = [reply(1, v1::ClientReports { expiring: vec![absurd], ..Default::default() })];
        assert!(expiring(0, replies.iter()).is_empty());
    }
}

//! Checks a cluster from this machine: reachability by gRPC and over the fabric, releases, clock skew and leaders.

use super::{as_client, finding::Finding, reads};
use futures::future::join_all;
use quarry_admin as admin;
use quarry_admin::{CallError, Checkup, DIRECTORY, Health, State, Support, scrape};
use quarry_client::{Clock as _, Cluster, SystemClock};
use quarry_proto::{refusal::Refusal, v1};
use quarry_trust::Trust;
use quarry_wire::{certificate::Role, ids::NodeId};
use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

/// The release of this binary.
const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Leaders reject versions that are further ahead of their clock than this.
const AHEAD_MAX_MS: u64 = 10 * 60 * 1000;
/// Credentials that expire within this time get a warning.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Measurement tolerance: HTTP dates have a resolution of one second, and the network adds delay.
const SKEW_TOLERANCE_MS: u64 = 3000;

/// `locator` is the path of a cluster file, or a cluster URL.
pub(super) async fn check(locator: &str, credentials: Option<&Path>, timeout: Duration, findings: &mut Vec<Finding>) {
    let cluster = match quarry_tools_common::named::cluster(locator, credentials) {
        Ok(cluster) => cluster,
        Err(error) => {
            let remedy = "pass the path of the cluster file with --cluster or QUARRY_CLUSTER";
            findings.push(Finding::fail("cluster", error, remedy));
            return;
        }
    };
    let trust = match cluster.trust() {
        Ok(trust) => trust,
        Err(error) => {
            findings.push(Finding::fail(CREDENTIALS, error, "quarry keys client --help"));
            return;
        }
    };
    findings.push(of_trust(&trust, Path::new(locator)));
    if trust.identity().is_some_and(|it| !it.is(Role::Admin) && (it.is(Role::Reader) || it.is(Role::Writer))) {
        return Box::pin(as_client::check(&cluster, &trust, timeout, findings)).await;
    }
    let (metas, answers) = admin::status_for_health(&trust, &cluster.metas, timeout).await;
    if let Err(error) = admin::check_permitted(&answers) {
        findings.push(Finding::warn("cluster", error, admin::ADMINISTRATOR));
        return;
    }
    let replies: Vec<_> = answers.iter().flatten().collect();
    let mut data: BTreeMap<u64, String> = BTreeMap::new();
    for (address, answer) in metas.iter().zip(&answers) {
        findings.push(meta(&cluster, address, answer.as_ref(), &replies));
        let Ok(reply) = answer else { continue };
        if reply.cluster[..] != cluster.uuid.0 {
            continue;
        }
        data.extend(reply.data_nodes.iter().map(|it| (it.node, it.address.clone())));
        if !reply.admin_address.is_empty() {
            findings.extend(skew(&reply.admin_address, address, timeout).await);
        }
    }
    let statuses = join_all(data.values().map(|address| admin::node_status(&trust, address, timeout))).await;
    findings.extend(data.iter().zip(&statuses).map(|((node, address), it)| data_node(*node, address, it.as_ref())));
    if !data.is_empty() {
        findings.extend(Box::pin(reads::check(&cluster, &trust, timeout)).await);
    }
    let checkup = Checkup::run(&trust, &metas, &answers, timeout).await;
    findings.extend(checkup.expiring.iter().map(|found| Finding::warn(CREDENTIALS, found, RENEW)));
    let remedy = "follow that advice, then check with raft-admin health";
    findings.extend(checkup.warnings_by_topic().map(|(topic, found)| Finding::warn(topic, found, remedy)));
    findings.push(of_health(&checkup.health));
}

const CREDENTIALS: &str = "credentials";
const RENEW: &str = "make new credentials with quarry keys; they are reloaded without a restart";

/// Checks that TLS is on, the credentials are not about to expire, and the root key is stored elsewhere.
fn of_trust(trust: &Trust, cluster_file: &Path) -> Finding {
    let Some(identity) = trust.identity() else {
        let found = "none: the cluster runs without TLS, so any client that reaches a port has full access";
        return Finding::warn(CREDENTIALS, found, "make credentials with quarry keys, and remove tls.mode = \"off\"");
    };
    if let Some(why) = trust.ends_within(EXPIRY_WARNING) {
        let found = format!("{identity}: in {} days {why}", EXPIRY_WARNING.as_secs() / (24 * 60 * 60));
        return Finding::warn(CREDENTIALS, found, RENEW);
    }
    if cluster_file.with_file_name("root.key").is_file() {
        let found = format!("{identity}, of a development cluster: its root key is stored beside the cluster file");
        return Finding::warn(CREDENTIALS, found, "for production, move the root key to a safe place, offline");
    }
    Finding::ok(CREDENTIALS, identity)
}

fn meta(
    cluster: &Cluster,
    address: &str,
    answer: Result<&v1::StatusReply, &CallError>,
    replies: &[&v1::StatusReply],
) -> Finding {
    const CHECK: &str = "meta node";
    let reply = match answer {
        Ok(reply) => reply,
        Err(error) => return Finding::fail(CHECK, error, call_remedy(address, error)),
    };
    if let Some(advice) = admin::outsider_advice(reply, replies) {
        return Finding::fail(CHECK, format!("{address} takes no part in the cluster"), advice);
    }
    if reply.cluster[..] != cluster.uuid.0 {
        let found = format!("{address} belongs to cluster {}, not {}", hex::encode(&reply.cluster), cluster.uuid);
        return Finding::fail(CHECK, found, "use the cluster file of the intended cluster");
    }
    let directory = reply.groups.iter().find(|it| it.group == DIRECTORY);
    let name = format!("{} at {address}", reply.node);
    let remedy = "check that a majority of the meta nodes run and can reach each other";
    let role = match directory.map_or(0, |it| it.leader) {
        0 => return Finding::warn(CHECK, format!("{name} knows no leader of the directory"), remedy),
        node if !Support::of(replies, DIRECTORY, NodeId(node)).is_some_and(Support::is_majority) => {
            let found = format!("{name} last knew {node} as the directory's leader, but no majority confirms it");
            return Finding::warn(CHECK, found, remedy);
        }
        node if node == reply.node => "leads the directory".to_owned(),
        node => format!("follows {node}"),
    };
    of_release(CHECK, format!("{name} {role}"), &reply.build)
}

pub(super) fn call_remedy(address: &str, error: &CallError) -> String {
    match error.refusal() {
        Some(Refusal::Untrusted(_)) => format!("check the cluster file and the clocks, or {RENEW}"),
        _ => format!("check that the node runs and that {address} can be reached from here"),
    }
}

fn data_node(node: u64, address: &str, answer: Result<&v1::NodeStatusReply, &CallError>) -> Finding {
    const CHECK: &str = "data node";
    match answer {
        Ok(reply) if reply.node != node => {
            let found = format!("found node {} at {address}, expected {node}", reply.node);
            Finding::fail(CHECK, found, "give each node an address of its own: node.advertise")
        }
        Ok(reply) => {
            of_release(CHECK, format!("{node} at {address}, regions lent: {}", reply.regions.len()), &reply.build)
        }
        Err(error) => Finding::fail(CHECK, format!("{node}: {error}"), call_remedy(address, error)),
    }
}

fn of_release(check: &'static str, found: String, release: &str) -> Finding {
    if release == RELEASE {
        return Finding::ok(check, found);
    }
    let found = format!("{found}, of release {release}; this is {RELEASE}");
    Finding::warn(check, found, "run one release everywhere, unless an upgrade is under way")
}

/// Estimates a node's clock skew from the HTTP `Date` header, if available.
async fn skew(admin: &str, address: &str, timeout: Duration) -> Option<Finding> {
    let page = scrape::get(admin, "/livez", timeout).await.ok()?;
    let there = httpdate::parse_http_date(page.date.as_deref()?).ok()?;
    let there = u64::try_from(there.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()?;
    Some(of_skew(address, SystemClock.wall_ms(), there))
}

fn of_skew(address: &str, here: u64, there: u64) -> Finding {
    const CHECK: &str = "clock skew";
    let apart = here.abs_diff(there);
    let remedy = "set the clocks: run chrony or systemd-timesyncd on both machines";
    let found = format!("{} s from {address}", apart / 1000);
    match apart {
        ..=SKEW_TOLERANCE_MS => Finding::ok(CHECK, format!("less than {} s from {address}", SKEW_TOLERANCE_MS / 1000)),
        _ if apart < AHEAD_MAX_MS => Finding::warn(CHECK, found, remedy),
        _ => Finding::fail(CHECK, format!("{found}: writes from the clock ahead are rejected"), remedy),
    }
}

fn of_health(health: &Health) -> Finding {
    const CHECK: &str = "cluster";
    let problems = health.problems.join("; ");
    match health.state {
        State::Healthy => Finding::ok(CHECK, "every group has a leader and every node responds"),
        State::Degraded => Finding::warn(CHECK, problems, "fix each of these, then check with raft-admin health"),
        State::Unavailable => {
            Finding::fail(CHECK, problems, "fix each of these, meta nodes first; then check with raft-admin health")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::finding::State as Found, *};

    #[test]
    fn clock_skew_warns_and_fails_once_writes_would_be_rejected() {
        let at = |there: u64| of_skew("m:1", 10_000_000, there).state;
        assert_eq!([at(10_002_000), at(9_990_000), at(10_700_000)], [Found::Ok, Found::Warn, Found::Fail]);
    }

    #[test]
    fn unreachable_foreign_and_mismatched_nodes_are_reported() {
        let root = quarry_keys::identity::Root::generate().unwrap();
        let cluster = Cluster::new(root.cluster, root.public(), vec!["m:1".to_owned()]).unwrap();
        let reply = |uuid: &[u8], build: &str| v1::StatusReply {
            node: 1,
            cluster: bytes::Bytes::copy_from_slice(uuid),
            build: build.to_owned(),
            groups: vec![v1::GroupStatus { leader: 1, members: vec![1], ..Default::default() }],
            ..Default::default()
        };
        let state = |reply: &v1::StatusReply| meta(&cluster, "m:1", Ok(reply), &[reply]).state;
        assert_eq!(state(&reply(&cluster.uuid.0, RELEASE)), Found::Ok);
        assert_eq!(state(&reply(&cluster.uuid.0, "other")), Found::Warn);
        assert_eq!(state(&reply(&[9; 16], RELEASE)), Found::Fail);
        assert_eq!(state(&reply(&[], RELEASE)), Found::Fail);
        let gone = CallError::Unreachable { address: "m:1".into(), why: "refused".into() };
        assert_eq!(meta(&cluster, "m:1", Err(&gone), &[]).state, Found::Fail);
        assert_eq!(data_node(101, "d:1", Err(&gone)).state, Found::Fail);
        let other = v1::NodeStatusReply { node: 102, build: RELEASE.to_owned(), ..Default::default() };
        assert_eq!(data_node(101, "d:1", Ok(&other)).state, Found::Fail);
        assert_eq!(data_node(102, "d:1", Ok(&other)).state, Found::Ok);
    }
}

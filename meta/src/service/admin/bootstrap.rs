//! Bootstrap: checks the plan, marks the founders' folders, forms the groups and writes the directory's first entries.
//!
//! An operator's `Bootstrap` call runs it on one of the *founders*, the first meta nodes of the cluster.

use crate::{
    calls::{refusals, refusals::unexpected_outcome},
    config::MetaConfig,
    groups::Groups,
    members::{
        leadership::Leaderships,
        marks,
        peers::{check_group_count, fetch_status},
        upgrade::Upgrader,
    },
    replica::{hosted::Hosted, machine::Replicated},
    service::validate::node_refused,
};
use futures::future::{join_all, try_join_all};
use quarry_meta_state::{
    StateVersion,
    directory::{Cluster, DirectoryCommand, DirectoryOutcome, InitRefusal},
};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_raft::{Host, RaftError, RaftNodeId, Roster};
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{ClusterUuid, Generation, NodeId},
    keyring::Keyring,
    signed::{PublicKey, Signed},
};
use std::collections::BTreeMap;
use tokio::time::{Instant, timeout_at};

/// Maximum number of meta nodes in a bootstrap.
const METAS_MAX: usize = 9;
/// The first generation of a cluster. Generation 0 is reserved for root signatures.
const FIRST_GENERATION: Generation = Generation(1);

/// A validated bootstrap request.
struct Plan {
    cluster: Cluster,
    metas: BTreeMap<NodeId, (String, Signed<Certificate>)>,
}

impl Plan {
    fn of(config: &MetaConfig, request: v1::BootstrapRequest) -> Result<Self, Refusal> {
        let uuid = ClusterUuid(convert::array("cluster", &request.cluster)?);
        if uuid != config.cluster {
            return Err(Refusal::WrongCluster(v1::WrongCluster {
                expected: config.cluster.0.to_vec().into(),
                found: request.cluster,
            }));
        }
        let root = PublicKey(convert::array("root", &request.root)?);
        if root != config.root {
            return Err(Refusal::malformed("root", config.root, root));
        }
        if request.shards != config.shards {
            return Err(Refusal::malformed("shards", format_args!("{} as configured", config.shards), request.shards));
        }
        if request.metas.is_empty() || request.metas.len() > METAS_MAX {
            return Err(Refusal::malformed("metas", format_args!("1 to {METAS_MAX} nodes"), request.metas.len()));
        }
        let mut keyring =
            Keyring::new(uuid, root).map_err(|error| Refusal::malformed("root", "a usable key", error))?;
        let mut metas = BTreeMap::new();
        for member in request.metas {
            let certificate: Signed<Certificate> = convert::signed(&member.certificate)?;
            let node = NodeId(member.node);
            let statement = &certificate.statement;
            keyring.admit(&certificate).map_err(|error| {
                Refusal::Untrusted(v1::Untrusted {
                    why: format!("certificate {} of {node}: {error}", statement.serial),
                })
            })?;
            if statement.node != node || statement.role != Role::Meta {
                let found = format!("{} as {}", statement.node, statement.role);
                return Err(Refusal::malformed("metas.certificate", format_args!("{node} as meta"), found));
            }
            if member.address.is_empty() {
                return Err(Refusal::malformed("metas.address", "host:port", "nothing"));
            }
            if metas.insert(node, (member.address, certificate)).is_some() {
                return Err(Refusal::malformed("metas", "each node once", format_args!("{node} twice")));
            }
        }
        if !metas.contains_key(&config.node) {
            let found = metas.keys().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            return Err(Refusal::malformed("metas", format_args!("{} among others", config.node), found));
        }
        let cluster = Cluster { uuid, generation: FIRST_GENERATION, shards: request.shards, root };
        Ok(Self { cluster, metas })
    }

    fn members(&self) -> BTreeMap<RaftNodeId, String> {
        self.metas.iter().map(|(node, (address, _))| (RaftNodeId(node.0), address.clone())).collect()
    }
}

/// Every step is idempotent, so resending the request to any founder completes an interrupted bootstrap.
pub(crate) async fn bootstrap(
    config: &MetaConfig,
    host: &Host,
    groups: &Groups,
    leaderships: &Leaderships,
    upgrader: &Upgrader,
    request: v1::BootstrapRequest,
    deadline: Instant,
) -> Result<v1::BootstrapReply, Refusal> {
    let plan = Plan::of(config, request)?;
    if groups.directory.group.is_initialized() {
        check_same_members(config, groups, &plan)?;
    } else {
        mark_founders(config, host, groups, &plan, deadline).await?;
    }
    initialize_group(&groups.directory, &plan, deadline).await?;
    for shard in groups.shards.iter() {
        initialize_group(&shard.hosted, &plan, deadline).await?;
    }
    // Only the directory's leader can continue. Any other node redirects the caller.
    wait_for_leader(&groups.directory, deadline).await?;
    // The proposer applies this after the entry that raises a new directory to the baseline state version.
    groups.directory.propose(DirectoryCommand::Tick, deadline).await?;
    // A repeated bootstrap of an updated cluster must not end its rollback.
    if groups.directory.read(|directory| directory.cluster().is_none()) {
        upgrader.finish(deadline).await?;
    }
    match groups.directory.propose(DirectoryCommand::InitCluster(plan.cluster), deadline).await?.outcome {
        DirectoryOutcome::Init(Ok(())) => {}
        DirectoryOutcome::Init(Err(InitRefusal::AlreadyInitialised { existing })) => {
            return Err(already_bootstrapped(existing.uuid));
        }
        DirectoryOutcome::Init(Err(refusal)) => return Err(Refusal::malformed("cluster", "a valid cluster", refusal)),
        other => return Err(unexpected_outcome(&other)),
    }
    let admit = |certificate: &Signed<Certificate>| DirectoryCommand::AdmitCertificate(certificate.clone());
    let admitting = plan.metas.values().map(|(_, certificate)| groups.directory.propose(admit(certificate), deadline));
    check_outcomes(join_all(admitting).await)?;
    let announce = |(node, (address, _)): (&NodeId, &(String, _))| DirectoryCommand::AnnounceNode {
        node: *node,
        address: address.clone(),
    };
    let announcing = plan.metas.iter().map(|meta| groups.directory.propose(announce(meta), deadline));
    check_outcomes(join_all(announcing).await)?;
    for shard in groups.shards.iter() {
        wait_for_leader(&shard.hosted, deadline).await?;
    }
    if groups.directory.read(|state| state.has_entered(StateVersion::NEWEST)) {
        upgrader.wait_until_finished(deadline).await?;
    }
    leaderships.balance_new_cluster(deadline.min(Instant::now() + 2 * config.timing.election_max)).await;
    Ok(v1::BootstrapReply {})
}

fn check_outcomes(
    results: Vec<Result<crate::replica::proposer::AppliedCommand<DirectoryOutcome>, Refusal>>,
) -> Result<(), Refusal> {
    for result in results {
        match result?.outcome {
            DirectoryOutcome::Node(Ok(_)) => {}
            DirectoryOutcome::Node(Err(refusal)) => return Err(node_refused(refusal)),
            other => return Err(unexpected_outcome(&other)),
        }
    }
    Ok(())
}

fn already_bootstrapped(cluster: ClusterUuid) -> Refusal {
    Refusal::AlreadyBootstrapped(v1::AlreadyBootstrapped { cluster: cluster.0.to_vec().into() })
}

/// On an initialized node, a request counts as a retry only if it names the same members.
fn check_same_members(config: &MetaConfig, groups: &Groups, plan: &Plan) -> Result<(), Refusal> {
    let status = groups.directory.group.status();
    let existing: BTreeMap<RaftNodeId, String> =
        status.members.into_iter().map(|(node, member)| (node, member.addr)).collect();
    if existing == plan.members() { Ok(()) } else { Err(already_bootstrapped(config.cluster)) }
}

/// Marks this node's folder with the roster of all founders, unless an earlier bootstrap did.
///
/// A roster is drawn up only if all founders were unmarked at one instant: otherwise it could name the empty folder of
/// a node that has voted. The replies of one poll come from different instants, so two polls must agree.
async fn mark_founders(
    config: &MetaConfig,
    host: &Host,
    groups: &Groups,
    plan: &Plan,
    deadline: Instant,
) -> Result<(), Refusal> {
    let first = poll_founders(config, groups, plan, deadline).await?;
    let Some(own) = marks::own_unmarked(host.mark_status()) else { return Ok(()) };
    let mut roster = roster_of(&first)?;
    if roster != roster_of(&poll_founders(config, groups, plan, deadline).await?)? {
        return Err(refusals::not_ready("a meta node changed its data folder during the bootstrap", refusals::RETRY));
    }
    roster.insert(host.node(), own);
    host.mark(roster).await.map_err(|error| refusals::indeterminate(error.to_string()))
}

/// The status of every other founder. Each must reply, host as many groups as this node and belong to no cluster.
async fn poll_founders(
    config: &MetaConfig,
    groups: &Groups,
    plan: &Plan,
    deadline: Instant,
) -> Result<Vec<v1::StatusReply>, Refusal> {
    let others = plan.metas.iter().filter(|(node, _)| **node != config.node);
    try_join_all(others.map(|(node, (address, _))| async move {
        let status = fetch_status(&config.trust, *node, address, deadline).await?;
        if !status.cluster.is_empty() {
            return Err(Refusal::AlreadyBootstrapped(v1::AlreadyBootstrapped { cluster: status.cluster }));
        }
        check_group_count(groups, &status).map(|()| status)
    }))
    .await
}

/// The folders of these founders, if none of them is marked.
fn roster_of(founders: &[v1::StatusReply]) -> Result<Roster, Refusal> {
    let entry = |status: &v1::StatusReply| {
        let folder = marks::unmarked(status).ok_or_else(|| {
            let node = NodeId(status.node);
            refusals::not_ready(format!("{node} has begun a bootstrap"), refusals::RETRY)
        })?;
        Ok((RaftNodeId(status.node), folder))
    };
    founders.iter().map(entry).collect()
}

async fn initialize_group<S: Replicated>(hosted: &Hosted<S>, plan: &Plan, deadline: Instant) -> Result<(), Refusal> {
    if hosted.group.is_initialized() {
        return Ok(());
    }
    match timeout_at(deadline, hosted.group.initialize(plan.members())).await {
        Ok(Ok(()) | Err(RaftError::AlreadyInitialized { .. })) => Ok(()),
        Ok(Err(error)) => Err(refusals::indeterminate(format!("group {} was not formed: {error}", hosted.id()))),
        Err(_) => Err(refusals::indeterminate(format!("group {} was not formed in time", hosted.id()))),
    }
}

/// Waits until this node knows a leader of the group.
async fn wait_for_leader<S: Replicated>(hosted: &Hosted<S>, deadline: Instant) -> Result<(), Refusal> {
    let mut watch = hosted.watch();
    match timeout_at(deadline, watch.wait_for(|status| status.leader.is_some())).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(refusals::not_ready(format!("group {} has no leader yet", hosted.id()), refusals::RETRY)),
    }
}

//! Validates and starts membership changes of meta nodes, and sets the standing of data nodes.
//!
//! A change is refused if the node is unreachable, has foreign Raft data or lags, or if the new voters would have no
//! responsive quorum. [`crate::members::change`] executes accepted changes.

use super::backup_key::is_encrypted;
use crate::{
    calls::refusals::{RETRY, not_bootstrapped, not_ready, unexpected_outcome},
    config::MetaConfig,
    groups::Groups,
    members::{
        change::{LAG_MAX, removed, voters_with},
        marks,
        peers::{check_group_count, collect_statuses, fetch_status, peer_deadline},
        upgrade,
    },
    service::validate::{node_refused, plain_node},
};
use quarry_meta_state::{
    Directory, Shard,
    directory::{DirectoryCommand, DirectoryOutcome, MemberChange, Standing, members::MemberRefusal},
    shard::durable::HeldPages,
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1::{self, change_members_request::Kind, node_refused::Reason},
};
use quarry_raft::{FolderId, Host, RaftNodeId};
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{NodeId, Ordinal},
    signed::Signed,
};
use std::{collections::BTreeSet, num::NonZeroU64};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};

/// Starts or cancels a membership change. Requires the directory's leadership.
pub(crate) async fn change(
    config: &MetaConfig,
    host: &Host,
    groups: &Groups,
    request: v1::ChangeMembersRequest,
    deadline: Instant,
) -> Result<v1::ChangeMembersReply, Refusal> {
    // Read barrier: the checks below must see every acknowledged change.
    groups.directory.read_linearized(deadline, |_, _| ()).await?;
    groups.ensure_bootstrapped()?;
    let kind = request.kind();
    if kind == Kind::Cancel {
        return cancel(groups, deadline).await;
    }
    let change = parse_change(kind, &request)?;
    let is_same = |held: &&quarry_meta_state::directory::NumberedChange| held.change == change;
    let same = groups.directory.read(|directory| {
        let held = [directory.change_under_way(), directory.change_done()];
        held.into_iter().flatten().find(is_same).map(|held| held.number)
    });
    if let Some(number) = same {
        return Ok(v1::ChangeMembersReply { number: Some(number.into()) });
    }
    // The state machine checks this too, but these refusals take precedence over the checks below.
    let (under_way, retired) = groups.directory.read(|directory| {
        let nodes = [change.joining_node(), change.leaving_node()];
        let retired = nodes.into_iter().flatten().find(|node| directory.is_retired(*node));
        (directory.change_under_way().cloned(), retired)
    });
    if let Some(under_way) = under_way {
        return Err(refused(&MemberRefusal::UnderWay { under_way }));
    }
    if let Some(node) = retired {
        return Err(refused(&MemberRefusal::Retired { node }));
    }
    match &change {
        MemberChange::Add { node, address } | MemberChange::Replace { new: node, address, .. } => {
            let folder = admit_joining(config, groups, *node, address, &request.certificate, deadline).await?;
            if let Some(folder) = folder {
                mark_joining(host, groups, *node, address, folder, deadline).await?;
            }
        }
        MemberChange::Promote { node } => check_caught_up(config, groups, *node, deadline).await?,
        MemberChange::Remove { .. } => {}
    }
    check_quorum(config, groups, &change, deadline).await?;
    begin(groups, change, deadline).await
}

fn parse_change(kind: Kind, request: &v1::ChangeMembersRequest) -> Result<MemberChange, Refusal> {
    let node = NodeId(required("node", NonZeroU64::new(request.node))?.get());
    let address = || {
        let empty = request.address.is_empty();
        if empty { Err(Refusal::malformed("address", "host:port", "nothing")) } else { Ok(request.address.clone()) }
    };
    Ok(match kind {
        Kind::Add => MemberChange::Add { node, address: address()? },
        Kind::Promote => MemberChange::Promote { node },
        Kind::Remove => MemberChange::Remove { node },
        Kind::Replace => {
            let old = NodeId(required("old", NonZeroU64::new(request.old))?.get());
            MemberChange::Replace { old, new: node, address: address()? }
        }
        Kind::Unspecified | Kind::Cancel => return Err(Refusal::malformed("kind", "a change", "none")),
    })
}

async fn begin(groups: &Groups, change: MemberChange, deadline: Instant) -> Result<v1::ChangeMembersReply, Refusal> {
    let what = change.to_string();
    match groups.directory.propose(DirectoryCommand::BeginChange(change), deadline).await?.outcome {
        DirectoryOutcome::Member(Ok(number)) => {
            tracing::info!(%number, what, "membership change started");
            Ok(v1::ChangeMembersReply { number: Some(number.into()) })
        }
        DirectoryOutcome::Member(Err(refusal)) => Err(refused(&refusal)),
        other => Err(unexpected_outcome(&other)),
    }
}

async fn cancel(groups: &Groups, deadline: Instant) -> Result<v1::ChangeMembersReply, Refusal> {
    let number = groups.directory.read(|directory| directory.change_under_way().map(|held| held.number));
    let Some(number) = number else {
        return Err(refused(&MemberRefusal::NotUnderWay { found: Ordinal::default() }));
    };
    let end = DirectoryCommand::EndChange { number, cancelled: true };
    match groups.directory.propose(end, deadline).await?.outcome {
        DirectoryOutcome::Member(Ok(number)) => Ok(v1::ChangeMembersReply { number: Some(number.into()) }),
        DirectoryOutcome::Member(Err(refusal)) => Err(refused(&refusal)),
        other => Err(unexpected_outcome(&other)),
    }
}

/// Checks that a joining node is reachable, has the expected identity and holds no foreign Raft data, then admits its
/// certificate. Returns the id of its folder if that is unmarked.
async fn admit_joining(
    config: &MetaConfig,
    groups: &Groups,
    node: NodeId,
    address: &str,
    certificate: &[u8],
    deadline: Instant,
) -> Result<Option<FolderId>, Refusal> {
    let members = groups.directory.group.status().members;
    let held = members.get(&RaftNodeId(node.0));
    if let Some(held) = held.filter(|held| held.addr != address) {
        let why = format!("{node} is a member already, at {}: remove it, and add one with another number", held.addr);
        return Err(Refusal::node_refused(Reason::AlreadyMember, node.0, why));
    }
    let status = fetch_status(&config.trust, node, address, peer_deadline(deadline)).await;
    let status = status.map_err(|refusal| match refusal {
        Refusal::NotReady(it) => Refusal::node_refused(Reason::Silent, node.0, it.why),
        other => other,
    })?;
    check_group_count(groups, &status)?;
    upgrade::check_joining(groups, address, &status)?;
    let has_log = status.groups.iter().any(|group| group.last_log > 0);
    if held.is_none() && has_log && !belongs_to_cluster(config, groups, &status) {
        let why = format!(
            "{node} at {address} already has Raft data that does not match this cluster: start it with an empty folder and a new number"
        );
        return Err(Refusal::node_refused(Reason::NotBlank, node.0, why));
    }
    if held.is_none() && config.master_keys.is_some() {
        match is_encrypted(config, node, address, peer_deadline(deadline)).await {
            Some(true) => {}
            Some(false) => return Err(plain_node(node)),
            None => return Err(Refusal::node_refused(Reason::Silent, node.0, format!("{node} does not respond"))),
        }
    }
    let certificate = if certificate.is_empty() { &status.certificate } else { certificate };
    let certificate: Signed<Certificate> = convert::signed(certificate)?;
    let statement = &certificate.statement;
    if statement.node != node || statement.role != Role::Meta {
        let found = format!("{} as {}", statement.node, statement.role);
        return Err(Refusal::malformed("certificate", format_args!("{node} as meta"), found));
    }
    let untrusted = |error: quarry_wire::keyring::TrustError| {
        Refusal::Untrusted(v1::Untrusted { why: format!("certificate {} of {node}: {error}", statement.serial) })
    };
    groups.keyring()?.as_ref().clone().admit(&certificate).map_err(untrusted)?;
    let admit = DirectoryCommand::AdmitCertificate(certificate.clone());
    match groups.directory.propose(admit, deadline).await?.outcome {
        DirectoryOutcome::Node(Ok(_)) => Ok(marks::unmarked(&status)),
        DirectoryOutcome::Node(Err(refusal)) => Err(node_refused(refusal)),
        other => Err(unexpected_outcome(&other)),
    }
}

/// Marks the empty folder of a joining node, unless its number was a member's before.
async fn mark_joining(
    host: &Host,
    groups: &Groups,
    node: NodeId,
    address: &str,
    folder: FolderId,
    deadline: Instant,
) -> Result<(), Refusal> {
    // This read follows the reply that named the folder, so no earlier folder of an unused number can have voted.
    let is_used = |directory: &Directory, _| directory.node(node).is_some() || directory.is_retired(node);
    let used = groups.directory.read_linearized(deadline, is_used).await?;
    if used || groups.directory.group.status().members.contains_key(&RaftNodeId(node.0)) {
        return Err(lost_folder(node));
    }
    let invited = host.invite(RaftNodeId(node.0), address, folder).await;
    invited.map_err(|error| Refusal::node_refused(Reason::Silent, node.0, error))
}

fn lost_folder(node: NodeId) -> Refusal {
    Refusal::node_refused(Reason::AlreadyMember, node.0, marks::lost_folder_advice(node))
}

/// Whether the node's Raft data belongs to this cluster and generation, as after an interrupted or cancelled addition.
/// False for a node that has log entries but does not know its cluster yet.
fn belongs_to_cluster(config: &MetaConfig, groups: &Groups, status: &v1::StatusReply) -> bool {
    let listed = |group: &v1::GroupStatus| group.last_log == 0 || group.members.contains(&status.node);
    let generation = groups.directory.read(|directory| directory.generation().0);
    status.cluster[..] == config.cluster.0 && status.generation == generation && status.groups.iter().all(listed)
}

/// Checks that a node to be promoted is a member and has nearly caught up in every group.
async fn check_caught_up(config: &MetaConfig, groups: &Groups, node: NodeId, deadline: Instant) -> Result<(), Refusal> {
    let members = groups.directory.group.status().members;
    let Some(held) = members.get(&RaftNodeId(node.0)) else {
        let why = format!("{node} is not a member: add it first");
        return Err(Refusal::node_refused(Reason::NotAMember, node.0, why));
    };
    let status = fetch_status(&config.trust, node, &held.addr, peer_deadline(deadline)).await;
    let status = status.map_err(|refusal| Refusal::node_refused(Reason::Silent, node.0, refusal))?;
    if marks::unmarked(&status).is_some() {
        return Err(lost_folder(node));
    }
    let shards = groups.shards.iter().map(|shard| shard.hosted.group.status());
    for own in std::iter::once(groups.directory.group.status()).chain(shards) {
        let committed = own.committed.map_or(0, |index| index.0);
        let it = status.groups.iter().find(|it| it.group == own.group.0);
        let lag = committed.saturating_sub(it.map_or(0, |it| it.last_log));
        if lag > LAG_MAX {
            let why = format!("{node} lacks {lag} entries of group {}, {LAG_MAX} at most: wait for it", own.group);
            let reason = Reason::Behind.into();
            return Err(Refusal::NodeRefused(v1::NodeRefused { reason, node: node.0, why, group: own.group.0, lag }));
        }
    }
    Ok(())
}

/// Checks that a majority of the voters after the change is reachable.
async fn check_quorum(
    config: &MetaConfig,
    groups: &Groups,
    change: &MemberChange,
    deadline: Instant,
) -> Result<(), Refusal> {
    if matches!(change, MemberChange::Add { .. }) {
        return Ok(());
    }
    let members = groups.directory.group.status().members;
    let joining = change.joining_node().map(|it| RaftNodeId(it.0));
    let leaving = change.leaving_node().map(|it| RaftNodeId(it.0));
    if let Some(node) = leaving
        && !members.contains_key(&node)
    {
        let why = format!("{} is not a member", NodeId(node.0));
        return Err(Refusal::node_refused(Reason::NotAMember, node.0, why));
    }
    let voters: BTreeSet<RaftNodeId> = voters_with(&members, joining, leaving);
    let node = leaving.or(joining).map_or(0, |node| node.0);
    if voters.is_empty() {
        let why = format!("{} is the last voter: add and promote another first", NodeId(node));
        return Err(Refusal::node_refused(Reason::LastVoter, node, why));
    }
    // The joining node has just replied, and its address may not be in the membership yet.
    let peers = voters.iter().filter(|it| it.0 != config.node.0 && Some(**it) != joining);
    let peers: Vec<_> = peers.filter_map(|it| Some((NodeId(it.0), members.get(it)?.addr.clone()))).collect();
    let needed = voters.len() / 2 + 1;
    let others = needed.saturating_sub(voters.len() - peers.len());
    let replies = collect_statuses(&config.trust, &peers, others, peer_deadline(deadline)).await;
    if replies.len() >= others {
        return Ok(());
    }
    let answered: BTreeSet<u64> = replies.iter().map(|reply| reply.node).collect();
    let silent = peers.iter().filter(|(node, _)| !answered.contains(&node.0));
    let silent: Vec<String> = silent.map(|(node, address)| format!("{node} at {address}")).collect();
    let why = format!(
        "of the {} nodes that would vote only {} answer, {needed} are needed; silent: {}",
        voters.len(),
        voters.len() - silent.len(),
        silent.join(", ")
    );
    Err(Refusal::node_refused(Reason::NoQuorum, node, why))
}

fn refused(refusal: &MemberRefusal) -> Refusal {
    let (reason, node) = match refusal {
        MemberRefusal::NotInitialised => return not_bootstrapped(),
        MemberRefusal::Address { found } => {
            return Refusal::malformed("address", "1 to 256 bytes", format_args!("{found} bytes"));
        }
        MemberRefusal::UnderWay { under_way } => {
            (Reason::UnderWay, under_way.change.joining_node().or_else(|| under_way.change.leaving_node()))
        }
        MemberRefusal::Retired { node } => (Reason::Retired, Some(*node)),
        MemberRefusal::NotCertified { node } => (Reason::NotCertified, Some(*node)),
        MemberRefusal::Same { node } => (Reason::AlreadyMember, Some(*node)),
        MemberRefusal::NotUnderWay { .. } => (Reason::NotUnderWay, None),
        MemberRefusal::OnlyForward { node } => (Reason::OnlyForward, Some(*node)),
        MemberRefusal::DataNode { node } => (Reason::OtherRole, Some(*node)),
    };
    Refusal::node_refused(reason, node.map_or(0, |node| node.0), refusal)
}

/// Sets the standing of a data node and counts its copies.
///
/// Without `force`, a node cannot be decommissioned while it holds the last copy of a value. Without
/// `abandon_durable`, it must hold no page that a durable value needs.
///
/// The shards cannot count and void in one step, so the node must be [fenced](is_fenced) before the count, and `changing`
/// keeps it so until the void. No value can then come to depend on the node in between.
pub(crate) async fn set_standing(
    config: &MetaConfig,
    groups: &Groups,
    changing: &Mutex<()>,
    request: v1::SetStandingRequest,
    deadline: Instant,
) -> Result<v1::SetStandingReply, Refusal> {
    let is_busy = |_| not_ready("the standing of another data node is being set", RETRY);
    let _turn = timeout_at(deadline, changing.lock()).await.map_err(is_busy)?;
    groups.directory.read_linearized(deadline, |_, _| ()).await?;
    groups.ensure_bootstrapped()?;
    let term = groups.directory.leads()?;
    let node = NodeId(request.node);
    check_data_node(groups, node)?;
    let decommissions = request.standing() == v1::Standing::Decommissioned && !request.look_only;
    let guards_last_copies = decommissions && !request.force;
    let guards_journal = decommissions && !request.abandon_durable && may_hold_pages(groups, node);
    if guards_last_copies || guards_journal {
        crate::members::change::wait_until_applied(config, groups, deadline).await?;
    }
    let was_fenced = is_fenced(groups, node);
    let mut copies = 0;
    let mut last_copies = 0;
    let mut disk_values = 0;
    for shard in groups.shards.iter() {
        let state = shard.hosted.frozen();
        let (all, last) = state.copies_on(node);
        disk_values += state.only_on_disk(node);
        (copies, last_copies) = (copies + all, last_copies + last);
    }
    let reply = v1::SetStandingReply { copies, last_copies, disk_values };
    if request.look_only {
        return Ok(reply);
    }
    let already = groups.directory.read(|directory| directory.node(node).map(|it| it.standing));
    let is_guarded = guards_last_copies && already != Some(Standing::Decommissioned);
    if guards_journal {
        check_orphans_seen(groups, node)?;
        check_evacuated(groups, node)?;
    }
    if is_guarded && last_copies > 0 {
        let why = format!("{last_copies} values have their last copy on {node}: drain it and wait, or force it");
        return Err(Refusal::node_refused(Reason::LastCopies, node.0, why));
    }
    if is_guarded && disk_values > 0 {
        let why = format!("{disk_values} values are only on the disk of {node}: move them, or force it");
        return Err(Refusal::node_refused(Reason::LastCopies, node.0, why));
    }
    if is_guarded || guards_journal {
        if !was_fenced {
            let why = format!("{node} can still receive values: drain it, and repeat the command");
            return Err(Refusal::node_refused(Reason::LastCopies, node.0, why));
        }
        // Another leader may have ended the drain.
        if groups.directory.leads()? != term {
            return Err(not_ready("the leader changed while the copies were counted", RETRY));
        }
    }
    let standing = match request.standing() {
        v1::Standing::Serving => Standing::Serving,
        v1::Standing::Draining => Standing::Draining,
        v1::Standing::Decommissioned => Standing::Decommissioned,
    };
    let held = pages_on(groups, node);
    match groups.directory.propose(DirectoryCommand::SetStanding { node, standing }, deadline).await?.outcome {
        DirectoryOutcome::Node(Ok(_)) => {
            tracing::info!(%node, standing = standing.name(), "data node standing set");
            if standing == Standing::Decommissioned {
                log_abandoned(node, held);
            }
            Ok(reply)
        }
        DirectoryOutcome::Node(Err(refusal)) => Err(node_refused(refusal)),
        other => Err(unexpected_outcome(&other)),
    }
}

/// Whether an operator has drained `node`, and no shard grants on it or counts on its journal any more.
fn is_fenced(groups: &Groups, node: NodeId) -> bool {
    let is_left_out = |state: &Shard| state.is_drained(node) && !state.may_rely_on(node);
    groups.directory.read(|directory| directory.has_standing(node, Standing::Draining))
        && groups.shards.iter().all(|shard| shard.hosted.read(is_left_out))
}

/// Whether the cluster has durable values and has not given up the journal of `node`.
fn may_hold_pages(groups: &Groups, node: NodeId) -> bool {
    groups.shards.iter().any(|shard| shard.hosted.read(|state| state.is_durable_enabled()))
        && groups
            .directory
            .read(|directory| directory.node(node).is_some_and(|it| it.standing != Standing::Decommissioned))
}

fn check_orphans_seen(groups: &Groups, node: NodeId) -> Result<(), Refusal> {
    if groups.shards.iter().any(|shard| shard.hosted.read(|state| state.may_have_unseen_orphans(node))) {
        let why = format!("{node} has not reported its journal since the restore: start it and wait, or force it");
        return Err(Refusal::node_refused(Reason::LastCopies, node.0, why));
    }
    Ok(())
}

/// Checks that no durable value needs a page on `node`, and that no open grant can add one.
fn check_evacuated(groups: &Groups, node: NodeId) -> Result<(), Refusal> {
    // Grants are counted first, because a grant can end by committing a page.
    let open: u64 = groups.shards.iter().map(|shard| shard.hosted.read(|state| state.open_writes_on(node))).sum();
    let why = match pages_on(groups, node).needed {
        0 if open == 0 => return Ok(()),
        0 => format!("{open} grants can still write durable values to {node}: drain it and wait, or force it"),
        needed => format!("{needed} durable values need their copy on {node}: evacuate it first, or force it"),
    };
    Err(Refusal::node_refused(Reason::LastCopies, node.0, why))
}

/// The pages on `node` in all shards, according to the local replicas.
fn pages_on(groups: &Groups, node: NodeId) -> HeldPages {
    let mut total = HeldPages::default();
    for held in groups.shards.iter().map(|shard| shard.hosted.read(|state| state.pages_on(node))) {
        total.pages += held.pages;
        total.needed += held.needed;
        total.last += held.last;
    }
    total
}

/// Logs the cost of giving up a node's journal for good.
fn log_abandoned(node: NodeId, HeldPages { pages, needed, last, .. }: HeldPages) {
    if needed > 0 {
        tracing::warn!(%node, pages, needed, last_copies = last, "journal abandoned with pages of durable values");
    }
}

fn check_data_node(groups: &Groups, node: NodeId) -> Result<(), Refusal> {
    groups.directory.read(|directory| {
        if directory.is_retired(node) {
            return Err(removed(node));
        }
        if directory.node(node).is_none() || !directory.is_certified(node, Role::DataNode) {
            return Err(Refusal::node_refused(
                Reason::Unknown,
                node.0,
                format_args!("there is no data node {}", node.0),
            ));
        }
        Ok(())
    })
}

pub(crate) async fn forget(
    groups: &Groups,
    request: v1::ForgetNodeRequest,
    deadline: Instant,
) -> Result<v1::ForgetNodeReply, Refusal> {
    groups.directory.read_linearized(deadline, |_, _| ()).await?;
    groups.ensure_bootstrapped()?;
    let node = NodeId(request.node);
    // Forgetting a data node twice succeeds. A removed meta node is also retired, but is refused.
    let forgotten =
        groups.directory.read(|directory| directory.is_retired(node) && directory.was_certified(node, Role::DataNode));
    if !forgotten {
        check_data_node(groups, node)?;
    }
    // The cluster would hold all calls again, also the one that forgets the other node.
    if let Some(other) = groups.directory.read(|directory| directory.awaited_without(node)) {
        let why = format!("only {node} has returned since the restore: first start or forget {other}, or add a node");
        return Err(Refusal::node_refused(Reason::LastCopies, node.0, why));
    }
    let held = pages_on(groups, node);
    if !request.abandon_durable && may_hold_pages(groups, node) {
        check_orphans_seen(groups, node)?;
        if held.last > 0 {
            let why = format!("{} durable values have their last copy on {node}: start it, or force it", held.last);
            return Err(Refusal::node_refused(Reason::LastCopies, node.0, why));
        }
    }
    match groups.directory.propose(DirectoryCommand::ForgetNode { node }, deadline).await?.outcome {
        DirectoryOutcome::Node(Ok(_)) => {
            log_abandoned(node, held);
            Ok(v1::ForgetNodeReply {})
        }
        DirectoryOutcome::Node(Err(refusal)) => Err(node_refused(refusal)),
        other => Err(unexpected_outcome(&other)),
    }
}

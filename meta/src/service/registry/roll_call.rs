//! Learns from the data nodes what a restored directory lacks: the newest revocation list, and the generations that
//! are used up.
//!
//! Keeps *Known callers* and *No number twice* across a restore. Callers are held until a data node has registered (see
//! `node::credentials`), and what it knows precedes that registration in the log. The first node to return may have
//! missed something, so it waits briefly for the others. That wait is the *roll call*.

use crate::{
    calls::{gate::HELD, refusals},
    config::MetaConfig,
    groups::Groups,
    replica::revocations::check_successor,
    service::admin::revoke,
};
use parking_lot::Mutex;
use quarry_meta_state::{Directory, directory::DirectoryCommand};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    certificate::Revocations,
    ids::{Generation, NodeId},
    signed::Signed,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// How far above the generation of the restore a data node's may be.
const SKIPPED_MAX: u32 = 1000;

/// The data nodes that have offered their lists to this process since a restore.
#[derive(Default)]
pub(super) struct RollCall(Mutex<Arrivals>);

#[derive(Default)]
struct Arrivals {
    first_at: Option<Instant>,
    nodes: BTreeSet<NodeId>,
}

impl RollCall {
    /// Adopts the list of `node` if it extends the directory's, and delays the first registration after a restore.
    pub(super) async fn admit(
        &self,
        config: &MetaConfig,
        groups: &Groups,
        node: NodeId,
        request: &v1::RegisterRegionRequest,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let list = &request.revocations;
        if !list.is_empty() {
            adopt(config, groups, node, convert::signed(list)?, deadline).await?;
        }
        let awaited = groups.directory.read(Directory::awaited_data_nodes);
        // Without TLS, no client is revoked or held.
        if awaited.is_empty() || config.trust.identity().is_none() {
            return Ok(());
        }
        if has_new_folder(request) {
            return Err(refusals::not_ready(HELD, refusals::RETRY));
        }
        match self.0.lock().still_missing(node, &awaited, config.node_silence / 2, Instant::now()) {
            Some(missing) => {
                let why = format!("the restored cluster waits a moment for the revocation list of {missing}");
                Err(refusals::not_ready(why, refusals::RETRY))
            }
            None => Ok(()),
        }
    }
}

impl Arrivals {
    /// Records that `node` has arrived. Returns a node to wait for, until `patience` after the first arrival.
    fn still_missing(
        &mut self,
        node: NodeId,
        awaited: &BTreeSet<NodeId>,
        patience: Duration,
        now: Instant,
    ) -> Option<NodeId> {
        self.nodes.insert(node);
        let ends_at = *self.first_at.get_or_insert(now) + patience;
        if now < ends_at { awaited.difference(&self.nodes).next().copied() } else { None }
    }
}

/// Whether the node has never registered with this folder.
pub(super) fn has_new_folder(request: &v1::RegisterRegionRequest) -> bool {
    request.joined_generation == Some(0)
}

/// Raises the generation if a data node has `joined` it, or a later one, in another history. No node has registered
/// yet, so this ends no lease and drops no value.
pub(super) async fn pass_generation(
    groups: &Groups,
    restored: Generation,
    joined: Generation,
    deadline: Instant,
) -> Result<(), Refusal> {
    let directory = &groups.directory;
    if !directory.read(|state| state.is_repeating(joined)) || directory.leads().is_err() {
        return Ok(());
    }
    // Generations are finite, so one faulty node must not use them up.
    let most = Generation(restored.0.saturating_add(SKIPPED_MAX));
    if joined > most {
        let expected = format_args!("at most {most}, or else a restore with a higher --generation");
        return Err(Refusal::malformed("the node's generation", expected, joined));
    }
    // A new leader may not have applied a registration yet.
    if directory.read_linearized(deadline, |state: &Directory, _| state.is_repeating(joined)).await? {
        let generation = Generation(joined.0.saturating_add(1));
        // It is refused only if another node's report has raised the generation as far.
        directory.propose(DirectoryCommand::RaiseGeneration { generation }, deadline).await?;
        tracing::info!(%generation, "raised the generation, because a data node has joined the earlier one before");
    }
    Ok(())
}

async fn adopt(
    config: &MetaConfig,
    groups: &Groups,
    node: NodeId,
    list: Signed<Revocations>,
    deadline: Instant,
) -> Result<(), Refusal> {
    let held = groups.directory.read(|directory| directory.revocations().cloned());
    let offered = &list.statement;
    if held.as_ref().is_some_and(|held| offered.serials.is_subset(&held.statement.serials)) {
        return Ok(());
    }
    // Only the root can merge two lists that each lack a serial. Health reports them, and the node may serve meanwhile.
    if let Err(conflict) = check_successor(held.as_ref(), offered) {
        tracing::warn!(%node, %conflict, "a data node's revocation list conflicts with the cluster's");
        return Ok(());
    }
    let number = offered.number;
    // If another node's list overtakes this one, the registration is repeated.
    revoke::publish(groups, list, deadline.min(Instant::now() + config.call_deadline)).await?;
    tracing::info!(%node, number, "revocation list recovered from a data node");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_node_waits_for_the_others_but_not_for_a_lost_one() {
        let (start, patience) = (Instant::now(), Duration::from_secs(5));
        let awaited = [1, 2].map(NodeId).into();
        let missing = |arrivals: &[(u64, u64)]| {
            let mut all = Arrivals::default();
            let arrive = |&(node, second): &(u64, u64)| {
                all.still_missing(NodeId(node), &awaited, patience, start + Duration::from_secs(second)).map(|it| it.0)
            };
            arrivals.iter().map(arrive).collect::<Vec<_>>()
        };
        assert_eq!(missing(&[(1, 60), (2, 61), (1, 61)]), [Some(2), None, None]);
        assert_eq!(missing(&[(1, 60), (1, 64), (1, 65)]), [Some(2), Some(2), None]);
        assert_eq!(missing(&[(9, 60), (9, 65)]), [Some(1), None], "a node that has joined since the backup is enough");
    }
}

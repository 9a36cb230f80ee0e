//! Detects from the data nodes' history positions that a shard has lost changes, as after a rollback of the meta nodes'
//! folders. The handlers of `ReportPages` and `Heartbeat` call it.
//!
//! A node's *testimony* is the last position that it has stored, with the namespaces' names at that time. A *stray*
//! page is one under a grant that the shard has never issued. Either can make the node a witness.

use crate::{calls::refusals, shard::HostedShard};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand,
        durable::{HistoryCommand, NAMES_MAX, Position, Testimony},
    },
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::{Generation, NamespaceId, NodeId},
    limits::NAMESPACE_NAME_BYTES_MAX,
    page::Page,
};
use tokio::time::Instant;

pub(crate) const fn parse(it: &v1::HistoryPosition) -> Position {
    Position { root: it.root, branch: it.branch, changes: it.changes, generation: Generation(it.generation) }
}

pub(super) fn testimony(node: NodeId, message: v1::HistoryPosition) -> Result<Testimony, Refusal> {
    if message.names.len() > NAMES_MAX {
        return Err(refusals::too_large("position.names", NAMES_MAX, message.names.len()));
    }
    let is_name = |it: &String| it.len() <= NAMESPACE_NAME_BYTES_MAX && it.bytes().all(|byte| byte.is_ascii_graphic());
    if !message.names.values().all(is_name) {
        return Err(Refusal::malformed("position.names", "names of namespaces", "other text"));
    }
    let position = parse(&message);
    let names = message.names.into_iter().map(|(id, name)| (NamespaceId(id), name)).collect();
    Ok(Testimony { node, position, names, stray: None })
}

/// The position that `node` stores in place of `held`, if any.
pub(super) fn next(state: &Shard, node: NodeId, held: Option<Position>) -> Option<v1::HistoryPosition> {
    let Position { root, branch, changes, generation } = state.next_position(node, held)?;
    let names = state.namespace_names().into_iter().map(|(id, name)| (id.0, name)).collect();
    Some(v1::HistoryPosition { shard: state.id().0, root, branch, changes, generation: generation.0, names })
}

/// Proposes the testimony to the shard, with the first stray page among `offered`, unless it agrees with the local
/// replica. The state machine decides whether the node is a witness, because this replica may be that of a deposed
/// leader.
pub(crate) async fn judge(
    shard: &HostedShard,
    testimony: &Testimony,
    offered: &[Page],
    deadline: Instant,
) -> Result<(), Refusal> {
    let node = testimony.node;
    let doubted = shard.hosted.read(|state| {
        let stray = offered.iter().map(|page| &page.name).find(|name| state.is_stray(node, name)).cloned();
        Some(Testimony { stray, ..testimony.clone() }).filter(|it| state.must_judge(it))
    });
    let Some(testimony) = doubted else { return Ok(()) };
    shard.hosted.propose(ShardCommand::History(HistoryCommand::Judge(Box::new(testimony))), deadline).await?;
    if shard.hosted.read(|state| state.witnesses().contains(&node)) {
        tracing::error!(
            shard = shard.id.0,
            witness = %node,
            "the meta nodes' folders were rolled back: a data node knows changes that the shard lacks; see raft-admin health"
        );
    }
    Ok(())
}

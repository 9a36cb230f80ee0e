//! Answers `AnnounceStop`, by which a data node asks to be drained before it stops.
//!
//! The node repeats the call while it waits, and so learns when the last node that could take its values stops too.

use super::heartbeat::incarnations;
use crate::groups::Groups;
use quarry_meta_state::{
    Directory,
    directory::{DirectoryCommand, Standing},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_trust::Caller;
use quarry_wire::{
    certificate::Role,
    ids::{Incarnation, NodeId, RegionId},
};
use tokio::time::Instant;

enum Plan {
    Begin {
        region: RegionId,
        incarnation: Incarnation,
    },
    /// The node is draining already, by an earlier call or by an operator's command.
    Continue,
    Skip(&'static str),
}

pub(super) async fn announce(
    groups: &Groups,
    request: v1::AnnounceStopRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::AnnounceStopReply, Refusal> {
    let node = NodeId(request.node);
    caller.is_node(Role::DataNode, node, "AnnounceStop")?;
    let named = incarnations(node, request.regions)?;
    // A deposed leader may not know that another node has returned, and the caller would give up its values.
    groups.directory.read_linearized(deadline, |_, _| ()).await?;

    let obstacle = match groups.directory.read(|directory| plan(directory, node, &named)) {
        Plan::Begin { region, incarnation } => {
            groups.directory.propose(DirectoryCommand::AnnounceStop { region, incarnation }, deadline).await?;
            tracing::info!(%node, "data node drains before it stops");
            None
        }
        Plan::Continue => None,
        Plan::Skip(why) => Some(why.to_owned()),
    };
    Ok(v1::AnnounceStopReply { obstacle, shards: groups.shard_count() })
}

fn plan(directory: &Directory, node: NodeId, named: &[(RegionId, Incarnation)]) -> Plan {
    let current = named.iter().find(|(region, incarnation)| directory.is_up_in(*region, *incarnation));
    let Some(&(region, incarnation)) = current else {
        return Plan::Skip("the cluster no longer uses this node's memory");
    };
    let serves = |node| directory.has_standing(node, Standing::Serving);
    if !directory.live_data_nodes().any(|other| other != node && serves(other)) {
        return Plan::Skip("no other data node serves");
    }
    if serves(node) { Plan::Begin { region, incarnation } } else { Plan::Continue }
}

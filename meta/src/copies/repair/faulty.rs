//! Reports faulty but running holders to the shard, so that their copies stop counting and are replaced.

use crate::{datanodes::liveness::NodeLiveness, groups::Groups, replica::hosted::PROPOSAL_TIMEOUT, shard::HostedShard};
use quarry_meta_state::shard::ShardCommand;
use quarry_proto::v1::journal_status::State;
use quarry_wire::certificate::Role;
use tokio::time::Instant;

/// Proposes the differences between the last heartbeats and the shard's state. The next call retries a failure.
pub(super) async fn record(groups: &Groups, liveness: &NodeLiveness, shard: &HostedShard) {
    for node in groups.data_nodes() {
        let Some(journal) = liveness.journal(node) else { continue };
        let is_certified = groups.directory.read(|directory| directory.is_certified(node, Role::DataNode));
        let faulty = journal.state() == State::Failed || !is_certified;
        let Some(command) = shard.hosted.read(|state| state.plan_faulty(node, faulty)) else { continue };
        if let Err(refusal) =
            shard.hosted.propose(ShardCommand::Durable(command), Instant::now() + PROPOSAL_TIMEOUT).await
        {
            tracing::debug!(shard = shard.id.0, %node, %refusal, "holder fault not recorded");
        }
    }
}

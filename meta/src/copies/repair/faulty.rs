//! Reports faulty but running holders to the shard, so that their copies stop counting and are replaced. The repair
//! task calls it in every round.
//!
//! A holder is faulty if its journal has failed, or if it has no valid certificate.

use crate::{
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
};
use quarry_meta_state::{Shard, shard::ShardCommand};
use quarry_proto::v1::journal_status::State;
use quarry_wire::{certificate::Role, ids::ShardId};
use tokio::time::Instant;

/// Proposes the differences between the last heartbeats and the shard's state. The next call retries a failure.
pub(super) async fn record(groups: &Groups, liveness: &NodeLiveness, shard: ShardId, replica: &Hosted<Shard>) {
    for node in groups.data_nodes() {
        let Some(journal) = liveness.journal(node) else { continue };
        let is_certified = groups.directory.read(|directory| directory.is_certified(node, Role::DataNode));
        let faulty = journal.state() == State::Failed || !is_certified;
        let Some(command) = replica.read(|state| state.plan_faulty(node, faulty)) else { continue };
        if let Err(refusal) = replica.propose(ShardCommand::Durable(command), Instant::now() + PROPOSAL_TIMEOUT).await {
            tracing::debug!(shard = shard.0, %node, %refusal, "holder fault not recorded");
        }
    }
}

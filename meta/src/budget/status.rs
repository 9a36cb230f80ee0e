//! Describes a shard's use of the metadata budget, for the reply to `Status`.

use crate::shard::{HostedShard, admission::Share};
use quarry_meta_state::shard::metadata::Part;
use quarry_proto::v1;

/// Returns `None` if no voter has a budget.
pub(crate) fn status(shard: &HostedShard) -> Option<v1::MetadataStatus> {
    let Share { budget, voter } = shard.admission.limits().share?;
    let state = shard.hosted.frozen();
    let total = state.metadata();
    let mut status = v1::MetadataStatus {
        shard: shard.id.0,
        smallest_voter: voter.0,
        record_bytes: Part::Records.of(total),
        record_bytes_max: budget.of(Part::Records),
        is_near: budget.is_near(total),
        ..Default::default()
    };
    for (id, account) in state.accounts(budget) {
        let Some(namespace) = state.namespace(id) else { continue };
        if Part::Records.of(account.own) > status.largest_bytes {
            status.largest.clone_from(&namespace.name);
            status.largest_bytes = Part::Records.of(account.own);
        }
        if account.is_full() {
            status.full.push(namespace.name.clone());
        }
        if account.is_paced() {
            status.paced.push(namespace.name.clone());
        }
    }
    Some(status)
}

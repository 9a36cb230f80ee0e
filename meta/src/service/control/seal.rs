//! Answers `Seal` on a shard's leader. A writer declares that it will fill no further slots of its slab, so that the
//! grant can end early.

use crate::{
    calls::refusals::{self, unexpected_outcome},
    groups::Groups,
};
use quarry_meta_state::shard::{SealRefusal, ShardCommand, ShardOutcome, Version9Command};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{ids::SlotIndex, limits::SLOTS_PER_SLAB_MAX, units::SlotCount};
use tokio::time::Instant;

pub(super) async fn seal(
    groups: &Groups,
    request: v1::SealRequest,
    deadline: Instant,
) -> Result<v1::SealReply, Refusal> {
    let grant = convert::grant_id(request.grant)?;
    let shard = groups.shard(grant.shard)?;
    shard.hosted.leads()?;
    let writer = convert::writer_id(&request.writer)?;
    if shard.hosted.read(|state| state.grant(grant).is_some_and(|held| held.grant.writer != writer)) {
        return Err(Refusal::Untrusted(v1::Untrusted { why: format!("{grant} belongs to another writer") }));
    }
    if request.abandoned.len() > SLOTS_PER_SLAB_MAX as usize {
        return Err(refusals::too_large("abandoned", SLOTS_PER_SLAB_MAX as usize, request.abandoned.len()));
    }
    let fill = SlotCount(request.fill);
    let command = if request.abandoned.is_empty() {
        ShardCommand::Seal { grant, fill }
    } else {
        let abandoned = request.abandoned.into_iter().map(SlotIndex).collect();
        ShardCommand::Version9(Version9Command::Seal { grant, fill, abandoned })
    };
    let done = shard.hosted.propose(command, deadline).await?;
    shard.write_queue.seal(grant);
    match done.outcome {
        ShardOutcome::Seal(Ok(_)) => Ok(v1::SealReply { applied_ms: done.at.0 }),
        ShardOutcome::Seal(Err(SealRefusal::UnknownGrant { grant })) => {
            Err(Refusal::UnknownGrant(v1::UnknownGrant { grant: Some(grant.into()) }))
        }
        ShardOutcome::Seal(Err(SealRefusal::BeyondSlab { slots, found })) => {
            Err(Refusal::malformed("fill", format_args!("at most {}", slots.0), found.0))
        }
        other => Err(unexpected_outcome(&other)),
    }
}

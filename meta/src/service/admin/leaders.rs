//! Answers `TransferLeader`, `BalanceLeaders` and `Drain`, by which an operator moves Raft leaderships off this meta
//! node. [`Leaderships`] does the work, and this file converts the messages.

use crate::{
    groups::Groups,
    members::{leader_balance::LeaderTransfer, leadership::Leaderships},
};
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_raft::RaftNodeId;
use std::num::NonZeroU64;
use tokio::time::Instant;

pub(super) async fn transfer(
    groups: &Groups,
    leaderships: &Leaderships,
    request: v1::TransferLeaderRequest,
    deadline: Instant,
) -> Result<v1::TransferLeaderReply, Refusal> {
    let to = RaftNodeId(required("to", NonZeroU64::new(request.to))?.get());
    if request.group == 0 {
        leaderships.transfer(&groups.directory, to, deadline).await?;
    } else {
        leaderships.transfer(&groups.shard(quarry_wire::ids::ShardId(request.group))?.hosted, to, deadline).await?;
    }
    Ok(v1::TransferLeaderReply {})
}

pub(super) async fn balance(leaderships: &Leaderships, deadline: Instant) -> v1::BalanceLeadersReply {
    let to_message = |(it, result): (LeaderTransfer, Result<(), String>)| v1::LeaderMove {
        group: it.group.0,
        to: it.to.0,
        failed: result.err().unwrap_or_default(),
    };
    v1::BalanceLeadersReply { moves: leaderships.balance(deadline).await.into_iter().map(to_message).collect() }
}

pub(super) async fn drain(leaderships: &Leaderships, request: v1::DrainRequest, deadline: Instant) -> v1::DrainReply {
    if request.undo {
        leaderships.undo_drain();
        return v1::DrainReply { led: Vec::new() };
    }
    let led = leaderships.drain(deadline).await;
    v1::DrainReply { led: led.into_iter().map(|it| v1::LedGroup { group: it.group.0, why: it.why }).collect() }
}

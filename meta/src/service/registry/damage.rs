//! `CheckCopy`: a data node reports the frame that it found in a copy that a reader flagged as damaged.
//!
//! The leader checks that the caller owns the copy, and the state machine compares the frame with its record. An intact
//! copy costs no log entry.

use crate::{calls::refusals::unexpected_outcome, groups::Groups, metrics, service::validate::key_of_shard};
use quarry_meta_state::shard::{CheckedCopy, ShardCommand, ShardOutcome};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_trust::Caller;
use quarry_wire::{
    certificate::Role,
    frame::FrameHeader,
    ids::{NamespaceId, RegionId, ShardId},
    units::Offset,
};
use tokio::time::Instant;

pub(crate) async fn check_copy(
    groups: &Groups,
    request: v1::CheckCopyRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::CheckCopyReply, Refusal> {
    let region: RegionId = required("region", request.region)?.into();
    caller.is_node(Role::DataNode, region.node, "CheckCopy")?;
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    let namespace = NamespaceId(request.namespace);
    let copy = CheckedCopy {
        namespace,
        key: key_of_shard(groups, shard.id, namespace, &request.key)?,
        version: required("version", request.version)?.try_into()?,
        region,
        incarnation: required("incarnation", request.incarnation)?.into(),
        offset: Offset(request.offset),
        found: request.found.map(found).transpose()?,
    };
    let stays = |why: String| v1::CheckCopyReply { dropped: false, why };
    if let Err(why) = shard.hosted.read_linearized(deadline, |state, _| state.check_copy(&copy)).await? {
        return Ok(stays(why.to_string()));
    }
    let key = copy.key.clone();
    match shard.hosted.propose(ShardCommand::DropCopy(copy), deadline).await?.outcome {
        ShardOutcome::DropCopy(Ok(dropped)) => {
            tracing::error!(%region, %key, left = dropped.left, "damaged copy dropped");
            metrics::damaged(shard.id);
            Ok(v1::CheckCopyReply { dropped: true, why: String::new() })
        }
        ShardOutcome::DropCopy(Err(why)) => Ok(stays(why.to_string())),
        other => Err(unexpected_outcome(&other)),
    }
}

fn found(frame: v1::FoundFrame) -> Result<FrameHeader, Refusal> {
    Ok(FrameHeader {
        namespace: NamespaceId(frame.namespace),
        key: convert::key(&frame.key)?,
        version: required("found.version", frame.version)?.try_into()?,
        kind: convert::frame_kind(frame.kind)?,
        payload_bytes: frame.payload_bytes,
        payload_crc: frame.payload_crc,
    })
}

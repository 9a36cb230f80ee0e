//! Everything that a meta node does only because it still accepts protocol version 1. Raising
//! [`PROTOCOL_MIN`] to 2 ends that, and this module goes.
//!
//! Programs of release 0.4.0 make special forms of some calls, which are translated to the general ones here, and read
//! fields that have one value now. Earlier releases announce the same protocol version. Where a request shows that it is
//! theirs, they are told to upgrade.

use super::{
    Allocator,
    control::{grant::Contents, lookup},
};
use crate::{calls::refusals, groups::Groups, replica::hosted::Hosted};
use quarry_meta_state::{Shard, shard::durable::Terms};
use quarry_proto::{
    confirmation::Confirmation,
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    key::Key,
    limits::PROTOCOL_MIN,
};
use tokio::time::Instant;

const _: () = assert!(PROTOCOL_MIN == 1, "only callers of protocol version 1 need this module");

/// `OpenObjectReply::knows_options`. Without it, a client aborts a put with options.
pub(crate) const KNOWS_OPTIONS: bool = true;
/// `DescribeObjectsReply::knows_overwrite`. Without it, a client creates no namespace with that option.
pub(crate) const KNOWS_OVERWRITE: bool = true;

/// Without this field, health reports a full budget as a mere warning.
pub(super) fn enforced(status: v1::MetadataStatus) -> v1::MetadataStatus {
    v1::MetadataStatus { is_enforced: true, ..status }
}

/// `Grant` is `GrantWith` without options.
pub(super) async fn grant(
    allocator: &Allocator,
    request: v1::GrantRequest,
    caller: Caller,
    deadline: Instant,
) -> Result<v1::GrantReply, Refusal> {
    caller.is_writer(convert::writer_id(&request.writer)?, "Grant")?;
    allocator.grant(request, Terms::default(), Contents::Values, deadline).await
}

/// `Lookup` is `LookupShards` with one item.
pub(super) async fn lookup(
    groups: &Groups,
    request: v1::LookupRequest,
    caller: Caller,
    confirmation: Confirmation,
    deadline: Instant,
) -> Result<v1::LookupReply, Refusal> {
    caller.is_writer(convert::writer_id(&request.owner)?, "Lookup")?;
    let mut reply = lookup::lookup_shards(groups, vec![request], confirmation, deadline).await?;
    reply.items.pop().and_then(|item| item.reply).ok_or_else(|| refusals::unexpected_outcome(&"no item"))
}

/// `RenewPin` is `KeepPins` with one renewal. It needs no request ID, because a repeat only lengthens the pin.
pub(super) async fn renew_pin(
    groups: &Groups,
    v1::RenewPinRequest { shard, owner, pin, duration_ms, .. }: v1::RenewPinRequest,
    caller: Caller,
    deadline: Instant,
) -> Result<v1::RenewPinReply, Refusal> {
    caller.is_writer(convert::writer_id(&owner)?, "RenewPin")?;
    let renew = vec![required("pin", pin)?];
    let request = v1::KeepPinsRequest { shard, owner, pin_ms: duration_ms, renew, ..Default::default() };
    if !lookup::keep_pins(groups, request, deadline).await?.ended.is_empty() {
        return Err(Refusal::UnknownPin(v1::UnknownPin { pin }));
    }
    Ok(v1::RenewPinReply { duration_ms, applied_ms: applied_ms(groups, shard)? })
}

/// `ReleasePin` is `KeepPins` with one release.
pub(super) async fn release_pin(
    groups: &Groups,
    v1::ReleasePinRequest { shard, owner, pin }: v1::ReleasePinRequest,
    caller: Caller,
    deadline: Instant,
) -> Result<v1::ReleasePinReply, Refusal> {
    caller.is_writer(convert::writer_id(&owner)?, "ReleasePin")?;
    let release = vec![required("pin", pin)?];
    // The duration must be valid, although nothing is renewed.
    let request = v1::KeepPinsRequest { shard, owner, pin_ms: 1, release, ..Default::default() };
    lookup::keep_pins(groups, request, deadline).await?;
    Ok(v1::ReleasePinReply { applied_ms: applied_ms(groups, shard)? })
}

fn applied_ms(groups: &Groups, shard: u32) -> Result<u64, Refusal> {
    Ok(groups.shard(ShardId(shard))?.hosted.read(Shard::log_time).0)
}

/// Refuses a client that cannot read leased hits in runs.
pub(super) fn check_lookup(request: &v1::LookupRequest) -> Result<(), Refusal> {
    refuse_if(request.lease_hits && !request.accepts_runs, "client")
}

/// Refuses a client that states no condition for a put. It expects an existing key to be refused in any namespace.
pub(super) fn check_open(request: &v1::OpenObjectRequest) -> Result<(), Refusal> {
    refuse_if(request.condition.is_none(), "client")
}

/// Refuses a client that cannot decode all keys of a listing of objects.
pub(super) fn check_listing(request: &v1::ListRequest) -> Result<(), Refusal> {
    refuse_if(!request.all_keys, "client")
}

/// Refuses a client whose `keys` number the pages of a multipart object as if it had no parts. It would report them as
/// lost.
pub(super) fn check_page_keys(replica: &Hosted<Shard>, namespace: NamespaceId, keys: &[Key]) -> Result<(), Refusal> {
    refuse_if(replica.read(|state| keys.iter().any(|key| state.read_without_table(namespace, key).is_some())), "client")
}

/// Refuses a data node that does not identify its process.
pub(super) fn check_registration(request: &v1::RegisterRegionRequest) -> Result<(), Refusal> {
    refuse_if(request.instance == 0, "data node")
}

fn refuse_if(is_too_old: bool, program: &str) -> Result<(), Refusal> {
    if is_too_old {
        return Err(Refusal::malformed(program, "release 0.4.0 or later (upgrade it)", "an older one"));
    }
    Ok(())
}

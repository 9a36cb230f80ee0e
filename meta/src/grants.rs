//! Grants: the leader's plans, the refusals, the signature.
//!
//! Grants that share an entry are planned together, so that none takes the place of another; while such an entry is on its way no further grant
//! is planned. Whoever answers signs.

use crate::{config::MetaConfig, rpc};
use quarry_meta_state::{
    RequestRefusal, Shard,
    shard::{GrantRefusal, GrantRequest, ShardCommand, plan::Bounds},
};
use quarry_proto::{refusal::Refusal, request_id::InvalidRequestId, v1};
use quarry_wire::{
    grant::Grant,
    ids::{NodeId, ShardId},
    units::{LogTime, millis},
};
use std::collections::BTreeMap;

/// A grant that is wanted.
#[derive(Clone, Debug)]
pub(crate) struct GrantPlanRequest {
    /// The proposing node.
    pub(crate) meta: NodeId,
    pub(crate) asked: GrantRequest,
    pub(crate) bounds: Bounds,
}

/// Why a grant failed. The variant selects the remedy; the client receives the payload.
#[derive(Debug)]
pub(crate) enum GrantError {
    /// The data nodes have no room in this shard's extents. Lending or eviction may help.
    Memory(v1::NoSpace),
    /// The namespace has used up its quota. Only eviction within the namespace helps.
    Quota(v1::NoSpace),
    /// Too few data nodes are usable. Lending may add some.
    TooFewNodes(v1::TooFewNodes),
    /// A failure that more room does not fix.
    Other(Refusal),
}

impl GrantError {
    /// The refusal that the client receives.
    pub(crate) fn into_refusal(self) -> Refusal {
        match self {
            Self::Memory(shortage) | Self::Quota(shortage) => Refusal::NoSpace(shortage),
            Self::TooFewNodes(nodes) => Refusal::TooFewNodes(nodes),
            Self::Other(refusal) => refusal,
        }
    }

    /// Whether the quota is used up and eviction can free enough of it.
    pub(crate) const fn is_reclaimable_quota(&self) -> bool {
        matches!(self, Self::Quota(shortage) if !shortage.terminal)
    }
}

impl From<Refusal> for GrantError {
    fn from(refusal: Refusal) -> Self {
        Self::Other(refusal)
    }
}

/// Plans in the order of the wishes. Wishes within the same bounds, as nearly all are, see each other's places; others may meet in one place,
/// then the second is refused when it is applied and planned again.
pub(crate) fn plan(state: &Shard, at: LogTime, wishes: &[GrantPlanRequest]) -> Vec<Result<ShardCommand, GrantError>> {
    let mut planners = BTreeMap::new();
    wishes
        .iter()
        .map(|wish| {
            let planner = planners.entry(&wish.bounds).or_insert_with(|| state.planner_within(at, &wish.bounds));
            planner.grant(wish.meta, wish.asked.clone()).map_err(|why| refused(why, &wish.asked, state, at))
        })
        .collect()
}

/// The grant with this node's signature. Whoever answers signs: the grant may have been proposed by an earlier leader.
pub(crate) fn sign(config: &MetaConfig, mut grant: Grant) -> Vec<u8> {
    grant.meta = config.node;
    let (generation, serial) = (grant.id.sequence.generation, config.certificate.statement.serial);
    config.key.sign(config.cluster, generation, serial, grant).encode()
}

/// Whether the place that was planned is gone, so that a new plan may find another.
pub(crate) const fn overtaken(refusal: &GrantRefusal) -> bool {
    matches!(
        refusal,
        GrantRefusal::Holders { .. }
            | GrantRefusal::SameNode { .. }
            | GrantRefusal::NotLent { .. }
            | GrantRefusal::RegionDown { .. }
            | GrantRefusal::OutsideExtent { .. }
            | GrantRefusal::NotFree { .. }
    )
}

/// The resource that is lacking when data nodes have no room, before the details.
const MEMORY: &str = "memory of data nodes";

/// The resource that is lacking when a namespace may have no more, before the details.
const QUOTA: &str = "quota of namespace";

/// The resource that a shard lacks, with what it waits for: memory that other shards give.
pub(crate) fn given_by_others(shard: ShardId) -> String {
    format!("{MEMORY} ({shard} has no place for the slab on as many nodes as are needed; other shards give it some)")
}

/// Classifies a refusal of the shard. `state` supplies names; `at` is the stamp of the entry that was refused.
pub(crate) fn refused(refusal: GrantRefusal, wanted: &GrantRequest, state: &Shard, at: LogTime) -> GrantError {
    match refusal {
        GrantRefusal::Request(refusal) => request_refused(refusal, at).into(),
        GrantRefusal::UnknownNamespace { namespace, .. } => {
            Refusal::UnknownNamespace(v1::UnknownNamespace { id: namespace.0, name: String::new() }).into()
        }
        GrantRefusal::SlotSize { most, found, .. } if u64::from(found.0) > most => {
            Refusal::TooLarge(v1::TooLarge { what: "slot".to_owned(), limit: most, found: u64::from(found.0) }).into()
        }
        GrantRefusal::SlotSize { least, most, found } => {
            Refusal::malformed("slot_size", format_args!("a multiple of 64 from {least} to {most}"), found.0).into()
        }
        GrantRefusal::Slots { most, found } => Refusal::malformed("slots", format_args!("1 to {most}"), found.0).into(),
        GrantRefusal::Ttl { most, found } => {
            Refusal::malformed("ttl_ms", format_args!("1 to {}", millis(most)), millis(found)).into()
        }
        GrantRefusal::TooFewNodes { needed, found, silent } => GrantError::TooFewNodes(v1::TooFewNodes {
            needed: u32::from(needed),
            found: u32::from(found),
            silent: u32::from(silent),
            retry_after_ms: millis(rpc::RETRY),
            drained: state.drained().map(|node| node.0).collect(),
        }),
        GrantRefusal::NoSpace { retry_after, .. } => GrantError::Memory(v1::NoSpace {
            resource: format!("{MEMORY} ({refusal})"),
            retry_after_ms: retry_after.map_or(0, millis),
            needed_bytes: u64::from(wanted.slot_size.0),
            free_bytes: state.room().values().map(|room| room.free).sum(),
            terminal: retry_after.is_none(),
        }),
        GrantRefusal::NotLentYet { .. } => GrantError::Memory(v1::NoSpace {
            resource: format!("{MEMORY} ({refusal})"),
            retry_after_ms: millis(rpc::RETRY),
            needed_bytes: u64::from(wanted.slot_size.0),
            free_bytes: state.room().values().map(|room| room.free).sum(),
            terminal: false,
        }),
        GrantRefusal::Quota { limit, used, asked, comes_back } => GrantError::Quota(v1::NoSpace {
            resource: quota(wanted, state, limit, used, asked, comes_back),
            retry_after_ms: if comes_back { millis(rpc::RETRY) } else { 0 },
            needed_bytes: asked,
            free_bytes: limit.saturating_sub(used),
            terminal: !comes_back,
        }),
        GrantRefusal::Holders { .. }
        | GrantRefusal::SameNode { .. }
        | GrantRefusal::NotLent { .. }
        | GrantRefusal::RegionDown { .. }
        | GrantRefusal::OutsideExtent { .. }
        | GrantRefusal::NotFree { .. } => {
            rpc::not_ready(format!("the place chosen for the slab is not to be had any more: {refusal}"), rpc::RETRY)
                .into()
        }
    }
}

/// What a namespace lacks, so that whoever set its quota knows to what: it is shared out evenly over the shards.
fn quota(wanted: &GrantRequest, state: &Shard, limit: u64, used: u64, asked: u64, comes_back: bool) -> String {
    let known = state.namespace(wanted.namespace);
    let name = known.map_or_else(String::new, |known| known.name.clone());
    let (copies, total) = known.map_or((1, None), |known| (known.policy.copies, known.policy.quota_bytes));
    let whole = total.map_or_else(String::new, |total| format!(", an even share of {total}"));
    let slot = wanted.slot_size.0;
    let mut text = format!(
        "{QUOTA} {name} (it allows {limit} bytes in {}{whole}; {used} are in use; a value of this size takes {} in {copies} copies of {slot}",
        state.id(),
        u64::from(slot) * u64::from(copies),
    );
    if asked > limit {
        text += "; it can never fit: raise the quota, or put a smaller value";
    } else if comes_back {
        text += "; values that were not read for long make room";
    }
    text + ")"
}

/// A refused request ID in the words of the protocol; `at` is the stamp of the applied entry that refused it.
///
/// Clients stamp the next ID just above the floor that they are told. The floor up to which outcomes are forgotten would be no use to them: it
/// moves on with every entry, and after a silence the first entry moves it past every stamp that clients have heard. `at` stays fresh for as
/// long as outcomes are kept, and no later leader's clock is behind it.
pub(crate) fn request_refused(refusal: RequestRefusal, at: LogTime) -> Refusal {
    match refusal {
        RequestRefusal::Stale { found, .. } => {
            Refusal::StaleRequest(v1::StaleRequest { floor_ms: at.0.saturating_sub(1), found_ms: found.0 })
        }
        RequestRefusal::Ahead { at, found } => Refusal::malformed(
            InvalidRequestId::StampAhead.field(),
            format_args!("a log time of this group, at most {} ms", at.0),
            format_args!("{} ms", found.0),
        ),
        RequestRefusal::Taken => {
            let field = InvalidRequestId::Unusable.field();
            Refusal::malformed(field, "a name of its own", "the name of a request of another kind")
        }
    }
}

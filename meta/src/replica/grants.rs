//! Plans and signs grants, and converts their refusals.
//!
//! Grants that share a log entry are planned together so that they do not overlap. No further grant is planned while
//! that entry is in flight.

use crate::{calls::refusals, config::MetaConfig};
use quarry_meta_state::{
    RequestRefusal, Shard,
    directory::Policy,
    shard::{
        GrantRefusal, GrantRequest, ShardCommand,
        durable::Terms,
        plan::{Bounds, Preference},
    },
};
use quarry_proto::{
    cause::Cause,
    refusal::{QUOTA, Refusal},
    v1,
};
use quarry_wire::{
    grant::{Class, Grant},
    ids::{NamespaceId, NodeId, ShardId},
    units::{LogTime, millis},
};
use std::{collections::BTreeMap, time::Duration};

/// Maximum retries of a move or load after another grant took the planned location.
pub(crate) const REPLANS_MAX: usize = 4;

/// The input for planning one grant.
#[derive(Clone, Debug)]
pub(crate) struct GrantPlanRequest {
    /// The proposing node.
    pub(crate) meta: NodeId,
    pub(crate) request: GrantRequest,
    pub(crate) bounds: Bounds,
    pub(crate) preference: Preference,
    /// Set for a durable namespace, once its shard keeps a catalog.
    pub(crate) terms: Option<Terms>,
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

    /// Whether the slab found no place on the permitted nodes.
    pub(crate) const fn is_placement(&self) -> bool {
        matches!(self, Self::Memory(_) | Self::TooFewNodes(_))
    }

    /// Makes a placement failure retryable after `pause`.
    pub(crate) fn retry_after(mut self, pause: Duration) -> Self {
        match &mut self {
            Self::Memory(shortage) => (shortage.terminal, shortage.retry_after_ms) = (false, millis(pause)),
            Self::TooFewNodes(nodes) => nodes.retry_after_ms = millis(pause),
            Self::Quota(_) | Self::Other(_) => {}
        }
        self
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

/// Plans the requests in order. Requests with equal bounds, the common case, share a planner and cannot overlap. Others
/// can: the state machine then refuses the later one, and its caller plans again.
pub(crate) fn plan(
    state: &Shard,
    at: LogTime,
    plan_requests: &[GrantPlanRequest],
) -> Vec<Result<ShardCommand, GrantError>> {
    let mut planners = BTreeMap::new();
    plan_requests
        .iter()
        .map(|plan_request| {
            let planner =
                planners.entry(&plan_request.bounds).or_insert_with(|| state.planner_within(at, &plan_request.bounds));
            planner.prefer(plan_request.preference.clone());
            let meta = plan_request.meta;
            let request = plan_request.request.clone();
            let planned = match plan_request.terms {
                Some(terms) if state.is_durable(request.namespace) => planner.grant_durable(meta, request, terms),
                None if durable_policy(state, request.namespace).is_none() => planner.grant(meta, request),
                // The namespace arrived after the handler's check. A plain grant would bypass the catalog.
                Some(_) | None => {
                    let why = format!("{} is not prepared for the durable {} yet", state.id(), request.namespace);
                    return Err(refusals::not_ready(why, refusals::RETRY).into());
                }
            };
            planned.map_err(|why| refused(why, &plan_request.request, state, at))
        })
        .collect()
}

/// The policy of a durable namespace, even if the shard keeps no catalog yet.
pub(crate) fn durable_policy(state: &Shard, namespace: NamespaceId) -> Option<Policy> {
    state.namespace(namespace).map(|known| known.policy).filter(|policy| policy.slab_class() == Class::Durable)
}

/// Signs and encodes a grant. The replying node signs, because an earlier leader may have proposed the grant.
pub(crate) fn sign(config: &MetaConfig, mut grant: Grant) -> Vec<u8> {
    grant.meta = config.node;
    let generation = grant.id.sequence.generation;
    let serial = config.certificate.statement.serial;
    config.key.sign(config.cluster, generation, serial, grant).encode()
}

/// Whether the planned location is no longer available, so that a new plan may succeed.
pub(crate) const fn is_stale_plan(refusal: &GrantRefusal) -> bool {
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

/// Prefix of `NoSpace::resource` for a memory shortage.
const MEMORY: &str = "memory of data nodes";

/// The `NoSpace::resource` of a shard that waits for extents from other shards.
pub(crate) fn awaiting_other_shards(shard: ShardId) -> String {
    format!("{MEMORY} ({shard} has no place for the slab on as many nodes as are needed; other shards give it some)")
}

/// The `NoSpace::resource` of a shard whose memory may be about to change.
pub(crate) fn awaiting_directory(shard: ShardId) -> String {
    format!("{MEMORY} ({shard} has no place for the slab, but nodes or their memory are changing)")
}

/// Classifies a refusal of the shard. `state` supplies names; `at` is the stamp of the entry that was refused.
pub(crate) fn refused(refusal: GrantRefusal, request: &GrantRequest, state: &Shard, at: LogTime) -> GrantError {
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
            retry_after_ms: millis(refusals::RETRY),
            drained: state.drained().map(|node| node.0).collect(),
        }),
        GrantRefusal::NoSpace { retry_after, .. } => GrantError::Memory(v1::NoSpace {
            resource: format!("{MEMORY} ({refusal})"),
            retry_after_ms: retry_after.map_or(0, millis),
            needed_bytes: u64::from(request.slot_size.0),
            free_bytes: state.room().values().map(|room| room.free).sum(),
            terminal: retry_after.is_none(),
        }),
        GrantRefusal::NotLentYet { .. } => GrantError::Memory(v1::NoSpace {
            resource: format!("{MEMORY} ({refusal})"),
            retry_after_ms: millis(refusals::RETRY),
            needed_bytes: u64::from(request.slot_size.0),
            free_bytes: state.room().values().map(|room| room.free).sum(),
            terminal: false,
        }),
        GrantRefusal::Quota { limit, used, asked, comes_back } => GrantError::Quota(v1::NoSpace {
            resource: quota(request, state, limit, used, asked, comes_back),
            retry_after_ms: if comes_back { millis(refusals::RETRY) } else { 0 },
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
            refusals::not_ready(format!("the planned slab location is no longer free: {refusal}"), refusals::RETRY)
                .into()
        }
    }
}

/// Describes a quota shortage in enough detail to choose a new quota. A quota is divided evenly among the shards.
fn quota(request: &GrantRequest, state: &Shard, limit: u64, used: u64, needed: u64, comes_back: bool) -> String {
    let known = state.namespace(request.namespace);
    let name = known.map_or_else(String::new, |known| known.name.clone());
    let (copies, total) = known.map_or((1, None), |known| (known.policy.copies, known.policy.quota_bytes));
    let whole = total.map_or_else(String::new, |total| format!(", an even share of {total}"));
    let slot = request.slot_size.0;
    let mut text = format!(
        "{QUOTA} {name} (it allows {limit} bytes in {}{whole}; {used} are in use; a value of this size takes {} in {copies} copies of {slot}",
        state.id(),
        u64::from(slot) * u64::from(copies),
    );
    if needed > limit {
        text += "; it can never fit: raise the quota, or put a smaller value";
    } else if state.holds_objects(request.namespace) {
        text += if comes_back {
            "; uploads free capacity"
        } else {
            "; persist the objects that await an upload, or raise the quota"
        };
    } else if state.is_durable(request.namespace) || state.is_memory(request.namespace) {
        text += if comes_back { "; open grants return their unused slots" } else { "; delete values to free capacity" };
    } else if comes_back {
        text += "; eviction frees capacity";
    }
    text + ")"
}

/// Converts the refusal of a request ID to its wire form. `at` is the stamp of the entry that refused it.
///
/// Clients stamp their next ID just above the reported floor, so the floor is derived from `at`. The real retention
/// floor would be useless: it advances with every entry, and after an idle period it jumps past every stamp that
/// clients know. `at` stays valid for the whole retention period, and no later leader's clock is behind it.
pub(crate) fn request_refused(refusal: RequestRefusal, at: LogTime) -> Refusal {
    match refusal {
        RequestRefusal::Stale { found, .. } => {
            Refusal::StaleRequest(v1::StaleRequest { floor_ms: at.0.saturating_sub(1), found_ms: found.0 })
        }
        RequestRefusal::Ahead { at, found } => Cause::StampAhead
            .refusal(format_args!("a log time of this group, at most {} ms", at.0), format_args!("{} ms", found.0)),
        RequestRefusal::Taken => {
            Cause::UnusableId.refusal("a name of its own", "the name of a request of another kind")
        }
    }
}

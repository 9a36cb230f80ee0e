//! Takes one request through its checks and the shard's queue to a signed grant.

use super::{holders::Order, room::wait_end};
use crate::{
    calls::refusals,
    config::MetaConfig,
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    metrics,
    replica::grants::{self, GrantError, sign},
    service::{
        messages,
        validate::{check_not_deleted, holds_objects, request_id},
    },
    shard::{
        HostedShard,
        allowance::{NodeBounds, SlabRequest},
        catalog,
        write_queue::Writer,
    },
    space::journals::{Candidates, Journals},
};
use quarry_meta_state::{
    Shard,
    directory::Policy,
    shard::{Advance, GrantRequest, Shortage, durable::Terms, home::Member},
};
use quarry_proto::{
    convert,
    refusal::{QUOTA, Refusal},
    v1,
};
use quarry_sharing::Host;
use quarry_wire::{
    ids::{NamespaceId, NodeId, ShardId},
    limits::GRANT_TTL_MAX,
    units::{SlotCount, SlotSize, millis},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long one call waits in the shard's queue.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// One of several slabs that a writer fills side by side may always take this many bytes.
const DEALT_SLAB_BYTES_MIN: u64 = 1 << 20;
/// A writer of the class `memory` gets little more than it needs now. Unused slots would make the nodes' shares uneven.
const MEMORY_ADVANCE: Advance = Advance { slab_bytes: 64 << 10, is_on_demand: true };

/// The purpose of a slab.
#[derive(Clone, Copy)]
pub(crate) enum Contents {
    Values,
    /// The pages of objects.
    Pages {
        /// The share of a journal that they may fill before they are uploaded.
        unuploaded_percent: Option<u8>,
    },
}

/// A writer that can wait in the shard's queue. Only pages and values of the class `memory` do.
#[derive(Clone, Copy)]
pub(crate) struct Waiter {
    /// Its place in the queue.
    waited: Duration,
    host: Host,
}

impl Waiter {
    pub(crate) fn of(request: &v1::GrantWithRequest, host: Host) -> Option<Self> {
        request.waited_ms.map(|ms| Self { waited: Duration::from_millis(ms.into()), host })
    }
}

/// Plans, proposes and signs grants.
pub(crate) struct Allocator {
    pub(super) config: Arc<MetaConfig>,
    pub(super) groups: Arc<Groups>,
    pub(super) liveness: Arc<NodeLiveness>,
    journals: Arc<Journals>,
}

impl Allocator {
    pub(crate) const fn new(
        config: Arc<MetaConfig>,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
        journals: Arc<Journals>,
    ) -> Self {
        Self { config, groups, liveness, journals }
    }

    pub(crate) async fn grant(
        &self,
        mut request: v1::GrantRequest,
        terms: Terms,
        contents: Contents,
        waiter: Option<Waiter>,
        deadline: Instant,
    ) -> Result<v1::GrantReply, Refusal> {
        let shard = self.groups.shard(ShardId(request.shard))?;
        shard.hosted.leads()?;
        shard.check_history(NamespaceId(request.namespace))?;
        self.groups.directory.read(|directory| check_not_deleted(directory, NamespaceId(request.namespace)))?;
        shard.catch_up(request.seen, deadline).await?;
        let namespace = NamespaceId(request.namespace);
        let admitted = shard
            .admission
            .admit_grant(namespace, SlotSize(request.slot_size), SlotCount(request.slots), deadline)
            .await?;
        request.slots = admitted.slots.0;
        self.keep_holders_apart(&shard.hosted, &mut request, terms);
        let ttl = if request.ttl_ms == 0 { GRANT_TTL_MAX } else { Duration::from_millis(request.ttl_ms.into()) };
        let grant_request = GrantRequest {
            request: request_id(request.request, 0)?,
            writer: convert::writer_id(&request.writer)?,
            namespace,
            slot_size: SlotSize(request.slot_size),
            slots: SlotCount(request.slots),
            ttl,
        };
        // Only a durable namespace has a policy here, so `None` means the class `cache`.
        let policy = shard.hosted.read(|state| policy_under(state, grant_request.namespace, terms))?;
        let is_full_cache = policy.is_none() && shard.hosted.read(Shard::is_evicting);
        let placement = self.placement(shard, &request, terms, contents, is_full_cache)?;
        let rotation = placement.as_ref().map(|placement| placement.rotation);
        let needed = if placement.is_some() || is_full_cache { request.needed_slots.min(request.slots) } else { 0 };
        let needed_bytes = u64::from(needed) * u64::from(request.slot_size);
        let advance = if policy.is_none() { self.advance(shard, &request)? } else { None };

        let mut order =
            Order { request: grant_request.clone(), placement, even: Vec::new(), needed_bytes, busy: BTreeSet::new() };
        let unreachable = request.avoid.iter().copied().map(NodeId).collect();
        // Refusals come before the queue, because waiting there would hide their cause.
        let mut journals = None;
        match policy {
            // The durable steps are boxed, so that the future of a `cache` grant stays small.
            Some(policy) => {
                let candidates = Box::pin(self.candidates(shard, &grant_request, policy, contents, deadline)).await?;
                journals = Some((policy, candidates));
            }
            None => self.check_turnover(shard, &grant_request)?,
        }
        order.request.slots = advance.map_or(grant_request.slots, |advance| slots_within(advance, &request));

        let mut turn = None;
        if let Some(Waiter { waited, host }) = waiter
            && let Some(slab) =
                self.queued_request(shard, &request, order.request.slots, contents, journals.as_ref())?
        {
            let writer = Writer { id: grant_request.writer, namespace, host };
            let wait = shard.write_queue.wait(writer, slab, waited, wait_end(QUEUE_TIMEOUT, deadline));
            let allotment = match Box::pin(wait).await {
                Ok(own) => &turn.insert(own).allotment,
                Err(queued) => return Ok(v1::GrantReply { queued: Some(queued), ..Default::default() }),
            };
            order.request.slots = SlotCount(allotment.slots);
            order.needed_bytes = needed_bytes.min(u64::from(allotment.slots) * u64::from(request.slot_size));
            order.busy.clone_from(&allotment.busy);
        }

        let granted = match &journals {
            None => {
                let even = self.even_order(shard, &order, &request.avoid)?;
                order.even = even.as_ref().map_or_else(Vec::new, |even| even.nodes.clone());
                let granted = self.plan_grant(shard, &order, None, &request.avoid, deadline).await;
                if let (Some(even), Ok((grant, _))) = (even, &granted) {
                    even.record_grant(grant);
                }
                granted
            }
            Some((policy, candidates)) => {
                let admit = |count| candidates.best(count, order.request.slots, &unreachable);
                Box::pin(self.grant_durable(shard, &order, terms, *policy, admit, deadline)).await
            }
        };

        if let Err(GrantError::Memory(_) | GrantError::Quota(_)) = &granted {
            shard.moves.report_shortage(grant_request.slot_size);
        }
        let shortage = Shortage { namespace: grant_request.namespace, slot_size: grant_request.slot_size };
        match &granted {
            Err(error) if error.is_reclaimable_quota() => shard.eviction.report_quota_shortage(shortage),
            // Eviction cannot help, but the end of pins can.
            Err(GrantError::Memory(no_space)) if no_space.terminal => {
                shard.eviction.pin_limit.record_shortage(shortage.namespace);
            }
            // With too few nodes, the remaining ones may also be full.
            Err(GrantError::Memory(_) | GrantError::TooFewNodes(_)) => shard.eviction.report_memory_shortage(shortage),
            _ => {}
        }
        let (grant, applied_ms) = granted.map_err(GrantError::into_refusal)?;
        let is_scarce = turn.as_ref().is_some_and(|turn| turn.allotment.is_scarce);
        if let Some(turn) = turn {
            let holders = grant.holders.iter().map(|holder| holder.region.node).collect();
            turn.record_grant(grant.id, holders, grant.slot_size.0.into(), grant.slots.0);
        }
        shard.eviction.record_grant(&grant);
        shard.turnover.record_grant(&grant);
        if is_full_cache && grant.slab_bytes() < order.needed_bytes {
            shard.eviction.report_unmet((order.needed_bytes - grant.slab_bytes()) * grant.holders.len() as u64);
        }
        if let Some(rotation) = rotation {
            shard.homes.record_grant(rotation, &grant);
        }
        let shared = shard.hosted.read(|state| state.shared_domain(&grant));
        let signed = sign(&self.config, grant);
        metrics::granted(shard.id, shared);
        Ok(v1::GrantReply {
            grant: signed.into(),
            applied_ms,
            changes: messages::changes_since(&self.groups, request.seen),
            on_demand: is_scarce || advance.is_some_and(|advance| advance.is_on_demand),
            queued: None,
        })
    }

    /// Has the writer try again later, if it must wait for the memory that it has freed itself.
    fn check_turnover(&self, shard: &HostedShard, request: &GrantRequest) -> Result<(), Refusal> {
        let (namespace, needed_bytes) = (request.namespace, u64::from(request.slot_size.0));
        let can_borrow = self.groups.lendable().values().any(|largest| *largest >= needed_bytes);
        let now = shard.hosted.log_now()?;
        shard.hosted.read(|state| {
            if !shard.turnover.must_wait(state, namespace, can_borrow, now) {
                return Ok(());
            }
            let name = state.namespace(namespace).map_or("", |it| &it.name);
            Err(Refusal::NoSpace(v1::NoSpace {
                resource: format!(
                    "{QUOTA} {name} (caches fill the data nodes, so its deleted values count until their memory is free again)"
                ),
                retry_after_ms: millis(refusals::RETRY),
                needed_bytes,
                free_bytes: 0,
                terminal: false,
            }))
        })
    }

    /// Describes a request to the shard's queue. Returns `None` for a slab that does not wait there.
    fn queued_request(
        &self,
        shard: &HostedShard,
        request: &v1::GrantRequest,
        slots: SlotCount,
        contents: Contents,
        journals: Option<&(Policy, Candidates)>,
    ) -> Result<Option<SlabRequest>, Refusal> {
        let shared = shard.homes.pool(shard.hosted.log_now()?, || self.members(&shard.hosted));
        let own_policy = shard.hosted.read(|state| state.namespace(NamespaceId(request.namespace)).map(|it| it.policy));
        let (copies, nodes) = match (contents, journals, own_policy) {
            (Contents::Pages { .. }, Some((policy, candidates)), _) => {
                let unreachable = request.avoid.iter().copied().map(NodeId).collect();
                (policy.copies, candidates.best(policy.copies.into(), SlotCount(1), &unreachable).nodes)
            }
            (_, _, Some(policy)) if policy.is_memory() => {
                (policy.copies, self.usable(&shared, &request.avoid).collect())
            }
            _ => return Ok(None),
        };
        let members = shared.pool.nodes.iter().filter(|(node, _)| nodes.contains(node));
        let bounds = |member: &Member| NodeBounds::new(member.capacity, member.free, self.groups.shard_count());
        Ok(Some(SlabRequest {
            slot_bytes: request.slot_size.into(),
            copies: copies.into(),
            slots: slots.0,
            needed: request.needed_slots.max(1),
            nodes: members.map(|(node, member)| (*node, bounds(member))).collect(),
        }))
    }

    /// Whether eviction frees memory within milliseconds, as long as some slabs are cold.
    pub(super) fn evicts_cold_slabs(&self) -> bool {
        self.config.eviction.low > 0
    }

    /// How much memory a `cache` writer may take beyond its present need. Returns `None` for no limit: if the writer
    /// does not state its need, or the shard does not evict cold slabs.
    fn advance(&self, shard: &HostedShard, request: &v1::GrantRequest) -> Result<Option<Advance>, Refusal> {
        if request.needed_slots > 0 && shard.hosted.read(|state| state.is_memory(NamespaceId(request.namespace))) {
            return Ok(Some(MEMORY_ADVANCE));
        }
        if request.needed_slots == 0 || !self.evicts_cold_slabs() {
            return Ok(None);
        }
        let pace = shard.eviction.pace(shard.hosted.log_now()?);
        Ok(Some(shard.hosted.read(|state| state.advance_at(pace, SlotSize(request.slot_size)))))
    }

    /// Prepares the shard for a durable grant and finds the journals with room for it.
    async fn candidates(
        &self,
        shard: &HostedShard,
        &GrantRequest { namespace, slot_size, .. }: &GrantRequest,
        policy: Policy,
        contents: Contents,
        deadline: Instant,
    ) -> Result<Candidates, Refusal> {
        if matches!(contents, Contents::Values) {
            // The shard learns later than the directory that a namespace holds objects.
            self.groups.directory.read(|directory| match directory.namespace(namespace) {
                Some(known) if directory.object_policy(namespace).is_some() => Err(holds_objects(known)),
                Some(_) => Ok(()),
                None => Err(refusals::not_ready(format!("the directory replica lacks {namespace}"), refusals::RETRY)),
            })?;
        }
        catalog::ensure_durable(&shard.hosted, deadline).await?;
        let for_pages = matches!(contents, Contents::Pages { .. });
        let mut candidates = self.journals.candidates(&shard.hosted, policy, slot_size, for_pages, deadline).await?;
        if let Contents::Pages { unuploaded_percent: Some(percent), .. } = contents {
            self.journals.limit_unuploaded(&mut candidates, policy, percent)?;
        }
        Ok(candidates)
    }
}

/// Limits the slots that a writer requests in advance. Slabs that are filled side by side share the limit.
fn slots_within(Advance { slab_bytes, .. }: Advance, request: &v1::GrantRequest) -> SlotCount {
    let bytes = (slab_bytes / u64::from(request.slabs.max(1))).max(DEALT_SLAB_BYTES_MIN.min(slab_bytes));
    let fitting = u32::try_from(bytes.div_ceil(request.slot_size.max(1).into())).unwrap_or(u32::MAX);
    // A remainder would make the writer's next shares uneven.
    let remainder = if request.slabs > 1 { fitting % request.needed_slots } else { 0 };
    SlotCount(request.slots.min((fitting - remainder).max(request.needed_slots)))
}

/// The policy of a durable namespace as `terms` change it. Returns `None` for another namespace, which takes no terms.
fn policy_under(state: &Shard, namespace: NamespaceId, terms: Terms) -> Result<Option<Policy>, Refusal> {
    let policy = grants::durable_policy(state, namespace);
    if policy.is_some() || terms == Terms::default() {
        return Ok(policy.map(|policy| terms.applied_to(policy)));
    }
    Err(match state.namespace(namespace) {
        Some(known) => {
            let expected = format_args!("unset in the cache namespace {:?}", known.name);
            Refusal::malformed("options", expected, "copies, hold or bulk, which need a durable namespace")
        }
        None => Refusal::UnknownNamespace(v1::UnknownNamespace { id: namespace.0, name: String::new() }),
    })
}

//! `GrantWith` and `GrantPages`: allocate a slab, and start lending, eviction or compaction if there is no room for it.
//!
//! Writers call them on a shard's leader, for values and for the pages of objects. `Terms` are the options of a durable
//! put, whose holders also need journal space. A *terminal* shortage is one that waiting cannot end, so the client does
//! not retry.

use crate::{
    calls::refusals::{self, unexpected_outcome},
    config::MetaConfig,
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    lending, metrics,
    objects::evict_for_quota,
    replica::{
        grants::{self, GrantError, GrantPlanRequest, sign},
        hosted::Hosted,
    },
    service::{
        messages,
        validate::{check_not_deleted, holds_objects, request_id},
    },
    shard::{
        HostedShard,
        allowance::{NodeBounds, PageRequest},
        catalog,
        homes::{EvenOrder, SharedPool},
        page_queue::Writer,
        reclaim::ReclaimState,
    },
    space::journals::{Admission, Candidates, Journals},
};
use quarry_meta_state::{
    Directory, Shard,
    directory::{Policy, Standing},
    shard::{
        Advance, GrantRequest, ShardOutcome, Shortage,
        durable::Terms,
        home::{Member, Rotation},
        plan::{Bounds, Preference},
    },
};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_sharing::Host;
use quarry_wire::{
    grant::Grant,
    ids::{ExtentId, NamespaceId, NodeId, ShardId},
    limits::{EXTENT_BYTES, GRANT_TTL_MAX},
    units::{SlotCount, SlotSize, millis},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a grant waits for eviction to free part of an exhausted quota.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a stale plan is retried.
const REPLAN_PAUSE: Duration = Duration::from_millis(5);
/// How long a durable grant waits for other writers to return their slabs.
const SLAB_TIMEOUT: Duration = Duration::from_millis(500);
/// How long one call waits in the queue for pages.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a `cache` grant waits for eviction. A longer wait means that the victims are not cold.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);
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
        /// The writer's place in the queue. `None` for a writer of a release that cannot wait there.
        waited_ms: Option<u32>,
        host: Host,
    },
}

/// A slab to allocate.
#[derive(Clone)]
struct Order {
    request: GrantRequest,
    /// `None` if free memory alone decides.
    placement: Option<Placement>,
    /// Takes the place of `placement`, unless it is empty.
    even: Vec<NodeId>,
    /// See [`Preference::needed_bytes`].
    needed_bytes: u64,
    /// The nodes that have enough pages in flight.
    busy: BTreeSet<NodeId>,
}

impl Order {
    fn preference(&self, avoid: &BTreeSet<NodeId>) -> Preference {
        let order = |it: &Placement| it.pool.order(it.rotation, it.host.as_deref(), avoid);
        let mut nodes = match &self.placement {
            Some(placement) if self.even.is_empty() => order(placement),
            Some(_) | None => self.even.clone(),
        };
        // Only a preference, so that the copies stay in different zones.
        nodes.sort_by_key(|node| self.busy.contains(node));
        Preference { nodes, needed_bytes: self.needed_bytes }
    }
}

/// The input for choosing holders from a writer's home set.
#[derive(Clone)]
struct Placement {
    pool: Arc<SharedPool>,
    rotation: Rotation,
    /// The writer's host, if a node there should be the first holder.
    host: Option<String>,
}

/// Plans, proposes and signs grants.
pub(crate) struct Allocator {
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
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
        let mut turn = None;
        let granted = match policy {
            None => {
                self.check_turnover(shard, &grant_request)?;
                order.request.slots = advance.map_or(grant_request.slots, |advance| slots_within(advance, &request));
                let even = self.even_order(shard, &order, &request.avoid)?;
                order.even = even.as_ref().map_or_else(Vec::new, |even| even.nodes.clone());
                let granted = self.plan_grant(shard, &order, None, &request.avoid, deadline).await;
                if let (Some(even), Ok((grant, _))) = (even, &granted) {
                    even.record_grant(grant);
                }
                granted
            }
            // The steps are boxed, so that the future of a `cache` grant stays small.
            Some(policy) => {
                // Full journals refuse before the queue, because waiting there would hide the cause.
                let candidates = Box::pin(self.candidates(shard, &grant_request, policy, contents, deadline)).await?;
                let unreachable = request.avoid.iter().copied().map(NodeId).collect();
                if let Contents::Pages { waited_ms: Some(waited_ms), host, .. } = contents {
                    let best = candidates.best(policy.copies.into(), SlotCount(1), &unreachable);
                    let pages = self.page_request(shard, &request, policy, &best)?;
                    let waited = Duration::from_millis(waited_ms.into());
                    let writer = Writer { id: grant_request.writer, namespace, host };
                    let wait = shard.page_queue.wait(writer, pages, waited, wait_end(QUEUE_TIMEOUT, deadline));
                    let allotment = match Box::pin(wait).await {
                        Ok(own) => &turn.insert(own).allotment,
                        Err(queued) => return Ok(v1::GrantReply { queued: Some(queued), ..Default::default() }),
                    };
                    order.request.slots = SlotCount(allotment.slots);
                    order.busy.clone_from(&allotment.busy);
                }
                let admit = |count| candidates.best(count, order.request.slots, &unreachable);
                Box::pin(self.grant_durable(shard, &order, terms, policy, admit, deadline)).await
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
        if is_full_cache && grant.slab_bytes() < needed_bytes {
            shard.eviction.report_unmet((needed_bytes - grant.slab_bytes()) * grant.holders.len() as u64);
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
                    "{} {name} (caches fill the data nodes, so its deleted values count until their memory is free again)",
                    grants::QUOTA
                ),
                retry_after_ms: millis(refusals::RETRY),
                needed_bytes,
                free_bytes: 0,
                terminal: false,
            }))
        })
    }

    /// Describes a request for pages on the admitted journals to the shard's queue.
    fn page_request(
        &self,
        shard: &HostedShard,
        request: &v1::GrantRequest,
        policy: Policy,
        admission: &Admission,
    ) -> Result<PageRequest, Refusal> {
        let shared = shard.homes.pool(shard.hosted.log_now()?, || self.members(&shard.hosted));
        let members = shared.pool.nodes.iter().filter(|(node, _)| admission.nodes.contains(node));
        let bounds = |member: &Member| NodeBounds::new(member.capacity, member.free, self.groups.shard_count());
        Ok(PageRequest {
            slot_bytes: request.slot_size.into(),
            copies: policy.copies.into(),
            slots: request.slots,
            needed: request.needed_slots.max(1),
            nodes: members.map(|(node, member)| (*node, bounds(member))).collect(),
        })
    }

    /// Chooses the writer's home set and its rotation. Returns `None` if free memory alone should choose the holders,
    /// because all nodes share one network address and the writer prefers none.
    fn placement(
        &self,
        shard: &HostedShard,
        request: &v1::GrantRequest,
        terms: Terms,
        contents: Contents,
        is_full_cache: bool,
    ) -> Result<Option<Placement>, Refusal> {
        let shared = shard.homes.pool(shard.hosted.log_now()?, || self.members(&shard.hosted));
        // In a full cache, the node that evicts most has the most free bytes, and would take ever more of the writes.
        let uses_home_set = shared.pool.has_several_links() || is_full_cache && shared.pool.nodes.len() > 1;
        let is_for_pages = matches!(contents, Contents::Pages { .. });
        let is_on_host = request.on_host && !is_for_pages && shared.pool.has_host(&request.host);
        if !uses_home_set && !is_on_host {
            return Ok(None);
        }
        let policy = shard.hosted.read(|state| state.namespace(NamespaceId(request.namespace)).map(|it| it.policy));
        let copies = policy.map_or(1, |policy| terms.applied_to(policy).copies);
        let rotation = shard.homes.rotation(request, copies, is_for_pages);
        let host = if is_on_host { Some(request.host.clone()) } else { None };
        Ok(Some(Placement { pool: shared, rotation, host }))
    }

    /// The nodes for a slab of the class `memory`, unless its writer has asked for its own host.
    fn even_order<'a>(
        &self,
        shard: &'a HostedShard,
        Order { request, placement, .. }: &Order,
        unreachable: &[u64],
    ) -> Result<Option<EvenOrder<'a>>, Refusal> {
        let policy = shard.hosted.read(|state| state.namespace(request.namespace).map(|it| it.policy));
        let is_on_host = placement.as_ref().is_some_and(|placement| placement.host.is_some());
        let Some(policy) = policy.filter(|policy| policy.is_memory() && !is_on_host) else { return Ok(None) };
        let shared = shard.homes.pool(shard.hosted.log_now()?, || self.members(&shard.hosted));
        let avoid = self.liveness.unusable_nodes(&self.groups.directory, unreachable);
        let nodes = shared.pool.nodes.keys().copied().filter(|node| !avoid.contains(node));
        // The planner has yet to validate the request.
        let bytes = (u64::from(request.slot_size.0) * u64::from(request.slots.0)).min(EXTENT_BYTES);
        Ok(Some(shard.homes.even_order(nodes, policy.copies, bytes)))
    }

    /// The nodes that can take slabs, with their addresses and the memory that the directory can still lend.
    fn members(&self, replica: &Hosted<Shard>) -> BTreeMap<NodeId, Member> {
        let mut members = replica.read(Shard::members);
        self.groups.directory.read(|directory| {
            for region in directory.regions().filter(|it| it.state.up).map(|it| it.state.region) {
                let Some((member, node)) = members.get_mut(&region.node).zip(directory.node(region.node)) else {
                    continue;
                };
                member.free += directory.unlent_bytes(region);
                node.address.rsplit_once(':').map_or(&*node.address, |(host, _)| host).clone_into(&mut member.address);
            }
        });
        // This replica of the directory may lag behind the shard.
        members.retain(|_, member| !member.address.is_empty());
        members
    }

    /// Makes the request avoid one node of each pair that cannot reach each other.
    fn keep_holders_apart(&self, replica: &Hosted<Shard>, request: &mut v1::GrantRequest, terms: Terms) {
        let policy = replica.read(|state| state.namespace(NamespaceId(request.namespace)).map(|it| it.policy));
        let copies = policy.map_or(1, |policy| terms.applied_to(policy).copies);
        let usable = || {
            let unusable = self.liveness.unusable_nodes(&self.groups.directory, &request.avoid);
            self.groups.directory.read(|directory| {
                let up = directory.live_data_nodes();
                let serves = |node| directory.node(node).is_none_or(|it| it.standing == Standing::Serving);
                up.filter(|node| serves(*node) && !unusable.contains(node)).collect()
            })
        };
        let apart = self.liveness.paths.keep_apart(copies.into(), usable, Instant::now());
        request.avoid.extend(apart.into_iter().map(|node| node.0));
    }

    /// Whether eviction frees memory within milliseconds, as long as some slabs are cold.
    fn evicts_cold_slabs(&self) -> bool {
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

    /// Grants a slab on the best journals, or on any journal with room if the best ones lack memory.
    async fn grant_durable(
        &self,
        shard: &HostedShard,
        order: &Order,
        terms: Terms,
        policy: Policy,
        admit: impl Fn(usize) -> Admission,
        deadline: Instant,
    ) -> Result<(Grant, u64), GrantError> {
        let [best, all] = [policy.copies.into(), usize::MAX].map(admit);
        let least = usize::from(policy.least.max(1));
        match self.grant_on(shard, order, terms, &best, least, deadline).await {
            Err(error) if error.is_placement() && best != all => {
                self.grant_on(shard, order, terms, &all, least, deadline).await
            }
            granted => granted,
        }
    }

    /// Grants a durable slab on at least `least` of the admitted nodes.
    ///
    /// Bulk slabs are free again as soon as their pages are synced, long before the grant expiry that the planner
    /// reports. While the shard has writers, the grant therefore waits here for the next free range.
    async fn grant_on(
        &self,
        shard: &HostedShard,
        order: &Order,
        terms: Terms,
        admission: &Admission,
        least: usize,
        deadline: Instant,
    ) -> Result<(Grant, u64), GrantError> {
        let request = GrantRequest { slots: admission.slots, ..order.request.clone() };
        let order = Order { request: request.clone(), ..order.clone() };
        let excluded: Vec<u64> = self.groups.data_nodes().difference(&admission.nodes).map(|node| node.0).collect();
        let fits = |state: &Shard| {
            let bytes = request.slot_size.0.into();
            let draining = shard.reclaim.draining();
            admission.nodes.iter().filter(|node| state.has_place_on(**node, bytes, &draining)).count() >= least
        };
        let may_fit = |state: &Shard| admission.nodes.len() >= least && (state.is_written() || fits(state));
        let until = wait_end(SLAB_TIMEOUT, deadline);
        let mut queue_guard = None;
        loop {
            let error = match self.plan_grant(shard, &order, Some(terms), &excluded, deadline).await {
                Err(error) if error.is_placement() && shard.hosted.read(may_fit) => error,
                granted => return granted,
            };
            shard
                .eviction
                .report_memory_shortage(Shortage { namespace: request.namespace, slot_size: request.slot_size });
            if queue_guard.is_some() {
                // The range that seemed free may belong to a grant that is not applied yet.
                sleep(REPLAN_PAUSE).await;
            } else {
                queue_guard = timeout_at(until, shard.queue_for_slab()).await.ok();
            }
            if until <= Instant::now() || !shard.hosted.wait_for(until, fits).await {
                return Err(error.retry_after(REPLAN_PAUSE));
            }
        }
    }

    /// Plans and proposes the grant, and returns it with the log time of its entry. Without room, it borrows extents or
    /// waits briefly for eviction, and then plans again.
    async fn plan_grant(
        &self,
        shard: &HostedShard,
        order: &Order,
        terms: Option<Terms>,
        unreachable: &[u64],
        deadline: Instant,
    ) -> Result<(Grant, u64), GrantError> {
        let grant_request = &order.request;
        let shortage = Shortage { namespace: grant_request.namespace, slot_size: grant_request.slot_size };
        let quota_deadline = wait_end(QUOTA_TIMEOUT, deadline);
        let mut eviction_deadline = None;
        let feed_positions =
            || (self.groups.directory.read(Directory::feed_position), shard.hosted.read(Shard::feed_position));
        loop {
            if let Some(terms) = terms {
                Box::pin(free_quota(shard, shortage, terms, deadline)).await?;
            }
            let (produced, applied) = feed_positions();
            let bounds = self.bounds(&shard.reclaim, unreachable);
            let plan_request = GrantPlanRequest {
                meta: self.config.node,
                request: grant_request.clone(),
                bounds: bounds.clone(),
                preference: order.preference(&bounds.avoid),
                terms,
            };
            let done = match shard.hosted.plan(plan_request, deadline).await {
                Err(refusal) if refusal.is_reclaimable_quota() => {
                    if wait_for_quota(shard, shortage, quota_deadline).await {
                        // Back off, because other grants may take the freed quota first.
                        sleep(REPLAN_PAUSE).await;
                        continue;
                    }
                    return Err(refusal);
                }
                Err(mut refusal @ (GrantError::Memory(_) | GrantError::TooFewNodes(_))) => {
                    if self.borrow_extents(shard, grant_request, &bounds, deadline).await? {
                        continue;
                    }
                    // The plan and the lending read the directory and the shard at different times. A region or an extent
                    // that was on its way between them may have been seen in neither.
                    if let GrantError::Memory(no_space @ v1::NoSpace { terminal: true, .. }) = &mut refusal
                        && (produced != applied || feed_positions() != (produced, applied))
                    {
                        (no_space.terminal, no_space.retry_after_ms) = (false, millis(refusals::RETRY));
                        no_space.resource = grants::awaiting_directory(shard.id);
                    }
                    if let GrantError::Memory(no_space @ v1::NoSpace { terminal: false, .. }) = &mut refusal
                        && terms.is_none()
                        && self.evicts_cold_slabs()
                    {
                        let until = *eviction_deadline.get_or_insert_with(|| wait_end(EVICTION_TIMEOUT, deadline));
                        if wait_for_eviction(shard, shortage, &bounds, until).await {
                            continue;
                        }
                        // A slab may go cold at any time.
                        no_space.retry_after_ms = no_space.retry_after_ms.min(millis(refusals::RETRY));
                    }
                    return Err(match refusal {
                        GrantError::Memory(shortage) => GrantError::Memory(self.retryable_if_reclaimable(
                            shard,
                            grant_request,
                            &bounds.avoid,
                            shortage,
                        )),
                        other => other,
                    });
                }
                done => done?,
            };
            match done.outcome {
                ShardOutcome::Grant(Ok(grant)) => return Ok((grant, done.at.0)),
                // Another command took the location after planning.
                ShardOutcome::Grant(Err(refusal))
                    if grants::is_stale_plan(&refusal) && Instant::now() + REPLAN_PAUSE < deadline =>
                {
                    sleep(REPLAN_PAUSE).await;
                }
                ShardOutcome::Grant(Err(refusal)) => {
                    let refusal = shard.hosted.read(|state| grants::refused(refusal, grant_request, state, done.at));
                    // Other grants may have exhausted the quota after planning.
                    if !(refusal.is_reclaimable_quota() && wait_for_quota(shard, shortage, quota_deadline).await) {
                        return Err(refusal);
                    }
                }
                other => return Err(unexpected_outcome(&other).into()),
            }
        }
    }

    /// Requests an extent on every node without room for the slot. Returns whether room appeared in time to plan again.
    async fn borrow_extents(
        &self,
        shard: &HostedShard,
        grant_request: &GrantRequest,
        bounds: &Bounds,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let bytes = u64::from(grant_request.slot_size.0);
        let draining: Vec<ExtentId> =
            shard.hosted.read(|state| state.with_place(&bounds.draining_extents, bytes).collect());
        if shard.reclaim.cancel_own_drains(draining) && Instant::now() + REPLAN_PAUSE < deadline {
            return Ok(true);
        }
        let full_nodes = shard.hosted.read(|state| state.lacks_place(bytes, &bounds.avoid));
        lending::request_extents(shard, &full_nodes, bytes, deadline).await?;
        let lendable = self.groups.lendable();
        let mut expected = lending::expected_extents(&self.groups, shard.id);
        if shard.hosted.read(Shard::is_evicting) {
            // Its own cold slabs are free sooner than a donor's extent.
            expected.clear();
        }
        let is_expected = |node: &NodeId| {
            let given = expected.get(node).and_then(|(incoming, _)| incoming.reclaimable_bytes());
            lendable.get(node).copied().max(given).is_some_and(|largest| largest >= bytes)
        };
        let incoming = full_nodes.into_iter().filter(is_expected).collect();
        Ok(lending::wait_for_room(shard, &incoming, bytes, deadline).await && Instant::now() + REPLAN_PAUSE < deadline)
    }

    /// Makes a shortage retryable, with a short delay, if other shards may return memory.
    fn retryable_if_reclaimable(
        &self,
        shard: &HostedShard,
        grant_request: &GrantRequest,
        avoid: &BTreeSet<NodeId>,
        mut shortage: v1::NoSpace,
    ) -> v1::NoSpace {
        let full_nodes = shard.hosted.read(|state| state.lacks_place(grant_request.slot_size.0.into(), avoid));
        let is_expected =
            || lending::expected_extents(&self.groups, shard.id).keys().any(|node| full_nodes.contains(node));
        if shortage.terminal && lending::may_be_freed(&self.groups, shard.id, &full_nodes, self.config.eviction.low > 0)
            || !shortage.terminal && is_expected()
        {
            (shortage.terminal, shortage.retry_after_ms) = (false, millis(refusals::RETRY));
            shortage.resource = grants::awaiting_other_shards(shard.id);
        }
        shortage
    }

    /// The planner's constraints: nodes and extents to avoid, and memory that can still be lent.
    fn bounds(&self, reclaim: &ReclaimState, unreachable: &[u64]) -> Bounds {
        Bounds {
            avoid: self.liveness.unusable_nodes(&self.groups.directory, unreachable),
            draining_extents: reclaim.draining(),
            lendable: self.groups.lendable(),
            eviction_disabled: self.config.eviction.low == 0,
            cap_slab_size: true,
        }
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

/// When a wait for room ends. It takes at most a third of the call's time, so that the writer learns of the shortage
/// instead of timing out, or still has time to write.
fn wait_end(limit: Duration, deadline: Instant) -> Instant {
    let now = Instant::now();
    now + limit.min(deadline.saturating_duration_since(now) / 3)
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

/// Evicts uploaded objects until the quota has room for one slot.
async fn free_quota(shard: &HostedShard, slot: Shortage, terms: Terms, deadline: Instant) -> Result<(), Refusal> {
    let policy = |state: &Shard| {
        if state.holds_objects(slot.namespace) { grants::durable_policy(state, slot.namespace) } else { None }
    };
    let Some(policy) = shard.hosted.read(policy) else { return Ok(()) };
    let bytes = u64::from(slot.slot_size.0) * u64::from(terms.applied_to(policy).copies);
    evict_for_quota(shard, slot.namespace, bytes, deadline).await.map_err(refusals::not_proposed)
}

/// Reports a memory shortage and waits until one more node has room. Returns false on timeout.
async fn wait_for_eviction(shard: &HostedShard, shortage: Shortage, bounds: &Bounds, deadline: Instant) -> bool {
    let full_nodes = shard.hosted.read(|state| state.lacks_place(shortage.slot_size.0.into(), &bounds.avoid));
    shard.eviction.report_memory_shortage(shortage);
    if full_nodes.is_empty() {
        // Room has appeared since the plan, or belongs to a draining extent.
        sleep(REPLAN_PAUSE).await;
    } else {
        lending::wait_for_room(shard, &full_nodes, shortage.slot_size.0.into(), deadline).await;
    }
    let is_in_time = Instant::now() < deadline;
    if !is_in_time {
        shard.eviction.record_wait();
    }
    is_in_time
}

/// Reports a quota shortage and waits for eviction to resolve it. Returns false on timeout.
async fn wait_for_quota(shard: &HostedShard, shortage: Shortage, deadline: Instant) -> bool {
    shard.eviction.report_quota_shortage(shortage);
    let may_fit = |state: &Shard| {
        state.lacks_quota(shortage).is_none() || state.evictable_objects(shortage.namespace).next().is_some()
    };
    shard.hosted.wait_for(deadline, may_fit).await && Instant::now() < deadline
}

//! Opens a slab: requests a grant from the shard and arms it on its holders.
//!
//! A holder that cannot be armed is avoided for a while, and skipped if enough others remain. The shard may grant fewer
//! slots than requested when memory is short. `journal_room.rs` handles holders that lack journal space.
//! A request for pages or for the class `memory` may have to wait in the shard's queue, and is then repeated.

use crate::{
    config::locality::Placement,
    endpoints::{Direction, Endpoints},
    error::{CallError, PutError},
    session::{Session, request_ids::Duplicate, retry, retry::Fault, view::VerifyError},
    write::{
        journal_room::JournalRoom,
        pool_key::SlabPoolKey,
        progress::PoolProgress,
        put_options::Terms,
        slab::{Armed, Granted, Slab, SlabUsage, release_grant},
        slots::SlabRequest,
        slow,
    },
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_fabric::FabricAddress;
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_wire::{
    grant::{Grant, Purpose},
    ids::NodeId,
    limits::GRANT_TTL_MAX,
    units::millis,
};
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// No write starts this close to the expiry of a grant. Capped at a quarter of the grant's TTL.
const EXPIRY_MARGIN: Duration = Duration::from_secs(3);
/// A quicker Arm may have spent its time on opening a lane.
const CONGESTED_ARM: Duration = Duration::from_millis(300);
/// Longest pause that a shard can request.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Requests for durable memory per doubling of the pause. This keeps the pause a fraction of the time already waited.
const POLLS_PER_DOUBLING: u32 = 4;

/// What the openings of a pool tell the puts that wait for them.
#[derive(Debug, Default)]
pub(crate) struct Status {
    /// Whether the shard queues the pool's requests.
    pub(crate) may_queue: bool,
    /// The holders whose reply to Arm is outstanding. A put that times out names them.
    pub(crate) arming: Mutex<BTreeSet<NodeId>>,
    pub(crate) progress: Arc<PoolProgress>,
}

/// Opens a slab of up to the requested slots. Retries shortages of memory or holders until `deadline`, and reports them to
/// `on_shortage`, which returns whether the request should stay in the shard's queue.
pub(crate) async fn open(
    session: &Arc<Session>,
    endpoints: &Endpoints,
    pool_key: SlabPoolKey,
    request: SlabRequest,
    deadline: Instant,
    status: &Status,
    on_shortage: impl Fn(&PutError) -> bool,
) -> Result<Arc<Slab>, PutError> {
    let mut opener = Opener {
        session,
        endpoints,
        pool_key,
        deadline,
        began: Instant::now(),
        status,
        room: JournalRoom::new(request.slots),
        request,
        attempt: 0,
    };
    loop {
        let (after, error) = match opener.try_open().await? {
            Step::Opened(slab) => return Ok(slab),
            Step::Retry(after, error) => (after, error),
            // The waiting puts have deadlines of their own, and the request keeps its place until the last one leaves.
            Step::Queued(error) if on_shortage(&error) && !session.is_closing() => {
                opener.deadline = opener.deadline.max(Instant::now() + session.options.timeout);
                continue;
            }
            Step::Queued(error) => return Err(error),
        };
        let deadline = opener.deadline;
        // Only an Arm shows whether a journal has room again. An Arm that the deadline cuts short would mark its holder
        // as failed, so a durable retry needs time to spare.
        let needed = if opener.is_durable() { 2 * after } else { after };
        if Instant::now() + needed >= deadline || session.is_closing() {
            return Err(error);
        }
        if matches!(error, PutError::NoSpace { .. }) {
            session.counters.record_space_wait(after);
        }
        on_shortage(&error);
        session.control.pause(after).await;
        if Instant::now() >= deadline {
            return Err(error);
        }
        opener.attempt += 1;
    }
}

/// The attempts to open one slab.
struct Opener<'a> {
    session: &'a Arc<Session>,
    endpoints: &'a Endpoints,
    pool_key: SlabPoolKey,
    deadline: Instant,
    began: Instant,
    status: &'a Status,
    room: JournalRoom,
    request: SlabRequest,
    attempt: u32,
}

enum Step {
    Opened(Arc<Slab>),
    /// Retry after this pause, or report this shortage if time runs out.
    Retry(Duration, PutError),
    /// Ask again at once, because the shard has done the waiting.
    Queued(PutError),
}

/// A shard's answer to a request for a slab.
enum Answer {
    Granted(Granted),
    Queued(v1::Queued),
}

impl Opener<'_> {
    fn is_durable(&self) -> bool {
        self.session.control.view().read().is_durable(self.pool_key.namespace)
    }

    async fn try_open(&mut self) -> Result<Step, PutError> {
        let mut avoid = self.endpoints.avoided(Direction::Write);
        if self.attempt == 0 && avoid.is_empty() {
            // Only a preference: after a refusal, a slow node is better than none.
            avoid.extend(slow::nodes(self.session, self.endpoints));
        }
        let has_failed_nodes = !avoid.is_empty();
        avoid.extend(self.room.full_nodes());
        let requested_at = Instant::now();
        let request = SlabRequest { slots: self.room.slots(), ..self.request };
        let waited = if self.status.may_queue { Some(self.began.elapsed()) } else { None };
        match request_grant(self.session, self.pool_key, request, &avoid, waited, self.deadline).await {
            Ok(Answer::Queued(queued)) => Ok(self.after_queued(&queued, requested_at)),
            Ok(Answer::Granted(grant)) if self.session.control.shards() != self.pool_key.shards => {
                // The pipeline regroups the pool's values.
                spawn_release(self.session, grant.statement, Vec::new());
                let refusal = Refusal::malformed("shards", self.session.control.shards(), self.pool_key.shards);
                Err(refused(refusal))
            }
            Ok(Answer::Granted(grant)) => Ok(self.arm_all(grant, requested_at).await),
            Err(CallError::Refused(refusal)) => self.after_refusal(*refusal, has_failed_nodes),
            // Nothing was written, so the put has definitely failed. The grant expires if it was issued.
            Err(CallError::Indeterminate { why }) => Err(PutError::Deadline { last: why }),
            Err(error) => Err(error.into()),
        }
    }

    /// Arms the grant on all holders concurrently. Releases it if a journal lacks room or too few holders are armed.
    async fn arm_all(&mut self, grant: Granted, requested_at: Instant) -> Step {
        let session = self.session;
        let statement = &grant.statement;
        let until = self.deadline.min(Instant::now() + session.options.attempt_timeout);
        let arming = &self.status.arming;
        let granted = &grant;
        let (endpoints, rails) = (self.endpoints, &self.endpoints.rails);
        let slab_index = self.request.slab_index;
        let deadline = self.deadline;
        let arms = statement.holders.iter().enumerate().map(|(copy, holder)| async move {
            let node = holder.region.node;
            arming.lock().insert(node);
            let unprepared =
                session.control.view().read().first_record(node).filter(|it| rails.is_unprepared(it, false)).cloned();
            if let Some(record) = unprepared {
                Box::pin(rails.prepare(&record, false, deadline.min(until))).await;
            }
            let sent = Instant::now();
            let outcome = arm(session, granted, node, rails.for_slab(node, slab_index + copy), until).await;
            if let Ok((armed, has_rails)) = &outcome {
                // A new path has no other sign that its connection to the lane will take long.
                if sent.elapsed() >= CONGESTED_ARM {
                    endpoints.flow(node, armed.rail, Direction::Write).record_round_trip(sent);
                }
                rails.note(node, *has_rails);
            }
            let outcome = outcome.map(|(armed, _)| armed);
            arming.lock().remove(&node);
            outcome
        });
        let mut armed = Vec::new();
        let mut last = String::new();
        let mut no_room = None;
        for (outcome, holder) in join_all(arms).await.into_iter().zip(&statement.holders) {
            let node = holder.region.node;
            let why = match outcome {
                Ok(holder) => {
                    armed.push(holder);
                    continue;
                }
                Err(why) => why,
            };
            tracing::debug!(%node, %why, "failed to arm holder");
            if let Fault::Refused(refusal) = &why
                && let Refusal::NoSpace(it) = &**refusal
            {
                no_room = Some(self.room.record(node, statement.slots.0, it.clone()));
            } else {
                // On full links, even a healthy node may not answer in time.
                if Instant::now() < until || !self.endpoints.has_congested_path() {
                    self.endpoints.mark_failed(node);
                }
                last = format!("{node}: {why}");
            }
        }
        let pause = retry::pause(self.attempt);
        if let Some(error) = no_room {
            // Wait for the release: the next grant may need the journal space that the other holders reserved.
            let nodes: Vec<NodeId> = armed.iter().map(|holder| holder.node).collect();
            release_grant(session, statement, nodes.into_iter(), SlabUsage::default()).await;
            return Step::Retry(pause, error);
        }
        // `least` is the minimum number of copies for a put to succeed.
        let needed = usize::from(statement.least).max(1);
        let reached = armed.len();
        if reached < needed {
            spawn_release(session, grant.statement, armed);
            return Step::Retry(pause, PutError::TooFewHolders { needed, reached, last });
        }
        let ttl = statement.ttl;
        // Allow one percent for a holder's clock that runs fast.
        let write_until = requested_at + ttl - ttl / 100 - EXPIRY_MARGIN.min(ttl / 4);
        for holder in &armed {
            self.endpoints.retain_lane(holder.node, &holder.lane);
        }
        Step::Opened(Slab::new(grant, armed, write_until, Arc::clone(&self.status.progress)))
    }

    /// Passes the progress of the shard's queue on to the waiting puts.
    fn after_queued(&self, queued: &v1::Queued, requested_at: Instant) -> Step {
        let stored_at = queued.stored_ms_ago.and_then(|ms| Instant::now().checked_sub(Duration::from_millis(ms)));
        if !self.pool_key.terms.pages {
            // A large value ahead may take its whole grant, and the shard sees no progress before its commit.
            let excused_until = stored_at.unwrap_or(self.began).max(self.began) + GRANT_TTL_MAX;
            self.status.progress.record_stored(excused_until.min(Instant::now()));
            return Step::Queued(PutError::Deadline {
                last: "waiting for earlier writes, which fill the links".to_owned(),
            });
        }
        if let Some(at) = stored_at {
            self.status.progress.record_stored(at);
            if at >= requested_at {
                self.session.counters.queue_advances.fetch_add(1, Ordering::Relaxed);
            }
        }
        let nodes: Vec<String> = queued.awaited.iter().map(|node| NodeId(*node).to_string()).collect();
        let nodes = if nodes.is_empty() { "the data nodes".to_owned() } else { nodes.join(" and ") };
        Step::Queued(PutError::Deadline { last: format!("waiting for {nodes} to store earlier pages") })
    }

    /// Decides whether to repeat a refused grant request. The shard calls a shortage *terminal* if it expects no space
    /// to become free. Even that may end once this client stops avoiding its failed nodes.
    fn after_refusal(&mut self, refusal: Refusal, has_failed_nodes: bool) -> Result<Step, PutError> {
        let backoff = retry::pause(self.attempt);
        let requested = |ms| Duration::from_millis(ms).min(PAUSE_MAX).max(backoff);
        let may_end = match &refusal {
            Refusal::NoSpace(it) => has_failed_nodes || !it.terminal,
            Refusal::TooFewNodes(it) => has_failed_nodes || it.silent > 0,
            _ => return Err(refused(refusal)),
        };
        if matches!(&refusal, Refusal::TooFewNodes(_) | Refusal::NoSpace(v1::NoSpace { terminal: true, .. })) {
            self.session.control.paths.relax_writes();
        }
        match (self.room.take_shortage(may_end), &refusal) {
            (Some(error @ PutError::NoSpace { retry_after: None, .. }), _) => Err(error),
            (Some(error), _) => Ok(Step::Retry(backoff, error)),
            (None, Refusal::TooFewNodes(it)) => {
                let needed = it.needed as usize;
                let reached = it.found as usize;
                let last = self.session.control.unresolved_node().unwrap_or_else(|| refusal.to_string());
                Ok(Step::Retry(requested(it.retry_after_ms), PutError::TooFewHolders { needed, reached, last }))
            }
            (None, Refusal::NoSpace(it)) if may_end => {
                // Any commit may free a bulk slab, long before the expiry that the shard can predict.
                let after = if self.is_durable() {
                    retry::pause(self.attempt / POLLS_PER_DOUBLING)
                } else {
                    requested(it.retry_after_ms)
                };
                Ok(Step::Retry(after, refused(refusal)))
            }
            (None, _) => Err(refused(refusal)),
        }
    }
}

fn refused(refusal: Refusal) -> PutError {
    CallError::Refused(Box::new(refusal)).into()
}

async fn request_grant(
    session: &Session,
    pool_key: SlabPoolKey,
    SlabRequest { slots, needed, width, sequence, .. }: SlabRequest,
    avoid: &BTreeSet<NodeId>,
    waited: Option<Duration>,
    deadline: Instant,
) -> Result<Answer, CallError> {
    let shard = pool_key.shard.0;
    let seen = session.control.view().read().seen();
    let make = |request| v1::GrantRequest {
        shard,
        request: Some(request),
        writer: session.writer_bytes.clone(),
        namespace: pool_key.namespace.0,
        slot_size: pool_key.slot_size,
        slots,
        ttl_ms: u32::try_from(millis(session.options.grant_ttl)).unwrap_or(0),
        avoid: avoid.iter().map(|node| node.0).collect(),
        seen,
        needed_slots: needed.clamp(1, slots),
        host: session.locality.host().to_owned(),
        slabs: width,
        turn: sequence,
        on_host: session.locality.placement() == Placement::Host,
    };
    let Terms { copies, hold_ms, bulk, pages } = pool_key.terms;
    let waited_ms = waited.map(|waited| u32::try_from(millis(waited)).unwrap_or(u32::MAX));
    let make =
        |request| v1::GrantWithRequest { grant: Some(make(request)), copies: copies.into(), hold_ms, bulk, waited_ms };
    let call = if pages { rpc::grant_pages } else { rpc::grant_with };
    let reply = session.control.command(shard, Duplicate::Harmless, |id| call(&make(id)), deadline).await?;
    if let Some(queued) = reply.queued {
        return Ok(Answer::Queued(queued));
    }
    session.control.record_reply(shard, reply.applied_ms, reply.changes);
    // A grant request names no keys, so the shard cannot refuse one that assumes an old shard count.
    if session.control.view().read().is_shard_count_stale() {
        session.control.describe(deadline).await?;
    }
    let statement = session
        .control
        .with_refreshed_view(deadline, |view| {
            let grant = view.statement(&reply.grant)?;
            check(session, pool_key, slots, &grant).map_err(VerifyError::Invalid)?;
            Ok(grant)
        })
        .await?;
    Ok(Answer::Granted(Granted { statement, signed: reply.grant, is_on_demand: reply.on_demand }))
}

/// Checks that the grant matches the request.
fn check(session: &Session, pool_key: SlabPoolKey, slots: u32, grant: &Grant) -> Result<(), String> {
    let requested = (session.writer, pool_key.namespace, pool_key.shard, pool_key.slot_size, Purpose::Write);
    let found = (grant.writer, grant.namespace, grant.id.shard, grant.slot_size.0, grant.purpose);
    if requested != found || grant.slots.0 > slots || grant.ttl > session.options.grant_ttl {
        return Err(format!(
            "requested {requested:?} with up to {slots} slots, was granted {found:?} with {}",
            grant.slots.0
        ));
    }
    Ok(())
}

/// Arms the grant on one holder. A repeated call returns the same reply while the grant is armed, and fails afterwards.
/// Also returns whether the node has several rails.
pub(crate) async fn arm(
    session: &Session,
    grant: &Granted,
    node: NodeId,
    rails: Vec<u32>,
    until: Instant,
) -> Result<(Armed, bool), Fault> {
    let request = v1::ArmRequest { grant: grant.signed.clone(), writer: session.writer_bytes.clone(), rails };
    let reply = loop {
        let fault = match session.control.try_node(node, rpc::arm(&request), until).await {
            Ok(reply) => break reply,
            Err(fault) => fault,
        };
        // An overloaded node does not count as failed.
        let Some(after) = fault.retry_after().filter(|after| Instant::now() + *after < until) else {
            return Err(fault);
        };
        session.control.pause(after).await;
    };
    if reply.base.checked_add(grant.statement.slab_bytes()).is_none() {
        return Err(Fault::Transport(format!("base {:#x} plus the slab length overflows", reply.base)));
    }
    let lane = FabricAddress::from_bytes(&reply.lane_address).map_err(|error| Fault::Transport(error.to_string()))?;
    let armed =
        Armed { node, lane, rail: reply.rail, provider: reply.provider, key: reply.write_key, base: reply.base };
    Ok((armed, reply.has_rails))
}

fn spawn_release(session: &Arc<Session>, grant: Grant, armed: Vec<Armed>) {
    let task = Arc::clone(session);
    session.tasks.spawn(async move {
        release_grant(&task, &grant, armed.iter().map(|holder| holder.node), SlabUsage::default()).await;
    });
}

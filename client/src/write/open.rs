//! Opens a slab: requests a grant from the shard and arms it on its holders.
//!
//! A holder that cannot be armed is avoided for a while, and skipped if enough others remain. The shard may grant fewer
//! slots than requested when memory is short.

use crate::{
    control::Node,
    endpoints::{Direction, Endpoints},
    error::{CallError, PutError},
    request_ids::Duplicate,
    retry::{self, Fault},
    session::Session,
    view::VerifyError,
    write::{
        pool_key::SlabPoolKey,
        slab::{Armed, Granted, Slab, release_grant},
    },
};
use futures::future::join_all;
use quarry_fabric::FabricAddress;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    grant::{Grant, Purpose},
    ids::NodeId,
    units::millis,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// No write starts this close to the expiry of a grant. Capped at a quarter of the grant's TTL.
const EXPIRY_MARGIN: Duration = Duration::from_secs(3);

/// Opens a slab of up to `slots` slots. Retries shortages of memory or holders until `deadline`, and reports them to
/// `on_shortage`.
pub(crate) async fn open(
    session: &Arc<Session>,
    endpoints: &Endpoints,
    pool_key: SlabPoolKey,
    slots: u32,
    deadline: Instant,
    on_shortage: impl Fn(&PutError),
) -> Result<Arc<Slab>, PutError> {
    let mut attempt = 0;
    loop {
        let avoid = endpoints.avoided(Direction::Write);
        let requested_at = Instant::now();
        let (after, error) = match request_grant(session, pool_key, slots, &avoid, deadline).await {
            Ok(grant) => {
                let (armed, last) = arm_all(session, endpoints, &grant, deadline).await;
                let needed = usize::from(grant.statement.least).max(1);
                if armed.len() >= needed {
                    let ttl = grant.statement.ttl;
                    // Allow one percent for a holder's clock that runs fast.
                    let write_until = requested_at + ttl - ttl / 100 - EXPIRY_MARGIN.min(ttl / 4);
                    for holder in &armed {
                        endpoints.retain_lane(holder.node, &holder.lane);
                    }
                    return Ok(Slab::new(grant, armed, write_until));
                }
                let reached = armed.len();
                spawn_release(session, grant.statement, armed);
                (retry::pause(attempt), PutError::TooFewHolders { needed, reached, last })
            }
            Err(CallError::Refused(refusal)) => match *refusal {
                // Even a terminal shortage may end once the avoided nodes are eligible again.
                Refusal::NoSpace(it) if !it.terminal || !avoid.is_empty() => {
                    let after = Duration::from_millis(it.retry_after_ms).min(Duration::from_secs(1));
                    (after.max(retry::pause(attempt)), CallError::Refused(Box::new(Refusal::NoSpace(it))).into())
                }
                Refusal::TooFewNodes(it) => {
                    let after = Duration::from_millis(it.retry_after_ms).min(Duration::from_secs(1));
                    let (needed, reached) = (it.needed as usize, it.found as usize);
                    let last = Refusal::TooFewNodes(it).to_string();
                    (after.max(retry::pause(attempt)), PutError::TooFewHolders { needed, reached, last })
                }
                other => return Err(CallError::Refused(Box::new(other)).into()),
            },
            // Nothing was written, so the put has definitely failed. The grant expires if it was issued.
            Err(CallError::Indeterminate { why }) => return Err(PutError::Deadline { last: why }),
            Err(error) => return Err(error.into()),
        };
        if Instant::now() + after >= deadline {
            return Err(error);
        }
        on_shortage(&error);
        session.control.pause(after).await;
        attempt += 1;
    }
}

async fn request_grant(
    session: &Session,
    pool_key: SlabPoolKey,
    slots: u32,
    avoid: &BTreeSet<NodeId>,
    deadline: Instant,
) -> Result<Granted, CallError> {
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
    };
    let reply = session
        .control
        .command(shard, "Grant", Duplicate::Harmless, make, deadline, |mut meta, request| async move {
            meta.grant(request).await
        })
        .await?;
    session.control.record_reply(shard, reply.applied_ms, reply.changes);
    let statement = session
        .control
        .with_refreshed_view(deadline, |view| {
            let grant = view.grant(&reply.grant)?;
            check(session, pool_key, slots, &grant).map_err(VerifyError::Invalid)?;
            Ok(grant)
        })
        .await?;
    Ok(Granted { statement, signed: reply.grant })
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

/// Arms the grant on all holders concurrently. Returns the armed holders and the last error.
async fn arm_all(session: &Session, endpoints: &Endpoints, grant: &Granted, deadline: Instant) -> (Vec<Armed>, String) {
    let until = deadline.min(Instant::now() + session.options.attempt_timeout);
    let arms = grant.statement.holders.iter().map(|holder| arm(session, grant, holder.region.node, until));
    let (mut armed, mut last) = (Vec::new(), String::new());
    for (outcome, holder) in join_all(arms).await.into_iter().zip(&grant.statement.holders) {
        match outcome {
            Ok(holder) => armed.push(holder),
            Err(why) => {
                let node = holder.region.node;
                tracing::debug!(%node, %why, "failed to arm holder");
                endpoints.mark_failed(node);
                last = format!("{node}: {why}");
            }
        }
    }
    (armed, last)
}

/// Arms the grant on one holder. A repeated call returns the same reply while the grant is armed, and fails afterwards.
pub(crate) async fn arm(session: &Session, grant: &Granted, node: NodeId, until: Instant) -> Result<Armed, Fault> {
    let request = v1::ArmRequest { grant: grant.signed.clone(), writer: session.writer_bytes.clone() };
    let send = |mut node: Node, request| async move { node.arm(request).await };
    let reply = loop {
        let fault = match session.control.try_node(node, "Arm", request.clone(), until, send).await {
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
    Ok(Armed { node, lane, provider: reply.provider, key: reply.write_key, base: reply.base })
}

fn spawn_release(session: &Arc<Session>, grant: Grant, armed: Vec<Armed>) {
    let task = Arc::clone(session);
    session.tasks.spawn(async move {
        release_grant(&task, &grant, armed.iter().map(|holder| holder.node), 0).await;
    });
}

//! Sends a call about an origin to one data node after another, in rendezvous order.
//!
//! A slow origin looks like a hanging node. Attempts are therefore hedged: the next node starts after half of the time
//! has passed without progress, but the earlier attempt keeps running.
//!
//! *Rendezvous order* ranks the nodes by a hash of the node and the `item`, a key or page. All clients thus ask the
//! same node first, which caches the reply.

use super::rendezvous;
use crate::{
    error::CallError,
    limits::deadline::Deadline,
    objects::error::{ObjectError, OriginFailure},
    session::{retry, retry::Fault},
    shared::Shared,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::ids::NodeId;
use std::time::Duration;
use tokio::time::Instant;

/// Nodes per round. More would only add load to an origin that is in trouble.
const NODES_PER_ROUND: usize = 3;
const HEDGE_AFTER_MAX: Duration = Duration::from_secs(30);
/// How long a node is tried last after it failed to answer.
const SUSPECT_PERIOD: Duration = Duration::from_secs(10);

/// Why one node did not supply the result.
#[derive(Debug)]
pub(crate) enum Miss {
    Node(Fault),
    Origin(v1::OriginFailure),
    /// The node replied with this error, which no other node would change.
    Final(ObjectError),
}

impl From<Fault> for Miss {
    fn from(fault: Fault) -> Self {
        Self::Node(fault)
    }
}

/// Runs `attempt` on the nodes for `item` until one succeeds, a failure is final or `deadline` is near. Each attempt
/// must end by `deadline`.
pub(crate) async fn ask<T, F: Future<Output = Result<T, Miss>>>(
    shared: &Shared,
    item: u64,
    deadline: Instant,
    attempt: impl Fn(NodeId) -> F,
) -> Result<T, ObjectError> {
    ask_patiently(shared, item, &Deadline::fixed(deadline), attempt).await
}

/// Like [`ask`], for attempts that record their progress in `deadline`.
pub(super) async fn ask_patiently<T, F: Future<Output = Result<T, Miss>>>(
    shared: &Shared,
    item: u64,
    deadline: &Deadline,
    attempt: impl Fn(NodeId) -> F,
) -> Result<T, ObjectError> {
    let mut call = Failover { shared, deadline, last: None };
    let mut round = 0;
    loop {
        let nodes = call.candidates(item);
        let pause = retry::pause(round + 2);
        let pause = match call.round(nodes, &attempt).await? {
            Round::Done(result) => return Ok(result),
            Round::Overloaded(after) => after.max(pause),
            Round::Failed => pause,
        };
        if 2 * pause >= deadline.left() || shared.session.is_closing() {
            return Err(call.last.unwrap_or_else(no_live_node));
        }
        shared.session.control.pause(pause).await;
        if !matches!(call.last, Some(ObjectError::Origin(_))) {
            // The directory may know other nodes by now. The known ones can serve without it.
            let until = deadline.at().min(Instant::now() + shared.session.options.attempt_timeout);
            drop(shared.session.control.describe(until).await);
        }
        round += 1;
    }
}

pub(crate) fn no_live_node() -> ObjectError {
    CallError::Unreachable { what: "the origin".to_owned(), last: "no data node is alive".to_owned() }.into()
}

struct Failover<'a> {
    shared: &'a Shared,
    deadline: &'a Deadline,
    /// The most telling failure so far: the origin's, or else the last.
    last: Option<ObjectError>,
}

enum Round<T> {
    Done(T),
    /// The preferred node is busy. Another node would fetch the item a second time.
    Overloaded(Duration),
    Failed,
}

impl Failover<'_> {
    fn candidates(&self, item: u64) -> Vec<NodeId> {
        let mut nodes = self.shared.session.control.view().read().live_nodes();
        rendezvous::rank(item, &mut nodes);
        let mut silent = self.shared.objects.silent_nodes.lock();
        silent.retain(|_, at| at.elapsed() < SUSPECT_PERIOD);
        nodes.sort_by_key(|node| silent.contains_key(node));
        nodes.truncate(NODES_PER_ROUND);
        nodes
    }

    /// Tries `nodes` in order. The next one starts when an attempt fails or is late. An error means that no retry can
    /// help.
    async fn round<T, F: Future<Output = Result<T, Miss>>>(
        &mut self,
        nodes: Vec<NodeId>,
        attempt: &impl Fn(NodeId) -> F,
    ) -> Result<Round<T>, ObjectError> {
        let mut untried = nodes.iter().copied();
        let mut running = FuturesUnordered::new();
        let mut unanswered = Vec::new();
        loop {
            let left = self.deadline.left();
            // After the deadline, an attempt starts only if there is no failure to report yet.
            if let Some(node) = untried.next()
                && (!left.is_zero() || self.last.is_none())
            {
                let attempt = attempt(node);
                running.push(async move { (node, attempt.await) });
                unanswered.push(node);
            }
            let finished = if untried.len() == 0 {
                Some(running.next().await)
            } else {
                self.deadline.unless_stalled((left / 2).min(HEDGE_AFTER_MAX), running.next()).await
            };
            // A timeout starts the next node as a hedge. `None` means that all attempts have failed.
            let Some(finished) = finished else { continue };
            let Some((node, result)) = finished else { return Ok(Round::Failed) };
            match result {
                Ok(result) => {
                    unanswered.iter().take_while(|earlier| **earlier != node).for_each(|it| self.suspect(*it));
                    return Ok(Round::Done(result));
                }
                Err(Miss::Node(fault)) if running.is_empty() && fault.retry_after().is_some() => {
                    let after = fault.retry_after().unwrap_or_default();
                    self.record(node, Miss::Node(fault))?;
                    return Ok(Round::Overloaded(after));
                }
                Err(miss) => self.record(node, miss)?,
            }
            unanswered.retain(|other| *other != node);
        }
    }

    /// Records a failed attempt, or returns its error if no retry can help.
    fn record(&mut self, node: NodeId, miss: Miss) -> Result<(), ObjectError> {
        tracing::debug!(%node, ?miss, "origin call failed");
        self.deadline.record_failure();
        let (error, is_final) = match miss {
            Miss::Final(error) => (error, true),
            Miss::Origin(failure) => {
                let error = ObjectError::from(OriginFailure::from_message(failure));
                let is_final = !error.is_retryable();
                (error, is_final)
            }
            Miss::Node(fault) => {
                let is_final = match &fault {
                    Fault::Refused(refusal) => !may_pass(refusal),
                    Fault::Untrusted(_) | Fault::Transport(_) | Fault::TimedOut => {
                        self.suspect(node);
                        false
                    }
                };
                (fault.into_error(&format!("the origin, through {node},")).into(), is_final)
            }
        };
        if is_final {
            return Err(error);
        }
        if matches!(error, ObjectError::Origin(_)) || !matches!(self.last, Some(ObjectError::Origin(_))) {
            self.last = Some(error);
        }
        Ok(())
    }

    fn suspect(&self, node: NodeId) {
        self.shared.objects.silent_nodes.lock().insert(node, Instant::now());
    }
}

/// Whether another node or a later attempt may get past `refusal`.
const fn may_pass(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::NotReady(_)
            | Refusal::NotLeader(_)
            | Refusal::TooManyRequests(_)
            | Refusal::Indeterminate(_)
            | Refusal::UnknownNamespace(_)
    )
}

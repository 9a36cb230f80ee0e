//! The step before every attempt for a marker: a round of calls to the shards of the objects that it names.
//!
//! Keeps *Parts precede their marker*. Every attempt begins with a whole round, so a new leader needs no state, and a
//! part that was deleted since an earlier round is noticed. The local replicas of those shards may lag behind a
//! delete, so their leaders answer.

use super::{
    attempt::Attempt,
    error::{RETRY, RETRY_SLOW},
    io::AttemptIo,
    queue::{Outcome, Start},
};
use crate::{config::MetaConfig, groups::Groups, metrics, replica::hosted::PROPOSAL_TIMEOUT, shard::HostedShard};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use quarry_meta_state::{
    Shard,
    shard::objects::{Detail, NamedStatus, ObjectCommand, ObjectRecord, UploadEnd},
};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self, persist_named_reply::Outcome as Reported},
};
use quarry_trust::{Dialer, Expect};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::{NAMED_MAX, NAMED_PER_CALL_MAX, Named, OBJECTS_PER_CALL_MAX, UploadState},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

/// The pause between rounds is a quarter of the wait so far, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The object that a marker waits for is logged at most this often, so a short wait costs no entry.
const DETAIL_INTERVAL: Duration = Duration::from_secs(5);

/// How a shard treats the named objects.
#[derive(Clone, Copy)]
pub(crate) struct Urge {
    /// Failed and conflicting objects start again, as after a persist.
    pub(crate) restart: bool,
    /// A caller waits for the marker.
    pub(crate) is_awaited: bool,
}

/// Runs the rounds of all markers that this node leads.
pub(crate) struct Markers {
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    /// The connections to other meta nodes, with their addresses.
    channels: Mutex<BTreeMap<NodeId, (String, Channel)>>,
}

impl Markers {
    pub(crate) fn new(config: Arc<MetaConfig>, groups: Arc<Groups>) -> Self {
        Self { config, groups, channels: Mutex::default() }
    }

    /// Runs a round, and then `attempt` if the origin has all named objects.
    pub(super) async fn run<I: AttemptIo>(&self, attempt: &Attempt<'_, I>, start: &Start, is_awaited: bool) -> Outcome {
        let dropped = Outcome::Dropped { hold: RETRY.delay(start.retries) };
        let Some(record) = attempt.io.record().filter(|record| record.wants_upload()) else { return dropped };
        let began = Instant::now();
        // Later rounds leave a failed object alone, so that it fails the marker.
        let restart = start.retries == 0 && record.state() == Some(UploadState::Pending);
        let (end, outcome) = match self.round(&record, Urge { restart, is_awaited }).await {
            NamedStatus::Uploaded => {
                return match attempt.run(start).await {
                    // In an outage the queue would probe with a few markers, which might all be waiting.
                    Outcome::Failed { hold, .. } => Outcome::Dropped { hold: hold.unwrap_or_default() },
                    outcome => outcome,
                };
            }
            NamedStatus::Broken(detail) => {
                // The commit of an earlier attempt may have landed before the part was deleted.
                if record.may_be_in_origin() && attempt.concludes_if_uploaded().await {
                    return Outcome::Done;
                }
                metrics::objects::attempted(attempt.shard, "failed", 1);
                (UploadEnd::Failed { after: RETRY_SLOW, detail }, Outcome::Done)
            }
            NamedStatus::Waiting(detail) => {
                let Some(now) = attempt.io.log_now() else { return dropped };
                // A long list makes a round slow. The pause then grows with it, which limits the load on the shards.
                let pause = (now.since(record.since) / 4).clamp(PAUSE_MIN, PAUSE_MAX);
                let waiting = Outcome::Waiting { hold: pause.max((began.elapsed() * 4).min(PROPOSAL_TIMEOUT)) };
                let is_old = record.due_at.is_some_and(|at| now.since(at) >= DETAIL_INTERVAL);
                if record.state() == Some(UploadState::Pending) && (record.detail == detail || !is_old) {
                    return waiting;
                }
                (UploadEnd::Pending { after: Duration::ZERO, detail }, waiting)
            }
        };
        match attempt.io.propose(ObjectCommand::EndUpload { object: record.id.clone(), end }).await {
            Some(Ok(_)) => outcome,
            Some(Err(_)) | None => dropped,
        }
    }

    async fn round(&self, record: &ObjectRecord, urge: Urge) -> NamedStatus {
        let namespace = record.id.namespace;
        let count = self.groups.shard_count();
        let mut by_shard = vec![Vec::new(); self.groups.shards.len()];
        for offset in (0..NAMED_MAX).step_by(NAMED_PER_CALL_MAX) {
            if record.extras.named.starting_at(offset).next().is_none() {
                break;
            }
            for named in record.extras.named.starting_at(offset).take(NAMED_PER_CALL_MAX) {
                by_shard[named.0.shard(namespace, count).0 as usize - 1].push(named.clone());
            }
            tokio::task::yield_now().await;
        }
        let mut calls = Vec::new();
        for (shard, names) in self.groups.shards.iter().zip(&by_shard) {
            calls.push(self.ask_all(shard, namespace, names, urge));
        }
        join_all(calls).await.into_iter().fold(NamedStatus::Uploaded, NamedStatus::and)
    }

    async fn ask_all(&self, shard: &HostedShard, namespace: NamespaceId, names: &[Named], urge: Urge) -> NamedStatus {
        let mut status = NamedStatus::Uploaded;
        for names in names.chunks(NAMED_PER_CALL_MAX) {
            match self.ask(shard, namespace, names, urge).await {
                Ok(more) => status = status.and(more),
                Err(why) => {
                    let detail = Detail::new(format!("{} has not reported on the named objects: {why}", shard.id));
                    return status.and(NamedStatus::Waiting(detail));
                }
            }
        }
        status
    }

    async fn ask(
        &self,
        shard: &HostedShard,
        namespace: NamespaceId,
        names: &[Named],
        urge: Urge,
    ) -> Result<NamedStatus, String> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let (leader, address) = shard.hosted.group.status().leader.ok_or("it has no known leader")?;
        let leader = NodeId(leader.0);
        if leader == self.config.node {
            return persist_named(shard, namespace, names, urge, deadline).await.map_err(|it| it.to_string());
        }
        let call = rpc::persist_named(&v1::PersistNamedRequest {
            shard: shard.id.0,
            namespace: namespace.0,
            objects: names.iter().map(Into::into).collect(),
            restart: urge.restart,
            awaited: urge.is_awaited,
        });
        let reply = call.send(self.channel(leader, address)?, Some(Instant::now() + PROPOSAL_TIMEOUT));
        let why = match timeout_at(deadline, reply).await {
            Ok(Ok(reply)) => match reply.outcome {
                Some(Reported::Uploaded(_)) => return Ok(NamedStatus::Uploaded),
                Some(Reported::Waiting(text)) => return Ok(NamedStatus::Waiting(Detail::new(text))),
                Some(Reported::Broken(text)) => return Ok(NamedStatus::Broken(Detail::new(text))),
                None => "the reply has no outcome".to_owned(),
            },
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => format!("{leader} did not answer in time"),
        };
        // The connection may be dead, or authenticated by a certificate that has since been replaced.
        self.channels.lock().remove(&leader);
        Err(why)
    }

    fn channel(&self, node: NodeId, address: String) -> Result<Channel, String> {
        let mut channels = self.channels.lock();
        if let Some((_, channel)) = channels.get(&node).filter(|(known, _)| *known == address) {
            return Ok(channel.clone());
        }
        let dialer = Dialer::new(&self.config.trust, Expect::meta(node), &address);
        let channel = dialer.map_err(|error| error.to_string())?.connect_lazy();
        channels.insert(node, (address, channel.clone()));
        Ok(channel)
    }
}

/// Starts the uploads of named objects in a shard that this node leads, and reports on them.
pub(crate) async fn persist_named(
    shard: &HostedShard,
    namespace: NamespaceId,
    names: &[Named],
    urge: Urge,
    deadline: Instant,
) -> Result<NamedStatus, Refusal> {
    shard.check_history(namespace)?;
    let judge = |state: &Shard, _| state.judge_named(namespace, names, urge.restart);
    let (status, stopped) = shard.hosted.read_linearized(deadline, judge).await?;
    if urge.is_awaited && status != NamedStatus::Uploaded {
        shard.objects.record_awaited_by_marker();
    }
    let mut proposals = Vec::new();
    for objects in stopped.chunks(OBJECTS_PER_CALL_MAX) {
        proposals.push(shard.propose_object(ObjectCommand::Persist(objects.to_vec()), deadline));
    }
    try_join_all(proposals).await?;
    if !stopped.is_empty() {
        shard.objects.request(stopped);
    }
    Ok(status)
}

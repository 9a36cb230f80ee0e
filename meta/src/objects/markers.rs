//! The step before every attempt for a marker: a round of calls to the shards of the objects that it names.
//!
//! Keeps *Parts precede their marker*. Every attempt begins with a whole round, so a new leader needs no state, and a
//! part that was deleted since an earlier round is noticed. The local replicas of those shards may lag behind a
//! delete, so their leaders answer.
//!
//! A marker's *parts* are the objects that it names. A `hold` here is the delay until the next round.

use super::{
    attempt::Attempt,
    error::{RETRY, RETRY_SLOW},
    io::AttemptIo,
    keeps::{add_keeper, by_shard, keeper_message},
    leaders::Leaders,
    queue::{Outcome, Start},
};
use crate::{groups::Groups, metrics, replica::hosted::PROPOSAL_TIMEOUT, shard::HostedShard};
use futures::future::{join_all, try_join_all};
use quarry_meta_state::{
    Shard,
    shard::objects::{Detail, Keeper, NamedStatus, ObjectCommand, ObjectRecord, UploadEnd},
};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{
        self,
        persist_named_reply::{Outcome as Reported, Uploaded},
    },
};
use quarry_wire::{
    ids::NamespaceId,
    object::{NAMED_PER_CALL_MAX, Named, OBJECTS_PER_CALL_MAX, UploadState},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The pause between rounds is a quarter of the wait so far, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The object that a marker waits for is logged at most this often, so a short wait costs no entry.
const DETAIL_INTERVAL: Duration = Duration::from_secs(5);

/// How a shard treats the named objects.
#[derive(Clone, Copy)]
pub(crate) struct Urge<'a> {
    /// Failed and conflicting objects start again, as after a persist.
    pub(crate) restart: bool,
    /// A caller waits for the marker.
    pub(crate) is_awaited: bool,
    /// Keeps the objects that the put or persist of the marker has not reached.
    pub(crate) keeper: Option<&'a Keeper>,
}

/// Runs the rounds of all markers that this node leads.
pub(crate) struct Markers {
    pub(crate) groups: Arc<Groups>,
    pub(crate) leaders: Arc<Leaders>,
}

impl Markers {
    /// Runs a round, and then `attempt` if the origin has all named objects.
    pub(super) async fn run<I: AttemptIo>(&self, attempt: &Attempt<'_, I>, start: &Start, is_awaited: bool) -> Outcome {
        let dropped = Outcome::Dropped { hold: RETRY.delay(start.retries) };
        let Some(record) = attempt.io.record().filter(|record| record.wants_upload()) else { return dropped };

        let began = Instant::now();
        // Later rounds leave a failed object alone, so that it fails the marker.
        let restart = start.retries == 0 && record.state() == Some(UploadState::Pending);
        let Ok(shard) = self.groups.shard(attempt.shard) else { return dropped };
        let keeper = record.keeper();
        let mut status = self.round(&record, Urge { restart, is_awaited, keeper: keeper.as_ref() }).await;
        if let Some(page) = shard.hosted.read(|state| state.lost_page(&record.id)) {
            status = status.and(NamedStatus::Unrecoverable(Detail::new(format!("page {page} is lost"))));
        }

        let is_unrecoverable = matches!(status, NamedStatus::Unrecoverable(_));
        let (end, outcome) = match status {
            NamedStatus::Uploaded => {
                return match attempt.run(start).await {
                    // In an outage the queue would probe with a few markers, which might all be waiting.
                    Outcome::Failed { hold, .. } => Outcome::Dropped { hold: hold.unwrap_or_default() },
                    outcome => outcome,
                };
            }
            NamedStatus::Broken(detail) | NamedStatus::Unrecoverable(detail) => {
                // The commit of an earlier attempt may have landed before the part was deleted.
                if record.may_be_in_origin() && attempt.concludes_if_uploaded().await {
                    return Outcome::Done;
                }
                metrics::objects::attempted(attempt.shard, "failed", 1);
                let after = RETRY_SLOW;
                let end = if is_unrecoverable {
                    UploadEnd::Unrecoverable { after, detail }
                } else {
                    UploadEnd::Failed { after, detail }
                };
                (end, Outcome::Done)
            }
            NamedStatus::Waiting(detail) => {
                let Some(now) = attempt.io.log_now() else { return dropped };
                let waiting = Outcome::Waiting { hold: pause(now.since(record.since), began.elapsed()) };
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

    async fn round(&self, record: &ObjectRecord, urge: Urge<'_>) -> NamedStatus {
        let namespace = record.id.namespace;
        let names: Vec<Named> = record.extras.named.starting_at(0).cloned().collect();
        let by_shard = by_shard(&self.groups, namespace, &names).await;
        let mut calls = Vec::new();
        for (shard, names) in self.groups.shards.iter().zip(&by_shard) {
            calls.push(self.ask_all(shard, namespace, names, urge));
        }
        join_all(calls).await.into_iter().fold(NamedStatus::Uploaded, NamedStatus::and)
    }

    async fn ask_all(
        &self,
        shard: &HostedShard,
        namespace: NamespaceId,
        names: &[Named],
        urge: Urge<'_>,
    ) -> NamedStatus {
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
        urge: Urge<'_>,
    ) -> Result<NamedStatus, String> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let remote = |channel| async move {
            let call = rpc::persist_named(&v1::PersistNamedRequest {
                shard: shard.id.0,
                namespace: namespace.0,
                objects: names.iter().map(Into::into).collect(),
                restart: urge.restart,
                awaited: urge.is_awaited,
                keeper: urge.keeper.map(keeper_message),
            });
            call.send(channel, Some(deadline)).await
        };
        let local = persist_named(shard, namespace, names, urge, deadline);
        let reply = self.leaders.call(&shard.hosted, local, remote, deadline).await?;
        Ok(match reply.outcome.ok_or("the reply has no outcome")? {
            Reported::Uploaded(_) => NamedStatus::Uploaded,
            Reported::Waiting(text) => NamedStatus::Waiting(Detail::new(text)),
            Reported::Broken(text) if reply.hopeless => NamedStatus::Unrecoverable(Detail::new(text)),
            Reported::Broken(text) => NamedStatus::Broken(Detail::new(text)),
        })
    }
}

/// The pause before the next round of a marker that has `waited` so long, and whose last round took `round`.
fn pause(waited: Duration, round: Duration) -> Duration {
    let for_wait = (waited / 4).clamp(PAUSE_MIN, PAUSE_MAX);
    // A long list makes a round slow. The pause then grows with it, which limits the load on the shards.
    let for_load = (round * 4).min(PROPOSAL_TIMEOUT);
    for_wait.max(for_load)
}

/// Starts the uploads of named objects in a shard that this node leads, and reports on them.
pub(crate) async fn persist_named(
    shard: &HostedShard,
    namespace: NamespaceId,
    names: &[Named],
    urge: Urge<'_>,
    deadline: Instant,
) -> Result<v1::PersistNamedReply, Refusal> {
    shard.check_history(namespace)?;
    if let Some(keeper) = urge.keeper {
        add_keeper(shard, keeper, names, deadline).await?;
    }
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
    let hopeless = matches!(status, NamedStatus::Unrecoverable(_));
    let outcome = match status {
        NamedStatus::Uploaded => Reported::Uploaded(Uploaded {}),
        NamedStatus::Waiting(detail) => Reported::Waiting(detail.as_str().to_owned()),
        NamedStatus::Broken(detail) | NamedStatus::Unrecoverable(detail) => {
            Reported::Broken(detail.as_str().to_owned())
        }
    };
    Ok(v1::PersistNamedReply { outcome: Some(outcome), hopeless })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_wait_and_with_the_round_within_bounds() {
        let ms = Duration::from_millis;
        for (waited, round, expected) in [
            (ms(0), ms(1), PAUSE_MIN),
            (ms(1_000), ms(1), ms(250)),
            (ms(60_000), ms(1), PAUSE_MAX),
            (ms(1_000), ms(100), ms(400)),
            (ms(1_000), PROPOSAL_TIMEOUT, PROPOSAL_TIMEOUT),
        ] {
            assert_eq!(pause(waited, round), expected, "{waited:?}, {round:?}");
        }
    }
}

//! Suspends the TTLs of the objects that a marker names, for as long as the marker's upload is due. This is called
//! *keeping* them. They may lie in other shards, so the marker's leader adds its keeper to them, and their own leaders
//! remove it.
//!
//! Keeps *A due marker keeps its parts*. A leader releases a keeper only after the marker's shard has reported its end,
//! so no outage ends a keep. Each shard lists the keepers of its objects, so a new leader simply continues.

use super::leaders::Leaders;
use crate::{calls::refusals, groups::Groups, replica::hosted::PROPOSAL_TIMEOUT, shard::HostedShard};
use futures::future::{join_all, try_join_all};
use quarry_meta_state::{
    Shard,
    shard::objects::{Keeper, ObjectCommand},
};
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_wire::{
    ids::NamespaceId,
    object::{NAMED_PER_CALL_MAX, Named, OBJECTS_PER_CALL_MAX},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The shortest pause between two checks of a shard's keepers.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
const CHECKS_AT_ONCE: usize = 32;

/// What a marker's leader requests of the shards of the named objects.
#[derive(Clone, Copy)]
pub(crate) struct KeepTerms<'a> {
    pub(crate) namespace: NamespaceId,
    /// `None` only looks for an expired object.
    pub(crate) keeper: Option<&'a Keeper>,
    /// Whether a missing object counts as expired. See [`Shard::first_expired`].
    pub(crate) missing_counts: bool,
}

/// Keeps and releases objects for the shards that this node leads.
#[derive(Clone)]
pub(crate) struct Keeps {
    pub(crate) groups: Arc<Groups>,
    pub(crate) leaders: Arc<Leaders>,
}

impl Keeps {
    /// Keeps named objects in all shards, and reports one that has expired.
    pub(crate) async fn keep(
        &self,
        names: &[Named],
        terms: KeepTerms<'_>,
        deadline: Instant,
    ) -> Result<v1::KeepNamedReply, Refusal> {
        let by_shard = by_shard(&self.groups, terms.namespace, names).await;
        let mut calls = Vec::new();
        for (shard, names) in self.groups.shards.iter().zip(&by_shard) {
            calls.push(self.keep_in(shard, names, terms, deadline));
        }
        // A shard without a leader must not cancel the keeps in the others.
        let replies: Vec<_> = join_all(calls).await.into_iter().collect::<Result<_, _>>()?;
        Ok(v1::KeepNamedReply { expired: replies.into_iter().find_map(|reply| reply.expired) })
    }

    async fn keep_in(
        &self,
        shard: &HostedShard,
        names: &[Named],
        terms: KeepTerms<'_>,
        deadline: Instant,
    ) -> Result<v1::KeepNamedReply, Refusal> {
        for names in names.chunks(NAMED_PER_CALL_MAX) {
            let remote = |channel| async move {
                let call = rpc::keep_named(&v1::KeepNamedRequest {
                    shard: shard.id.0,
                    namespace: terms.namespace.0,
                    objects: names.iter().map(Into::into).collect(),
                    keeper: terms.keeper.map(keeper_message),
                    missing_counts: terms.missing_counts,
                });
                call.send(channel, Some(deadline)).await
            };
            let reply =
                self.leaders.call(&shard.hosted, keep_named(shard, names, terms, deadline), remote, deadline).await;
            let reply = reply.map_err(|why| {
                refusals::not_ready(
                    format!("{} has not reported on the named objects: {why}", shard.id),
                    refusals::RETRY,
                )
            })?;
            if reply.expired.is_some() {
                return Ok(reply);
            }
        }
        Ok(v1::KeepNamedReply::default())
    }

    /// Releases the ended keepers of one shard whenever this node leads it. Runs until dropped.
    pub(crate) async fn run(self, index: usize) {
        let shard = &self.groups.shards[index];
        loop {
            let began = Instant::now();
            if shard.hosted.leads().is_ok() {
                let keepers: Vec<Keeper> = shard.hosted.read(|state| state.keepers().cloned().collect());
                for keepers in keepers.chunks(CHECKS_AT_ONCE) {
                    let checks: Vec<_> = keepers.iter().map(|keeper| self.release_if_ended(shard, keeper)).collect();
                    if let Some(why) = join_all(checks).await.into_iter().find_map(Result::err) {
                        tracing::debug!(shard = shard.id.0, why, "keeper not checked: its objects stay");
                    }
                }
            }
            // Many keepers make a check slow. The pause then grows with it, which limits the load on the shards.
            sleep((began.elapsed() * 4).clamp(CHECK_PAUSE, PROPOSAL_TIMEOUT)).await;
        }
    }

    async fn release_if_ended(&self, shard: &HostedShard, keeper: &Keeper) -> Result<(), String> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let marker_shard = keeper.marker.key.shard(keeper.marker.namespace, self.groups.shard_count());
        let marker_shard = self.groups.shard(marker_shard).map_err(|it| it.to_string())?;
        let remote =
            |channel| async move { rpc::check_keeper(&keeper_message(keeper)).send(channel, Some(deadline)).await };
        let reply = self
            .leaders
            .call(&marker_shard.hosted, check_keeper(marker_shard, keeper, deadline), remote, deadline)
            .await?;
        while reply.ended && Instant::now() < deadline && shard.hosted.read(|state| state.lists_keeper(keeper)) {
            shard
                .propose_object(ObjectCommand::Release(keeper.clone()), deadline)
                .await
                .map_err(|it| it.to_string())?;
        }
        Ok(())
    }
}

/// Keeps named objects in a shard that this node leads, and reports one that expired before that.
pub(crate) async fn keep_named(
    shard: &HostedShard,
    names: &[Named],
    terms: KeepTerms<'_>,
    deadline: Instant,
) -> Result<v1::KeepNamedReply, Refusal> {
    shard.check_history(terms.namespace)?;
    if let Some(keeper) = terms.keeper {
        add_keeper(shard, keeper, names, deadline).await?;
    }
    let read = |state: &Shard, _| state.first_expired(terms.namespace, names, terms.missing_counts);
    let expired = shard.hosted.read_linearized(deadline, read).await?;
    Ok(v1::KeepNamedReply { expired: expired.map(|key| key.to_string().into()) })
}

/// Adds `keeper` to the named objects that need it. Objects without a hold cost no log entry.
pub(super) async fn add_keeper(
    shard: &HostedShard,
    keeper: &Keeper,
    names: &[Named],
    deadline: Instant,
) -> Result<(), Refusal> {
    let unkept = shard.hosted.read_linearized(deadline, |state, _| state.unkept(keeper, names)).await?;
    let mut proposals = Vec::new();
    for names in unkept.chunks(OBJECTS_PER_CALL_MAX) {
        proposals.push(
            shard.propose_object(ObjectCommand::Keep { keeper: keeper.clone(), names: names.to_vec() }, deadline),
        );
    }
    try_join_all(proposals).await.map(drop)
}

/// Reports whether the keeper of a marker has ended, in a shard that this node leads.
pub(crate) async fn check_keeper(
    shard: &HostedShard,
    keeper: &Keeper,
    deadline: Instant,
) -> Result<v1::CheckKeeperReply, Refusal> {
    shard.check_history(keeper.marker.namespace)?;
    let current = shard.hosted.read_linearized(deadline, |state, _| state.keeper_of(&keeper.marker)).await?;
    Ok(v1::CheckKeeperReply { ended: current.as_ref() != Some(keeper) })
}

/// Sorts names by the index of their shard. It yields, because a long list takes many hashes.
pub(super) async fn by_shard(groups: &Groups, namespace: NamespaceId, names: &[Named]) -> Vec<Vec<Named>> {
    let count = groups.shard_count();
    let mut by_shard = vec![Vec::new(); groups.shards.len()];
    for names in names.chunks(NAMED_PER_CALL_MAX) {
        for named in names {
            by_shard[named.0.shard(namespace, count).0 as usize - 1].push(named.clone());
        }
        tokio::task::yield_now().await;
    }
    by_shard
}

pub(super) fn keeper_message(Keeper { marker, revision }: &Keeper) -> v1::Keeper {
    let named = (marker.key.clone(), marker.version);
    v1::Keeper { namespace: marker.namespace.0, marker: Some((&named).into()), revision: *revision }
}

//! `OpenObjects` and `PublishObjects`. Each item runs like a call of its own, but all run at once: their commands thus
//! share log entries, and their reads a read-index round.
//!
//! An open checks whether the origin already has the key. For many keys, one listing replaces their HEADs. An item
//! without a reply has to be repeated in a call of its own.

use super::{ObjectsService, key_check::Listing};
use crate::{calls::refusals, datanodes::holders::reply_deadline};
use futures::future::join_all;
use quarry_proto::{
    objects,
    refusal::Refusal,
    v1::{self, open_object_reply::Outcome, open_objects_reply, publish_objects_reply},
};
use quarry_trust::Caller;
use quarry_wire::{
    ids::NamespaceId,
    object::{OBJECTS_PER_CALL_MAX, ObjectKey, UploadMode},
};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Fewer keys get a HEAD each, because a store charges more for a listing.
const LISTED_KEYS_MIN: usize = 8;

impl ObjectsService {
    pub(super) async fn open_objects(
        &self,
        request: v1::OpenObjectsRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::OpenObjectsReply, Refusal> {
        check_count(request.items.len())?;
        // A slow item must not cost the others their replies.
        let deadline = reply_deadline(deadline);
        let absent = self.find_absent(&request.items, &caller, deadline).await?;

        // The check has less time than in a call of its own, so only that call may fail for it, or go on unchecked.
        let open = |(index, item)| {
            let item = v1::OpenObjectRequest { needs_check: true, ..item };
            let listing = if absent.contains(&index) { Listing::Absent } else { Listing::Unknown };
            Box::pin(self.open(item, caller.clone(), listing, deadline))
        };
        let is_checked = |reply: &v1::OpenObjectReply| !matches!(reply.outcome, Some(Outcome::OriginFailure(_)));
        let opens: Vec<_> = request.items.into_iter().enumerate().map(open).collect();
        let replies = replies(join_all(opens).await)?;
        let items = replies.map(|reply| open_objects_reply::Item { reply: reply.filter(is_checked) });
        Ok(v1::OpenObjectsReply { items: items.collect() })
    }

    pub(super) async fn publish_objects(
        &self,
        request: v1::PublishObjectsRequest,
        caller: Caller,
        deadline: Instant,
    ) -> Result<v1::PublishObjectsReply, Refusal> {
        check_count(request.items.len())?;
        let deadline = reply_deadline(deadline);
        let publish = |item| Box::pin(self.publish_object(item, caller.clone(), deadline));
        let publishes: Vec<_> = request.items.into_iter().map(publish).collect();
        let replies = replies(join_all(publishes).await)?;
        Ok(v1::PublishObjectsReply { items: replies.map(|reply| publish_objects_reply::Item { reply }).collect() })
    }

    /// The indexes of the items whose keys the origin is known to lack. The others need their own HEAD, which also
    /// reports a failure of the origin. This step leaves them two thirds of the time.
    async fn find_absent(
        &self,
        items: &[v1::OpenObjectRequest],
        caller: &Caller,
        deadline: Instant,
    ) -> Result<BTreeSet<usize>, Refusal> {
        let Some(v1::OpenObjectRequest { session: Some(first), seen, .. }) = items.first() else {
            return Ok(BTreeSet::new());
        };
        let namespace = NamespaceId(first.namespace);
        let (_, policy) = self.enter(first.shard, namespace, *seen, deadline).await?;

        // A listing helps only with a key that the shard does not know, and whose object may be uploaded.
        let unknown_key = |(index, item): (usize, &v1::OpenObjectRequest)| {
            let (shard, id) = self.own_session(item.session.clone()?, caller, "OpenObject").ok()?;
            let uploads = objects::upload_mode(item.upload).ok()?.unwrap_or(policy.upload) != UploadMode::Never;
            let is_unknown = shard
                .hosted
                .read(|state| state.object(id.namespace, &id.key).is_none() && state.session_end(&id).is_none());
            (id.namespace == namespace && uploads && is_unknown && id.key.is_portable()).then_some((index, id.key))
        };
        let (indexes, keys): (Vec<usize>, Vec<ObjectKey>) = items.iter().enumerate().filter_map(unknown_key).unzip();
        if policy.origin.is_none() || keys.len() < LISTED_KEYS_MIN {
            return Ok(BTreeSet::new());
        }

        let until = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 3;
        let absent = self.origins.find_absent(namespace, &keys, until).await.unwrap_or_default();
        Ok(indexes.into_iter().zip(absent).filter_map(|(index, is_absent)| is_absent.then_some(index)).collect())
    }
}

fn check_count(items: usize) -> Result<(), Refusal> {
    if items > OBJECTS_PER_CALL_MAX { Err(refusals::too_large("items", OBJECTS_PER_CALL_MAX, items)) } else { Ok(()) }
}

/// If all items are refused, so is the call: its caller can then follow a new leader, or renew its request IDs.
fn replies<T>(results: Vec<Result<T, Refusal>>) -> Result<impl Iterator<Item = Option<T>>, Refusal> {
    match results.first() {
        Some(Err(refusal)) if results.iter().all(Result::is_err) => Err(refusal.clone()),
        _ => Ok(results.into_iter().map(Result::ok)),
    }
}

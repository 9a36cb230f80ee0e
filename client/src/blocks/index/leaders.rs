//! Sends the requests of one lookup to the leaders of their shards, in one call for each meta node.
//!
//! A request that gets no reply in such a shared call is sent alone, and so finds its leader or learns of its refusal.
//!
//! `find.rs` builds the requests, calls [`send`], and verifies the answers.

use crate::{CallError, error::untrusted, session::Session};
use futures::future::join_all;
use quarry_proto::{confirmation::Confirmation, rpc, v1};
use quarry_wire::limits::KEYS_PER_CALL_MAX;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Answer {
    /// A time on the boot clock that precedes whichever attempt has executed.
    pub(super) sent: Duration,
    pub(super) reply: v1::LookupReply,
}

/// The requests of one call.
struct Bundle {
    leader: Option<String>,
    keys: usize,
    /// The index of each request in its lookup.
    indices: Vec<usize>,
    requests: Vec<v1::LookupRequest>,
}

/// Returns one result per request.
pub(super) async fn send(
    session: &Session,
    requests: Vec<v1::LookupRequest>,
    deadline: Instant,
) -> Vec<Result<Answer, CallError>> {
    let may_share = requests.len() > 1;
    let bundles = bundle(requests, |shard| if may_share { session.control.known_leader(shard) } else { None });
    let calls = bundles.into_iter().map(|Bundle { indices, requests, .. }| async move {
        indices.into_iter().zip(send_together(session, requests, deadline).await)
    });
    let mut results: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Groups the requests by leader, within the size of a call. A request whose leader is unknown stays alone.
fn bundle(requests: Vec<v1::LookupRequest>, leader_of: impl Fn(u32) -> Option<String>) -> Vec<Bundle> {
    let mut bundles: Vec<Bundle> = Vec::new();
    for (index, request) in requests.into_iter().enumerate() {
        let leader = leader_of(request.shard);
        let keys = request.keys.len();
        let has_room =
            |it: &&mut Bundle| leader.is_some() && it.leader == leader && it.keys + keys <= KEYS_PER_CALL_MAX;
        if let Some(bundle) = bundles.iter_mut().find(has_room) {
            bundle.keys += keys;
            bundle.indices.push(index);
            bundle.requests.push(request);
        } else {
            bundles.push(Bundle { leader, keys, indices: vec![index], requests: vec![request] });
        }
    }
    bundles
}

async fn send_together(
    session: &Session,
    items: Vec<v1::LookupRequest>,
    deadline: Instant,
) -> Vec<Result<Answer, CallError>> {
    let request = v1::LookupShardsRequest { items };
    let sent = session.options.clock.boot();
    let mut replies = Vec::new();
    if request.items.len() > 1 {
        match call(session, &request, deadline).await {
            Ok(reply) => replies = reply.items,
            // That is the refusal of the first shard, and the others may answer.
            Err(CallError::Refused(_)) => {}
            Err(error) => return request.items.iter().map(|_| Err(error.clone())).collect(),
        }
    }
    replies.resize_with(request.items.len(), Default::default);
    let answers = replies.into_iter().map(|item| item.reply.map(|reply| Answer { sent, reply }));
    join_all(request.items.into_iter().zip(answers).map(|(item, answer)| finish(session, item, answer, deadline))).await
}

/// Returns the final answer to `item`, and sends it alone as often as needed. `last` is the answer from a shared
/// call, if there was one.
///
/// The leader waits only briefly for values that load from disk, and then reports how many are still `loading`. The
/// request is repeated while that number falls and time remains. `repeats_below` tells the leader so: it is the number
/// that `loading` must stay below, or 0 in the last call.
async fn finish(
    session: &Session,
    item: v1::LookupRequest,
    mut last: Option<Answer>,
    deadline: Instant,
) -> Result<Answer, CallError> {
    let mut alone = v1::LookupShardsRequest { items: vec![item] };
    loop {
        if let Some(answer) = last {
            let request = &mut alone.items[0];
            let loading = answer.reply.loading;
            let should_repeat = (1..request.repeats_below).contains(&loading);
            if !should_repeat {
                return Ok(answer);
            }
            request.repeats_below = if may_repeat(session, deadline) { loading } else { 0 };
            request.were_loading = loading;
        }
        let sent = session.options.clock.boot();
        let reply = call(session, &alone, deadline).await?.items.pop().and_then(|item| item.reply);
        last = Some(Answer { sent, reply: reply.ok_or_else(|| untrusted("the reply to a lookup is empty"))? });
    }
}

/// Calls the leader of the first item's shard.
async fn call(
    session: &Session,
    request: &v1::LookupShardsRequest,
    deadline: Instant,
) -> Result<v1::LookupShardsReply, CallError> {
    let call = rpc::lookup_shards(request).accepting(Confirmation::LeaderLease);
    session.control.call_leader(request.items[0].shard, call, deadline).await
}

/// Whether there is time for another call after the next.
pub(super) fn may_repeat(session: &Session, deadline: Instant) -> bool {
    Instant::now() + session.options.attempt_timeout <= deadline
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shards_of_a_known_leader_share_a_call_up_to_its_limit_of_keys() {
        let request = |(shard, keys)| v1::LookupRequest { shard, keys: vec!["key".into(); keys], ..Default::default() };
        let requests = [(1, 4_096), (1, 5), (2, 5), (3, 4_091), (4, 5), (5, 5), (6, 5)].map(request);
        let bundles = bundle(requests.into(), |shard| if shard < 5 { Some((shard % 2).to_string()) } else { None });
        let indices = Vec::from_iter(bundles.iter().map(|bundle| &bundle.indices[..]));
        assert_eq!(indices, [&[0][..], &[1, 3], &[2, 4], &[5], &[6]]);
    }
}

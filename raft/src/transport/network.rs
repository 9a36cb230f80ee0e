//! Implements openraft's network traits for one Raft group. Appends, votes and leadership transfers become calls on the
//! peer link, which all groups share. A snapshot gets a connection of its own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use super::cutoff::Cutoff;
use super::link::{Link, LinkError, Links};
use super::messages::{AppendReply, VoteCall, decode, encode};
use super::{appends, pb, snapshots};
use crate::config::Timing;
use crate::ids::{GroupId, RaftNodeId};
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::types::{Snapshot, Types, Vote};

/// Creates a group's connections to its peers.
pub(crate) struct Network {
    pub(crate) group: GroupId,
    pub(crate) links: Arc<Links>,
    pub(crate) timing: Timing,
    /// Limits concurrent outgoing snapshots across all groups.
    pub(crate) snapshot_permits: Arc<Semaphore>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) cutoff: Cutoff,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> PeerNetwork {
        let peer = RaftNodeId(target);
        PeerNetwork {
            group: self.group,
            peer,
            addr: node.addr.clone(),
            link: self.links.to(peer, &node.addr),
            links: Arc::clone(&self.links),
            timing: self.timing,
            snapshot_permits: Arc::clone(&self.snapshot_permits),
            snapshots: Arc::clone(&self.snapshots),
            cutoff: self.cutoff.clone(),
        }
    }
}

/// One group's connection to one peer.
pub(crate) struct PeerNetwork {
    pub(super) group: GroupId,
    pub(super) peer: RaftNodeId,
    pub(super) addr: String,
    link: Link,
    pub(super) links: Arc<Links>,
    timing: Timing,
    pub(super) snapshot_permits: Arc<Semaphore>,
    pub(super) snapshots: Arc<Snapshots>,
    cutoff: Cutoff,
}

impl PeerNetwork {
    /// Queues an append immediately and returns a future for its result.
    fn append(
        &self,
        request: &AppendEntriesRequest<Types>,
        limit: Duration,
    ) -> impl Future<Output = Result<AppendResult<Types>, RPCError<Types>>> + Send + use<> {
        let prev = request.prev_log_id;
        let last = appends::last_of(request);
        let reply = self.call::<_, AppendReply>(pb::Kind::Append, request, limit);
        async move { reply.await?.into_result(prev, last).map_err(|error| RPCError::Network(NetworkError::new(&error))) }
    }

    /// Queues a call immediately and returns a future for its reply.
    fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: pb::Kind,
        request: &Q,
        limit: Duration,
    ) -> impl Future<Output = Result<A, RPCError<Types>>> + Send + use<Q, A> {
        let from = self.links.node();
        let to = self.peer;
        let sent = encode(request).map(|body| self.link.call(self.group, kind, body, limit));
        async move {
            let answer = match sent {
                Ok(answer) => answer.await,
                Err(error) => return Err(RPCError::Network(NetworkError::new(&error))),
            };
            let body: Bytes = answer.map_err(|error| match error {
                LinkError::Unreachable(_) | LinkError::Refused(_) => RPCError::Unreachable(Unreachable::new(&error)),
                LinkError::Broken(_) => RPCError::Network(NetworkError::new(&error)),
                LinkError::Deadline(timeout) => RPCError::Timeout(Timeout {
                    action: match kind {
                        pb::Kind::Append | pb::Kind::Unspecified => RPCTypes::AppendEntries,
                        pb::Kind::Vote | pb::Kind::PreVote => RPCTypes::Vote,
                        pb::Kind::TransferLeader => RPCTypes::TransferLeader,
                    },
                    id: from.0,
                    target: to.0,
                    timeout,
                }),
            })?;
            decode(&body).map_err(|error| RPCError::Network(NetworkError::new(&error)))
        }
    }
}

impl RaftNetworkV2<Types> for PeerNetwork {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.append(&request, self.timing.election_max).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        // openraft passes a heartbeat as a stream of exactly one request, and sends no other until that has ended. A lost
        // one must therefore end before its follower campaigns. A shorter limit would discard the replies of a busy peer.
        let is_heartbeat = input.size_hint() == (1, Some(1));
        let limit = if is_heartbeat { self.timing.election_min } else { self.timing.election_max };
        let this = &*self;
        let replies = appends::pipeline(input, move |request| this.append(request, limit));
        let replies = replies.map(move |reply| if is_heartbeat { reply } else { this.cutoff.check(reply) });
        Box::pin(async move { Ok(Box::pin(replies) as BoxStream<'s, _>) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(pb::Kind::Vote, &VoteCall::from(&request), option.soft_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(pb::Kind::PreVote, &VoteCall::from(&request), option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = snapshots::send(self, vote, snapshot.snapshot, option.soft_ttl()) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(pb::Kind::TransferLeader, &request, option.soft_ttl()).await
    }
}

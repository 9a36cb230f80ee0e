//! The peer transport: one link per ordered pair of nodes for all groups, and separate streams for snapshots.
//! openraft's messages are opaque bodies. They carry no version, because the link's handshake fixes it.

mod appends;
pub(crate) mod link;
pub(crate) mod messages;
pub(crate) mod network;
pub(crate) mod service;
pub(crate) mod snapshots;

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;

use crate::folder::mark::{FolderId, Roster};
use crate::ids::RaftNodeId;
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::types::Vote;
use crate::versions::{Span, StateVersions};

#[expect(unreachable_pub, unused_qualifications, unnameable_types, clippy::allow_attributes, reason = "generated")]
pub(crate) mod pb {
    tonic::include_proto!("quarry.raft.v1");
}

/// The supported peer protocol versions. Both ends of a link need one in common.
pub(crate) const PROTOCOL: Span = Span::only(2);

/// The message size limit of a link. Batching aims well below it.
pub(crate) const MESSAGE_BYTES_MAX: usize = 8 << 20;
pub(crate) const MESSAGE_BYTES_TARGET: usize = 2 << 20;

/// The maximum number of calls or replies in a batch.
pub(crate) const BATCH: usize = 256;

/// Extends a batch by yielding to runnable tasks, without ever sleeping. The heartbeats of many groups arrive within
/// microseconds of each other.
async fn gather<T>(batch: &mut Vec<T>, mut next: impl FnMut() -> Option<T>) {
    let mut before = 0;
    while before < batch.len() && batch.len() < BATCH {
        before = batch.len();
        tokio::task::yield_now().await;
        while batch.len() < BATCH
            && let Some(more) = next()
        {
            batch.push(more);
        }
    }
}

/// Polls `work` once and returns its output if it is ready. Bypasses tokio's cooperative budget, which would make every
/// future after the first 127 in one task poll return `Pending`.
pub(crate) fn poll_once<F: Future>(work: F) -> Option<F::Output> {
    tokio::task::coop::unconstrained(work).now_or_never()
}

pub(crate) type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The interface through which the transport reaches a group.
pub(crate) trait PeerHandler: Send + Sync {
    fn call(&self, kind: pb::Kind, body: Bytes) -> Boxed<Result<Bytes, pb::Reason>>;
    /// Runs once per heartbeat interval: a leader sends heartbeats, a follower checks for a leader timeout.
    fn tick(&self);
    fn snapshots(&self) -> Arc<Snapshots>;
    /// Installs a fully received snapshot.
    fn install(&self, vote: Vote, snapshot: SnapshotFile) -> Boxed<Result<Bytes, pb::Reason>>;
    /// Whether the group is uninitialized on this node.
    fn is_blank(&self) -> bool;
    /// Stops the group on this node.
    fn stop(&self) -> Boxed<()>;
}

impl pb::Refusal {
    pub(crate) fn new(reason: pb::Reason) -> Self {
        Self { reason: reason.into(), ..Self::default() }
    }

    pub(crate) fn mismatch(reason: pb::Reason, expected: u64, found: u64) -> Self {
        Self { reason: reason.into(), expected, found, ..Self::default() }
    }

    fn versions(reason: pb::Reason, expected: Span, found: Span) -> Self {
        Self {
            reason: reason.into(),
            expected: expected.until.saturating_sub(1).into(),
            found: found.until.saturating_sub(1).into(),
            expected_since: expected.since.into(),
            found_since: found.since.into(),
        }
    }

    pub(crate) fn explain(&self) -> String {
        let Self { expected, found, .. } = self;
        // Builds that predate version ranges send only the newest version.
        let span = |since: u64, newest: &u64| {
            let since = if since == 0 { *newest } else { since };
            if since == *newest { newest.to_string() } else { format!("{since} to {newest}") }
        };
        let theirs = span(self.expected_since, expected);
        let ours = span(self.found_since, found);
        match self.reason() {
            pb::Reason::Protocol => format!(
                "the peer speaks raft protocol {theirs}, this node {ours}: run builds with a common protocol version"
            ),
            pb::Reason::State => format!(
                "the peer reads states and entries of version {theirs}, and this node proposes {ours}: first give every meta node a build that reads {ours}, then this one"
            ),
            pb::Reason::StateProposed => format!(
                "the peer proposes entries of version {theirs}, and this node reads {ours}: give this node a build that reads {theirs}"
            ),
            pb::Reason::WrongNode => {
                format!("this address belongs to node {expected}, not node {found}: correct the member's address")
            }
            pb::Reason::WrongCaller => {
                format!("the certificate belongs to node {expected}, but the caller claims to be node {found}")
            }
            pb::Reason::Generation => format!(
                "the peer is of generation {expected}, this node of {found}: the older one missed a restore or a recovery; see raft-admin health"
            ),
            pb::Reason::Unmarked => {
                "the peer has lost its data folder: replace it with raft-admin member replace".to_owned()
            }
            pb::Reason::NoSuchGroup => "the peer does not host the group".to_owned(),
            pb::Reason::Malformed => "the peer could not decode the message".to_owned(),
            pb::Reason::Stopped => "the group has stopped on the peer".to_owned(),
            pb::Reason::Busy => "the peer is at its limit of concurrent snapshot transfers".to_owned(),
            pb::Reason::Damaged => "the snapshot was corrupted in transit".to_owned(),
            pb::Reason::Unspecified => "the peer refused without a reason".to_owned(),
        }
    }
}

/// The caller's identity and versions, from its handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handshake {
    protocol: Span,
    /// `None` for builds that do not send it.
    state: Option<StateVersions>,
    from: u64,
    to: u64,
    generation: u32,
}

/// Decodes the protocol range. Builds with a single version omit `since`.
fn protocol(since: u32, newest: u32) -> Span {
    Span { since: if since == 0 { newest } else { since }, until: newest.saturating_add(1) }
}

/// Decodes the state versions. `proposed` defaults to the newest readable version.
fn state(reads: Option<pb::Span>, proposed: u32) -> Option<StateVersions> {
    let reads: Span = reads?.into();
    let proposes = if proposed == 0 { reads.until.saturating_sub(1) } else { proposed };
    Some(StateVersions { reads, proposes })
}

impl pb::Hello {
    /// The caller's roster. An id of the wrong length names no folder and is left out.
    fn roster(&self) -> Roster {
        let entry = |it: &pb::MemberFolder| Some((RaftNodeId(it.node), FolderId(it.folder[..].try_into().ok()?)));
        self.roster.iter().filter_map(entry).collect()
    }
}

impl From<&pb::Hello> for Handshake {
    fn from(hello: &pb::Hello) -> Self {
        let pb::Hello { protocol: newest, from, to, protocol_since, state: reads, state_proposed, generation, .. } =
            *hello;
        let protocol = protocol(protocol_since, newest);
        let state = state(reads, state_proposed);
        Self { protocol, state, from, to, generation }
    }
}

impl From<&pb::SnapshotStart> for Handshake {
    fn from(start: &pb::SnapshotStart) -> Self {
        let protocol = protocol(start.protocol_since, start.protocol);
        let state = state(start.state, start.state_proposed);
        Self { protocol, state, from: start.from, to: start.to, generation: start.generation }
    }
}

impl From<pb::Span> for Span {
    fn from(pb::Span { since, until }: pb::Span) -> Self {
        Self { since, until }
    }
}

impl From<Span> for pb::Span {
    fn from(Span { since, until }: Span) -> Self {
        Self { since, until }
    }
}

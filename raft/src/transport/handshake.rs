//! Decodes the first message of a peer link or a snapshot transfer, in which the caller states its identity and
//! versions. `service.rs` then decides whether to accept the caller.

use super::pb;
use crate::folder::mark::{FolderId, Roster};
use crate::ids::RaftNodeId;
use crate::versions::{Span, StateVersions};

/// The caller's identity and versions, from its handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handshake {
    pub(super) protocol: Span,
    /// `None` for builds that do not send it.
    pub(super) state: Option<StateVersions>,
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) generation: u32,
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
    pub(super) fn roster(&self) -> Roster {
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

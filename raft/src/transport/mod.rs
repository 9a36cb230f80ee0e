//! The peer transport: one link per ordered pair of nodes for all groups, and separate streams for snapshots.
//! openraft's messages are opaque bodies. They carry no version, because the link's handshake fixes it.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `network`, `appends` | openraft's network on top of links |
//! | `cutoff` | giving up on a slow follower's appends |
//! | `link` | the calling end of a link |
//! | `service` | the serving end |
//! | `handshake`, `messages`, `refusals` | what the two ends exchange |
//! | `batching` | sharing messages among groups |
//! | `snapshots` | snapshot transfers |

mod appends;
mod batching;
pub(crate) mod cutoff;
mod handshake;
pub(crate) mod link;
pub(crate) mod messages;
pub(crate) mod network;
mod refusals;
pub(crate) mod service;
pub(crate) mod snapshots;

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;

use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::types::Vote;
use crate::versions::Span;

pub(crate) use batching::poll_once;
use batching::{BATCH, gather};
use handshake::Handshake;

#[expect(unreachable_pub, unused_qualifications, unnameable_types, clippy::allow_attributes, reason = "generated")]
pub(crate) mod pb {
    tonic::include_proto!("quarry.raft.v1");
}

/// The supported peer protocol versions. Both ends of a link need one in common.
pub(crate) const PROTOCOL: Span = Span::only(2);

/// The message size limit of a link. Batching aims well below it.
pub(crate) const MESSAGE_BYTES_MAX: usize = 8 << 20;
pub(crate) const MESSAGE_BYTES_TARGET: usize = 2 << 20;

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

//! Ends the stream of appends to a follower that has fallen too far behind.
//!
//! openraft purges no entry that a stream has yet to send, so a follower that is slow but answers could fill its
//! leader's disk. After an error openraft purges, and sends that follower a snapshot.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::errors::{NetworkError, RPCError};

use super::appends::Reply;

/// The index that the followers of one group must have reached. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Cutoff(Arc<AtomicU64>);

impl Cutoff {
    /// A purge up to `index` must be scheduled, or openraft would open the same stream again.
    pub(crate) fn raise(&self, index: u64) {
        self.0.fetch_max(index, Ordering::Relaxed);
    }

    /// Turns the reply of a follower that is behind the cutoff into an error.
    pub(super) fn check(&self, reply: Reply) -> Reply {
        match reply {
            Ok(Ok(Some(matched))) if matched.index() < self.0.load(Ordering::Relaxed) => Err(RPCError::Network(
                NetworkError::from_string("the follower is too far behind, and needs a snapshot"),
            )),
            reply => reply,
        }
    }
}

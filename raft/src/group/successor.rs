//! Tells a leader that it has been replaced, even while openraft cannot.
//!
//! openraft handles nothing else while it stores a vote. A leader whose disk hangs would thus keep its role after the
//! election of another, and let its callers wait instead of redirecting them.

use crate::error::LeaderHint;
use crate::ids::RaftNodeId;
use crate::types::{Metrics, Vote};
use openraft::ServerState;
use tokio::sync::watch;

/// The leader of the highest term that has sent this node an append.
#[derive(Default)]
pub(crate) struct NewestLeader(watch::Sender<Option<Vote>>);

/// The leader that has replaced this node.
pub(crate) struct Successor {
    /// `None` if this node's membership lacks it.
    pub(crate) hint: LeaderHint,
}

impl NewestLeader {
    pub(crate) fn record(&self, vote: Vote) {
        self.0.send_if_modified(|newest| {
            let is_newer = newest.is_none_or(|known| known.leader_id.term < vote.leader_id.term);
            if is_newer {
                *newest = Some(vote);
            }
            is_newer
        });
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Vote>> {
        self.0.subscribe()
    }

    /// `None` unless `metrics` still show this node as the leader of an earlier term.
    pub(crate) fn successor(&self, metrics: &Metrics) -> Option<Successor> {
        let newest = (*self.0.borrow())?.leader_id;
        if metrics.state != ServerState::Leader || newest.term <= metrics.current_term {
            return None;
        }
        let id = newest.voted_for;
        let node = metrics.membership_config.membership().get_node(&id);
        Some(Successor { hint: node.map(|node| (RaftNodeId(id), node.addr.clone())) })
    }
}

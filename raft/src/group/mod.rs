//! The handle to one Raft group on this node: proposals, reads, status and membership changes.
//! It translates between openraft's API and this crate's, and does not interpret the state.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | creating the handle, and its status |
//! | `proposals` | writing to the log |
//! | `reads`, `rounds`, `lease` | linearizable reads |
//! | `membership` | forming a group and changing its members |
//! | `leadership`, `election_order`, `successor` | elections and transfers |
//! | `handler` | calls from peers, and heartbeats |
//! | `replica`, `cadence` | applying entries and taking snapshots |
//! | `status`, `watcher` | publishing the status |
//! | `fault`, `divergence` | fatal faults |

mod cadence;
mod divergence;
pub(crate) mod election_order;
pub(crate) mod fault;
mod handle;
pub(crate) mod handler;
mod leadership;
mod lease;
mod membership;
pub(crate) mod proposals;
pub(crate) mod reads;
pub(crate) mod replica;
mod rounds;
pub(crate) mod status;
mod successor;
mod watcher;

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use openraft::Raft;
use tokio::sync::watch;

use crate::ids::{GroupId, RaftNodeId};
use crate::machine::Machine;
use crate::metrics::GroupMeters;
use crate::store::Store;
use crate::types::Types;
use handle::hint;
use handler::LeaderContact;
use replica::{Cell, Replica};
use rounds::Rounds;
use status::GroupStatus;

pub(crate) type Node = Raft<Types, Replica>;

/// A handle to one group. Cheap to clone.
pub struct Group<M: Machine> {
    inner: Arc<Inner>,
    machine: PhantomData<fn() -> M>,
}

struct Inner {
    id: GroupId,
    node: RaftNodeId,
    raft: Node,
    cell: Arc<Cell>,
    store: Arc<Store>,
    status: watch::Receiver<GroupStatus>,
    rounds: Rounds,
    /// Serializes membership changes: concurrent ones could leave the group in a joint configuration.
    changes: tokio::sync::Mutex<()>,
    propose_deadline: Duration,
    leader_lease: Duration,
    meters: Arc<GroupMeters>,
    leader_contact: LeaderContact,
    /// Whether this node may start elections. Shared with the group's peer handler.
    may_campaign: Arc<AtomicBool>,
}

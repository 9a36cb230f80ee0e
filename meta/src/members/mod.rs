//! The meta nodes as a group: membership, leadership and state versions.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `change` | the steps of a membership change (*Epochs are monotonic*) |
//! | `exclusion` | detecting that this node was removed or is of an old generation |
//! | `health` | whether this node serves, for load balancers and supervisors |
//! | `impairments` | faults of this node's machine that make it a bad leader |
//! | `marks` | the mark of a data folder in status reports |
//! | `peers` | querying the status of other meta nodes |
//! | `silences` | asking the other meta nodes which data nodes they miss, and for their clocks |
//! | `leader_balance` | planning leadership transfers |
//! | `leadership` | executing transfers, each after a last stamp (*Log time is monotonic*); draining |
//! | `upgrade` | entering a state version once all members read it |

pub(crate) mod change;
pub(crate) mod exclusion;
pub(crate) mod health;
pub(crate) mod impairments;
pub(crate) mod leader_balance;
pub(crate) mod leadership;
pub(crate) mod marks;
pub(crate) mod peers;
pub(crate) mod silences;
pub(crate) mod upgrade;

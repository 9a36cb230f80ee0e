//! The local replica of one Raft group, and the commands that its leader plans from its state.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `hosted` | the local replica of one group |
//! | `machine` | the adapter from a state machine to Raft |
//! | `proposer` | batching commands into entries; which errors are definite (*Linearizable*) |
//! | `timekeeper` | log time and the tick schedule (*Log time is monotonic*) |
//! | `feed` | propagating the directory's changes to the shards (*Nothing leaks*) |
//! | `grants` | planning and signing grants; the state machine validates them |
//! | `checked` | the directory's commands that its leader checks first |
//! | `revocations` | validating revocation lists |
//! | `overlaps` | finding namespaces whose origins overlap (*One name per file*) |

mod checked;
pub(crate) mod feed;
pub(crate) mod grants;
pub(crate) mod hosted;
pub(crate) mod machine;
pub(crate) mod overlaps;
pub(crate) mod proposer;
pub(crate) mod revocations;
pub(crate) mod timekeeper;

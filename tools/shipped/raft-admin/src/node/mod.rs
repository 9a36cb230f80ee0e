//! `raft-admin node`: lists, drains, decommissions and forgets data nodes, and rotates their signing keys.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `args`, `command` | the subcommands and their dispatch |
//! | `list` | the table of data nodes |
//! | `standing` | starting and undoing a drain |
//! | `removal` | decommissioning and forgetting a node |
//! | `drain`, `disk_move`, `evacuation` | waiting for values to leave its memory, its disk tier and its journal |
//! | `disk` | giving up a lost disk |
//! | `signing_key` | rotating a signing key |

mod args;
mod command;
mod disk;
mod disk_move;
mod drain;
mod evacuation;
mod list;
mod removal;
mod signing_key;
mod standing;

pub(crate) use args::NodeCommand;
pub(crate) use command::run;

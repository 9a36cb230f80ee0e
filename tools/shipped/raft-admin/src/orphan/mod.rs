//! `raft-admin orphan`: lists, adopts and discards the journaled versions that a restored cluster does not know.
//!
//! The commands work through one reply at a time, so their memory does not grow with the number of orphans.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `args`, `command` | the arguments, and the loop over the shards |
//! | `listing` | selecting and printing orphans |
//! | `decider` | adopting and discarding them |
//! | `adoption` | copying one into another namespace |

mod adoption;
mod args;
mod command;
mod decider;
mod listing;

pub(crate) use args::OrphanCommand;
pub(crate) use command::run;

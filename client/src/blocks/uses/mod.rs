//! Tells eviction which blocks were used, and in which order.
//!
//! A *touch* is a request that makes the shard leaders count blocks as just used, so that eviction takes them later. It
//! locks nothing. The client touches blocks in two cases:
//!
//! - An engine reports blocks that it has found in its own memory. `recent_groups` supplies their groups.
//! - An engine stores the end of a prompt after it has read the start. Eviction would now take the start first, and a
//!   block is useless without those before it. So the client touches the whole prompt in order.
//!
//! `touch` sends the touches. `prompts` remembers the lookups that ended in a miss, which also tells a store that it
//! need not look for its blocks again. `tracker` connects the two, and the jobs call only that.

pub(super) mod prompts;
pub(super) mod recent_groups;
mod touch;
pub(super) mod tracker;

//! Finds values at the shard leaders, for lookups, stores and touches.
//!
//! `find` builds the requests and verifies the replies, `leaders` sends the requests, and `unpack` decodes the replies
//! that describe leased hits. `keeper` renews and releases the pins that the leaders grant.

pub(super) mod find;
pub(super) mod keeper;
mod leaders;
pub(super) mod unpack;

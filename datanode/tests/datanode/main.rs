//! Tests of a real data node on the real fabric, over loopback. A fake meta node assigns incarnations, stores records
//! and applies publishes. Tests can make it refuse calls, hang or forget nodes.
#![expect(clippy::unwrap_used, reason = "tests and their helpers may panic")]

mod arms;
mod commits;
mod damage;
mod durable;
mod encryption;
mod fake_objects;
mod fake_shards;
mod fencing;
mod incarnations;
mod keys;
mod limits;
mod moves;
mod origin_rig;
mod origins;
mod rotations;
mod support;

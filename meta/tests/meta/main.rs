//! Integration tests of meta nodes over loopback gRPC. Each node has its own runtime so that it can be killed. Data
//! nodes are fakes with real keys.
#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod budget;
mod cluster;
mod durable;
mod encryption;
mod eviction;
mod failover;
mod fakes;
mod homes;
mod leadership;
mod lending;
mod members;
mod moves;
mod nodes;
mod objects;
mod origin;
mod pins;
mod recovery;
mod runs;
mod stale_requests;
mod upgrade;
mod values;
mod wall_clock;

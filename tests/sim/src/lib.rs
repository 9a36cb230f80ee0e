//! Simulated clusters: three or five meta nodes in one thread, under one seed.
//!
//! Raft, logs, snapshots, proposers, clocks, the feed, the lease horizon and the state machines run the production
//! code. The log disk, the network and the clients are simulated. A seed produces the same trace in every process.
//!
//! After every applied entry, the invariants must hold and the state must equal that of the other replicas at that
//! index. At the end, each key's history must be linearizable, and all memory must be free or hold a value.
//!
//! | module | contents |
//! | --- | --- |
//! | `world` | node lifecycle and calls to nodes |
//! | `meta`, `unreplicated` | the receiver of a call, with or without Raft |
//! | `chaos` | fault injection |
//! | `client` | clients and their recorded results |
//! | `checks` | invariants checked after every step |
//! | `scenario` | the scenarios and the injected bugs |
//! | `run` | the phases of one run |
//! | `durable` | the scenario with journals on data nodes |
//! | `grey` | the scenario with meta nodes that cannot hear data nodes |
//! | `partitions` | the scenario with five meta nodes and arbitrary cut links |
//! | `objects` | the scenarios with objects and their origin |
//! | `overload` | saves of many ranks before slow disks, without Raft |
//! | `tier` | the scenarios with a disk tier on data nodes |
#![cfg(feature = "sim")]
// A simulated client awaits the meta node's and openraft's futures directly, which nest deeply.
#![recursion_limit = "256"]

mod chaos;
mod checks;
mod client;
mod durable;
mod eviction;
mod grey;
mod meta;
mod objects;
#[cfg(test)]
mod overload;
mod partitions;
mod run;
mod scenario;
#[cfg(test)]
mod silence;
mod tier;
mod unreplicated;
mod world;

pub use run::{Report, run, run_scenario};
pub use scenario::{Mutant, Scenario};

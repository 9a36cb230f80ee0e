//! The meta node's side of the data nodes: their liveness, calls to them and their signatures.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `liveness` | the times of heartbeats, and the journals' status |
//! | `pace` | the usual pace of the journals, against which each data node judges its disk |
//! | `judge` | deciding which data nodes are dead, and whether this node is deaf (*No needless death*) |
//! | `detector` | asking the other meta nodes, and acting on those decisions |
//! | `paths` | reports of failed paths, and holders that must not be paired |
//! | `client_reports` | the rest of a client's report: unreachable meta nodes, and expiring credentials |
//! | `duplicates` | refusing a second process under one node number |
//! | `refused_starts` | nodes that were started under a number that is no longer usable |
//! | `disks` | refusing a node that runs without its disk |
//! | `holders` | calls from a shard's leader |
//! | `attestations` | verifying attestations (*Nothing unsigned*) |
//! | `purge` | removing the copies that revoked keys signed |

pub(crate) mod attestations;
pub(crate) mod cache_disks;
pub(crate) mod client_reports;
pub(crate) mod detector;
pub(crate) mod disks;
pub(crate) mod duplicates;
pub(crate) mod holders;
pub(crate) mod judge;
pub(crate) mod liveness;
mod pace;
pub(crate) mod paths;
pub(crate) mod purge;
pub(crate) mod refused_starts;

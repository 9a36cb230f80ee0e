//! Data plane faults: stopped, killed or late writers and data nodes, forged replies and corrupt memory.
//!
//! The tests check *Fenced writers*, *No wrong value*, *Nothing unsigned* and *Nothing leaks* on real processes and
//! libfabric. They attempt forbidden accesses and then inspect the memory. The `crash` suite covers the control plane.

mod damage;
mod drains;
mod duplicates;
mod fences;
mod forged;
mod forgotten;
mod hedges;
mod liveness;
mod nodes;
mod rolling;
mod silence;
mod stop_drains;
mod weights;
mod writers;

/// The first data node of a cluster.
const NODE: quarry_wire::ids::NodeId = quarry_wire::ids::NodeId(101);

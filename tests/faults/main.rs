//! Data plane faults: stopped, killed or late writers and data nodes, forged replies and corrupt memory.
//!
//! The tests check *Fenced writers*, *No wrong value*, *Nothing unsigned* and *Nothing leaks* on real processes and
//! libfabric. They attempt forbidden accesses and then inspect the memory. The `crash` suite covers the control plane.
#![expect(clippy::unwrap_used, reason = "test helpers report failures by panicking")]

mod damage;
mod duplicates;
mod fences;
mod forged;
mod forgotten;
mod hedges;
mod nodes;
mod rolling;
mod writers;

/// Starts a cluster with one data node and full-size extents, so that later grants reuse the space of earlier ones.
async fn one_node() -> quarry_tests::TestCluster {
    quarry_tests::TestCluster::start_with(|spec| {
        spec.data_nodes = 1;
        spec.region_bytes = vec![1 << 30];
    })
    .await
}

/// The only data node of [`one_node`].
const NODE: quarry_wire::ids::NodeId = quarry_wire::ids::NodeId(101);

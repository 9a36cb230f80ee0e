//! Quarry on `verbs;ofi_rxm`. `tools/test-verbs` runs these tests one at a time, as root, in a virtual machine with a
//! software RDMA card. No variable of libfabric is set there.

mod closing;
mod commands;
mod fences;
mod limits;
mod rails;
mod support;
mod values;

//! Calls that show whether a client without the role `admin` can reach a node.

use crate::{CallError, call};
use quarry_proto::{rpc, v1};
use quarry_trust::{Expect, Trust};
use quarry_wire::ids::NodeId;
use std::time::Duration;

/// Fetches a meta node's view of the cluster. It lists only the namespaces that the caller may use.
///
/// # Errors
/// [`CallError`].
pub async fn describe(trust: &Trust, address: &str, deadline: Duration) -> Result<v1::DescribeReply, CallError> {
    call(trust, Expect::META, address, rpc::describe(&v1::DescribeRequest { seen: None }), deadline).await
}

/// Makes the call with which a reader begins at a data node.
///
/// # Errors
/// [`CallError`].
pub async fn data_node(trust: &Trust, node: &v1::DataNodeInfo, deadline: Duration) -> Result<(), CallError> {
    call(
        trust,
        Expect::data_node(NodeId(node.node)),
        &node.address,
        rpc::region_record(&v1::RegionRecordRequest { region: 0 }),
        deadline,
    )
    .await
    .map(drop)
}

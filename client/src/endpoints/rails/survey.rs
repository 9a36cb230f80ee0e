//! Tests all rails of all data nodes on request.
//!
//! The client offers this as a diagnosis of its host's network. The results go to the caller, whereas `monitor.rs` acts
//! on those of its own probes.

use super::{
    HAS_CARD, Route,
    host::route_warning,
    trial::{Comparison, RailProber},
};
use crate::{
    endpoints::{Endpoints, probe::PathProbe},
    session::Session,
};
use futures::{StreamExt as _, future::join_all, stream};
use quarry_fabric::Provider;
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::time::Duration;
use tokio::time::Instant;

/// The result of probing one rail of a data node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RailProbe {
    /// The data node.
    pub node: NodeId,
    /// The number of the rail.
    pub rail: u32,
    /// Its IP address on the node.
    pub address: String,
    /// Why this host cannot use it, or not at its speed.
    pub outcome: Result<(), String>,
}

/// Probes the rails of all live data nodes. `limit` is the timeout of each call or small transfer, not of the whole.
pub(crate) async fn probe_all(session: &Session, endpoints: &Endpoints, limit: Duration) -> Vec<RailProbe> {
    if !session.uses_fabric() {
        return Vec::new();
    }
    let nodes = session.control.view().read().live_nodes();
    let probes = stream::iter(nodes).map(|node| probe_node(RailProber { session, endpoints, node, limit }));
    probes.buffered(PathProbe::CONCURRENT_MAX).concat().await
}

/// Probes those rails of one node that this host is meant to use. A node with a single rail lists none, and so has no
/// results.
async fn probe_node(prober: RailProber<'_>) -> Vec<RailProbe> {
    let prober = &prober;
    let node = prober.node;
    let selector = &prober.endpoints.rails;
    // Asks the node for its current rails and their keys, which updates the table that is read next.
    selector.describe(node, Instant::now() + prober.limit).await;
    let (rails, routes) = selector.with(node, |table| (table.rails.clone(), table.routes.clone()));
    let routes = &routes;
    let probe = |(rail, described): (u32, v1::Rail)| async move {
        let outcome = match &routes[rail as usize] {
            None => Err("this host has no address that reaches it".to_owned()),
            // The kernel would send this rail's packets through the interface of another.
            Some(route) if let Some(why) = route_warning(route, routes) => Err(format!("on this host, {why}")),
            Some(_) => {
                // Under a lenient comparison, a rail is too slow only if it takes eight times as long as another. The
                // probe returns `None` if it proves nothing, for example because the node is silent.
                prober.run(rail, Comparison::Lenient).await.unwrap_or_else(|| Err("it could not be probed".to_owned()))
            }
        };
        RailProbe { node, rail, address: described.ip, outcome }
    };
    // A rail that this host is not meant to use is no fault, so the result omits it. A user who has named this host's
    // rails has excluded the other subnets on purpose. There are two exceptions:
    // - A named rail has no address. Its subnet would look excluded, which would hide the fault.
    // - The node is reached only through routers. All its rails would be omitted, although this host uses them.
    let shares_subnet = |route: &Option<Route>| route.as_ref().is_some_and(|route| !route.rank.is_routed);
    let excludes_other_subnets = selector.local.has_names_and_all_match() && routes.iter().any(shares_subnet);
    let is_for_this_host = |(rail, described): &(u32, v1::Rail)| {
        if excludes_other_subnets && !shares_subnet(&routes[*rail as usize]) {
            return false;
        }
        // A rail on an RDMA card needs a card in this host too.
        *HAS_CARD || !Provider::is_card_name(&described.provider)
    };
    join_all((0..).zip(rails).filter(is_for_this_host).map(probe)).await
}

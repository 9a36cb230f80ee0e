//! Tests all rails of all data nodes on request.

use super::{
    HAS_CARD,
    host::route_warning,
    trial::{Comparison, Trial},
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

pub(crate) async fn probe_all(session: &Session, endpoints: &Endpoints, limit: Duration) -> Vec<RailProbe> {
    let nodes = session.control.view().read().live_nodes();
    let probes = stream::iter(nodes).map(|node| probe_node(Trial { session, endpoints, node, limit }));
    probes.buffered(PathProbe::CONCURRENT_MAX).concat().await
}

async fn probe_node(trial: Trial<'_>) -> Vec<RailProbe> {
    let (trial, node, known) = (&trial, trial.node, &trial.endpoints.rails);
    known.describe(node, Instant::now() + trial.limit).await;
    let (rails, routes) = known.with(node, |table| (table.rails.clone(), table.routes.clone()));
    let routes = &routes;
    let probe = |(rail, described): (u32, v1::Rail)| async move {
        let outcome = if routes[rail as usize].is_some() {
            trial.run(rail, Comparison::Lenient).await.unwrap_or_else(|| Err("it could not be probed".to_owned()))
        } else {
            Err("this host has no address that reaches it".to_owned())
        };
        RailProbe { node, rail, address: described.ip, outcome }
    };
    let is_for_this_host = |(_, rail): &(u32, v1::Rail)| *HAS_CARD || !Provider::is_card_name(&rail.provider);
    let mut probes = join_all((0..).zip(rails).filter(is_for_this_host).map(probe)).await;
    if let Some(last) = probes.iter_mut().rfind(|probe| probe.outcome.is_ok()) {
        last.outcome = route_warning(routes).map_or(Ok(()), |why| Err(format!("on this host, {why}")));
    }
    probes
}

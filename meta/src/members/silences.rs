//! Asks the other meta nodes for their `Silences`: which data nodes they miss, and what their clocks show.
//!
//! The failure detector and the check of this node's clock use it. The replies also carry the capacities for the budget.

use parking_lot::Mutex;
use quarry_proto::{rpc, v1};
use quarry_trust::{Dialer, Expect, Trust};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;
use tonic::{Code, transport::Channel};

/// A reply that takes longer is not fresh, and does not count.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The connections to the other meta nodes.
pub(crate) struct Peers {
    trust: Trust,
    /// The channel of each peer whose last call succeeded.
    channels: Mutex<BTreeMap<NodeId, Channel>>,
}

impl Peers {
    pub(crate) fn new(trust: Trust) -> Self {
        Self { trust, channels: Mutex::default() }
    }

    /// Returns `None` if the peer does not reply in time. Its connection is then dropped, and the next call dials
    /// again.
    pub(crate) async fn silences(&self, peer: NodeId, address: String) -> Option<v1::SilencesReply> {
        let open = self.channels.lock().remove(&peer);
        let dial = || Dialer::new(&self.trust, Expect::meta(peer), &address).ok().map(Dialer::connect_lazy);
        let channel = open.or_else(dial)?;
        let reply = timeout(REPLY_TIMEOUT, call(channel.clone())).await.ok()??;
        self.channels.lock().insert(peer, channel);
        Some(reply)
    }
}

async fn call(channel: Channel) -> Option<v1::SilencesReply> {
    match rpc::silences(&v1::SilencesRequest {}).send(channel.clone(), None).await {
        Err(status) if status.code() == Code::Unimplemented => {}
        reply => return reply.ok(),
    }
    // An older build votes by its status, which is costlier and cannot show that this node is deaf.
    let status = rpc::status(&v1::StatusRequest {}).send(channel, None).await.ok()?;
    let silence = |it: &v1::DataNodeStatus| v1::Silence { node: it.node, silent_ms: it.silent_ms, third_last_ms: None };
    let nodes = status.data_nodes.iter().map(silence).collect();
    Some(v1::SilencesReply { generation: status.generation, nodes, wall_ms: 0, capacity: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::fakes::{Admin, Reply};
    use tokio::net::TcpListener;
    use tonic::{
        Request, Response,
        transport::{Server, server::TcpIncoming},
    };

    struct OlderBuild;

    impl Admin for OlderBuild {
        async fn status(&self, _: Request<v1::StatusRequest>) -> Reply<v1::StatusReply> {
            let data_nodes = vec![v1::DataNodeStatus { node: 101, silent_ms: 12_000, ..Default::default() }];
            Ok(Response::new(v1::StatusReply { generation: 3, data_nodes, ..Default::default() }))
        }
    }

    #[tokio::test]
    async fn a_peer_of_an_older_build_votes_by_its_status() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let server = Server::builder().add_service(v1::admin_server::AdminServer::new(OlderBuild));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        let reply = call(Channel::from_shared(address).unwrap().connect_lazy()).await;
        let nodes = vec![v1::Silence { node: 101, silent_ms: 12_000, third_last_ms: None }];
        assert_eq!(reply, Some(v1::SilencesReply { generation: 3, nodes, wall_ms: 0, capacity: None }));
    }
}

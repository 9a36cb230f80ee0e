//! Asks the other meta nodes for their `Silences`: which data nodes they miss, and what their clocks show.
//!
//! The failure detector and the check of this node's clock use it. The replies also carry the capacities for the budget.

use parking_lot::Mutex;
use quarry_proto::{rpc, v1};
use quarry_trust::{Dialer, Expect, Trust};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;
use tonic::transport::Channel;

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
        let call = rpc::silences(&v1::SilencesRequest {}).send(channel.clone(), None);
        let reply = timeout(REPLY_TIMEOUT, call).await.ok()?.ok()?;
        self.channels.lock().insert(peer, channel);
        Some(reply)
    }
}

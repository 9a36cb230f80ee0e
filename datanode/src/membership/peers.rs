//! Finds the other data nodes that this one cannot reach. Heartbeats list them, and grants then keep the two apart.
//!
//! An unanswered Confirm proves nothing, because its writer may have left it no time. It starts pings, and the peer is
//! unreachable from a missed ping until an answered one.

use crate::{cluster::meta_client::Channels, membership::sync::ClusterSync};
use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_trust::Expect;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

const PING_TIMEOUT: Duration = Duration::from_secs(1);
const PING_PAUSE: Duration = Duration::from_millis(500);
/// More than a jumbo frame, so that a wrong MTU fails the ping.
static PADDING: [u8; 16 << 10] = [0; 16 << 10];

#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerStatus {
    Suspected,
    Pinged,
    Unreachable,
}

/// The channels to the other data nodes, and their reachability.
pub(crate) struct Peers {
    pub(crate) channels: Channels,
    cluster: Arc<ClusterSync>,
    suspects: Mutex<BTreeMap<NodeId, PeerStatus>>,
    suspected: Notify,
}

impl Peers {
    pub(crate) fn new(channels: Channels, cluster: Arc<ClusterSync>) -> Arc<Self> {
        Arc::new(Self { channels, cluster, suspects: Mutex::default(), suspected: Notify::new() })
    }

    /// Records that `peer` did not answer a call.
    pub(crate) fn suspect(&self, peer: NodeId) {
        // A writer names the holders, so it must not be able to fill the table.
        if self.cluster.view().address_of(peer).is_some() {
            self.suspects.lock().entry(peer).or_insert(PeerStatus::Suspected);
            self.suspected.notify_one();
        }
    }

    pub(crate) fn unreachable(&self) -> Vec<u64> {
        let suspects = self.suspects.lock();
        suspects.iter().filter(|(_, status)| **status == PeerStatus::Unreachable).map(|(peer, _)| peer.0).collect()
    }

    /// Pings the suspects, until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut pinged = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.suspected.notified() => {}
                Some(()) = pinged.next() => {}
            }
            for (peer, status) in self.suspects.lock().iter_mut().filter(|(_, it)| **it == PeerStatus::Suspected) {
                *status = PeerStatus::Pinged;
                pinged.push(self.ping_until_reachable(*peer));
            }
        }
    }

    /// Pings `peer` until it answers, or until the directory no longer lists it.
    async fn ping_until_reachable(&self, peer: NodeId) {
        while let Some(address) = self.cluster.view().address_of(peer) {
            if self.answers(peer, &address).await {
                break;
            }
            if self.suspects.lock().insert(peer, PeerStatus::Unreachable) == Some(PeerStatus::Pinged) {
                tracing::warn!(%peer, address, "another data node does not answer");
            }
            sleep(PING_PAUSE).await;
        }
        if self.suspects.lock().remove(&peer) == Some(PeerStatus::Unreachable) {
            tracing::info!(%peer, "another data node is no longer reported as unreachable");
        }
    }

    /// The ping is a Confirm without a grant, which every release refuses at once.
    async fn answers(&self, peer: NodeId, address: &str) -> bool {
        let deadline = Instant::now() + PING_TIMEOUT;
        // One broken connection proves nothing.
        for _ in 0..2 {
            let Ok(link) = self.channels.to(address, Expect::data_node(peer)) else { return false };
            let request = v1::ConfirmRequest { writer: Bytes::from_static(&PADDING), ..Default::default() };
            match timeout_at(deadline, link.call(rpc::confirm(&request), deadline)).await {
                // An error without a refusal comes from the connection. A refusal is an answer, and a timeout is none.
                Ok(Err(status)) if Refusal::from_status(&status).is_none() => {}
                reply => return reply.is_ok(),
            }
        }
        false
    }
}

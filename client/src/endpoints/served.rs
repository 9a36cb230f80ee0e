//! Reads ranges of regions by calls, for a client that gets no read keys. The data node returns only the frames of the
//! requested namespace, and the caller verifies them as it does after a one-sided read.
//!
//! Small reads travel with the client's other calls. Large ones have connections of their own, so that commits do not
//! queue behind them, several cores share the work of TLS, and a timeout can replace a connection that has stalled.
//! Failures count against the node's path, as on the fabric.

use super::{Direction, Endpoints};
use crate::session::{Session, paths::Traffic, retry::Fault};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_cluster::{Channels, with_timeout};
use quarry_fabric::Wait;
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self, data_node_client::DataNodeClient},
};
use quarry_trust::Expect;
use quarry_wire::{
    ids::{Incarnation, NamespaceId, NodeId, RegionId},
    limits::MESSAGE_BYTES_MAX,
};
use std::{collections::HashMap, ops::Range, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::Instant};

/// With the connection for its other calls, a client then has the four that a node's default limits assume.
const CONNECTIONS: usize = 3;
/// The longest read that shares the connection of the other calls.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// The large reads that one node serves at once. More would only use up this client's share of the node's buffers.
const LARGE_READS_MAX: usize = 8;
/// The pause after a node has refused a read for lack of buffers, which other replies free within milliseconds.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Ends one call that is stuck while the node answers others.
const CALL_TIME_MAX: Duration = Duration::from_secs(30);

/// The connections for large reads.
#[derive(Debug)]
pub(super) struct Connections {
    channels: [Channels; CONNECTIONS],
    permits: Mutex<HashMap<NodeId, Arc<Semaphore>>>,
}

/// A region, and the namespace whose frames are wanted from it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServedRegion {
    pub(crate) namespace: NamespaceId,
    pub(crate) region: RegionId,
    pub(crate) incarnation: Incarnation,
}

/// The connection that a read takes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ServedLink {
    Calls,
    Own(usize),
}

impl ServedLink {
    /// For all parts of a read of `whole_bytes`. Workers with consecutive numbers use different connections.
    pub(crate) const fn for_read(whole_bytes: u64, worker: usize) -> Self {
        if whole_bytes <= SMALL_BYTES_MAX { Self::Calls } else { Self::Own(worker % CONNECTIONS) }
    }
}

impl Connections {
    pub(super) fn new(session: &Session) -> Self {
        let channels = |()| Channels::for_client(session.control.trust().clone(), session.options.attempt_timeout);
        Self { channels: [(); CONNECTIONS].map(channels), permits: Mutex::default() }
    }
}

impl ServedRegion {
    pub(super) fn request(&self, range: &Range<u64>) -> v1::ReadFramesRequest {
        let bytes = u32::try_from(range.end - range.start).expect("a part of a read fits in a message");
        let range = v1::MemoryRange { region: self.region.index.0, offset: range.start, bytes };
        v1::ReadFramesRequest {
            namespace: self.namespace.0,
            incarnation: Some(self.incarnation.into()),
            range: Some(range),
        }
    }
}

impl Endpoints {
    /// Returns the unverified bytes of `range`.
    pub(crate) async fn read_served(
        &self,
        from: &ServedRegion,
        link: ServedLink,
        range: Range<u64>,
        deadline: Instant,
        wait: Wait,
    ) -> Result<Bytes, Fault> {
        let node = from.region.node;
        let began = Instant::now();
        let traffic = Traffic::Transfer(Direction::Read);
        let activity = &self.flow(node, 0, Direction::Read).activity;
        if wait.has_ended(activity) {
            // The node would send the reply in vain. The reads that this one has waited for judge the path.
            return Err(Fault::TimedOut);
        }
        let read = async {
            let mut has_reconnected = false;
            loop {
                let sent = Instant::now();
                let until = deadline.min(sent + CALL_TIME_MAX);
                match self.call_read_frames(node, link, from.request(&range), until).await {
                    // The node is alive, so this must not look like a stall.
                    Err(fault) if is_busy(&fault) => {
                        activity.record();
                        self.session.control.pause(BUSY_PAUSE).await;
                    }
                    // A connection that was not made in time may be behind a full link.
                    Err(Fault::Transport(_)) if sent.elapsed() >= self.session.options.attempt_timeout => {
                        return Err(Fault::TimedOut);
                    }
                    // One broken connection proves nothing.
                    Err(Fault::Transport(_)) if !has_reconnected => has_reconnected = true,
                    outcome => return outcome,
                }
            }
        };
        let outcome = tokio::select! {
            biased;
            () = self.paths().until_skipped(node, traffic) => return Err(Fault::TimedOut),
            outcome = wait.run(activity, read) => outcome.unwrap_or(Err(Fault::TimedOut)),
        };
        match &outcome {
            Ok(_) => {
                activity.record();
                self.paths().record_success(node, Direction::Read);
            }
            Err(Fault::TimedOut) if self.is_working(node, Direction::Read) => self.disconnect_served(node),
            Err(Fault::TimedOut | Fault::Transport(_)) => {
                self.disconnect_served(node);
                self.paths().record_read_timeout(node, began);
            }
            Err(Fault::Refused(_) | Fault::Untrusted(_)) => self.paths().record_refused_read(node),
        }
        outcome
    }

    async fn call_read_frames(
        &self,
        node: NodeId,
        link: ServedLink,
        request: v1::ReadFramesRequest,
        deadline: Instant,
    ) -> Result<Bytes, Fault> {
        let control = &self.session.control;
        let ServedLink::Own(number) = link else {
            return Ok(control.try_node(node, rpc::read_frames(&request), deadline).await?.bytes);
        };
        let permits = {
            let mut permits = self.served.permits.lock();
            Arc::clone(permits.entry(node).or_insert_with(|| Arc::new(Semaphore::new(LARGE_READS_MAX))))
        };
        let _permit = permits.acquire().await.expect("the semaphore is never closed");
        let address = control.node_address(node, deadline).await?;
        let link = self.served.channels[number].to(&address, Expect::data_node(node));
        let mut client = DataNodeClient::new(link.map_err(|status| Fault::of(&status))?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let call = client.read_frames(with_timeout(request, deadline));
        Ok(control.send_once(&address, "ReadFrames", deadline, call).await?.into_inner().bytes)
    }

    /// TCP retransmits ever more rarely, so the old connections may stay silent long after a fault.
    pub(super) fn disconnect_served(&self, node: NodeId) {
        if let Some(address) = self.session.control.view().read().node(node) {
            self.served.channels.iter().for_each(|channels| channels.forget(address));
        }
    }
}

/// Whether the node had no room for the call, or for its reply, which it has then discarded.
fn is_busy(fault: &Fault) -> bool {
    matches!(fault, Fault::Refused(it) if matches!(**it, Refusal::TooManyRequests(_) | Refusal::Indeterminate(_)))
}

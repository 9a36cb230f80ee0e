//! A simulated network with delays, message loss and partitions. Messages between two hosts stay in order, as on a real
//! link.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::{between, chance, note};
use crate::ids::{GroupId, RaftNodeId};
use crate::store::snapshot::SnapshotFile;
use crate::transport::link::{LinkError, PendingCall, deliver_replies};
use crate::transport::pb;
use crate::transport::service::{GroupRegistry, dispatch};
use crate::types::Vote;

/// The delay and loss of the network.
#[derive(Debug, Clone, Copy)]
pub struct NetworkFaults {
    /// The minimum one-way delay.
    pub least: Duration,
    /// The maximum one-way delay.
    pub most: Duration,
    /// The loss rate of requests and of replies, per thousand.
    pub lost_per_mille: u64,
}

impl Default for NetworkFaults {
    fn default() -> Self {
        Self { least: Duration::from_micros(500), most: Duration::from_millis(10), lost_per_mille: 0 }
    }
}

#[derive(Default)]
struct State {
    network_faults: NetworkFaults,
    hosts: BTreeMap<RaftNodeId, Arc<GroupRegistry>>,
    /// Partitioned (sender, receiver) pairs.
    cut: BTreeSet<(RaftNodeId, RaftNodeId)>,
}

/// The simulated network. Clones share it.
#[derive(Clone, Default)]
pub struct Net(Arc<Mutex<State>>);

impl std::fmt::Debug for Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Net").field("cut", &self.0.lock().cut).finish_non_exhaustive()
    }
}

impl Net {
    /// Sets delay and loss.
    pub fn set(&self, network_faults: NetworkFaults) {
        self.0.lock().network_faults = network_faults;
    }

    /// Drops all messages in one direction between two hosts.
    pub fn cut(&self, from: RaftNodeId, to: RaftNodeId) {
        self.0.lock().cut.insert((from, to));
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.0.lock().cut.clear();
    }

    /// Whether `from` can currently reach `to`.
    #[must_use]
    pub fn passes(&self, from: RaftNodeId, to: RaftNodeId) -> bool {
        !self.0.lock().cut.contains(&(from, to))
    }

    pub(crate) fn join(&self, registry: Arc<GroupRegistry>) {
        self.0.lock().hosts.insert(registry.node, registry);
    }

    /// Disconnects a crashed host in both directions.
    pub fn leave(&self, node: RaftNodeId) {
        self.0.lock().hosts.remove(&node);
    }

    /// Draws the delay of a message; `None` if it is lost.
    fn draw_delay(&self, from: RaftNodeId, to: RaftNodeId) -> Option<Duration> {
        let NetworkFaults { least, most, lost_per_mille } = self.0.lock().network_faults;
        let delay = between(least, most);
        if self.passes(from, to) && !chance(lost_per_mille) { Some(delay) } else { None }
    }

    fn host(&self, node: RaftNodeId) -> Option<Arc<GroupRegistry>> {
        self.0.lock().hosts.get(&node).cloned()
    }

    /// The host of `node`, if it would accept a link from `caller`.
    fn callee(&self, caller: &GroupRegistry, node: RaftNodeId) -> Option<Arc<GroupRegistry>> {
        self.host(node).filter(|host| host.mark.admits(&caller.mark.roster()))
    }

    /// Whether `own` belongs to the node's current incarnation.
    fn is_alive(&self, own: &Arc<GroupRegistry>) -> bool {
        self.host(own.node).is_some_and(|current| Arc::ptr_eq(&current, own))
    }

    /// Sends a whole snapshot and returns the reply.
    pub(crate) async fn send_snapshot(
        &self,
        own: &Arc<GroupRegistry>,
        to: RaftNodeId,
        group: GroupId,
        vote: Vote,
        snapshot: &SnapshotFile,
    ) -> Result<Bytes, LinkError> {
        let lost = || LinkError::Broken("the snapshot was lost in transit".to_owned());
        let from = own.node;
        let delay = self.draw_delay(from, to).ok_or_else(lost)?;
        sleep(delay * 3).await;
        if !self.is_alive(own) || !self.passes(from, to) {
            return Err(lost());
        }
        let handler = self.callee(own, to).and_then(|registry| registry.get(group));
        let handler = handler.ok_or_else(|| LinkError::Unreachable("no such host".to_owned()))?;
        let temp_path = handler.snapshots().temp_path();
        let copied =
            std::fs::copy(snapshot.path(), &temp_path).and_then(|_| SnapshotFile::open(&temp_path, group, None));
        let snapshot = copied.map_err(|error| LinkError::Broken(error.to_string()))?;
        note(format_args!("{from}>{to} snapshot of group {group}, {} bytes", snapshot.length()));
        let answer = handler.install(vote, snapshot).await;
        let delay = self.draw_delay(to, from).ok_or_else(lost)?;
        sleep(delay).await;
        answer.map_err(|reason| LinkError::Refused(pb::Refusal::new(reason).explain()))
    }

    /// Drives one link until all senders are dropped. Each reply updates the caller's set of `draining` peers.
    pub(crate) async fn run_link(
        self,
        own: Arc<GroupRegistry>,
        to: RaftNodeId,
        mut calls: mpsc::Receiver<PendingCall>,
        draining: Arc<Mutex<BTreeSet<RaftNodeId>>>,
    ) {
        let from = own.node;
        let mut requests: VecDeque<(Instant, pb::Call)> = VecDeque::new();
        let mut back: VecDeque<(Instant, pb::Answer)> = VecDeque::new();
        let mut waiting = BTreeMap::new();
        let (answers, mut answered) = mpsc::unbounded_channel();
        let mut next_id = 0;
        let in_order = |last: Option<Instant>, delay: Duration| {
            let at = Instant::now() + delay;
            last.map_or(at, |last| last.max(at))
        };
        loop {
            tokio::select! {
                biased;
                () = due(requests.front().map(|(at, _)| *at)) => {
                    let Some((_, call)) = requests.pop_front() else { continue };
                    // A partition also drops messages in flight.
                    let arrives = self.passes(from, to) && self.is_alive(&own);
                    let host = if arrives { self.callee(&own, to) } else { None };
                    note(format_args!("{from}>{to} {call} {}", if host.is_some() { "arrives" } else { "is lost" }, call = describe(&call)));
                    if let Some(host) = host {
                        dispatch(&host, call, &answers);
                    }
                }
                () = due(back.front().map(|(at, _)| *at)) => {
                    let Some((_, answer)) = back.pop_front() else { continue };
                    if self.passes(to, from) {
                        note(format_args!("{to}>{from} answer {} {:08x}", answer.id, crc32c::crc32c(&answer.body)));
                        if self.host(to).is_some_and(|host| host.is_draining()) {
                            draining.lock().insert(to);
                        } else {
                            draining.lock().remove(&to);
                        }
                        deliver_replies(&mut waiting, pb::FromPeer { answers: vec![answer], ..Default::default() });
                    }
                }
                Some(answer) = answered.recv() => {
                    if let Some(delay) = self.draw_delay(to, from) {
                        back.push_back((in_order(back.back().map(|(at, _)| *at), delay), answer));
                    }
                }
                call = calls.recv() => {
                    let Some(PendingCall { group, kind, body, answer }) = call else { return };
                    next_id += 1;
                    waiting.retain(|_, answer: &mut crate::transport::link::ReplySender| !answer.is_closed());
                    waiting.insert(next_id, answer);
                    if let Some(delay) = self.draw_delay(from, to) {
                        let call = pb::Call { id: next_id, group: group.0, kind: kind.into(), body };
                        requests.push_back((in_order(requests.back().map(|(at, _)| *at), delay), call));
                    }
                }
            }
        }
    }
}

fn describe(call: &pb::Call) -> String {
    format!("{:?} {} of group {} {:08x}", call.kind(), call.id, call.group, crc32c::crc32c(&call.body))
}

async fn due(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
